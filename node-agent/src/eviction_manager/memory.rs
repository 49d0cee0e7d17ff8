//! Keeps memory for the node's own processes, and evicts the pod that has grown when memory runs short.
//!
//! Memory is short when the machine crosses a threshold, or when the pods come close to their common limit. A leak can
//! get from there to the limit between two checks. So the OOM scores of containers are kept such that the kernel would
//! choose the same pod.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use copepod_host::{
    NodeInfo, cgroup_parent,
    eviction::{
        ContainerMemory, EvictionCandidate, PodMemory, PressureAssessment, StarvedResource, ThresholdTracker,
        UsualMemory, is_critical, oom_score_adj, pods_limit_margin, pods_limit_thresholds, victim_sparing,
    },
    thresholds::{EvictionSignal, PressureCondition, SignalObservation, SignalObservations},
};
use copepod_interfaces::Cgroup;
use copepod_linux::cgroup::memory;
use copepod_pod_workers::initial_oom_score;
use copepod_pods::spec;

use super::{EvictablePod, EvictionManager, LOOK, LOOK_CLOSELY, requested};

/// For how long containers are measured at every check after one has started, while it finds its size.
const WARM_UP: Duration = Duration::from_secs(60);

/// The name under which the memory of a pod outside its containers is measured. No container can have this name.
const OUTSIDE_CONTAINERS: &str = "(pod)";

/// The state between two checks.
struct MemoryWatch {
    machine: ThresholdTracker,
    pods: ThresholdTracker,
    usual: UsualMemory,
    /// The ids of all containers at the last check.
    containers: BTreeSet<String>,
    warm_up_ends: Instant,
    next_measurement: Instant,
    /// The containers whose OOM scores were lowered, by the paths of their cgroups. Each has the score for its usual
    /// use and for its current use. Its processes are visited again only when one of these changes.
    oom_scores: BTreeMap<String, (i32, i32)>,
}

