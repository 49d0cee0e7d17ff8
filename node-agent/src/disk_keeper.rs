//! Deletes what a node can do without when its disk runs short.
//!
//! `copepod_base::disk` decides when. The order here is that of the least regret: unused images can be fetched again,
//! old logs are seldom read, and an old copy of a volume may be somebody's last way to undo a mistake.

use std::{
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use copepod_base::{
    disk::{self, DiskLevel, DiskReading},
    task,
};
use copepod_host::{
    Host, NodeInfo,
    container_logs::{retained, rotated},
    thresholds::EvictionSignal,
};
use copepod_image_manager::NodePushedImages;
use copepod_interfaces::{ImageBackend, ImageGcRequest};
use copepod_settings::ImageRetention;
use copepod_volume_manager::LocalVolumes;
use tokio::sync::Mutex;

/// The interval between readings of the free space.
const READING_INTERVAL: Duration = Duration::from_secs(10);

/// The interval while a disk is below its `warn` mark.
const CLOSE_READING_INTERVAL: Duration = Duration::from_secs(2);

/// The pause after a round, unless the shortage gets worse. What did not help would not help a moment later either.
const ROUND_PAUSE: Duration = Duration::from_secs(30);

pub struct DiskKeeper<'a> {
    node: &'a NodeInfo,
    retention: ImageRetention,
    host: &'a dyn Host,
    images: &'a dyn ImageBackend,
    pushed: &'a NodePushedImages,
    volumes: Arc<LocalVolumes>,
    /// When the last round ended, and how short the disks were before it. The lock is held during a round.
    last_round: Mutex<Option<(Instant, DiskLevel)>>,
}

impl<'a> DiskKeeper<'a> {
    pub fn new(
        node: &'a NodeInfo,
        retention: ImageRetention,
        host: &'a dyn Host,
        images: &'a dyn ImageBackend,
        pushed: &'a NodePushedImages,
        volumes: Arc<LocalVolumes>,
    ) -> DiskKeeper<'a> {
        DiskKeeper { node, retention, host, images, pushed, volumes, last_round: Mutex::default() }
    }

    /// Runs for as long as the agent does.
    pub async fn run(&self) {
        loop {
            let level = self.level();
            let last_round = *self.last_round.lock().await;
            if last_round.is_none_or(|(ended, before)| level > before || ended.elapsed() >= ROUND_PAUSE) {
                self.reclaim().await;
            }

            let interval = if level == DiskLevel::Enough { READING_INTERVAL } else { CLOSE_READING_INTERVAL };
            tokio::time::sleep(interval).await;
        }
    }

    /// Runs one round. Each step reads the disk again, and does nothing if the steps before it have freed enough.
    pub async fn reclaim(&self) {
        let mut last_round = self.last_round.lock().await;
        let level = self.level();

        self.remove_images(self.retention.request(self.images_disk())).await;
        if self.retention.disk.shortage(self.images_disk()) > 0 {
            self.pushed.remove_abandoned().await;
        }
        if let Err(error) = self.remove_logs().await {
            tracing::warn!(%error, "failed to remove old logs");
        }
        if let Err(error) = self.remove_old_copies().await {
            tracing::warn!(%error, "failed to remove an old copy of a volume");
        }

        *last_round = Some((Instant::now(), level));
    }

    /// Returns the level of the fuller one of the two file systems.
    fn level(&self) -> DiskLevel {
        self.node.disk_policy.level(self.data_disk()).max(self.retention.disk.level(self.images_disk()))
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

    async fn remove_images(&self, request: ImageGcRequest) {
        if request.is_empty() {
            return;
        }
        match self.images.collect(request).await {
            Ok(collected) if collected.bytes > 0 => tracing::info!(bytes = collected.bytes, "removed unused images"),
            Ok(_) => {}
            Err(error) => tracing::warn!(%error, "failed to remove unused images"),
        }
    }

    /// Removes the logs of deleted pods, and on a still fuller disk also the rotated logs of running pods.
    async fn remove_logs(&self) -> io::Result<()> {
        let policy = self.node.disk_policy;
        let reading = self.data_disk();
        if policy.shortage(reading) == 0 {
            return Ok(());
        }

        let data_dir = self.node.data_dir.clone();
        let removal = task::blocking("log removal", move || {
            retained::shrink(&data_dir, disk::negligible(reading))?;
            if policy.level(DiskReading::of(&data_dir)?) >= DiskLevel::Refuse {
                rotated::remove_all(&data_dir.join("logs"))?;
            }
            Ok(())
        });
        removal.await.map_err(io::Error::other)?
    }

    async fn remove_old_copies(&self) -> io::Result<()> {
        if !self.volumes.is_used() {
            return Ok(());
        }

        let volumes = self.volumes.clone();
        let policy = self.node.disk_policy;
        task::blocking("volume copy removal", move || volumes.reclaim_old_copies(policy))
            .await
            .map_err(io::Error::other)?
    }
}
