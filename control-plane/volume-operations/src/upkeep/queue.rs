//! Limits how many tasks do expensive work at once, so that no namespace keeps the others waiting.

use std::{collections::BTreeMap, time::Duration};

/// How often a waiting task asks again if nothing else wakes it.
pub const QUEUE_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How many of the admitted tasks may belong to one namespace.
const TASKS_PER_NAMESPACE: usize = 4;

/// Admits up to `LIMIT` tasks, in the order of their arrival.
#[derive(Default)]
pub struct TaskQueue<const LIMIT: usize> {
    /// The namespace of each admitted task, by its name.
    admitted: BTreeMap<String, String>,
    waiting: Vec<(String, String)>,
}

impl<const LIMIT: usize> TaskQueue<LIMIT> {
    /// Adds a task unless it is known, and returns whether it may work.
    pub fn enter(&mut self, task: &str, namespace: &str) -> bool {
        if !self.admitted.contains_key(task) && !self.waiting.iter().any(|(other, _)| other == task) {
            self.waiting.push((task.to_owned(), namespace.to_owned()));
            self.admit();
        }
        self.admitted.contains_key(task)
    }

    pub fn leave(&mut self, task: &str) {
        self.waiting.retain(|(other, _)| other != task);
        if self.admitted.remove(task).is_some() {
            self.admit();
        }
    }

    fn admit(&mut self) {
        self.waiting.retain(|(task, namespace)| {
            let has_room = self.admitted.len() < LIMIT
                && self.admitted.values().filter(|other| *other == namespace).count() < TASKS_PER_NAMESPACE;
            if has_room {
                self.admitted.insert(task.clone(), namespace.clone());
            }
            !has_room
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_namespace_leaves_room_and_its_tasks_keep_their_order() {
        let mut queue = TaskQueue::<5>::default();
        assert_eq!(["a", "b", "c", "d", "e"].map(|task| queue.enter(task, "busy")), [true, true, true, true, false]);
        assert_eq!(["x", "y"].map(|task| queue.enter(task, "other")), [true, false]);

        queue.leave("a");
        assert_eq!(["a", "e"].map(|task| queue.enter(task, "busy")), [false, true]);
    }
}
