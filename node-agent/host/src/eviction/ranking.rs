//! Chooses the pod to evict, if evicting one helps.
//!
//! An evicted pod usually returns to the same node, so an eviction gains only what the replacement will not take again:
//! the pod's temporary files, its processes, or the memory by which it has grown. Pods with a negligible gain are never
//! evicted. If all others together cannot make a difference either, the cause is elsewhere, and all pods stay.
//!
//! The order is the kubelet's: first pods that use more than they requested, among these the least important, and among
//! these the one that exceeds its request most.

use std::cmp::Reverse;

use super::StarvedResource;
use crate::thresholds::EvictionSignal;

/// A pod that can be evicted, with its use of the starved resource.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EvictionCandidate {
    pub uid: String,
    pub priority: i32,
    pub is_of_preview: bool,
    pub used: u64,
    /// The pod's request. For memory, it is the usual use if that is larger.
    pub allowance: u64,
    pub is_allowance_usual: bool,
    /// How much disk space, inodes or process IDs a replacement is expected to take again.
    pub recurring: u64,
}

/// Returns the pod to evict for a starved resource, or `None` if no eviction would help.
pub fn victim<'a>(starved: &StarvedResource, candidates: &'a [EvictionCandidate]) -> Option<&'a EvictionCandidate> {
    let helpful = candidates.iter().filter(|candidate| candidate.gain(starved.signal) >= smallest_gain(starved));

    // Evictions make a difference if they free half of what is missing, or double what is left.
    let total_gain = helpful.clone().map(|candidate| candidate.gain(starved.signal)).fold(0, u64::saturating_add);
    if total_gain < (starved.shortage / 2).min(starved.available) {
        return None;
    }

    helpful.min_by_key(|candidate| {
        let excess = i128::from(candidate.used) - i128::from(candidate.allowance);
        // Previews go first, even if they stay within their requests.
        (!candidate.is_of_preview, excess <= 0, candidate.priority, Reverse(excess))
    })
}

/// Returns the victim when some pods cannot be evicted yet. Another pod takes the place of a spared one only if the
/// resource would be starved even without the spared pods' gain. Otherwise the spared victim is returned.
pub fn victim_sparing(
    starved: &StarvedResource,
    candidates: &[EvictionCandidate],
    is_spared: impl Fn(&str) -> bool,
) -> Option<EvictionCandidate> {
    let first = victim(starved, candidates)?;
    if !is_spared(&first.uid) {
        return Some(first.clone());
    }

    let (spared, others): (Vec<_>, Vec<_>) = candidates.iter().cloned().partition(|it| is_spared(&it.uid));
    let gain = spared.iter().map(|candidate| candidate.gain(starved.signal)).fold(0, u64::saturating_add);
    if gain >= starved.shortage {
        return Some(first.clone());
    }

    let rest = StarvedResource { available: starved.available + gain, shortage: starved.shortage - gain, ..*starved };
    Some(victim(&rest, &others).unwrap_or(first).clone())
}

/// Returns the least that an eviction must gain. The shortage is no measure for that, because it is tiny whenever a
/// threshold has just been crossed.
pub fn smallest_gain(starved: &StarvedResource) -> u64 {
    let always_enough = match starved.signal {
        EvictionSignal::MemoryAvailable => 64 << 20,
        EvictionSignal::NodefsAvailable | EvictionSignal::ImagefsAvailable => 512 << 20,
        EvictionSignal::NodefsInodesFree | EvictionSignal::ImagefsInodesFree => 10_000,
        EvictionSignal::PidAvailable => 1000,
    };

    (starved.threshold / 4).clamp(1, always_enough)
}

