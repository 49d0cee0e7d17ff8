//! Reads the eviction signals of the machine.

use std::{fs, path::Path};

use nix::sys::statvfs::statvfs;

use crate::{
    machine,
    thresholds::{EvictionSignal, SignalObservation, SignalObservations},
};

/// All signals of the machine, and of the file systems with pods and with images.
pub fn readings(data_dir: &Path, images_dir: &Path) -> SignalObservations {
    let mut readings = SignalObservations::from([(EvictionSignal::MemoryAvailable, memory())]);
    readings.extend(process_ids().map(|reading| (EvictionSignal::PidAvailable, reading)));
    for (dir, available, inodes) in [
        (data_dir, EvictionSignal::NodefsAvailable, EvictionSignal::NodefsInodesFree),
        (images_dir, EvictionSignal::ImagefsAvailable, EvictionSignal::ImagefsInodesFree),
    ] {
        // A runtime that stores its images elsewhere manages that disk itself.
        let Ok(stat) = statvfs(dir) else { continue };
        let bytes = |blocks: u64| blocks.saturating_mul(stat.fragment_size());
        let blocks = SignalObservation { available: bytes(stat.blocks_available()), capacity: bytes(stat.blocks()) };
        readings.insert(available, blocks);
        // Some file systems create inodes on demand, and report a total of zero.
        if stat.files() > 0 {
            readings.insert(inodes, SignalObservation { available: stat.files_available(), capacity: stat.files() });
        }
    }
    readings.retain(|_, reading| reading.capacity > 0);
    readings
}

/// The memory of the machine, and how much of it is available.
pub fn memory() -> SignalObservation {
    let (capacity, available) = machine::memory();
    SignalObservation { available: available.max(0).unsigned_abs(), capacity: capacity.max(0).unsigned_abs() }
}

/// The limit of process and thread ids, and how many are free.
pub fn process_ids() -> Option<SignalObservation> {
    let number = |path: &str| fs::read_to_string(path).ok()?.trim().parse::<u64>().ok();
    let capacity = number("/proc/sys/kernel/pid_max")?.min(number("/proc/sys/kernel/threads-max")?);
    used_process_ids(&fs::read_to_string("/proc/loadavg").ok()?)
        .map(|used| SignalObservation { available: capacity.saturating_sub(used), capacity })
}

/// In `0.00 0.01 0.05 2/345 6789`, there are 345, of which 2 are runnable.
fn used_process_ids(loadavg: &str) -> Option<u64> {
    loadavg.split_whitespace().nth(3)?.split_once('/')?.1.parse().ok()
}

/// The number of processes in a cgroup and its children.
pub fn processes(cgroup: &str) -> u64 {
    let cgroup = cgroup.trim_start_matches('/');
    let count = |root: &str| fs::read_to_string(Path::new(root).join(cgroup).join("pids.current")).ok();
    let counted = count("/sys/fs/cgroup").or_else(|| count("/sys/fs/cgroup/pids"));
    counted.and_then(|text| text.trim().parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_says_how_much_is_left() {
        let dir = tempfile::tempdir().unwrap();
        let readings = readings(dir.path(), &dir.path().join("elsewhere"));
        for signal in [EvictionSignal::MemoryAvailable, EvictionSignal::NodefsAvailable, EvictionSignal::PidAvailable] {
            let reading = readings[&signal];
            assert!(reading.available > 0 && reading.available <= reading.capacity, "{} {reading:?}", signal.name());
        }
        assert!(!readings.contains_key(&EvictionSignal::ImagefsAvailable));
    }

    #[test]
    fn threads_count_as_the_kernel_counts_them() {
        assert_eq!(used_process_ids("3.51 2.54 2.30 3/160 26231\n"), Some(160));
        assert_eq!(used_process_ids(""), None);
    }
}
