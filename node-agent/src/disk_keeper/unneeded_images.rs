//! Removes the images that nothing needs, when they are old or the disk comes close to an alert.
//!
//! Only the servers know which images the kept releases have. Without their answer, a round removes nothing. Those images
//! stay until the disk is really short of space, and until then their size is taken off the mark of the alert.

use std::{
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use copepod_base::disk::DiskReading;
use copepod_interfaces::ImageGcRequest;

use super::{DiskKeeper, READING_INTERVAL, is_due};

/// After a reboot, the servers have this long to return the node's pods.
const FIRST_ROUND_AFTER: Duration = Duration::from_secs(30);

/// The ages are checked this many times within the maximum age, and at least once in `INTERVAL_MAX`.
const ROUNDS_PER_AGE: u32 = 24;
const INTERVAL_MAX: Duration = Duration::from_secs(3600);

/// How long failing rounds can delay an alert. They fail while a large layer is unpacked, or a leader is elected.
const FAILURE_PATIENCE: Duration = Duration::from_secs(60);

pub(super) struct UnneededImages<'a> {
    keeper: &'a DiskKeeper<'a>,
    next_age_check: Instant,
    last_round: Option<(Instant, DiskReading)>,
    failing_since: Option<Instant>,
    /// The size of the unused images that the last round has left on a disk that is still close to an alert.
    unused_bytes: u64,
}

impl<'a> UnneededImages<'a> {
    pub fn new(keeper: &'a DiskKeeper<'a>) -> UnneededImages<'a> {
        let next_age_check = Instant::now() + FIRST_ROUND_AFTER;
        UnneededImages { keeper, next_age_check, last_round: None, failing_since: None, unused_bytes: 0 }
    }

    /// Runs a round if one is due, and publishes the space that the disk would have without unused images.
    pub async fn check(&mut self) {
        let now = Instant::now();
        let disk = self.keeper.images_disk();
        let request = self.keeper.retention.routine_request(disk);
        let is_wanted = now >= self.next_age_check || request.bytes > 0 && is_due(self.last_round, disk, now);

        if is_wanted && !request.is_empty() && !self.keeper.node.is_simulated {
            let interval = (request.maximum_age / ROUNDS_PER_AGE).clamp(READING_INTERVAL, INTERVAL_MAX);
            let interval = if request.maximum_age.is_zero() { INTERVAL_MAX } else { interval };

            if let Some(unused_bytes) = self.remove(request).await {
                self.unused_bytes = unused_bytes;
                self.next_age_check = now + interval;
                self.last_round = Some((Instant::now(), self.keeper.images_disk()));
                self.failing_since = None;
            } else if self.failing_since.get_or_insert(now).elapsed() < FAILURE_PATIENCE {
                return;
            }
        }

        // Space that was freed since the last round may have been that of the unused images.
        let available = self.keeper.images_disk().available;
        let at_last_round = self.last_round.map_or(0, |(_, disk)| disk.available);
        let attainable = available.max(available.min(at_last_round).saturating_add(self.unused_bytes));
        self.keeper.attainable.store(attainable, Ordering::Relaxed);
    }

    /// Returns the new value of `unused_bytes`, or `None` if the round has failed.
    async fn remove(&self, request: ImageGcRequest) -> Option<u64> {
        let keeper = self.keeper;
        let needed = keeper.pushed.needed_images().await;
        let needed =
            needed.inspect_err(|error| tracing::debug!(%error, "failed to get the images of releases")).ok()?;

        let _round = keeper.last_cleanups.lock().await;
        if !keeper.remove_images(ImageGcRequest { needed, ..request }).await {
            return None;
        }
        if keeper.retention.routine_request(keeper.images_disk()).bytes == 0 {
            return Some(0);
        }

        let measured = keeper.images.unused_bytes().await;
        measured.inspect_err(|error| tracing::debug!(%error, "failed to measure the unused images")).ok()
    }
}
