//! Decides which tasks are due, and keeps track of their transactions and orders.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    time::Duration,
};

use copepod_api::{
    Request, Resource, Status, Timestamp,
    resource::{NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES},
    volume_operations::VOLUME_OPERATIONS,
};
use copepod_store::{CollectionSnapshot, View};

use crate::{
    actions::{VolumeAction, WorkId},
    orders::VolumeOrder,
    turn::{GivenOrder, TaskMemory, Turn, TurnOutput},
};

const ALWAYS_WATCHED: [Resource; 4] = [PERSISTENT_VOLUMES, PERSISTENT_VOLUME_CLAIMS, NODES, VOLUME_OPERATIONS];

/// The bounds of the pause after a refused transaction. It doubles with each refusal.
const BACKOFF_MIN: Duration = Duration::from_millis(10);
const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// The limit of the additional pause after a server error, which tends to last longer than a conflict.
const ERROR_BACKOFF_MAX: Duration = Duration::from_secs(10);

/// How long a task must go without a server error before that pause starts from its minimum again. One accepted
/// transaction is not enough, because it may only have reported the error.
const ERROR_BACKOFF_RESET: Duration = Duration::from_secs(30);

/// How long a node may take to notice that the previous leader is gone, and to end its orders.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(60);

/// All tasks of one leadership.
#[derive(Default)]
pub struct TaskTable {
    pub ids: WorkId,
    entries: BTreeMap<String, TaskEntry>,
    /// The watched resources as they were at the last step.
    seen: BTreeMap<Resource, CollectionSnapshot>,
    actions: Vec<VolumeAction>,
}

/// One step over all tasks.
pub struct Tasks<'a> {
    pub view: &'a View,
    pub now: Timestamp,
    pub uptime: Duration,
    table: &'a mut TaskTable,
    unchanged: BTreeSet<Resource>,
    watched: BTreeSet<Resource>,
}

#[derive(Default)]
struct TaskEntry {
    memory: TaskMemory,
    is_woken: bool,
    is_mentioned: bool,
    /// The transaction under way, and the Events that follow it.
    submitted: Option<(WorkId, Vec<Request>)>,
    backoff: Duration,
    error_backoff: Duration,
    error_backoff_resets_at: Duration,
    /// The end of the pause that applies if the last transaction is refused.
    paused_until: Duration,
}

impl TaskTable {
    pub fn begin<'a>(&'a mut self, view: &'a View, now: Timestamp, uptime: Duration) -> Tasks<'a> {
        let mut unchanged = BTreeSet::new();
        for (resource, seen) in &self.seen {
            let stays_empty = view.count(resource) == 0 && seen.objects().next().is_none();
            if stays_empty || view.snapshot(resource).ptr_eq(seen) {
                unchanged.insert(resource.clone());
            }
        }
        Tasks { view, now, uptime, table: self, unchanged, watched: ALWAYS_WATCHED.into() }
    }

    /// Updates an order and wakes its task. News of an order that was stopped is ignored.
    pub fn update_order(&mut self, id: WorkId, update: impl FnOnce(&mut GivenOrder)) {
        for entry in self.entries.values_mut() {
            if let Some(given) = entry.memory.orders.iter_mut().find(|given| given.id == id) {
                entry.is_woken = true;
                return update(given);
            }
        }
    }

    pub fn end_transaction(&mut self, id: WorkId, result: Result<(), Status>) {
        for entry in self.entries.values_mut() {
            let Some((_, events)) = entry.submitted.take_if(|(own, _)| *own == id) else { continue };
            if result.as_ref().is_err_and(|refusal| refusal.code() >= 500) {
                entry.error_backoff = (entry.error_backoff * 2).clamp(BACKOFF_MIN, ERROR_BACKOFF_MAX);
                entry.paused_until += entry.error_backoff;
                entry.error_backoff_resets_at = entry.paused_until + ERROR_BACKOFF_RESET;
            } else if result.is_ok() {
                entry.backoff = Duration::ZERO;
                entry.paused_until = Duration::ZERO;
                self.actions.extend(record(events));
            }
            entry.is_woken = true;
            entry.memory.end_transaction(result);
            return;
        }
    }

    /// Lists the orders that have no result yet.
    pub fn running_orders(&self) -> impl Iterator<Item = &VolumeOrder> {
        let given = self.entries.values().flat_map(|entry| &entry.memory.orders);
        given.filter(|given| given.result.is_none()).map(|given| &given.order)
    }

    pub fn wake_at(&self) -> Option<Duration> {
        self.entries.values().filter_map(TaskEntry::due_at).min()
    }

    pub fn watched(&self) -> Vec<Resource> {
        self.seen.keys().cloned().collect()
    }
}

