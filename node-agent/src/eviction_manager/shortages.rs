//! Watches disk space, inodes and process IDs, and evicts the pods that use them up.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use copepod_api::CollectMap;
use copepod_host::{
    cgroup_parent, disk_usage,
    eviction::{
        EvictionCandidate, PodStorageUsage, PressureAssessment, RecurringUse, StarvedResource, ThresholdTracker,
        is_critical, smallest_gain, victim,
    },
    signals,
    thresholds::{EvictionSignal, PressureCondition},
};
use copepod_pods::spec;

use super::{
    EvictablePod, EvictionManager, LOOK, LOOK_CLOSELY, requested,
    storage_limits::{REST, StorageLimitChecks},
};

/// After this time, pods are measured again even if the shortage has not changed.
const MEASURE_AGAIN: Duration = Duration::from_secs(300);

/// How often the removal of images is tried before a pod is evicted. It fails while a large layer is unpacked.
const IMAGE_REMOVAL_ATTEMPTS: u32 = 6;

/// A pod with its temporary files and its processes.
struct MeasuredPod {
    running: EvictablePod,
    storage: PodStorageUsage,
    processes: u64,
}

/// The last attempt to end a shortage.
struct LastAttempt {
    at: Instant,
    /// How long it took to measure the pods.
    took: Duration,
    /// What was left of the resources that stayed starved.
    available: BTreeMap<EvictionSignal, u64>,
}

impl EvictionManager<'_> {
    pub(super) async fn keep_room(&self) {
        let mut tracker = ThresholdTracker::default();
        let mut limits = StorageLimitChecks::default();
        let mut recurring = RecurringUse::default();
        let mut last_attempt: Option<LastAttempt> = None;

        loop {
            let assessment = self.assess_room(&mut tracker);
            self.evict_beyond_bounds(&mut limits).await;

            let is_due = last_attempt.as_ref().is_none_or(|last| last.is_outdated(&assessment.starved, Instant::now()));
            if !assessment.starved.is_empty() && is_due {
                last_attempt = Some(self.reclaim(&assessment.starved, &mut tracker, &mut recurring).await);
            }

            tokio::time::sleep(if assessment.is_near { LOOK_CLOSELY } else { LOOK }).await;
        }
    }

    /// Reads the signals other than memory, and reports their conditions.
    fn assess_room(&self, tracker: &mut ThresholdTracker) -> PressureAssessment {
        let mut readings = self.host.readings();
        readings.remove(&EvictionSignal::MemoryAvailable);

        let assessment = tracker.look(self.settings, &readings, Instant::now());
        self.tell(&[PressureCondition::Disk, PressureCondition::Pid], &assessment.conditions);
        assessment
    }

    /// Removes what is not in use, and then evicts pods for as long as that helps.
    async fn reclaim(
        &self,
        starved: &[StarvedResource],
        tracker: &mut ThresholdTracker,
        recurring: &mut RecurringUse,
    ) -> LastAttempt {
        if starved.iter().any(is_disk) {
            self.disks.reclaim().await;
        }

        let began = Instant::now();
        let mut pods = self.measure_pods(&self.assess_room(tracker).starved).await;
        let took = began.elapsed();
        let mut are_images_removed = false;
        let mut n_image_attempts = 0;

        loop {
            let starved = self.assess_room(tracker).starved;
            let chosen = starved.iter().find_map(|it| Some((it, self.choose(it, &pods, recurring)?)));
            let Some((resource, victim)) = chosen else {
                for resource in &starved {
                    tracing::debug!(signal = resource.signal.name(), "no eviction would end the shortage");
                }
                let available = starved.iter().map(|resource| (resource.signal, resource.available)).collect_map();
                return LastAttempt { at: Instant::now(), took, available };
            };

            let can_wait = self.has_one_disk && resource.available >= resource.threshold / 2;
            let attempts_max = if can_wait { IMAGE_REMOVAL_ATTEMPTS } else { 1 };

            if is_disk(resource) && !are_images_removed && n_image_attempts < attempts_max {
                n_image_attempts += 1;
                are_images_removed = self.disks.remove_previous_images().await;
            } else if let Some(index) = pods.iter().position(|pod| pod.running.reference.uid == victim.uid) {
                let MeasuredPod { running, storage, .. } = pods.swap_remove(index);
                let used_by = |name: &str| storage.containers.get(name).map_or(0, |used| used.bytes);
                recurring.note_eviction(&running.workload(), resource, &victim, Instant::now());
                let is_gone = self.evict_for(resource, &running, &victim, used_by).await;

                // The pod is in its grace period. At a hard threshold it would be stuck, and others must not wait.
                if !is_gone && !resource.is_hard {
                    return LastAttempt { at: Instant::now(), took, available: BTreeMap::new() };
                }
            }

            // Some file systems free the blocks of deleted files in the background.
            tokio::time::sleep(LOOK_CLOSELY).await;
        }
    }

    async fn measure_pods(&self, starved: &[StarvedResource]) -> Vec<MeasuredPod> {
        let mut running = self.running();
        running.retain(|running| !is_critical(&running.pod));

        let storage = if starved.iter().any(is_disk) {
            disk_usage::count_pods(running.iter().map(|running| self.reclaimable_places(running)).collect()).await
        } else {
            vec![PodStorageUsage::default(); running.len()]
        };

        let mut pods = Vec::new();
        for (running, storage) in running.into_iter().zip(storage) {
            let processes = signals::processes(&cgroup_parent(&self.node.cgroup, &running.pod));
            pods.push(MeasuredPod { running, storage, processes });
        }
        pods
    }

    fn choose(
        &self,
        starved: &StarvedResource,
        pods: &[MeasuredPod],
        recurring: &RecurringUse,
    ) -> Option<EvictionCandidate> {
        let is_of_images =
            matches!(starved.signal, EvictionSignal::ImagefsAvailable | EvictionSignal::ImagefsInodesFree);
        if is_of_images && !self.has_one_disk {
            return None;
        }

        let mut candidates = Vec::new();
        for pod in pods {
            let mut candidate = pod.candidate(starved.signal);
            candidate.recurring = recurring.of(&pod.running.workload(), starved, &candidate, Instant::now());
            candidates.push(candidate);
        }
        victim(starved, &candidates).cloned()
    }
}

