//! The mount option `favordynmods` of cgroup2, which makes it faster to move a process into a cgroup.
//!
//! Each container starts with such a move. By default, the kernel then waits for an RCU grace period, which takes a
//! good part of a pod's start. With the option (cgroup-v2.rst, since Linux 6.0) it does not wait, and forks and exits
//! become slightly slower. The option applies to the whole machine, also if the controllers are those of version 1.

use std::{io, path::PathBuf};

use copepod_base::mounts::{self, MountInfo};
use nix::mount::{MsFlags, mount};

const OPTION: &str = "favordynmods";

/// The current mount of cgroup2.
#[derive(Debug, PartialEq)]
struct Cgroup2Mount {
    at: PathBuf,
    flags: MsFlags,
    /// The options of the file system. A remount switches off those that it does not repeat.
    options: Vec<String>,
}

/// Whether the option is set; `None` if the machine has no cgroup2.
pub fn has_favordynmods() -> Option<bool> {
    Some(mounted(&table())?.options.iter().any(|option| option == OPTION))
}

/// Sets or clears the option. Kernels that do not know it return EINVAL.
pub fn set_favordynmods(quick: bool) -> io::Result<()> {
    let Some(mut mounted) = mounted(&table()) else { return Ok(()) };
    if mounted.options.iter().any(|option| option == OPTION) == quick {
        return Ok(());
    }
    mounted.options.retain(|option| option != OPTION);
    if quick {
        mounted.options.push(OPTION.to_owned());
    }
    let (flags, options) = (mounted.flags | MsFlags::MS_REMOUNT, mounted.options.join(","));
    Ok(mount(None::<&str>, &mounted.at, None::<&str>, flags, Some(options.as_str()))?)
}

fn table() -> Vec<MountInfo> {
    mounts::read().unwrap_or_default()
}

fn mounted(table: &[MountInfo]) -> Option<Cgroup2Mount> {
    let mount = table.iter().find(|mount| mount.fs_type == "cgroup2")?;
    let flags = mount.mount_options.keys().filter_map(|option| flag(option)).collect();

    let mut options = Vec::new();
    for (name, value) in &mount.super_options {
        match value {
            Some(value) => options.push(format!("{name}={value}")),
            None if name == "rw" || name == "ro" => (),
            None => options.push(name.clone()),
        }
    }
    options.sort();
    Some(Cgroup2Mount { at: mount.mount_point.clone(), flags, options })
}

fn flag(option: &str) -> Option<MsFlags> {
    Some(match option {
        "ro" => MsFlags::MS_RDONLY,
        "nosuid" => MsFlags::MS_NOSUID,
        "nodev" => MsFlags::MS_NODEV,
        "noexec" => MsFlags::MS_NOEXEC,
        "noatime" => MsFlags::MS_NOATIME,
        "nodiratime" => MsFlags::MS_NODIRATIME,
        "relatime" => MsFlags::MS_RELATIME,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_remount_repeats_what_the_mount_has() {
        let table = "\
            22 28 0:21 / /proc rw,relatime - proc proc rw\n\
            31 23 0:27 / /sys/fs/cgroup rw,nosuid,nodev,noexec,relatime shared:9 - cgroup2 cgroup2 \
            rw,nsdelegate,memory_recursiveprot\n";
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC | MsFlags::MS_RELATIME;
        let options = vec!["memory_recursiveprot".to_owned(), "nsdelegate".to_owned()];
        let table = mounts::parse(table.as_bytes()).unwrap();
        assert_eq!(mounted(&table), Some(Cgroup2Mount { at: "/sys/fs/cgroup".into(), flags, options }));
        assert_eq!(mounted(&table[..1]), None);
    }

    #[test]
    #[ignore = "needs root"]
    fn moves_become_quick_and_as_they_were() {
        let before = has_favordynmods().expect("cgroup2 is mounted on this machine");
        let table_before = mounted(&table());
        for quick in [true, false, before] {
            set_favordynmods(quick).unwrap();
            assert_eq!(has_favordynmods(), Some(quick));
        }
        assert_eq!(mounted(&table()), table_before);
    }
}
