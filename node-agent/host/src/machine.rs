//! The capacity, usage and identity of the machine, as the kernel reports them.

use std::{collections::BTreeMap, fs, path::Path};

use copepod_api::{CollectMap, quantity::Quantity};

/// The capacity of the machine.
pub fn capacity(data_dir: &Path, max_pods: u32) -> BTreeMap<String, Quantity> {
    let cpus = std::thread::available_parallelism().map_or(1, |cpus| cpus.get() as i64);
    let memory = memory().0;
    let mut capacity = BTreeMap::from([
        ("cpu".to_owned(), Quantity::from_value(cpus)),
        ("memory".to_owned(), Quantity::from_bytes(memory)),
        ("ephemeral-storage".to_owned(), Quantity::from_bytes(disk_bytes(data_dir))),
        ("pods".to_owned(), Quantity::from_value(max_pods.into())),
        ("hugepages-1Gi".to_owned(), Quantity::ZERO),
        ("hugepages-2Mi".to_owned(), Quantity::ZERO),
    ]);
    capacity.extend(huge_pages(Path::new("/sys/kernel/mm/hugepages")));
    capacity
}

/// The prefix of huge page resources, which the page size follows.
pub const HUGE_PAGES: &str = copepod_settings::HUGE_PAGES;

/// The reserved huge pages of the machine (hugetlbpage.rst). Nothing else can use that memory.
fn huge_pages(directory: &Path) -> BTreeMap<String, Quantity> {
    let of = |entry: fs::DirEntry| {
        let kilobytes =
            entry.file_name().to_str()?.strip_prefix(HUGE_PAGES)?.strip_suffix("kB")?.parse::<i64>().ok()?;
        let pages = fs::read_to_string(entry.path().join("nr_hugepages")).ok()?.trim().parse::<i64>().ok()?;
        let size = kilobytes.checked_mul(1024)?;
        let name = format!("{HUGE_PAGES}{}", Quantity::from_bytes(size));
        Some((name, Quantity::from_bytes(size.checked_mul(pages)?)))
    };
    fs::read_dir(directory).into_iter().flatten().flatten().filter_map(of).collect_map()
}

fn disk_bytes(dir: &Path) -> i64 {
    nix::sys::statvfs::statvfs(dir)
        .map(|stat| i64::try_from(stat.blocks().saturating_mul(stat.fragment_size())).unwrap_or(i64::MAX))
        .unwrap_or(0)
}

/// Total and available memory in bytes.
pub fn memory() -> (i64, i64) {
    let text = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let field = |name: &str| {
        let line = text.lines().find(|line| line.starts_with(name))?;
        line.split_whitespace().nth(1)?.parse::<i64>().ok()?.checked_mul(1024)
    };
    (field("MemTotal:").unwrap_or(0), field("MemAvailable:").unwrap_or(0))
}

/// The usage of the whole machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MachineUsage {
    pub memory_bytes: u64,
    /// The total since the machine started.
    pub cpu_nanoseconds: u64,
}

pub fn usage() -> MachineUsage {
    let (total, available) = memory();
    MachineUsage { memory_bytes: (total - available).max(0).unsigned_abs(), cpu_nanoseconds: cpu_nanoseconds() }
}

pub fn memory_text() -> String {
    let (total, available) = memory();
    format!("{} of {} left", Quantity::from_bytes(available), Quantity::from_bytes(total))
}

/// CPU time used by the whole machine since it started.
fn cpu_nanoseconds() -> u64 {
    let text = fs::read_to_string("/proc/stat").unwrap_or_default();
    let line = text.lines().next().unwrap_or_default();
    let ticks: Vec<u64> = line.split_whitespace().skip(1).filter_map(|tick| tick.parse().ok()).collect();
    // user nice system idle iowait irq softirq steal: all except idle and iowait. A tick is 10 ms.
    let busy: u64 = ticks.iter().take(8).enumerate().filter(|(i, _)| *i != 3 && *i != 4).map(|(_, tick)| tick).sum();
    busy.saturating_mul(10_000_000)
}

pub const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
pub const MACHINE_ID: &str = "/etc/machine-id";
pub const SYSTEM_ID: &str = "/sys/class/dmi/id/product_uuid";

pub fn first_line(path: &str) -> String {
    fs::read_to_string(path).ok().and_then(|text| text.lines().next().map(str::to_owned)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_that_were_set_aside_are_counted_by_their_size() {
        let place = tempfile::tempdir().unwrap();
        for (name, pages) in [("hugepages-2048kB", "3"), ("hugepages-1048576kB", "0")] {
            fs::create_dir(place.path().join(name)).unwrap();
            fs::write(place.path().join(name).join("nr_hugepages"), format!("{pages}\n")).unwrap();
        }
        let found: Vec<String> =
            huge_pages(place.path()).iter().map(|(name, amount)| format!("{name}={amount}")).collect();
        assert_eq!(found, ["hugepages-1Gi=0", "hugepages-2Mi=6Mi"]);
    }
}
