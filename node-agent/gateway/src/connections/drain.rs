//! Tells a connection that its end should come soon.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use tokio::sync::watch;

/// For one task.
pub struct DrainSignal {
    flag: watch::Receiver<bool>,
    /// It wakes the task for as long as that lives, so it is not polled again with each piece of each request.
    alarm: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    is_raised: bool,
}

impl DrainSignal {
    pub fn new(mut flag: watch::Receiver<bool>) -> DrainSignal {
        let is_raised = *flag.borrow_and_update();
        DrainSignal { flag, alarm: None, is_raised }
    }

    /// The flag changes only once.
    pub fn has_begun(&self) -> bool {
        self.is_raised || self.flag.has_changed().unwrap_or(true)
    }

    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.alarm.is_none() {
            let mut flag = self.flag.clone();
            let raised = tokio::task::unconstrained(async move { drop(flag.changed().await) });
            let _ = self.alarm.insert(Box::pin(raised)).as_mut().poll(cx);
        }
        if self.has_begun() { Poll::Ready(()) } else { Poll::Pending }
    }
}