impl MeasuredPod {
    fn candidate(&self, signal: EvictionSignal) -> EvictionCandidate {
        let (used, allowance) = match signal {
            EvictionSignal::PidAvailable => (self.processes, 0),
            EvictionSignal::NodefsInodesFree | EvictionSignal::ImagefsInodesFree => (self.storage.all().inodes, 0),
            _ => (self.storage.all().bytes, self.storage_request()),
        };

        let uid = self.running.reference.uid.clone();
        EvictionCandidate {
            uid,
            priority: self.running.priority(),
            is_of_preview: copepod_host::is_of_preview(&self.running.pod),
            used,
            allowance,
            is_allowance_usual: false,
            recurring: 0,
        }
    }

    fn storage_request(&self) -> u64 {
        let pod = &self.running.pod;
        let sidecars = spec::init_containers(pod).iter().filter(|container| spec::is_sidecar(container));
        let containers = spec::containers(pod).iter().chain(sidecars);

        containers.filter_map(|it| requested(it.resources.as_ref(), "ephemeral-storage")).fold(0, u64::saturating_add)
    }
}

impl LastAttempt {
    /// Returns whether another attempt is worth walking the directories of all pods. The pause also keeps the
    /// replacement of an evicted pod from being evicted in a tight loop.
    fn is_outdated(&self, starved: &[StarvedResource], now: Instant) -> bool {
        let age = now.duration_since(self.at);
        if age < LOOK.max(self.took * REST) {
            return false;
        }

        let has_changed = starved.iter().any(|resource| {
            let before = self.available.get(&resource.signal);
            before.is_none_or(|before| before.abs_diff(resource.available) > smallest_gain(resource) / 4)
        });
        has_changed || age >= MEASURE_AGAIN
    }
}

fn is_disk(starved: &StarvedResource) -> bool {
    starved.signal.condition() == PressureCondition::Disk
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_are_measured_again_only_if_the_shortage_has_changed_or_after_minutes() {
        let at = Instant::now();
        let is_outdated = |signal: EvictionSignal, available: u64, took_millis: u64, seconds: u64| {
            let before = BTreeMap::from([(EvictionSignal::NodefsAvailable, 300)]);
            let last = LastAttempt { at, took: Duration::from_millis(took_millis), available: before };
            let starved = StarvedResource { signal, threshold: 400, available, shortage: 100, is_hard: true };
            last.is_outdated(&[starved], at + Duration::from_secs(seconds))
        };
        let disk = EvictionSignal::NodefsAvailable;

        assert!(!is_outdated(disk, 290, 1, 299) && is_outdated(disk, 290, 1, 300));
        assert!(!is_outdated(disk, 200, 1, 9) && is_outdated(disk, 200, 1, 10));
        assert!(!is_outdated(disk, 200, 1000, 49), "measuring took long");
        assert!(is_outdated(EvictionSignal::PidAvailable, 300, 1, 10), "this shortage is new");
    }
}
