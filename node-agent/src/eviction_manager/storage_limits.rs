//! Decides when the disk usage of pods with storage limits is measured.
//!
//! A pod that is ten megabytes below its limit must write ten megabytes to exceed it. So it is not measured again
//! before that much was written to the disk by anybody, which the kernel counts. On file systems without that counter
//! (tmpfs, btrfs), time decides.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::MetadataExt,
    path::Path,
    time::{Duration, Instant},
};

use copepod_host::{
    disk_usage::{self, StorageDirectory},
    eviction::{PodStorageUsage, exceeded, limits, spare},
};
use nix::sys::{
    stat::{major, minor},
    statvfs::statvfs,
};

use super::EvictablePod;

/// The fraction of the time that may be spent on measuring: one part of this many.
pub(super) const REST: u32 = 50;

/// The counters of a disk: how many bytes are in use, and how many were written since the machine started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct DiskCounters {
    used: u64,
    written: Option<u64>,
}

impl DiskCounters {
    fn read(dir: &Path) -> DiskCounters {
        let used = statvfs(dir)
            .map_or(0, |stat| stat.blocks().saturating_sub(stat.blocks_free()).saturating_mul(stat.fragment_size()));
        let written = fs::metadata(dir).ok().and_then(|metadata| {
            let (major, minor) = (major(metadata.dev()), minor(metadata.dev()));
            let text = fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat")).ok()?;
            sectors_written(&text)?.checked_mul(512)
        });
        DiskCounters { used, written }
    }

    /// Whether `bytes` may have been written since `before`. Written data stays in memory for a while, but reduces the
    /// free space at once. And files that others remove meanwhile hide that, but not what was written to the disk.
    fn allows(&self, before: DiskCounters, bytes: u64) -> bool {
        let written = self.written.zip(before.written).map(|(now, then)| now.saturating_sub(then));
        written.is_none_or(|written| written >= bytes) || self.used.saturating_sub(before.used) >= bytes
    }
}

/// The seventh number of a disk's `stat` (Documentation/block/stat.rst).
fn sectors_written(stat: &str) -> Option<u64> {
    stat.split_whitespace().nth(6)?.parse().ok()
}

/// The last measurement of a pod.
#[derive(Clone, Copy, Debug)]
struct LastCount {
    at: Instant,
    took: Duration,
    meter: DiskCounters,
    /// How much more it could write then.
    spare: u64,
}

impl LastCount {
    fn is_due(&self, meter: DiskCounters, now: Instant) -> bool {
        now.duration_since(self.at) >= self.took * REST && meter.allows(self.meter, self.spare)
    }
}

/// The last measurements of pods with limits.
#[derive(Default)]
pub struct StorageLimitChecks(BTreeMap<String, LastCount>);

impl StorageLimitChecks {
    /// Returns why each of the pods must be evicted that exceed a limit.
    pub(super) async fn look(
        &mut self,
        data_dir: &Path,
        limited: &[EvictablePod],
        places: impl Fn(&EvictablePod) -> Vec<StorageDirectory>,
    ) -> BTreeMap<String, String> {
        self.0.retain(|uid, _| limited.iter().any(|running| running.reference.uid == *uid));
        let mut beyond = BTreeMap::new();
        if limited.is_empty() {
            return beyond;
        }
        let meter = DiskCounters::read(data_dir);
        for running in limited {
            let (uid, begin) = (&running.reference.uid, Instant::now());
            if self.0.get(uid).is_some_and(|counted| !counted.is_due(meter, begin)) {
                continue;
            }
            let storage: PodStorageUsage =
                disk_usage::count_pods(vec![places(running)]).await.pop().unwrap_or_default();
            let limits = limits(&running.pod);
            let counted =
                LastCount { at: Instant::now(), took: begin.elapsed(), meter, spare: spare(&limits, &storage) };
            self.0.insert(uid.clone(), counted);
            beyond.extend(exceeded(&limits, &storage).map(|message| (uid.clone(), message)));
        }
        beyond
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_is_counted_through_when_it_may_have_passed_its_bounds() {
        let begin = Instant::now();
        let meter = |used: u64, written: Option<u64>| DiskCounters { used, written };
        let due = |after: u64, now: DiskCounters, before: DiskCounters| {
            let counted = LastCount { at: begin, took: Duration::from_secs(1), meter: before, spare: 10 };
            counted.is_due(now, begin + Duration::from_secs(after))
        };
        let before = meter(100, Some(1000));
        assert!(!due(60, meter(109, Some(1009)), before), "nobody has written so much");
        assert!(due(60, meter(110, Some(1000)), before), "it waits in memory");
        assert!(due(60, meter(50, Some(1010)), before), "somebody else has removed more");
        assert!(!due(49, meter(110, Some(1010)), before), "counting took long");
        assert!(due(60, meter(100, None), meter(100, None)), "nobody can say");
    }

    #[test]
    fn the_kernel_says_what_was_written() {
        let stat = "   12345   678  901234   5678   23456   7890  345678  9012  0  3456  7890\n";
        assert_eq!(sectors_written(stat), Some(345_678));
        assert_eq!(sectors_written("1 2"), None);
    }
}