impl EvictionManager<'_> {
    pub(super) async fn keep_memory(&self) {
        let mut watch = MemoryWatch::new(Instant::now());
        loop {
            // A simulated node has no memory to watch.
            let Some(machine) = self.host.memory() else {
                tokio::time::sleep(LOOK).await;
                continue;
            };

            self.check_memory(machine, &mut watch).await;
            tokio::time::sleep(LOOK_CLOSELY).await;
        }
    }

    async fn check_memory(&self, machine: SignalObservation, watch: &mut MemoryWatch) {
        let now = Instant::now();
        let pods_cgroup = self.limit_pods(machine.capacity);
        let assessment = self.assess_memory(machine, pods_cgroup, watch, now);
        self.tell(&[PressureCondition::Memory], &assessment.conditions);

        let mut running = self.running();
        running.retain(|running| !is_critical(&running.pod));
        if !watch.is_measurement_due(&running, now) && !assessment.is_near && assessment.starved.is_empty() {
            return;
        }
        watch.next_measurement = now + LOOK;

        // This is repeated, because the cgroup of the daemons gets its memory controller only with the first container.
        if let Err(error) = memory::protect_daemons(&format!("copepod/{}", self.node.cgroup)) {
            tracing::debug!(%error, "failed to protect the memory of the node's daemons");
        }

        let cgroups = self.runtime.cgroups().await;
        let pods = self.measure_memory(&running, &cgroups).await;
        watch.usual.record(&pods, !assessment.is_waiting || !assessment.starved.is_empty(), now);

        let chosen = choose(&assessment.starved, &pods, &watch.usual, now);
        let total = pods_cgroup.unwrap_or(machine).capacity;
        let victim_uid = chosen.as_ref().map(|(_, victim)| &*victim.uid);
        watch.set_oom_scores(self.node, &running, &pods, &cgroups, total, victim_uid);

        let Some((starved, victim)) = chosen.filter(|(_, victim)| !watch.usual.is_spared(&victim.uid, now)) else {
            return;
        };
        let Some((running, pod)) = running.iter().zip(&pods).find(|(_, pod)| pod.uid == victim.uid) else { return };

        watch.usual.note_eviction(&victim.uid);
        let used_by = |name: &str| pod.containers.iter().find(|it| it.name == name).map_or(0, |it| it.used);
        self.evict_for(&starved, running, &victim, used_by).await;
    }

    /// Keeps the limit of all pods as the settings say. Returns that limit and what is left of it, if one is in force.
    fn limit_pods(&self, capacity: u64) -> Option<SignalObservation> {
        let cgroup = format!("copepod/{}", self.node.cgroup);

        // The cgroup exists from the first pod on.
        let held = memory::held_bytes(&cgroup)?;
        let mut limit = memory::limit(&cgroup);

        let next = next_limit(limit, self.settings.memory_limit(capacity), held);
        if next != limit {
            match memory::set_limit(&cgroup, next) {
                Ok(()) => tracing::info!(bytes = next, "set the memory limit of all pods"),
                Err(error) => tracing::debug!(%error, "failed to set the memory limit of all pods"),
            }
            limit = memory::limit(&cgroup);
        }

        limit.map(|limit| SignalObservation { available: limit.saturating_sub(held), capacity: limit })
    }

    fn assess_memory(
        &self,
        machine: SignalObservation,
        pods_cgroup: Option<SignalObservation>,
        watch: &mut MemoryWatch,
        now: Instant,
    ) -> PressureAssessment {
        let mut assessment = watch.machine.look(self.settings, &only_memory(machine), now);
        let Some(reading) = pods_cgroup else { return assessment };

        let thresholds = pods_limit_thresholds(self.settings, reading.capacity);
        let of_pods = watch.pods.look(&thresholds, &only_memory(reading), now);

        assessment.conditions.extend(of_pods.conditions);
        assessment.is_near |= of_pods.is_near;
        assessment.starved.extend(of_pods.starved);
        assessment.starved.sort_by_key(|starved| !starved.is_hard);
        assessment
    }

    /// Measures the pods, in their order. A runtime that does not show its cgroups reports working sets.
    async fn measure_memory(&self, running: &[EvictablePod], cgroups: &[Cgroup]) -> Vec<PodMemory> {
        let mut used: BTreeMap<String, Vec<(String, u64)>> = BTreeMap::new();
        for Cgroup { pod_uid, container, path } in cgroups {
            let bytes = memory::held_bytes(path).map(|bytes| (container.clone(), bytes));
            used.entry(pod_uid.clone()).or_default().extend(bytes);
        }
        if cgroups.is_empty() {
            for usage in self.runtime.usage().await {
                used.entry(usage.pod_uid).or_default().push((usage.container, usage.memory_bytes));
            }
        }

        let mut pods = Vec::new();
        for pod in running {
            let mut containers = used.remove(&pod.reference.uid).unwrap_or_default();
            if !cgroups.is_empty() && !pod.containers.is_empty() {
                let outside = self.held_outside_containers(pod, &containers);
                containers.push((OUTSIDE_CONTAINERS.to_owned(), outside));
            }
            pods.push(pod_memory(pod, containers));
        }
        pods
    }

    /// Returns what a pod holds beyond its containers, such as the files that a previous container has left in a
    /// memory-backed `emptyDir`. It is rounded down to mebibytes, because the cgroups are not read at the same moment.
    fn held_outside_containers(&self, running: &EvictablePod, containers: &[(String, u64)]) -> u64 {
        let held = memory::held_bytes(&cgroup_parent(&self.node.cgroup, &running.pod)).unwrap_or(0);
        let inside: u64 = containers.iter().map(|(_, bytes)| bytes).sum();

        (held.saturating_sub(inside) >> 20) << 20
    }
}

impl MemoryWatch {
    fn new(now: Instant) -> MemoryWatch {
        MemoryWatch {
            machine: ThresholdTracker::default(),
            pods: ThresholdTracker::default(),
            usual: UsualMemory::new(now),
            containers: BTreeSet::new(),
            warm_up_ends: now,
            next_measurement: now,
            oom_scores: BTreeMap::new(),
        }
    }

    /// Notes which containers exist, and returns whether they must be measured although memory is not short.
    fn is_measurement_due(&mut self, running: &[EvictablePod], now: Instant) -> bool {
        let containers: BTreeSet<String> = running.iter().flat_map(|pod| pod.containers.values().cloned()).collect();
        if !containers.is_subset(&self.containers) {
            self.warm_up_ends = now + WARM_UP;
        }
        self.containers = containers;

        now < self.warm_up_ends || now >= self.next_measurement
    }

