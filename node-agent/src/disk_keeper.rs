//! Deletes what a node can do without when its disk runs short.
//!
//! `copepod_base::disk` decides when. The least valuable is deleted first: unused images can be fetched again,
//! old logs are seldom read, and an old copy of a volume may be somebody's last way to undo a mistake.

mod unneeded_images;

use std::{
    collections::BTreeSet,
    io,
    path::Path,
    sync::{Arc, atomic::AtomicU64},
    time::{Duration, Instant},
};

use copepod_assignments::NodeViewReader;
use copepod_base::{
    disk::{self, DiskLevel, DiskPolicy, DiskReading},
    task,
};
use copepod_host::{
    Host, NodeInfo,
    container_logs::{retained, rotated},
    thresholds::EvictionSignal,
};
use copepod_image_manager::NodePushedImages;
use copepod_interfaces::{ImageBackend, ImageGcRequest};
use copepod_request_logs::RequestLogDirectory;
use copepod_settings::ImageRetention;
use copepod_volume_manager::LocalVolumes;
use tokio::sync::Mutex;

use self::unneeded_images::UnneededImages;
use crate::config::AgentConfig;

/// The interval between readings of the free space.
const READING_INTERVAL: Duration = Duration::from_secs(10);

/// The pause after a cleanup of images or logs, unless the free space has shrunk since. What did not help would not help a
/// moment later either.
const CLEANUP_PAUSE: Duration = Duration::from_secs(300);

/// The interval between checks of the age and the total size of retained logs.
const LOG_EXPIRY_INTERVAL: Duration = Duration::from_secs(300);

pub struct DiskKeeper<'a> {
    node: &'a NodeInfo,
    images_dir: &'a Path,
    retention: ImageRetention,
    host: &'a dyn Host,
    images: &'a dyn ImageBackend,
    pushed: &'a NodePushedImages,
    volumes: Arc<LocalVolumes>,
    /// `ImageStoreDisk::attainable`.
    attainable: &'a AtomicU64,
    /// The lock is held during a round.
    last_cleanups: Mutex<LastCleanups>,
}

/// When each step last ran, and the state of its disk afterwards.
#[derive(Default)]
struct LastCleanups {
    images: Option<(Instant, DiskReading)>,
    logs: Option<(Instant, DiskReading)>,
}

impl<'a> DiskKeeper<'a> {
    pub fn new(
        node: &'a NodeInfo,
        config: &'a AgentConfig,
        host: &'a dyn Host,
        images: &'a dyn ImageBackend,
        pushed: &'a NodePushedImages,
        volumes: Arc<LocalVolumes>,
        attainable: &'a AtomicU64,
    ) -> DiskKeeper<'a> {
        let images_dir = &config.images_dir;
        let retention = config.image_retention();
        let last_cleanups = Mutex::default();

