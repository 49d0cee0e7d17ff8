//! The signals between the driver and a running order.

use std::{io, time::Duration};

use copepod_base::task;
use copepod_volume_operations::{OrderFailure, VolumeEvent, WorkId};
use tokio::{runtime::Handle, sync::mpsc};
use tokio_util::sync::{CancellationToken, DropGuard};

pub(super) type OrderResult<T> = Result<T, OrderFailure>;

/// The driver's side. Dropping it stops the order and its threads.
pub(crate) struct RunningOrder {
    finish: CancellationToken,
    _stop: DropGuard,
}

/// The order's side.
#[derive(Clone)]
pub(crate) struct OrderControl {
    id: WorkId,
    reports: mpsc::Sender<VolumeEvent>,
    finish: CancellationToken,
    pub(super) stop: CancellationToken,
}

impl RunningOrder {
    pub fn finish(&self) {
        self.finish.cancel();
    }
}

impl OrderControl {
    pub fn new(id: WorkId, reports: mpsc::Sender<VolumeEvent>) -> (RunningOrder, OrderControl) {
        let finish = CancellationToken::new();
        let stop = CancellationToken::new();
        let running = RunningOrder { finish: finish.clone(), _stop: stop.clone().drop_guard() };
        (running, OrderControl { id, reports, finish, stop })
    }

    /// Runs `work`, which is not polled again once the order is stopped.
    pub async fn unless_stopped<T>(&self, work: impl Future<Output = T>) -> io::Result<T> {
        tokio::select! {
            biased;
            () = self.stop.cancelled() => Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the order was stopped")),
            done = work => Ok(done),
        }
    }

    /// Reports progress, unless the driver is behind.
    pub(super) fn report_progress(&self, text: String) {
        let _ = self.reports.try_send(VolumeEvent::Progress { id: self.id, text });
    }

    /// Reports `Filled`, and blocks until the driver says `Finish`. Meanwhile, it calls `keep_up` after each `interval`.
    pub(super) fn wait_for_finish(
        &self,
        interval: Duration,
        mut keep_up: impl FnMut() -> io::Result<()>,
    ) -> io::Result<()> {
        // If the driver is gone, the order is stopped too.
        let _ = self.reports.blocking_send(VolumeEvent::Filled(self.id));

        let runtime = Handle::current();
        while runtime.block_on(self.unless_stopped(tokio::time::timeout(interval, self.finish.cancelled())))?.is_err() {
            keep_up()?;
        }
        Ok(())
    }
}

/// Runs the blocking part of an order.
pub(super) async fn on_thread<T: Send + 'static>(
    name: &'static str,
    work: impl FnOnce() -> OrderResult<T> + Send + 'static,
) -> OrderResult<T> {
    task::blocking(name, work).await.map_err(|_| panicked())?
}

pub(super) fn panicked() -> OrderFailure {
    OrderFailure::Refused("the leader panicked on this order; its log has the details".to_owned())
}
