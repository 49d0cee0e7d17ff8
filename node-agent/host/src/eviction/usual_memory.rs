//! Learns how much memory each container usually uses, which stands in for a missing or smaller request.
//!
//! Without requests, the largest pod would be evicted, and that is the database. Its size at the start is no better a
//! measure, because a database warms up. An average of the last minutes would follow a slow leak.
//!
//! So the usual use is the median over the container's life, or over its last month. A level becomes usual once the
//! container has kept it for as long as it took to get there: seconds for a database that has just started. A leak never
//! does, and half of a steady leak counts as growth however slow it is.
//!
//! A new container starts from nothing, so that a pod that does not fit leaves before those that were there. A
//! replacement starts from the usual use of its predecessor. After a restart of the agent, containers start from what
//! they use then.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use copepod_api::CollectMap;

use super::EvictionCandidate;

/// A history that reaches this length keeps every other sample, and doubles its interval.
const SAMPLES_MAX: usize = 256;

/// The interval at which a history covers a month. From then on it drops its oldest sample.
const INTERVAL_MAX: Duration = Duration::from_secs(8192);

/// For how many seconds a new container counts as having used nothing before its first sample.
const EMPTY_SECONDS: usize = 2;

/// For how many seconds a replacement counts as having used what its predecessor usually did.
const INHERITED_SECONDS: usize = 20;

/// For how long the usual use of a pod that has ended is kept for a replacement.
const INHERITANCE_PERIOD: Duration = Duration::from_secs(3600);

/// Containers that are found this soon after the start of the agent were running before.
const ADOPTION_PERIOD: Duration = Duration::from_secs(5);

/// For how long the replacement of an evicted pod is not evicted, which prevents a tight loop. Meanwhile the kernel
/// enforces the limit of all pods, and a container that it kills restarts with the usual backoff.
const SPARED_FOR: Duration = Duration::from_secs(30);

/// The memory that a pod uses at one moment.
#[derive(Clone, Debug, Default)]
pub struct PodMemory {
    pub uid: String,
    /// Identifies the pods that replace each other.
    pub workload: String,
    pub priority: i32,
    pub is_of_preview: bool,
    /// The request of the pod as a whole, which replaces those of its containers.
    pub request: Option<u64>,
    /// The containers that are running.
    pub containers: Vec<ContainerMemory>,
}

#[derive(Clone, Debug, Default)]
pub struct ContainerMemory {
    pub name: String,
    pub used: u64,
    pub request: Option<u64>,
}

/// The usual use of the containers of a node.
#[derive(Debug)]
pub struct UsualMemory {
    began: Instant,
    /// The pods by their uids.
    pods: BTreeMap<String, PodHistory>,
    /// The last pod of each workload that has ended, and when.
    predecessors: BTreeMap<String, (PodHistory, Instant)>,
}

impl UsualMemory {
    pub fn new(now: Instant) -> UsualMemory {
        UsualMemory { began: now, pods: BTreeMap::new(), predecessors: BTreeMap::new() }
    }

    /// Records a measurement of all pods. Unless `is_learning`, it only notes which pods have started and ended.
    pub fn record(&mut self, pods: &[PodMemory], is_learning: bool, now: Instant) {
        let present: BTreeSet<&String> = pods.iter().map(|pod| &pod.uid).collect();
        for (_, ended) in self.pods.extract_if(.., |uid, _| !present.contains(uid)) {
            if !ended.containers.is_empty() {
                self.predecessors.insert(ended.workload.clone(), (ended, now));
            }
        }
        self.predecessors.retain(|_, (_, ended_at)| now.duration_since(*ended_at) < INHERITANCE_PERIOD);

        let is_adopting = now.duration_since(self.began) < ADOPTION_PERIOD;
        for pod in pods.iter().filter(|pod| !pod.containers.is_empty()) {
            let history = self.pods.entry(pod.uid.clone()).or_insert_with(|| {
                let predecessor = self.predecessors.remove(&pod.workload).map(|(predecessor, _)| predecessor);
                PodHistory::new(&pod.workload, predecessor, now)
            });

            for container in &pod.containers {
                history.record(container, is_adopting, is_learning, now);
            }
        }
    }

    /// Returns the usual use of a container, which is zero if it has not been recorded.
    pub fn of(&self, uid: &str, container: &str) -> u64 {
        self.pods.get(uid).and_then(|pod| pod.containers.get(container)).map_or(0, MemoryHistory::median)
    }

