//! The order of evictions: first pods that use more than they requested, among these the least important, and among
//! these the one that uses most.

use std::cmp::Reverse;

use super::PodStorageUsage;
use crate::thresholds::{EvictionSignal, PressureCondition};

/// A pod that can be evicted.
#[derive(Clone, Debug, Default)]
pub struct EvictionCandidate {
    pub uid: String,
    pub priority: i32,
    pub memory_requested: u64,
    pub storage_requested: u64,
    pub memory: u64,
    pub processes: u64,
    pub storage: PodStorageUsage,
}

/// The pod to evict first for a starved resource.
pub fn first(signal: EvictionSignal, candidates: &[EvictionCandidate]) -> Option<&EvictionCandidate> {
    let order = |candidate: &&EvictionCandidate| {
        let all = candidate.storage.all();
        let (used, requested) = match (signal, signal.condition()) {
            (_, PressureCondition::Memory) => (candidate.memory, candidate.memory_requested),
            // Pods cannot request process ids, so none uses more than it requested.
            (_, PressureCondition::Pid) => {
                return (false, candidate.priority, Reverse(i128::from(candidate.processes)));
            }
            (EvictionSignal::NodefsInodesFree | EvictionSignal::ImagefsInodesFree, _) => (all.inodes, 0),
            _ => (all.bytes, candidate.storage_requested),
        };
        (used <= requested, candidate.priority, Reverse(i128::from(used) - i128::from(requested)))
    };
    candidates.iter().min_by_key(order)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::eviction::DirectoryUsage;

    fn candidate(uid: &str, priority: i32, change: impl FnOnce(&mut EvictionCandidate)) -> EvictionCandidate {
        let mut candidate = EvictionCandidate { uid: uid.into(), priority, ..EvictionCandidate::default() };
        change(&mut candidate);
        candidate
    }

    /// All pods in the order of their eviction.
    fn order(signal: EvictionSignal, mut candidates: Vec<EvictionCandidate>) -> String {
        let mut order = Vec::new();
        while let Some(next) = first(signal, &candidates).map(|next| next.uid.clone()) {
            candidates.retain(|candidate| candidate.uid != next);
            order.push(next);
        }
        order.join(" ")
    }

    #[test]
    fn requests_count_before_priority_and_priority_before_amounts() {
        let pods = |set: fn(&mut EvictionCandidate, u64, u64)| {
            [("modest", 0, 10, 20), ("important", 9, 90, 0), ("much", 0, 80, 30), ("little", 0, 40, 30)]
                .map(|(uid, priority, used, asked)| candidate(uid, priority, |pod| set(pod, used, asked)))
                .to_vec()
        };
        let memory = pods(|pod, used, asked| (pod.memory, pod.memory_requested) = (used, asked));
        assert_eq!(order(EvictionSignal::MemoryAvailable, memory), "much little important modest");
        let storage = pods(|pod, used, asked| {
            pod.storage.volumes.insert("v".into(), DirectoryUsage { bytes: used, inodes: 1 });
            pod.storage_requested = asked;
        });
        assert_eq!(order(EvictionSignal::NodefsAvailable, storage), "much little important modest");
    }

    #[test]
    fn who_has_most_files_or_processes_leaves_first_among_equals() {
        let pods = [("a", 0, 5), ("b", 0, 7), ("c", 1, 9)].map(|(uid, priority, n)| {
            candidate(uid, priority, |pod| {
                pod.processes = n;
                pod.storage.containers.insert("c".into(), DirectoryUsage { bytes: 0, inodes: n });
            })
        });
        for signal in
            [EvictionSignal::PidAvailable, EvictionSignal::NodefsInodesFree, EvictionSignal::ImagefsInodesFree]
        {
            assert_eq!(order(signal, pods.to_vec()), "b a c", "{}", signal.name());
        }
        assert_eq!(order(EvictionSignal::MemoryAvailable, Vec::new()), "");
    }
}
