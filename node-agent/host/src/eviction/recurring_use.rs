//! Remembers how much disk space, inodes or process IDs the evicted pod of a workload has used.
//!
//! A pod with a steady cache looks worth evicting, but its replacement writes the cache again. So for an hour only the
//! use beyond that of the evicted pod counts. That alone would let a pod that writes without end get further each time,
//! so all of its use counts again when the resource is about to run out.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use super::{EvictionCandidate, StarvedResource, smallest_gain};

const REMEMBERED_FOR: Duration = Duration::from_secs(3600);

/// The last eviction of each workload, by workload and resource.
#[derive(Debug, Default)]
pub struct RecurringUse(BTreeMap<(String, &'static str), PastEviction>);

impl RecurringUse {
    /// Returns how much of its use a pod's replacement is expected to take again.
    pub fn of(&self, workload: &str, starved: &StarvedResource, pod: &EvictionCandidate, now: Instant) -> u64 {
        let Some(past) = self.0.get(&(workload.to_owned(), starved.signal.resource())) else { return 0 };

        // An evicted pod stays the victim during its grace period.
        if past.uid == pod.uid || past.is_expired(now) || past.is_running_out(starved, pod.used) {
            return 0;
        }
        past.used
    }

    pub fn note_eviction(&mut self, workload: &str, starved: &StarvedResource, pod: &EvictionCandidate, now: Instant) {
        self.0.retain(|_, past| !past.is_expired(now));
        let key = (workload.to_owned(), starved.signal.resource());

        // The next replacement must not get further than a pod that has nearly used the resource up.
        let used = match self.0.get(&key) {
            Some(past) if past.is_running_out(starved, pod.used) => past.used.min(pod.used),
            _ => pod.used,
        };
        let has_ended_shortage = pod.used >= starved.shortage;
        self.0.insert(key, PastEviction { uid: pod.uid.clone(), at: now, used, has_ended_shortage });
    }
}

#[derive(Debug)]
struct PastEviction {
    uid: String,
    at: Instant,
    used: u64,
    /// The pod used at least as much as was missing.
    has_ended_shortage: bool,
}

impl PastEviction {
    fn is_expired(&self, now: Instant) -> bool {
        now.duration_since(self.at) >= REMEMBERED_FOR
    }

    /// Returns whether the resource is about to run out because of a replacement that uses `used`.
    ///
    /// That is so if it has outgrown the evicted pod by more than is left. When almost nothing is left it cannot grow,
    /// so then it is enough that this eviction has ended the shortage.
    fn is_running_out(&self, starved: &StarvedResource, used: u64) -> bool {
        let almost_nothing = smallest_gain(starved) / 4;
        if self.has_ended_shortage && starved.available <= almost_nothing {
            return true;
        }

        let growth = used.saturating_sub(self.used);
        starved.available < starved.threshold / 2 && growth > starved.available.max(almost_nothing)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{eviction::victim, thresholds::EvictionSignal};

    /// Checks a disk with a threshold of 400 that has `room` without the pod. Returns whether the pod is evicted.
    fn is_evicted(history: &mut RecurringUse, generation: u64, room: u64, used: u64, now: Instant) -> bool {
        let (signal, available) = (EvictionSignal::NodefsAvailable, room - used);
        if available >= 400 {
            return false;
        }

        let starved = StarvedResource { signal, threshold: 400, available, shortage: 400 - available, is_hard: true };
        let mut pod = EvictionCandidate { uid: generation.to_string(), used, ..EvictionCandidate::default() };
        pod.recurring = history.of("web", &starved, &pod, now);

        let is_victim = victim(&starved, std::slice::from_ref(&pod)).is_some();
        if is_victim {
            history.note_eviction("web", &starved, &pod, now);
        }
        is_victim
    }

    #[test]
    fn a_steady_pod_is_evicted_once_an_hour_while_others_fill_the_disk() {
        let (mut history, now) = (RecurringUse::default(), Instant::now());
        assert!(is_evicted(&mut history, 0, 499, 100, now));
        assert!(is_evicted(&mut history, 0, 499, 100, now), "it is still in its grace period");

        let evicted = (100..500).rev().filter(|room| is_evicted(&mut history, 1000 - *room, *room, 100, now));
        assert_eq!(evicted.count(), 1, "only when the disk is about to fill up");
        assert!(is_evicted(&mut history, 1, 499, 100, now + REMEMBERED_FOR));
    }

    #[test]
    fn a_large_steady_cache_that_fits_is_evicted_only_once() {
        for (room, cache) in [(450, 300), (450, 400), (10_000, 9900)] {
            let (mut history, now) = (RecurringUse::default(), Instant::now());
            let evicted = (0..20).filter(|generation| is_evicted(&mut history, *generation, room, cache, now));

            assert_eq!(evicted.count(), 1, "{cache} of {room}");
        }
    }

    #[test]
    fn a_pod_that_fills_the_disk_between_two_checks_is_evicted_each_time() {
        let (mut history, now) = (RecurringUse::default(), Instant::now());

        assert!((0..20).all(|generation| is_evicted(&mut history, generation, 5000, 5000, now)));
    }

    #[test]
    fn a_pod_that_writes_without_end_is_evicted_before_the_disk_is_full_each_time() {
        for room in [150, 350, 450, 10_000] {
            let (mut history, now) = (RecurringUse::default(), Instant::now());
            for generation in 0..20 {
                let is_stopped = (0..room).any(|used| is_evicted(&mut history, generation, room, used, now));
                assert!(is_stopped, "generation {generation} with {room}");
            }
        }
    }
}