        DiskKeeper { node, images_dir, retention, host, images, pushed, volumes, attainable, last_cleanups }
    }

    /// Runs for as long as the agent does.
    pub async fn run(&self, view: &NodeViewReader) {
        let mut last_expiry = Instant::now();
        let mut unneeded_images = UnneededImages::new(self);
        loop {
            unneeded_images.check().await;
            self.reclaim().await;
            if last_expiry.elapsed() >= LOG_EXPIRY_INTERVAL {
                self.expire_logs(namespace_uids(view)).await;
                last_expiry = Instant::now();
            }
            tokio::time::sleep(READING_INTERVAL).await;
        }
    }

    /// Removes the retained logs and the request logs that are beyond their limits, however much space is free.
    async fn expire_logs(&self, namespaces: Option<BTreeSet<String>>) {
        let policy = self.node.disk_policy;
        let data_dir = self.node.data_dir.clone();
        let removal = task::blocking("log removal", move || {
            retained::shrink(&data_dir, u64::MAX).and(shrink_request_logs(&data_dir, policy, namespaces.as_ref()))
        });

        if let Ok(Err(error)) = removal.await {
            tracing::warn!(%error, "failed to remove expired logs");
        }
    }

    /// Runs one round. Each step reads the disk again, and does nothing if there is no shortage.
    pub async fn reclaim(&self) {
        let mut last = self.last_cleanups.lock().await;

        // An old copy is deleted only after the earlier steps have run in the same round.
        let is_copy_at_risk = self.with_volumes(LocalVolumes::has_copy_to_reclaim).await;
        let mut retention = self.retention;
        if is_copy_at_risk {
            retention = retention.before_deleting_data();
            *last = LastCleanups::default();
        }

        // The store is busy while a layer is unpacked. Nothing more valuable is deleted for that, unless it is urgent.
        let are_images_pending = !self.reclaim_images(retention, &mut last).await
            && self.retention.disk.level(self.images_disk()) < DiskLevel::Refuse
            && self.retention.disk.inode_room(self.images_disk()) > 0;
        let must_wait = |path: &Path| are_images_pending && disk::share_file_system(self.images_dir, path);

        if !must_wait(&self.node.data_dir) {
            self.reclaim_logs(&mut last).await;
        }
        if is_copy_at_risk && !must_wait(&self.node.storage_dir()) {
            self.with_volumes(LocalVolumes::reclaim_old_copies).await;
        }
    }

    /// Removes the images that were kept for rollbacks too, and returns whether that has succeeded. This is the last
    /// step before a pod is evicted.
    pub async fn remove_previous_images(&self) -> bool {
        let request = self.retention.request(self.images_disk());
        self.remove_images(ImageGcRequest { keeps_previous: false, ..request }).await
    }

    /// Removes unused images if that is due. Returns `false` if it has failed.
    async fn reclaim_images(&self, retention: ImageRetention, last: &mut LastCleanups) -> bool {
        let before = self.images_disk();
        let request = retention.request(before);
        if request.is_empty() || !is_due(last.images, before, Instant::now()) {
            return true;
        }

        let has_succeeded = self.remove_images(request).await;
        self.pushed.remove_abandoned().await;
        if has_succeeded {
            last.images = Some((Instant::now(), self.images_disk()));
        }
        has_succeeded
    }

    async fn reclaim_logs(&self, last: &mut LastCleanups) {
        let before = self.data_disk();
        if self.node.disk_policy.shortage(before) == 0 || !is_due(last.logs, before, Instant::now()) {
            return;
        }

        if let Err(error) = self.remove_logs(before).await {
            tracing::warn!(%error, "failed to remove old logs");
        }
        last.logs = Some((Instant::now(), self.data_disk()));
    }

    fn data_disk(&self) -> DiskReading {
        self.reading(EvictionSignal::NodefsAvailable, EvictionSignal::NodefsInodesFree)
    }

    fn images_disk(&self) -> DiskReading {
        self.reading(EvictionSignal::ImagefsAvailable, EvictionSignal::ImagefsInodesFree)
    }

    fn reading(&self, bytes: EvictionSignal, inodes: EvictionSignal) -> DiskReading {
        let readings = self.host.readings();
        let bytes = readings.get(&bytes).copied().unwrap_or_default();
        let inodes = readings.get(&inodes).copied().unwrap_or_default();

        DiskReading {
            capacity: bytes.capacity,
            available: bytes.available,
            inodes: inodes.capacity,
            free_inodes: inodes.available,
        }
    }

    /// Returns whether the collection has succeeded.
    async fn remove_images(&self, request: ImageGcRequest) -> bool {
        let collected = self.images.collect(request).await;
        match &collected {
            Ok(collected) if collected.bytes > 0 => tracing::info!(bytes = collected.bytes, "removed unused images"),
            Ok(_) => {}
            Err(error) => tracing::warn!(%error, "failed to remove unused images"),
        }
        collected.is_ok()
    }

    /// Removes the logs of deleted pods and old requests, and on a still fuller disk also the rotated logs of running pods.
    async fn remove_logs(&self, reading: DiskReading) -> io::Result<()> {
        let policy = self.node.disk_policy;
        let data_dir = self.node.data_dir.clone();
        let log_root = self.node.log_root.clone();

        let removal = task::blocking("log removal", move || {
            retained::shrink(&data_dir, disk::negligible(reading))?;
            let of_requests = shrink_request_logs(&data_dir, policy, None);

            let is_urgent = policy.level(DiskReading::of(&data_dir)?) >= DiskLevel::Refuse;
            if is_urgent && disk::share_file_system(&data_dir, &log_root) {
                rotated::remove_all(&data_dir.join("logs"))?;
            }
            of_requests
        });
        removal.await.map_err(io::Error::other)?
    }

    /// Runs a step on the local volumes, with the policy of their disk. A failure is logged, and gives the default value.
    async fn with_volumes<T>(&self, step: fn(&LocalVolumes, DiskPolicy) -> io::Result<T>) -> T
    where
        T: Default + Send + 'static,
    {
        if !self.volumes.is_used() {
            return T::default();
        }

        let volumes = self.volumes.clone();
        let data_dir = self.node.data_dir.clone();
        let storage_dir = self.node.storage_dir();
        let node_policy = self.node.disk_policy;

        let outcome = task::blocking("volume copy removal", move || {
            // Eviction thresholds do not apply to a separate disk for volumes.
            let is_shared = disk::share_file_system(&data_dir, &storage_dir);
            step(&volumes, if is_shared { node_policy } else { DiskPolicy::default() })
        });

        outcome.await.map_err(io::Error::other).and_then(|result| result).unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to remove an old copy of a volume");
            T::default()
        })
    }
}

/// Returns `None` until a server has sent the namespaces.
fn namespace_uids(view: &NodeViewReader) -> Option<BTreeSet<String>> {
    let view = view.current();
    let uids: BTreeSet<String> = view.network().namespaces.values().filter_map(|it| it.metadata.uid.clone()).collect();
    (view.revision() > 0 && !uids.is_empty()).then_some(uids)
}

fn shrink_request_logs(data_dir: &Path, policy: DiskPolicy, namespaces: Option<&BTreeSet<String>>) -> io::Result<()> {
    let Some(directory) = RequestLogDirectory::open(&copepod_request_logs::dir(data_dir))? else { return Ok(()) };
    copepod_request_logs::enforce_limits(&directory, policy, namespaces)
}

/// Returns whether a step that last left the disk in some state is worth repeating.
fn is_due(last: Option<(Instant, DiskReading)>, disk: DiskReading, now: Instant) -> bool {
    let Some((at, then)) = last else { return true };
    let has_shrunk = then.available.saturating_sub(disk.available) > disk::negligible(then);

    has_shrunk || now.duration_since(at) >= CLEANUP_PAUSE
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cleanup_is_repeated_when_the_free_space_shrinks_or_after_minutes() {
        let at = Instant::now();
        let disk = |available: u64| DiskReading { capacity: 100_000, available, ..DiskReading::default() };
        let last = Some((at, disk(5000)));

        assert!(is_due(None, disk(5000), at));
        assert!(!is_due(last, disk(4960), at + Duration::from_secs(299)));
        assert!(is_due(last, disk(4900), at));
        assert!(is_due(last, disk(5000), at + Duration::from_secs(300)));
    }
}
