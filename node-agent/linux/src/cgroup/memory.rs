//! Keeps memory for the node's own processes: the limit of all pods together, and whom the kernel kills at that limit.

use std::{fs, io, path::Path};

use nix::unistd::{SysconfVar, sysconf};

use super::{NO_LIMIT, ROOT, controller_directory, daemons_of, field, processes_below, put};

/// How much memory of a node's daemons the kernel never reclaims. Without it, they would wait for their own code to be
/// read from the disk again whenever the machine is short of memory.
const DAEMONS_PROTECTED_BYTES: u64 = 64 << 20;

/// Returns the working set of a cgroup without its page cache, or `None` if the cgroup does not exist.
///
/// The usual working set includes recently used files. Those of a database can fill any limit, although the kernel
/// drops them as soon as it needs the memory.
pub fn held_bytes(path: &str) -> Option<u64> {
    held_bytes_in(Path::new(ROOT), path)
}

/// Returns the limit of a cgroup, if it exists and has one.
pub fn limit(path: &str) -> Option<u64> {
    limit_in(Path::new(ROOT), path)
}

/// Sets or removes the limit of a cgroup. With version 2, a limit below [`held_bytes`] kills processes.
pub fn set_limit(path: &str, bytes: Option<u64>) -> io::Result<()> {
    set_limit_in(Path::new(ROOT), path, bytes)
}

/// Protects the memory of a node's daemons from being reclaimed. Version 1 has no such protection.
pub fn protect_daemons(node: &str) -> io::Result<()> {
    protect_daemons_in(Path::new(ROOT), node)
}

/// Sets the OOM score adjustment of all processes in a cgroup. Their future children inherit it.
///
/// The kernel scores each process on its own. So `adjustment` is called for each, with the thousandths of the cgroup's
/// memory that the process accounts for.
pub fn set_oom_score_adj(path: &str, adjustment: impl Fn(u64) -> i32) {
    let stat = read_stat(Path::new(ROOT), path).unwrap_or_default();
    let Some((anonymous, shared)) = anonymous_and_shared(&stat) else { return };

    for pid in processes_below(&controller_directory(Path::new(ROOT), "memory", path)) {
        // The process may have exited meanwhile.
        let Some(resident) = resident_bytes(pid) else { continue };
        let score = adjustment(share(resident, anonymous, shared));
        let _ = fs::write(format!("/proc/{pid}/oom_score_adj"), score.to_string());
    }
}

/// Returns the thousandths of a cgroup's memory that a process accounts for. Shared memory counts in full for every
/// process, because any process or child may touch all of it at any time, as those of PostgreSQL do.
fn share(resident: u64, anonymous: u64, shared: u64) -> u64 {
    (resident.saturating_add(shared).saturating_mul(1000) / anonymous.saturating_add(shared).max(1)).min(1000)
}

fn resident_bytes(pid: i32) -> Option<u64> {
    let statm = fs::read_to_string(format!("/proc/{pid}/statm")).ok()?;
    let pages: u64 = statm.split_whitespace().nth(1)?.parse().ok()?;
    let page_bytes = u64::try_from(sysconf(SysconfVar::PAGE_SIZE).ok()??).ok()?;

    Some(pages.saturating_mul(page_bytes))
}

fn held_bytes_in(root: &Path, path: &str) -> Option<u64> {
    held_bytes_of(&read_stat(root, path)?)
}

/// Computes [`held_bytes`] from the text of `memory.stat`.
pub(super) fn held_bytes_of(stat: &str) -> Option<u64> {
    anonymous_and_shared(stat).map(|(anonymous, shared)| anonymous.saturating_add(shared))
}

fn read_stat(root: &Path, path: &str) -> Option<String> {
    fs::read_to_string(controller_directory(root, "memory", path).join("memory.stat")).ok()
}

fn anonymous_and_shared(stat: &str) -> Option<(u64, u64)> {
    let anonymous = field(stat, "total_rss").or_else(|| field(stat, "anon"))?;
    let shared = field(stat, "total_shmem").or_else(|| field(stat, "shmem")).unwrap_or(0);

    Some((anonymous, shared))
}

