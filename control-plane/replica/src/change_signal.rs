//! Wakes all cursors that wait for a change.
//!
//! Tokio's `watch` channel links the futures of its receivers, so a write to hundreds of watchers follows as many pointers
//! to memory that is in no cache, and wakes their tasks in a random order. Here the wakers are in one array, and tasks run
//! in about the order in which their memory was allocated.

use std::{
    mem,
    sync::{Arc, Mutex},
    task::{Context, Poll, Waker},
};

use copepod_base::lock;

#[derive(Default)]
pub struct ChangeSignal(Mutex<Slots>);

/// Learns of the changes that follow its creation.
pub struct ChangeListener {
    signal: Arc<ChangeSignal>,
    index: usize,
}

impl ChangeSignal {
    pub fn listen(self: &Arc<Self>) -> ChangeListener {
        let mut slots = lock(&self.0);
        let index = slots.free.pop().unwrap_or(slots.all.len());
        match slots.all.get_mut(index) {
            Some(slot) => *slot = Slot::default(),
            None => slots.all.push(Slot::default()),
        }
        ChangeListener { signal: self.clone(), index }
    }

    pub fn notify(&self) {
        let mut wakers = Vec::new();
        for slot in &mut lock(&self.0).all {
            slot.has_changed = true;
            wakers.extend(slot.waker.take());
        }

        // After the lock is released, because the tasks need it at once.
        wakers.into_iter().for_each(Waker::wake);
    }
}

impl ChangeListener {
    /// Ready if there was a change since it was last ready.
    pub fn poll_changed(&mut self, context: &Context<'_>) -> Poll<()> {
        let slot = &mut lock(&self.signal.0).all[self.index];
        if mem::take(&mut slot.has_changed) {
            return Poll::Ready(());
        }

        match &mut slot.waker {
            Some(waker) => waker.clone_from(context.waker()),
            None => slot.waker = Some(context.waker().clone()),
        }
        Poll::Pending
    }
}

impl Drop for ChangeListener {
    fn drop(&mut self) {
        let mut slots = lock(&self.signal.0);
        slots.all[self.index].waker = None;
        slots.free.push(self.index);
    }
}

#[derive(Default)]
struct Slots {
    all: Vec<Slot>,
    /// The indexes of the slots that have no listener.
    free: Vec<usize>,
}

#[derive(Default)]
struct Slot {
    has_changed: bool,
    waker: Option<Waker>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_listener_sees_the_changes_after_its_creation_and_leaves_nothing_behind() {
        let context = Context::from_waker(Waker::noop());
        let signal = Arc::new(ChangeSignal::default());
        let mut old = signal.listen();
        for _ in 0..10 {
            let mut new = signal.listen();
            assert!(new.poll_changed(&context).is_pending());
            signal.notify();
            for listener in [&mut old, &mut new] {
                assert_eq!([(); 2].map(|()| listener.poll_changed(&context)), [Poll::Ready(()), Poll::Pending]);
            }

            drop(new);
            assert!(lock(&signal.0).all[1].waker.is_none());
            signal.notify();
        }
        assert_eq!(lock(&signal.0).all.len(), 2);
    }
}
