//! All counters of a cgroup and of a network namespace, for metrics.
//!
//! This reads a dozen files per cgroup, so it runs only on request. The usage in each heartbeat takes two files
//! (`cgroup::usage`). A counter that this machine does not have is `None`, because a zero would be a measurement.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use crate::cgroup::{NO_LIMIT, ROOT, field};

/// `cpuacct.stat` counts in hundredths of a second, on every machine that Linux runs on.
const TICK_NANOSECONDS: u64 = 10_000_000;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CgroupStats {
    pub cpu_nanoseconds: Option<u64>,
    pub cpu_user_nanoseconds: Option<u64>,
    pub cpu_system_nanoseconds: Option<u64>,
    /// CPU throttling: the number of periods, how many of them were throttled, and for how long.
    pub cpu_periods: Option<u64>,
    pub cpu_throttled_periods: Option<u64>,
    pub cpu_throttled_nanoseconds: Option<u64>,
    pub cpu_shares: Option<u64>,
    pub cpu_quota_microseconds: Option<u64>,
    pub cpu_period_microseconds: Option<u64>,
    pub memory_bytes: Option<u64>,
    /// Without memory that the kernel can drop at once.
    pub memory_working_set_bytes: Option<u64>,
    pub memory_rss_bytes: Option<u64>,
    pub memory_cache_bytes: Option<u64>,
    pub memory_mapped_bytes: Option<u64>,
    pub memory_swap_bytes: Option<u64>,
    pub memory_peak_bytes: Option<u64>,
    pub memory_limit_bytes: Option<u64>,
    /// How often the limit was reached.
    pub memory_failures: Option<u64>,
    pub page_faults: Option<u64>,
    pub major_page_faults: Option<u64>,
    pub oom_kills: Option<u64>,
    pub processes: Option<u64>,
    pub threads: Option<u64>,
    /// By the numbers of the device, such as `8:0`.
    pub disks: BTreeMap<String, DiskIoStats>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskIoStats {
    pub read_bytes: u64,
    pub written_bytes: u64,
    pub reads: u64,
    pub writes: u64,
}

/// The traffic of an interface in a network namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InterfaceStats {
    pub link: String,
    pub received: InterfaceCounters,
    pub sent: InterfaceCounters,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InterfaceCounters {
    pub bytes: u64,
    pub packets: u64,
    pub errors: u64,
    pub dropped: u64,
}

/// Reads the counters of a cgroup, by its path in all hierarchies.
pub fn measure(path: &str) -> CgroupStats {
    measure_in(Path::new(ROOT), path)
}

fn measure_in(root: &Path, path: &str) -> CgroupStats {
    let path = path.trim_start_matches('/');
    if root.join("cgroup.controllers").exists() { version_2(&root.join(path)) } else { version_1(root, path) }
}

/// Reads a file with one number; `None` for `max`.
fn number(file: PathBuf) -> Option<u64> {
    fs::read_to_string(file).ok()?.trim().parse().ok()
}

/// A file of lines with a name and a number.
struct FlatKeyedFile(String);

impl FlatKeyedFile {
    fn read(file: PathBuf) -> FlatKeyedFile {
        FlatKeyedFile(fs::read_to_string(file).unwrap_or_default())
    }

    fn get(&self, name: &str) -> Option<u64> {
        field(&self.0, name)
    }
}

fn count_lines(file: PathBuf) -> Option<u64> {
    fs::read_to_string(file).ok().map(|text| text.lines().count() as u64)
}

fn version_2(directory: &Path) -> CgroupStats {
    let file = |name: &str| directory.join(name);
    let (cpu, memory, events) = (
        FlatKeyedFile::read(file("cpu.stat")),
        FlatKeyedFile::read(file("memory.stat")),
        FlatKeyedFile::read(file("memory.events")),
    );
    let nanoseconds = |name: &str| cpu.get(name).map(|microseconds| microseconds.saturating_mul(1000));
    let bound = fs::read_to_string(file("cpu.max")).unwrap_or_default();
    let mut bound = bound.split_whitespace().map(|word| word.parse().ok());
    let used = number(file("memory.current"));
    let mut disks = BTreeMap::new();
    for line in fs::read_to_string(file("io.stat")).unwrap_or_default().lines() {
        let mut words = line.split_whitespace();
        let Some(device) = words.next() else { continue };
        let disk: &mut DiskIoStats = disks.entry(device.to_owned()).or_default();
        for (name, count) in words.filter_map(|word| word.split_once('=')) {
            let count = count.parse().unwrap_or(0);
            match name {
                "rbytes" => disk.read_bytes = count,
                "wbytes" => disk.written_bytes = count,
                "rios" => disk.reads = count,
                "wios" => disk.writes = count,
                _ => (),
            }
        }
    }
    CgroupStats {
        cpu_nanoseconds: nanoseconds("usage_usec"),
        cpu_user_nanoseconds: nanoseconds("user_usec"),
        cpu_system_nanoseconds: nanoseconds("system_usec"),
        cpu_periods: cpu.get("nr_periods"),
        cpu_throttled_periods: cpu.get("nr_throttled"),
        cpu_throttled_nanoseconds: nanoseconds("throttled_usec"),
        cpu_shares: number(file("cpu.weight")).map(shares),
        cpu_quota_microseconds: bound.next().flatten(),
        cpu_period_microseconds: bound.next().flatten(),
        memory_bytes: used,
        memory_working_set_bytes: used.map(|used| used.saturating_sub(memory.get("inactive_file").unwrap_or(0))),
        memory_rss_bytes: memory.get("anon"),
        memory_cache_bytes: memory.get("file"),
        memory_mapped_bytes: memory.get("file_mapped"),
        memory_swap_bytes: number(file("memory.swap.current")),
        memory_peak_bytes: number(file("memory.peak")),
        memory_limit_bytes: number(file("memory.max")),
        memory_failures: events.get("max"),
        page_faults: memory.get("pgfault"),
        major_page_faults: memory.get("pgmajfault"),
        oom_kills: events.get("oom_kill"),
        processes: count_lines(file("cgroup.procs")),
        threads: number(file("pids.current")),
        disks,
    }
}

/// Converts a weight of version 2 to shares of version 1, which metrics use.
fn shares(weight: u64) -> u64 {
    2 + weight.clamp(1, 10_000).saturating_sub(1) * 262_142 / 9_999
}

fn version_1(root: &Path, path: &str) -> CgroupStats {
    let file = |hierarchy: &str, name: &str| root.join(hierarchy).join(path).join(name);
    let cpu = FlatKeyedFile::read(file("cpu", "cpu.stat"));
    let (time, memory) =
        (FlatKeyedFile::read(file("cpuacct", "cpuacct.stat")), FlatKeyedFile::read(file("memory", "memory.stat")));
    let ticks = |name: &str| time.get(name).map(|ticks| ticks.saturating_mul(TICK_NANOSECONDS));
    let used = number(file("memory", "memory.usage_in_bytes"));
    let mut disks: BTreeMap<String, DiskIoStats> = BTreeMap::new();
    for (name, is_bytes) in [("blkio.throttle.io_service_bytes", true), ("blkio.throttle.io_serviced", false)] {
        let recursive = fs::read_to_string(file("blkio", &format!("{name}_recursive")));
        let text = recursive.or_else(|_| fs::read_to_string(file("blkio", name))).unwrap_or_default();
        for line in text.lines() {
            let mut words = line.split_whitespace();
            let (Some(device), Some(direction), Some(count)) = (words.next(), words.next(), words.next()) else {
                continue;
            };
            let count = count.parse().unwrap_or(0);
            match (direction, is_bytes) {
                ("Read", true) => disks.entry(device.to_owned()).or_default().read_bytes = count,
                ("Write", true) => disks.entry(device.to_owned()).or_default().written_bytes = count,
                ("Read", false) => disks.entry(device.to_owned()).or_default().reads = count,
                ("Write", false) => disks.entry(device.to_owned()).or_default().writes = count,
                _ => (),
            }
        }
    }
    CgroupStats {
        cpu_nanoseconds: number(file("cpuacct", "cpuacct.usage")),
        cpu_user_nanoseconds: ticks("user"),
        cpu_system_nanoseconds: ticks("system"),
        cpu_periods: cpu.get("nr_periods"),
        cpu_throttled_periods: cpu.get("nr_throttled"),
        cpu_throttled_nanoseconds: cpu.get("throttled_time"),
        cpu_shares: number(file("cpu", "cpu.shares")),
        // -1 means no quota.
        cpu_quota_microseconds: number(file("cpu", "cpu.cfs_quota_us")),
        cpu_period_microseconds: number(file("cpu", "cpu.cfs_period_us")),
        memory_bytes: used,
        memory_working_set_bytes: used.map(|used| used.saturating_sub(memory.get("total_inactive_file").unwrap_or(0))),
        memory_rss_bytes: memory.get("total_rss"),
        memory_cache_bytes: memory.get("total_cache"),
        memory_mapped_bytes: memory.get("total_mapped_file"),
        memory_swap_bytes: memory.get("total_swap"),
        memory_peak_bytes: number(file("memory", "memory.max_usage_in_bytes")),
        memory_limit_bytes: number(file("memory", "memory.limit_in_bytes")).filter(|limit| *limit < NO_LIMIT),
        memory_failures: number(file("memory", "memory.failcnt")),
        page_faults: memory.get("total_pgfault"),
        major_page_faults: memory.get("total_pgmajfault"),
        oom_kills: FlatKeyedFile::read(file("memory", "memory.oom_control")).get("oom_kill"),
        processes: count_lines(file("memory", "cgroup.procs")),
        threads: number(file("pids", "pids.current")),
        disks,
    }
}

/// The traffic of the interfaces of a network namespace, except its loopback. `namespace` is the path of a process'
/// network namespace in `/proc`.
pub fn traffic(namespace: &Path) -> Vec<InterfaceStats> {
    let process = namespace.parent().and_then(Path::parent).filter(|process| process.starts_with("/proc"));
    let text = process.and_then(|process| fs::read_to_string(process.join("net/dev")).ok());
    text.as_deref().map(links).unwrap_or_default()
}

/// Parses `/proc/<process>/net/dev`.
fn links(text: &str) -> Vec<InterfaceStats> {
    let links = text.lines().filter_map(|line| {
        let (link, counts) = line.split_once(':')?;
        let counts: Vec<u64> = counts.split_whitespace().map_while(|count| count.parse().ok()).collect();
        let direction = |from: usize| {
            let count = |place: usize| counts.get(from + place).copied();
            Some(InterfaceCounters { bytes: count(0)?, packets: count(1)?, errors: count(2)?, dropped: count(3)? })
        };
        Some(InterfaceStats { link: link.trim().to_owned(), received: direction(0)?, sent: direction(8)? })
    });
    links.filter(|traffic| traffic.link != "lo").collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(root: &Path, file: &str, text: &str) {
        let path = root.join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    #[test]
    fn both_versions_of_cgroups_say_the_same() {
        let (old, new) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        for (file, text) in [
            ("cpuacct/p/cpuacct.usage", "5000\n"),
            ("cpuacct/p/cpuacct.stat", "user 3\nsystem 2\n"),
            ("cpu/p/cpu.stat", "nr_periods 7\nnr_throttled 4\nthrottled_time 9000\n"),
            ("cpu/p/cpu.shares", "1024\n"),
            ("cpu/p/cpu.cfs_quota_us", "50000\n"),
            ("cpu/p/cpu.cfs_period_us", "100000\n"),
            ("memory/p/memory.usage_in_bytes", "900\n"),
            ("memory/p/memory.limit_in_bytes", "4096\n"),
            ("memory/p/memory.stat", "rss 1\ntotal_rss 300\ntotal_cache 400\ntotal_inactive_file 200\n"),
            ("memory/p/memory.oom_control", "oom_kill_disable 0\nunder_oom 0\noom_kill 2\n"),
            ("memory/p/cgroup.procs", "17\n18\n"),
            ("blkio/p/blkio.throttle.io_service_bytes", "8:0 Read 10\n8:0 Write 20\n8:0 Total 30\nTotal 30\n"),
            ("blkio/p/blkio.throttle.io_serviced", "8:0 Read 1\n8:0 Write 2\n"),
        ] {
            put(old.path(), file, text);
        }
        for (file, text) in [
            ("cgroup.controllers", "cpu io memory"),
            (
                "p/cpu.stat",
                "usage_usec 5\nuser_usec 30000\nsystem_usec 20000\nnr_periods 7\nnr_throttled 4\nthrottled_usec 9\n",
            ),
            ("p/cpu.weight", "39\n"),
            ("p/cpu.max", "50000 100000\n"),
            ("p/memory.current", "900\n"),
            ("p/memory.max", "4096\n"),
            ("p/memory.stat", "anon 300\nfile 400\ninactive_file 200\n"),
            ("p/memory.events", "low 0\noom 5\noom_kill 2\n"),
            ("p/cgroup.procs", "17\n18\n"),
            ("p/io.stat", "8:0 rbytes=10 wbytes=20 rios=1 wios=2 dbytes=0 dios=0\n"),
        ] {
            put(new.path(), file, text);
        }
        let (old, mut new) = (measure_in(old.path(), "/p"), measure_in(new.path(), "p"));
        assert_eq!((old.cpu_shares, new.cpu_shares), (Some(1024), Some(998)), "a weight is coarser than shares");
        new.cpu_shares = old.cpu_shares;
        assert_eq!(old, new);
        assert_eq!((old.cpu_nanoseconds, old.memory_working_set_bytes), (Some(5_000), Some(700)));
        assert_eq!(old.disks["8:0"], DiskIoStats { read_bytes: 10, written_bytes: 20, reads: 1, writes: 2 });
        assert_eq!(old.memory_peak_bytes, None, "what is not counted is not zero");
    }

    #[test]
    fn no_limit_is_none_with_both_versions() {
        let root = tempfile::tempdir().unwrap();
        put(root.path(), "memory/p/memory.limit_in_bytes", "9223372036854771712\n");
        put(root.path(), "cpu/p/cpu.cfs_quota_us", "-1\n");
        let old = measure_in(root.path(), "p");
        put(root.path(), "cgroup.controllers", "");
        put(root.path(), "p/memory.max", "max\n");
        put(root.path(), "p/cpu.max", "max 100000\n");
        let new = measure_in(root.path(), "p");
        for measured in [old, new] {
            assert_eq!((measured.memory_limit_bytes, measured.cpu_quota_microseconds), (None, None));
        }
    }

    #[test]
    fn links_are_told_with_what_went_through_them() {
        let text = "Inter-|   Receive                            |  Transmit\n \
                    face |bytes    packets errs drop fifo frame compressed multicast|bytes    packets errs drop fifo\n\
                    \x20   lo:     100       1    0    0    0     0          0         0      100       1    0    0    0\n\
                    \x20 eth0:    5000      50    1    2    0     0          0         0     7000      70    3    4    0\n";
        let received = InterfaceCounters { bytes: 5000, packets: 50, errors: 1, dropped: 2 };
        let sent = InterfaceCounters { bytes: 7000, packets: 70, errors: 3, dropped: 4 };
        assert_eq!(links(text), [InterfaceStats { link: "eth0".into(), received, sent }]);
        assert!(traffic(Path::new("/run/netns/x")).is_empty());
    }
}