fn limit_in(root: &Path, path: &str) -> Option<u64> {
    let (file, _) = limit_file(root);
    let text = fs::read_to_string(controller_directory(root, "memory", path).join(file)).ok()?;

    text.trim().parse().ok().filter(|bytes| *bytes < NO_LIMIT)
}

fn set_limit_in(root: &Path, path: &str, bytes: Option<u64>) -> io::Result<()> {
    let (file, unlimited) = limit_file(root);
    let text = bytes.map_or_else(|| unlimited.to_owned(), |bytes| bytes.to_string());

    put(&controller_directory(root, "memory", path), file, text)
}

/// Returns the name of the file with the limit, and the value that removes the limit.
fn limit_file(root: &Path) -> (&'static str, &'static str) {
    if root.join("cgroup.controllers").exists() { ("memory.max", "max") } else { ("memory.limit_in_bytes", "-1") }
}

fn protect_daemons_in(root: &Path, node: &str) -> io::Result<()> {
    let daemons = controller_directory(root, "memory", &daemons_of(node));

    // A cgroup is protected only as far as its parent is.
    for directory in daemons.ancestors().take(2) {
        put(directory, "memory.min", DAEMONS_PROTECTED_BYTES.to_string())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    fn root_with(files: &[(&str, &str)]) -> TempDir {
        let root = tempfile::tempdir().unwrap();
        for (file, text) in files {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        root
    }

    #[test]
    fn page_cache_is_not_held_with_either_version() {
        let old = "rss 1\nshmem 2\ntotal_cache 9000\ntotal_rss 300\ntotal_rss_huge 5\ntotal_shmem 40\n";
        let new = "anon 300\nfile 9000\nshmem 40\nanon_thp 5\nactive_file 8000\n";

        for root in [
            root_with(&[("memory/copepod/n1/memory.stat", old)]),
            root_with(&[("cgroup.controllers", "memory"), ("copepod/n1/memory.stat", new)]),
        ] {
            assert_eq!(held_bytes_in(root.path(), "copepod/n1"), Some(340));
            assert_eq!(held_bytes_in(root.path(), "copepod/n2"), None);
        }
    }

    #[test]
    fn a_process_accounts_for_its_own_memory_and_all_that_is_shared() {
        assert_eq!(share(100, 400, 0), 250, "one of four workers");
        assert_eq!(share(410, 400, 0), 1000, "a single process, with its binary");
        assert_eq!(share(10, 100, 400), 820, "a new backend of a database");
    }

    #[test]
    fn a_limit_is_set_and_removed_with_both_versions() {
        let (old, new) = ("memory/copepod/n1/memory.limit_in_bytes", "copepod/n1/memory.max");

        for (root, file, unlimited) in [
            (root_with(&[(old, "9223372036854771712\n")]), old, "-1"),
            (root_with(&[("cgroup.controllers", "memory"), (new, "max\n")]), new, "max"),
        ] {
            assert_eq!(limit_in(root.path(), "copepod/n1"), None);

            set_limit_in(root.path(), "copepod/n1", Some(4096)).unwrap();
            assert_eq!(limit_in(root.path(), "copepod/n1"), Some(4096));

            set_limit_in(root.path(), "copepod/n1", None).unwrap();
            assert_eq!(fs::read_to_string(root.path().join(file)).unwrap(), unlimited);
        }
    }

    #[test]
    fn daemons_are_protected_with_their_parent_and_pods_are_not() {
        let files = ["copepod/memory.min", "copepod/n1_daemons/memory.min", "copepod/n1/memory.min"];
        let root = root_with(&[("cgroup.controllers", "memory"), (files[0], "0"), (files[1], "0"), (files[2], "0")]);

        protect_daemons_in(root.path(), "copepod/n1").unwrap();

        let written = files.map(|file| fs::read_to_string(root.path().join(file)).unwrap());
        assert_eq!(written, ["67108864", "67108864", "0"]);
    }
}