impl Tasks<'_> {
    /// Keeps a task alive, and gives it a turn if it is due.
    pub fn run(&mut self, name: &str, decide: impl FnOnce(&mut Turn<'_>)) {
        let TaskTable { ids, entries, seen, actions } = &mut *self.table;
        let entry =
            entries.entry(name.to_owned()).or_insert_with(|| TaskEntry { is_woken: true, ..TaskEntry::default() });
        if seen.is_empty() {
            entry.memory.takes_over_until = self.uptime + TAKEOVER_TIMEOUT;
        }

        entry.is_mentioned = true;
        entry.is_woken |= ALWAYS_WATCHED.iter().chain(&entry.memory.watched).any(|it| !self.unchanged.contains(it));
        if entry.due_at().is_none_or(|due| due > self.uptime) {
            return;
        }

        entry.is_woken = false;
        let mut turn = Turn::begin(self.view, self.now, self.uptime, &mut entry.memory, ids);
        decide(&mut turn);
        let TurnOutput { actions: orders, requests, events } = turn.end();
        actions.extend(orders);
        if requests.is_empty() {
            actions.extend(record(events.requests));
            return;
        }

        if self.uptime >= entry.error_backoff_resets_at {
            entry.error_backoff = Duration::ZERO;
        }

        let id = ids.advance();
        entry.submitted = Some((id, events.requests));
        entry.backoff = (entry.backoff * 2).clamp(BACKOFF_MIN, BACKOFF_MAX);
        entry.paused_until = self.uptime + entry.backoff;
        actions.push(VolumeAction::Submit { id, requests });
    }

    /// Returns whether a resource may have changed since the last step, and asks for a step when it changes again.
    pub fn has_changed(&mut self, resource: &Resource) -> bool {
        self.watched.insert(resource.clone());
        !self.unchanged.contains(resource)
    }

    pub fn wake(&mut self, name: &str) {
        if let Some(entry) = self.table.entries.get_mut(name) {
            entry.is_woken = true;
        }
    }

    /// Drops a task at the end of this step, although it has run.
    pub fn remove(&mut self, name: &str) {
        if let Some(entry) = self.table.entries.get_mut(name) {
            entry.is_mentioned = false;
        }
    }

    /// Drops the tasks that were not mentioned, and returns what the driver has to do.
    pub fn end(mut self) -> Vec<VolumeAction> {
        let mut actions = mem::take(&mut self.table.actions);
        self.table.entries.retain(|_, entry| {
            if entry.is_mentioned {
                self.watched.extend(entry.memory.watched.iter().cloned());
            } else {
                actions.extend(entry.memory.orders.drain(..).filter_map(GivenOrder::stop));
            }
            // A transaction can end its own task before its result arrives. Its Events are still due.
            mem::take(&mut entry.is_mentioned) || entry.submitted.is_some()
        });

        self.table.seen.clear();
        self.table.seen.extend(self.watched.iter().map(|resource| (resource.clone(), self.view.snapshot(resource))));

        // An order that gives way to another one has to stop first. One that began in this step is never started.
        let stopped = Vec::from_iter(actions.iter().filter_map(|action| match action {
            VolumeAction::Stop(id) => Some(*id),
            _ => None,
        }));
        actions.retain(|action| match action {
            VolumeAction::Start { id, .. } | VolumeAction::Stop(id) => !stopped.contains(id),
            _ => true,
        });
        stopped.into_iter().map(VolumeAction::Stop).chain(actions).collect()
    }
}

impl TaskEntry {
    fn due_at(&self) -> Option<Duration> {
        if self.submitted.is_some() {
            None
        } else if self.is_woken {
            Some(self.paused_until)
        } else {
            self.memory.wake_at
        }
    }
}

fn record(events: Vec<Request>) -> Option<VolumeAction> {
    (!events.is_empty()).then_some(VolumeAction::Record(events))
}

#[cfg(test)]
mod tests {
    use copepod_api::{Revision, volume_operations::StoredOperation};

    use super::*;
    use crate::requests::delete_operation;

    /// Lets a task submit a transaction with this result, and returns how long the task then pauses.
    fn pause_after(table: &mut TaskTable, uptime: Duration, result: Result<(), Status>) -> Duration {
        let view = View::restore(Revision(1), Timestamp::UNIX_EPOCH, []);
        let mut tasks = table.begin(&view, view.at(), uptime);
        tasks.run("task", |turn| turn.submit([delete_operation(&StoredOperation::default())]));

        let Some(VolumeAction::Submit { id, .. }) = tasks.end().pop() else { panic!("nothing was submitted") };
        table.end_transaction(id, result);
        table.wake_at().unwrap().saturating_sub(uptime)
    }

    #[test]
    fn the_pause_after_a_server_error_is_reset_once_the_errors_have_stopped() {
        let outage = Err(Status::internal("the webhook is down"));
        let mut table = TaskTable::default();
        let first = pause_after(&mut table, Duration::ZERO, outage.clone());

        let mut uptime = first;
        let mut pause = first;
        for _ in 0..20 {
            pause = pause_after(&mut table, uptime, outage.clone());
            uptime += pause;
            assert_eq!(pause_after(&mut table, uptime, Ok(())), Duration::ZERO);
        }
        assert!(pause >= ERROR_BACKOFF_MAX, "{pause:?}");

        assert_eq!(pause_after(&mut table, uptime + ERROR_BACKOFF_RESET, outage), first);
    }
}
