//! Measures the resource usage for heartbeats, on the agent's main thread: the runtime reads files for that, or asks a
//! program that does. A heartbeat waits only briefly, and otherwise repeats the last measurement.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use copepod_cluster_client::StatusManager;
use copepod_host::Host;
use copepod_interfaces::{RuntimeBackend, Usage};
use copepod_proto::{
    byte_patch,
    nodes::{Heartbeat, PodUsage, PodUsages},
};
use prost::Message;
use tokio::sync::{Notify, watch};

/// Small beside the interval of heartbeats. A measurement that takes longer goes with the next one.
const WAIT_MAX: Duration = Duration::from_millis(200);

pub struct UsageSampler {
    runtime: Arc<dyn RuntimeBackend>,
    host: Arc<dyn Host>,
    statuses: Arc<StatusManager>,
    began: Instant,
    wanted: Notify,
    latest: watch::Sender<Heartbeat>,
    /// When the measurement of the last heartbeat was taken.
    last_sent: AtomicU64,
}

impl UsageSampler {
    pub fn new(runtime: Arc<dyn RuntimeBackend>, host: Arc<dyn Host>, statuses: Arc<StatusManager>) -> UsageSampler {
        let sampler = UsageSampler {
            runtime,
            host,
            statuses,
            began: Instant::now(),
            wanted: Notify::new(),
            latest: watch::Sender::default(),
            last_sent: AtomicU64::new(0),
        };
        sampler.publish(Vec::new());
        sampler
    }

    /// Also returns whether the main thread has measured anything since the last heartbeat.
    pub async fn heartbeat(&self) -> (Heartbeat, bool) {
        let mut latest = self.latest.subscribe();
        self.wanted.notify_one();
        let _ = tokio::time::timeout(WAIT_MAX, latest.changed()).await;
        let heartbeat = latest.borrow().clone();
        let is_new = self.last_sent.swap(heartbeat.clock_nanoseconds, Ordering::Relaxed) != heartbeat.clock_nanoseconds;
        (heartbeat, is_new)
    }

    /// Measures whenever a heartbeat is due. Runs for as long as the agent does.
    pub async fn keep_sampling(&self) {
        loop {
            self.wanted.notified().await;
            self.publish(self.runtime.usage().await);
        }
    }

    fn publish(&self, mut containers: Vec<Usage>) {
        // A fixed order keeps the patches short.
        containers.sort_unstable_by(|a, b| (&a.pod_uid, &a.container).cmp(&(&b.pod_uid, &b.container)));

        let machine = self.host.usage();
        let pods = containers.into_iter().map(|usage| PodUsage {
            uid: self.statuses.reported_uid(usage.pod_uid),
            container: usage.container,
            memory_bytes: usage.memory_bytes,
            cache_bytes: usage.cache_bytes,
            cpu_nanoseconds: usage.cpu_nanoseconds,
        });
        self.latest.send_replace(Heartbeat {
            pods: PodUsages { pods: pods.collect() }.encode_to_vec().into(),
            node_memory_bytes: machine.memory_bytes,
            node_cpu_nanoseconds: machine.cpu_nanoseconds,
            clock_nanoseconds: u64::try_from(self.began.elapsed().as_nanos()).unwrap_or(u64::MAX),
            ..Heartbeat::default()
        });
    }
}

/// Replaces the usage of the pods in each heartbeat of one session by its difference from the previous heartbeat.
#[derive(Default)]
pub(super) struct UsagePatcher {
    previous: Bytes,
}

impl UsagePatcher {
    pub fn shorten(&mut self, mut heartbeat: Heartbeat) -> Heartbeat {
        let previous = std::mem::replace(&mut self.previous, heartbeat.pods.clone());
        if let Some(patch) = byte_patch::diff(&previous, &heartbeat.pods) {
            heartbeat.pods = Bytes::new();
            heartbeat.pods_patch = Some(patch.into());
        }
        heartbeat
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_is_patched_after_the_first_heartbeat() {
        let full = Heartbeat { pods: Bytes::from_static(b"usage"), ..Heartbeat::default() };
        let unchanged = Heartbeat { pods_patch: Some(Bytes::new()), ..Heartbeat::default() };

        let mut patcher = UsagePatcher::default();
        assert_eq!(patcher.shorten(full.clone()), full);
        assert_eq!(patcher.shorten(full), unchanged);
    }
}
