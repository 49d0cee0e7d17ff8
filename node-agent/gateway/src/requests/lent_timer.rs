//! Timers that the requests of a thread take turns with.
//!
//! Nearly every request has a timeout, and nearly none reaches it. A new timer is entered into the runtime's timer wheel and
//! removed again, each time under a lock. To postpone one that is already there takes one atomic write.

use std::{cell::RefCell, future::poll_fn, pin::Pin, task::Poll, time::Instant};

use tokio::time::{Sleep, sleep_until};

/// More than the requests that usually wait on one thread.
const SPARE_MAX: usize = 1024;

thread_local! {
    /// Only workers serve requests, and each has one runtime for all its life.
    static SPARE: RefCell<Vec<Pin<Box<Sleep>>>> = const { RefCell::new(Vec::new()) };
}

/// `None` if the deadline comes first. The task may be woken once more afterwards, which is harmless.
pub async fn until<F: Future + Unpin>(deadline: Instant, future: &mut F) -> Option<F::Output> {
    let mut timer = SPARE.with_borrow_mut(Vec::pop).unwrap_or_else(|| Box::pin(sleep_until(deadline.into())));
    timer.as_mut().reset(deadline.into());
    let done = poll_fn(|cx| match Pin::new(&mut *future).poll(cx) {
        Poll::Ready(done) => Poll::Ready(Some(done)),
        Poll::Pending => timer.as_mut().poll(cx).map(|()| None),
    });
    let done = done.await;
    SPARE.with_borrow_mut(|spare| spare.extend((spare.len() < SPARE_MAX).then_some(timer)));
    done
}