impl EvictionCandidate {
    fn gain(&self, signal: EvictionSignal) -> u64 {
        if signal != EvictionSignal::MemoryAvailable {
            return self.used.saturating_sub(self.recurring);
        }

        // A preview yields all its memory, because its replacement has no claim to it.
        if self.is_of_preview {
            return self.used;
        }

        // The memory of every application varies by a few percent.
        let growth = self.used.saturating_sub(self.allowance);
        if self.is_allowance_usual && growth < self.allowance / 20 { 0 } else { growth }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Returns the victims in their order, if the shortage stays as it is. A pod is its name, its priority, its use and
    /// its allowance. All amounts are in `unit`.
    fn order(
        signal: EvictionSignal,
        unit: u64,
        [threshold, available]: [u64; 2],
        pods: &[(&str, i32, u64, u64)],
    ) -> String {
        let (threshold, available) = (threshold * unit, available * unit);
        let starved = StarvedResource { signal, threshold, available, shortage: threshold - available, is_hard: true };
        let mut candidates = Vec::new();
        for (uid, priority, used, allowance) in pods.iter().copied() {
            let (used, allowance) = (used * unit, allowance * unit);
            candidates.push(EvictionCandidate {
                uid: uid.to_owned(),
                is_of_preview: uid == "preview",
                priority,
                used,
                allowance,
                is_allowance_usual: true,
                recurring: 0,
            });
        }

        let mut order = Vec::new();
        while let Some(next) = victim(&starved, &candidates).map(|next| next.uid.clone()) {
            candidates.retain(|candidate| candidate.uid != next);
            order.push(next);
        }
        order.join(" ")
    }

    #[test]
    fn a_preview_goes_first_even_within_its_requests() {
        let pods = [("greedy", 0, 800, 300), ("preview", 0, 100, 200), ("batch", i32::MIN, 100, 200)];

        assert_eq!(order(EvictionSignal::NodefsAvailable, MIB, [100, 99], &pods), "preview greedy batch");
        assert_eq!(order(EvictionSignal::MemoryAvailable, MIB, [100, 99], &pods), "preview greedy");
    }

    #[test]
    fn requests_count_before_priority_and_priority_before_amounts() {
        let pods = [("modest", 0, 100, 200), ("important", 9, 900, 0), ("much", 0, 800, 300), ("little", 0, 400, 300)];

        assert_eq!(order(EvictionSignal::NodefsAvailable, MIB, [100, 99], &pods), "much little important modest");
        assert_eq!(order(EvictionSignal::MemoryAvailable, MIB, [100, 99], &pods), "much little important");
    }

    #[test]
    fn a_disk_that_others_have_filled_evicts_nobody() {
        let pods = [("db", 0, 30, 0), ("web", 0, 1, 0), ("blog", 0, 0, 0)];

        for available in [399, 200, 0] {
            assert_eq!(order(EvictionSignal::NodefsAvailable, MIB, [400, available], &pods), "");
        }
    }

    #[test]
    fn a_pod_that_fills_the_disk_leaves_alone_even_if_others_have_crossed_the_threshold() {
        let evicted = |available: u64, written: u64| {
            let pods = [("unimportant", -1, 5, 0), ("writer", 0, written, 0)];
            order(EvictionSignal::NodefsAvailable, MIB, [50_000, available], &pods)
        };

        assert_eq!(evicted(49_999, 600), "writer");
        assert_eq!(evicted(39_400, 600), "");
        assert_eq!(evicted(30_000, 10_000), "writer");
        assert_eq!(evicted(500, 600), "writer");
    }

    #[test]
    fn only_pods_with_many_files_or_processes_leave() {
        let pods = [("a", 0, 500, 0), ("b", 0, 700, 0), ("c", 1, 900, 0), ("few", 0, 20, 0)];

        for signal in
            [EvictionSignal::PidAvailable, EvictionSignal::NodefsInodesFree, EvictionSignal::ImagefsInodesFree]
        {
            assert_eq!(order(signal, 1, [1600, 1500], &pods), "b a c", "{}", signal.name());
        }
    }

    #[test]
    fn another_pod_replaces_a_spared_victim_only_if_the_shortage_would_remain() {
        let signal = EvictionSignal::MemoryAvailable;
        let starved = StarvedResource { signal, threshold: 100, available: 40, shortage: 60, is_hard: true };
        let chosen = |used: u64| {
            let spared = EvictionCandidate { uid: "spared".into(), priority: -1, used, ..Default::default() };
            let other = EvictionCandidate { uid: "other".into(), used: 200, ..Default::default() };
            victim_sparing(&starved, &[spared, other], |uid| uid == "spared").unwrap().uid
        };

        assert_eq!([chosen(60), chosen(59)], ["spared", "other"]);
    }

    #[test]
    fn ordinary_variation_of_memory_is_no_growth() {
        let pods = [("large", 0, 8200, 8000), ("small", 0, 30, 10)];

        assert_eq!(order(EvictionSignal::MemoryAvailable, MIB, [100, 99], &pods), "");
    }
}