    /// Lowers the OOM scores of containers by their usual use, except for previews and the victim. No score rises
    /// above that of Kubernetes, so Guaranteed pods keep theirs. `pods` are the measurements of `running`.
    fn set_oom_scores(
        &mut self,
        node: &NodeInfo,
        running: &[EvictablePod],
        pods: &[PodMemory],
        cgroups: &[Cgroup],
        total: u64,
        victim: Option<&str>,
    ) {
        let before = std::mem::take(&mut self.oom_scores);

        for Cgroup { pod_uid, container, path } in cgroups {
            let Some((running, pod)) = running.iter().zip(pods).find(|(_, pod)| pod.uid == *pod_uid) else { continue };
            let Some(wanted) = spec::container(&running.pod, container) else { continue };
            let Some(measured) = pod.containers.iter().find(|it| it.name == *container) else { continue };

            let initial = initial_oom_score(node, &running.pod, &wanted);
            let goes_first = pod.is_of_preview || victim == Some(pod_uid.as_str());
            let usual = if goes_first { 0 } else { self.usual.of(pod_uid, container) };
            let score = oom_score_adj(usual, total);
            let lowered = (score < initial).then_some((score, oom_score_adj(measured.used, total)));

            if lowered != before.get(path).copied() {
                memory::set_oom_score_adj(path, |share| initial.min(oom_score_adj(usual / 1000 * share, total)));
            }
            if let Some(lowered) = lowered {
                self.oom_scores.insert(path.clone(), lowered);
            }
        }
    }
}

/// Returns the limit that the pods get now. A lower one waits until they fit into it with room to spare, so that neither
/// an upgrade nor a new reservation kills a container.
fn next_limit(current: Option<u64>, wanted: Option<u64>, held: u64) -> Option<u64> {
    // The kernel rounds a limit down to whole pages.
    let wanted = (wanted? >> 20) << 20;
    let is_raised = current.is_some_and(|current| current <= wanted);
    let fits = held.saturating_add(2 * pods_limit_margin(wanted)) < wanted;

    if is_raised || fits { Some(wanted) } else { current }
}

fn choose(
    starved: &[StarvedResource],
    pods: &[PodMemory],
    usual: &UsualMemory,
    now: Instant,
) -> Option<(StarvedResource, EvictionCandidate)> {
    starved.iter().find_map(|starved| {
        let candidates: Vec<EvictionCandidate> = pods.iter().map(|pod| usual.candidate(pod)).collect();
        Some((*starved, victim_sparing(starved, &candidates, |uid| usual.is_spared(uid, now))?))
    })
}

fn only_memory(reading: SignalObservation) -> SignalObservations {
    SignalObservations::from([(EvictionSignal::MemoryAvailable, reading)])
}

/// Combines what the containers of a pod use, by their names, with what they request.
fn pod_memory(running: &EvictablePod, used: Vec<(String, u64)>) -> PodMemory {
    let EvictablePod { pod, reference, .. } = running;
    let containers = used.into_iter().map(|(name, used)| {
        let request = spec::container(pod, &name).and_then(|it| requested(it.resources.as_ref(), "memory"));
        ContainerMemory { name, used, request }
    });

    PodMemory {
        uid: reference.uid.clone(),
        workload: running.workload(),
        priority: running.priority(),
        is_of_preview: copepod_host::is_of_preview(pod),
        request: requested(spec::pod_resources(pod), "memory"),
        containers: containers.collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(current: Option<u64>, wanted: Option<u64>, held: u64) -> Option<u64> {
        next_limit(current.map(|it| it << 20), wanted.map(|it| (it << 20) + 5), held << 20).map(|it| it >> 20)
    }

    #[test]
    fn a_lower_limit_waits_until_the_pods_fit() {
        assert_eq!(limit(None, Some(800), 700), Some(800));
        assert_eq!(limit(None, Some(800), 750), None);
        assert_eq!(limit(Some(900), Some(800), 850), Some(900));
    }

    #[test]
    fn a_limit_is_kept_raised_or_removed_whatever_the_pods_use() {
        assert_eq!(limit(Some(800), Some(800), 799), Some(800));
        assert_eq!(limit(Some(800), Some(810), 799), Some(810));
        assert_eq!(limit(Some(800), None, 799), None);
    }
}
