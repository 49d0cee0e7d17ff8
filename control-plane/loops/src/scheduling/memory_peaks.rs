//! The most memory that a pod of each workload has used within the last day, which is its weight for the scheduler.
//! As in eviction, page cache does not count, because the kernel drops it when another pod needs the memory.
//!
//! Every server receives the leader's usage samples, and keeps these peaks in memory. So a new leader knows them when
//! it replaces the pods of the machine that failed, and `plan` gives the same answer on each server. A server that has
//! just started knows the current usage after one sample.
//!
//! A sample has the sum of a workload's pods, but not their number. We count the pods when the sample arrives, because
//! the number is not known any more when the usage history is read later. Some of the measured pods may have ended just
//! before, so we divide by the number at the previous sample if that was larger. An estimate that is too low is
//! corrected by the next sample, while one that is too high would stay for a day.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Mutex,
};

use copepod_api::{
    Key, NodeReadiness, Object,
    resource::{NODES, PODS},
};
use copepod_base::lock;
use copepod_history::{UsageRow, workload_of};
use copepod_scheduler::MeasuredMemory;
use copepod_store::View;

/// For how many hours a peak counts. A day covers daily traffic and nightly jobs.
const PEAK_HOURS: u64 = 24;

/// Derives the scheduler's measurements from usage samples.
#[derive(Default)]
pub struct MemoryPeaks {
    workloads: Mutex<BTreeMap<Key, WorkloadPeaks>>,
    /// Has its own lock, so that the scheduler never waits while pods are counted.
    current: Mutex<MeasuredMemory>,
}

#[derive(Default)]
struct WorkloadPeaks {
    uid: String,
    /// The number of pods at the previous sample.
    n_pods: u64,
    /// The most bytes per pod in each hour since 1970.
    by_hour: BTreeMap<i64, u64>,
}

impl MemoryPeaks {
    /// The measurements to pass to `Scheduler::set_measured_memory`.
    pub fn current(&self) -> MeasuredMemory {
        lock(&self.current).clone()
    }

    /// Takes in a sample that has just been taken. This looks at every pod once, so it may block.
    pub fn record(&self, view: &View, sample: &UsageRow) {
        let hour = sample.at.div_euclid(3600);
        let pod_counts = count_pods(view);
        let mut workloads = lock(&self.workloads);

        // A workload that was created again under its name starts without a peak.
        workloads.retain(|key, peaks| view.object(key).is_some_and(|workload| workload.meta.uid == peaks.uid));

        for (series, point) in &sample.points {
            let Some((workload, n_pods)) = view.object(&series.key).zip(pod_counts.get(&series.key)) else { continue };
            let held_bytes = point.memory_bytes_max.saturating_sub(point.cache_bytes);
            if held_bytes == 0 {
                continue;
            }

            let peaks = workloads.entry(series.key.clone()).or_default();
            peaks.uid.clone_from(&workload.meta.uid);

            let per_pod = held_bytes / peaks.n_pods.max(*n_pods);
            let peak = peaks.by_hour.entry(hour).or_default();
            *peak = per_pod.max(*peak);
        }

        workloads.retain(|key, peaks| {
            peaks.n_pods = pod_counts.get(key).copied().unwrap_or(0);
            peaks.by_hour.retain(|at, _| at.abs_diff(hour) <= PEAK_HOURS);
            !peaks.by_hour.is_empty()
        });

        let measured = workloads.values().filter_map(|peaks| Some((peaks.uid.clone(), *peaks.by_hour.values().max()?)));
        let measured = measured.collect();
        *lock(&self.current) = measured;
    }
}

/// Counts the pods of each workload that a sample may include: those that have not ended, on nodes that report.
fn count_pods(view: &View) -> BTreeMap<&Key, u64> {
    let reporting = view.objects(&NODES, None).filter(|node| node.node_facts().health != NodeReadiness::Unknown);
    let reporting: BTreeSet<&str> = reporting.map(|node| node.key.name()).collect();

    let mut counts = BTreeMap::new();
    for pod in view.objects(&PODS, None) {
        if may_run(pod, &reporting) {
            *counts.entry(workload_of(view, pod)).or_insert(0) += 1;
        }
    }

    counts
}

fn may_run(pod: &Object, nodes: &BTreeSet<&str>) -> bool {
    !pod.facts().has_ended() && pod.node.as_deref().is_some_and(|node| nodes.contains(node))
}

#[cfg(test)]
mod tests {
    use copepod_api::{EncodedObject, Op, Precondition, Timestamp, Txn, resource::STATEFUL_SETS};
    use copepod_history::{UsagePoint, UsageSeries};
    use serde_json::json;