    /// Compares the use of a pod with its requests, or with its usual use where that is larger.
    pub fn candidate(&self, pod: &PodMemory) -> EvictionCandidate {
        let mut requested = pod.request.unwrap_or(0);
        let mut allowance: u64 = 0;
        for container in &pod.containers {
            let request = if pod.request.is_some() { 0 } else { container.request.unwrap_or(0) };
            requested = requested.saturating_add(request);
            allowance = allowance.saturating_add(request.max(self.of(&pod.uid, &container.name)));
        }

        EvictionCandidate {
            uid: pod.uid.clone(),
            priority: pod.priority,
            is_of_preview: pod.is_of_preview,
            used: pod.containers.iter().map(|container| container.used).sum(),
            allowance: allowance.max(requested),
            is_allowance_usual: requested == 0 || allowance > requested,
            recurring: 0,
        }
    }

    pub fn note_eviction(&mut self, uid: &str) {
        if let Some(pod) = self.pods.get_mut(uid) {
            pod.is_evicted = true;
        }
    }

    /// Returns whether a pod has replaced an evicted one too recently to be evicted itself.
    pub fn is_spared(&self, uid: &str, now: Instant) -> bool {
        self.pods.get(uid).and_then(|pod| pod.spared_until).is_some_and(|until| now < until)
    }
}

/// Returns the OOM score adjustment of a process with this usual use, among pods that share `total` bytes.
///
/// The kernel kills the process with the largest sum of its memory and this many thousandths of the total. Subtracting
/// the usual use leaves the growth, so the kernel chooses as the agent would, even if a leak outruns the agent.
/// Kubernetes subtracts a request in the same way.
pub fn oom_score_adj(usual: u64, total: u64) -> i32 {
    let thousandths = (usual.saturating_mul(1000) / total.max(1)).min(997);
    1000 - thousandths as i32
}

#[derive(Debug)]
struct PodHistory {
    workload: String,
    containers: BTreeMap<String, MemoryHistory>,
    /// The usual use of the containers of its predecessor.
    inherited: BTreeMap<String, u64>,
    spared_until: Option<Instant>,
    is_evicted: bool,
}

impl PodHistory {
    fn new(workload: &str, predecessor: Option<PodHistory>, now: Instant) -> PodHistory {
        let replaces_evicted = predecessor.as_ref().is_some_and(|predecessor| predecessor.is_evicted);
        let containers = predecessor.into_iter().flat_map(|predecessor| predecessor.containers);

        PodHistory {
            workload: workload.to_owned(),
            containers: BTreeMap::new(),
            inherited: containers.map(|(name, history)| (name, history.median())).collect_map(),
            spared_until: replaces_evicted.then(|| now + SPARED_FOR),
            is_evicted: false,
        }
    }

    fn record(&mut self, container: &ContainerMemory, is_adopting: bool, is_learning: bool, now: Instant) {
        let history = self.containers.entry(container.name.clone()).or_insert_with(|| {
            let samples = match self.inherited.get(&container.name) {
                Some(usual) => vec![*usual; INHERITED_SECONDS],
                None if is_adopting => vec![container.used],
                None => vec![0; EMPTY_SECONDS],
            };
            MemoryHistory { samples, interval: Duration::from_secs(1), next_at: now, latest: container.used }
        });

        if is_learning {
            history.record(container.used, now);
        } else {
            history.next_at = history.next_at.max(now + history.interval);
        }
    }
}

/// Evenly spaced samples of one container's memory.
#[derive(Debug)]
struct MemoryHistory {
    samples: Vec<u64>,
    interval: Duration,
    next_at: Instant,
    /// The last measurement, which stands for the time until the next one.
    latest: u64,
}

impl MemoryHistory {
    fn record(&mut self, used: u64, now: Instant) {
        while self.next_at <= now {
            let is_current = now < self.next_at + self.interval;
            self.push(if is_current { used } else { self.latest });
            self.next_at += self.interval;
        }
        self.latest = used;
    }

    fn push(&mut self, sample: u64) {
        self.samples.push(sample);
        if self.samples.len() < SAMPLES_MAX {
            return;
        }

        if self.interval < INTERVAL_MAX {
            self.samples = self.samples.iter().copied().step_by(2).collect();
            self.interval *= 2;
        } else {
            self.samples.remove(0);
        }
    }

    fn median(&self) -> u64 {
        let mut samples = self.samples.clone();
        let middle = (samples.len() - 1) / 2;
        *samples.select_nth_unstable(middle).1
    }
}

#[cfg(test)]
mod tests;
