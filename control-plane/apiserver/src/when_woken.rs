//! Waits cheaply for something rare beside a busy future.
//!
//! A task polls all of its futures whenever one of them wakes it. When an event goes to hundreds of connections, their
//! memory is in no cache, and a timer or a cancellation token costs several cache misses each time. `WhenWoken` reads one
//! flag instead.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
};

/// Polls a future only after it has asked for that.
pub struct WhenWoken<F> {
    future: Pin<Box<F>>,
    /// The waker of the last poll.
    signal: Option<Arc<WakeSignal>>,
}

impl<F> WhenWoken<F> {
    pub fn new(future: F) -> WhenWoken<F> {
        WhenWoken { future: Box::pin(future), signal: None }
    }
}

impl<F: Future> Future for WhenWoken<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let is_asleep =
            |signal: &WakeSignal| !signal.is_woken.load(Ordering::Acquire) && signal.task.will_wake(context.waker());
        if self.signal.as_deref().is_some_and(is_asleep) {
            return Poll::Pending;
        }

        let signal = Arc::new(WakeSignal { is_woken: AtomicBool::new(false), task: context.waker().clone() });
        self.signal = Some(signal.clone());
        self.future.as_mut().poll(&mut Context::from_waker(&Waker::from(signal)))
    }
}

struct WakeSignal {
    is_woken: AtomicBool,
    task: Waker,
}

impl Wake for WakeSignal {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::Release);
        self.task.wake_by_ref();
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::RefCell, future::poll_fn};

    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_future_is_polled_again_only_if_it_was_woken_or_has_moved_to_another_task() {
        let wakers = RefCell::new(Vec::new());
        let mut rare = WhenWoken::new(poll_fn(|context| {
            wakers.borrow_mut().push(context.waker().clone());
            Poll::<()>::Pending
        }));
        let mut n_polls_after = |task: &Waker| {
            assert!(rare.poll_unpin(&mut Context::from_waker(task)).is_pending());
            wakers.borrow().len()
        };
        let tasks = [(); 2].map(|()| Arc::new(WakeSignal { is_woken: false.into(), task: Waker::noop().clone() }));
        let [first, second] = tasks.clone().map(Waker::from);

        assert_eq!([n_polls_after(&first), n_polls_after(&first)], [1, 1]);
        assert_eq!([n_polls_after(&second), n_polls_after(&second)], [2, 2]);

        wakers.borrow()[1].wake_by_ref();
        assert_eq!(tasks.map(|task| task.is_woken.load(Ordering::Acquire)), [false, true]);
        assert_eq!([n_polls_after(&second), n_polls_after(&second)], [3, 3]);
    }
}
