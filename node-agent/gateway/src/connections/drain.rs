//! Tells a connection that its end should come soon.

use std::{
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use tokio::{
    sync::watch,
    time::{Sleep, sleep},
};

/// How long an idle connection stays open. A busy client sends another request within that time, and learns from the
/// answer that the connection ends. Closed unannounced, it might lose a request that is on its way.
const IDLE_MAX: Duration = Duration::from_secs(2);

/// For one task.
pub struct DrainSignal {
    flag: watch::Receiver<bool>,
    /// It wakes the task for as long as that lives, so it is not polled again with each piece of each request.
    alarm: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    is_raised: bool,
    idle: Option<Pin<Box<Sleep>>>,
}

impl DrainSignal {
    pub fn new(mut flag: watch::Receiver<bool>) -> DrainSignal {
        let is_raised = *flag.borrow_and_update();
        DrainSignal { flag, alarm: None, is_raised, idle: None }
    }

    /// The flag changes only once.
    pub fn has_begun(&self) -> bool {
        self.is_raised || self.flag.has_changed().unwrap_or(true)
    }

    /// For another task of the same connection.
    pub fn flag(&self) -> watch::Receiver<bool> {
        self.flag.clone()
    }

    /// `None` if the connection should be closed before it has ended by itself.
    pub async fn unless_due<F: Future>(&mut self, mut connection: Pin<&mut F>) -> Option<F::Output> {
        let done = std::future::poll_fn(|cx| match connection.as_mut().poll(cx) {
            Poll::Ready(done) => Poll::Ready(Some(done)),
            Poll::Pending => self.poll(cx).map(|()| None),
        });
        done.await
    }

    /// Ready when the connection should be closed, even if it is idle.
    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.alarm.is_none() {
            let mut flag = self.flag.clone();
            let raised = tokio::task::unconstrained(async move { drop(flag.changed().await) });
            let _ = self.alarm.insert(Box::pin(raised)).as_mut().poll(cx);
        }
        if !self.has_begun() {
            return Poll::Pending;
        }
        self.idle.get_or_insert_with(|| Box::pin(sleep(IDLE_MAX))).as_mut().poll(cx)
    }
}
