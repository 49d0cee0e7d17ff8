//! File systems on disks: made where a disk is blank, checked, and mounted.

use std::{fs, io::Read, os::unix::fs::OpenOptionsExt, path::Path};

use nix::{
    libc::O_EXCL,
    mount::{self, MsFlags},
};

use crate::{directories::is_mount, mount_options};

const KNOWN: [&str; 5] = ["ext4", "xfs", "btrfs", "ext3", "ext2"];

/// The exit code of blkid for a disk without any signature.
const BLANK: i32 = 2;

/// How many bytes at the start of a blank disk must be zero. File systems and databases keep their headers there.
const BLANK_PREFIX: u64 = 1 << 20;

/// From this exit code on, e2fsck has left errors.
const NOT_REPAIRED: i32 = 4;

fn at<E: std::fmt::Display>(path: &Path) -> impl Fn(E) -> String {
    move |error| format!("{}: {error}", path.display())
}

/// Mounts a disk, unless something is mounted at `target`. The kernel lets it have several such places.
pub fn mount(
    device: &Path,
    target: &Path,
    fs_type: &str,
    options: &[String],
    is_read_only: bool,
) -> Result<(), String> {
    if is_mount(target).map_err(at(target))? {
        return Ok(());
    }
    let kind = if fs_type.is_empty() { KNOWN[0] } else { fs_type };
    if !KNOWN.contains(&kind) {
        return Err(format!("fsType {kind:?} is not supported: use one of {}", KNOWN.join(", ")));
    }
    let (mut flags, words) = mount_options::split(options);
    flags.set(MsFlags::MS_RDONLY, is_read_only || flags.contains(MsFlags::MS_RDONLY));
    // Two pods that start together must not both find it blank.
    let alone = fs::File::open(device).map_err(at(device))?;
    alone.lock().map_err(at(device))?;
    // The kernel refuses this while the disk is mounted: for another volume, or by the machine.
    let is_free = fs::OpenOptions::new().read(true).custom_flags(O_EXCL).open(device).is_ok();
    if is_free && !flags.contains(MsFlags::MS_RDONLY) {
        prepare(device, kind)?;
    }
    mount::mount(Some(device), target, Some(kind), flags, Some(words.join(",").as_str()))
        .map_err(|error| format!("failed to mount {} as {kind}: {error}", device.display()))
}

/// Formats a disk only if nothing at all is found on it.
fn prepare(device: &Path, kind: &str) -> Result<(), String> {
    // blkid takes a disk that it cannot read for a blank one.
    let mut prefix = Vec::new();
    fs::File::open(device).and_then(|disk| disk.take(BLANK_PREFIX).read_to_end(&mut prefix)).map_err(at(device))?;

    let name = device.to_string_lossy();
    let failed = match run("blkid", &["-p", "-o", "export", &name])? {
        (BLANK, printed) if printed.is_empty() => {
            if prefix.iter().any(|byte| *byte != 0) {
                return Err(format!(
                    "the disk is not blank, but has no file system that blkid recognizes; repair it, or erase it by \
                     running `mkfs.{kind} {name}` on the node"
                ));
            }
            Some(run(&format!("mkfs.{kind}"), &["-q", &name])?).filter(|it| it.0 != 0)
        }
        (0, printed) if !printed.lines().any(|line| line == format!("TYPE={kind}")) => {
            let found = printed.lines().find_map(|line| line.strip_prefix("TYPE=")).unwrap_or("partitions");
            return Err(format!(
                "the disk contains {found}, but fsType is {kind}; a disk with data is never formatted"
            ));
        }
        // The others repair themselves when they are mounted.
        (0, _) if kind.starts_with("ext") => {
            Some(run("e2fsck", &["-p", &name])?).filter(|it| !(0..NOT_REPAIRED).contains(&it.0))
        }
        (0, _) => None,
        other => Some(other),
    };
    failed.map_or(Ok(()), |(_, printed)| Err(format!("failed to prepare {name}: {printed}")))
}

/// Runs a program of the distribution. Returns its exit code and what it has printed.
pub fn run(program: &str, arguments: &[&str]) -> Result<(i32, String), String> {
    let output = std::process::Command::new(program).args(arguments).stdin(std::process::Stdio::null()).output();
    let package = match program {
        "iscsiadm" => "open-iscsi",
        "mkfs.xfs" => "xfsprogs",
        "mkfs.btrfs" => "btrfs-progs",
        "blkid" => "util-linux",
        _ => "e2fsprogs",
    };
    let output = output.map_err(|error| format!("failed to run {program} ({error}); install {package} on the node"))?;
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).trim().to_owned();
    Ok((output.status.code().unwrap_or(-1), printed))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs blkid, mkfs.ext4"]
    fn only_a_blank_disk_is_formatted() {
        let dir = tempfile::tempdir().unwrap();
        let disk = dir.path().join("disk");
        fs::File::create(&disk).unwrap().set_len(16 << 20).unwrap();
        let identity = || run("blkid", &["-p", "-s", "UUID", &disk.to_string_lossy()]).unwrap();
        prepare(&disk, "ext4").unwrap();
        let made = identity();
        assert_eq!(made.0, 0);
        prepare(&disk, "ext4").unwrap();
        let refusal = prepare(&disk, "ext2").unwrap_err();
        assert_eq!(refusal, "the disk contains ext4, but fsType is ext2; a disk with data is never formatted");
        assert_eq!(identity(), made);
    }

    #[test]
    #[ignore = "needs blkid, mkfs.ext4"]
    fn a_file_system_with_a_damaged_superblock_is_not_formatted() {
        let dir = tempfile::tempdir().unwrap();
        let disk = dir.path().join("disk");
        fs::File::create(&disk).unwrap().set_len(16 << 20).unwrap();
        prepare(&disk, "ext4").unwrap();
        let mut damaged = fs::read(&disk).unwrap();
        damaged[..4096].fill(0);
        fs::write(&disk, &damaged).unwrap();

        let refusal = prepare(&disk, "ext4").unwrap_err();

        assert!(refusal.starts_with("the disk is not blank"), "{refusal}");
        assert!(fs::read(&disk).unwrap() == damaged, "the disk was changed");
    }
}