    use super::*;

    const HOUR: i64 = 3600;

    /// A StatefulSet `db` with this uid, and a pod on each of these nodes. The node `dead` does not report.
    fn cluster(uid: &str, pods_on: &[&str]) -> View {
        let mut objects = vec![(Key::new(STATEFUL_SETS, "shop", "db"), json!({"metadata": {"uid": uid}}))];

        for (name, ready) in [("n1", "True"), ("dead", "Unknown")] {
            let node = json!({"metadata": {}, "status": {"conditions": [{"type": "Ready", "status": ready}]}});
            objects.push((Key::new(NODES, "", name), node));
        }

        for (number, node) in pods_on.iter().enumerate() {
            let owner = json!({"kind": "StatefulSet", "name": "db", "uid": uid, "controller": true});
            let pod = json!({"metadata": {"ownerReferences": [owner]}, "spec": {"nodeName": node}});
            objects.push((Key::new(PODS, "shop", format!("db-{number}")), pod));
        }

        let ops = objects.into_iter().map(|(key, object)| Op::Put {
            key,
            body: EncodedObject::encode(&object),
            expect: Precondition::Any,
        });
        View::default().apply(&Txn { ops: ops.collect() }, Timestamp::UNIX_EPOCH).unwrap().0
    }

    /// Records that the pods of `db` use so many bytes together, and returns the measurement for the uid `u`.
    fn record(peaks: &MemoryPeaks, view: &View, at: i64, bytes: u64) -> Option<u64> {
        let series = UsageSeries { key: Key::new(STATEFUL_SETS, "shop", "db"), namespace_uid: String::new() };
        let point = UsagePoint { samples: 1, memory_bytes_max: bytes, ..UsagePoint::default() };

        peaks.record(view, &UsageRow { at, is_partial: false, points: vec![(series, point)] });
        peaks.current().of("u")
    }

    #[test]
    fn the_sum_is_divided_among_the_pods_that_can_be_measured() {
        let view = cluster("u", &["n1", "n1", "dead", ""]);

        assert_eq!(record(&MemoryPeaks::default(), &view, 0, 600), Some(300));
    }

    #[test]
    fn the_page_cache_in_a_received_sample_does_not_count() {
        let series = UsageSeries { key: Key::new(STATEFUL_SETS, "shop", "db"), namespace_uid: "n".to_owned() };
        let of_pod =
            UsagePoint { samples: 1, memory_bytes_max: 250 << 20, cache_bytes: 200 << 20, ..UsagePoint::default() };
        let mut sum = of_pod;
        sum.add(&of_pod);
        let sent = UsageRow { at: 0, is_partial: false, points: vec![(series, sum)] }.encode().unwrap();

        let peaks = MemoryPeaks::default();
        peaks.record(&cluster("u", &["n1", "n1"]), &UsageRow::decode(&sent, &|_| true).unwrap());
        assert_eq!(peaks.current().of("u"), Some(50 << 20));
    }

    #[test]
    fn pods_that_have_just_ended_do_not_add_to_the_rest() {
        let peaks = MemoryPeaks::default();
        assert_eq!(record(&peaks, &cluster("u", &["n1"; 10]), 0, 1000), Some(100));

        let scaled_down = cluster("u", &["n1"]);
        assert_eq!(record(&peaks, &scaled_down, 15, 1000), Some(100));
        assert_eq!(record(&peaks, &scaled_down, 30, 150), Some(150));
    }

    #[test]
    fn a_peak_counts_for_a_day_even_without_pods() {
        let peaks = MemoryPeaks::default();
        let running = cluster("u", &["n1"]);
        let stopped = cluster("u", &[]);

        assert_eq!(record(&peaks, &running, 0, 900), Some(900));
        assert_eq!(record(&peaks, &running, 10 * HOUR, 100), Some(900));
        assert_eq!(record(&peaks, &stopped, 24 * HOUR, 0), Some(900));
        assert_eq!(record(&peaks, &stopped, 25 * HOUR, 0), Some(100));
        assert_eq!(record(&peaks, &stopped, 35 * HOUR, 0), None);
    }

    #[test]
    fn a_new_workload_does_not_inherit_the_peak_of_its_name() {
        let peaks = MemoryPeaks::default();
        record(&peaks, &cluster("earlier", &["n1"]), 0, 900);

        assert_eq!(record(&peaks, &cluster("u", &["n1"]), 15, 100), Some(100));
        assert_eq!(peaks.current().of("earlier"), None);
    }
}
