//! A switch that ends a connection or a response from outside.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    task::Context,
};

use futures::task::AtomicWaker;
use tokio::sync::Notify;

/// That of a connection is in the extensions of its requests, in an `Arc`.
#[derive(Default)]
pub struct CutOff {
    is_cut: AtomicBool,
    reader: AtomicWaker,
    draining: Notify,
    /// Whether the connection is already watched for the revocation of its certificate.
    pub is_watched: AtomicBool,
}

impl CutOff {
    pub fn cut(&self) {
        self.is_cut.store(true, Ordering::Release);
        self.reader.wake();
    }

    /// Has the connection take no further requests, and close when those under way have ended.
    pub fn drain(&self) {
        self.draining.notify_one();
    }

    pub async fn until_draining(&self) {
        self.draining.notified().await;
    }

    pub fn is_cut(&self) -> bool {
        self.is_cut.load(Ordering::Acquire)
    }

    /// Like `is_cut`, and wakes the task when that changes.
    pub fn poll_is_cut(&self, context: &Context<'_>) -> bool {
        self.reader.register(context.waker());
        self.is_cut()
    }
}
