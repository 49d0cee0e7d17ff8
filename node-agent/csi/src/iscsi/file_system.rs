//! File systems on disks: made where a disk is blank, checked, and mounted.

use std::{fs, os::unix::fs::OpenOptionsExt, path::Path};

use copepod_volumes::{is_mount, split_mount_options};
use nix::{
    libc::O_EXCL,
    mount::{self, MsFlags},
    sys::statvfs::statvfs,
};

use super::run;
use crate::proto::{MountVolume, VolumeUsage, VolumeUsageUnit};

/// The file in the staging directory of a block volume at which its device is mounted.
pub(super) const DEVICE: &str = "device";

const KNOWN: [&str; 5] = ["ext4", "xfs", "btrfs", "ext3", "ext2"];

/// The exit code of blkid for a disk without any signature.
const BLANK: i32 = 2;

/// From this exit code on, e2fsck has left errors.
const NOT_REPAIRED: i32 = 4;

fn at<E: std::fmt::Display>(path: &Path) -> impl Fn(E) -> String {
    move |error| format!("{}: {error}", path.display())
}

pub(super) fn mount(device: &Path, target: &Path, wanted: &MountVolume, is_read_only: bool) -> Result<(), String> {
    if is_mount(target).map_err(at(target))? {
        return Ok(());
    }
    let kind = if wanted.fs_type.is_empty() { KNOWN[0] } else { &wanted.fs_type };
    if !KNOWN.contains(&kind) {
        return Err(format!("fsType {kind:?} is not supported: use one of {}", KNOWN.join(", ")));
    }
    // The kernel refuses this while the disk is mounted: for another volume, or by the machine.
    let is_free = fs::OpenOptions::new().read(true).custom_flags(O_EXCL).open(device).is_ok();
    if is_free && !is_read_only {
        prepare(device, kind)?;
    }
    let (mut flags, words) = split_mount_options(&wanted.mount_flags);
    flags.set(MsFlags::MS_RDONLY, is_read_only || flags.contains(MsFlags::MS_RDONLY));
    mount::mount(Some(device), target, Some(kind), flags, Some(words.join(",").as_str()))
        .map_err(|error| format!("{} cannot be mounted as {kind}: {error}", device.display()))
}

/// Formats a disk only if nothing at all is found on it.
fn prepare(device: &Path, kind: &str) -> Result<(), String> {
    // blkid takes a disk that it cannot read for a blank one.
    fs::File::open(device)
        .and_then(|mut disk| std::io::Read::read_exact(&mut disk, &mut [0; 4096]))
        .map_err(at(device))?;
    let name = device.to_string_lossy();
    let failed = match run("blkid", &["-p", "-o", "export", &name])? {
        (BLANK, printed) if printed.is_empty() => {
            Some(run(&format!("mkfs.{kind}"), &["-q", &name])?).filter(|it| it.0 != 0)
        }
        (0, printed) if !printed.lines().any(|line| line == format!("TYPE={kind}")) => {
            let found = printed.lines().find_map(|line| line.strip_prefix("TYPE=")).unwrap_or("partitions");
            return Err(format!("the disk has {found}, and fsType is {kind}: nothing is formatted that has data"));
        }
        // The others repair themselves when they are mounted.
        (0, _) if kind.starts_with("ext") => {
            Some(run("e2fsck", &["-p", &name])?).filter(|it| !(0..NOT_REPAIRED).contains(&it.0))
        }
        (0, _) => None,
        other => Some(other),
    };
    failed.map_or(Ok(()), |(_, printed)| Err(format!("{name} cannot be prepared: {printed}")))
}

/// Shows a directory or a device at another path.
pub(super) fn bind(source: &Path, target: &Path) -> Result<(), String> {
    if is_mount(target).map_err(at(target))? {
        return Ok(());
    }
    if source.is_dir() { fs::create_dir_all(target) } else { fs::write(target, "") }.map_err(at(target))?;
    mount::mount(Some(source), target, None::<&str>, MsFlags::MS_BIND, None::<&str>).map_err(at(target))
}

/// Not lazily: when this returns, everything is on the disk, and another node may have it.
pub(super) fn unmount(target: &Path) -> Result<(), String> {
    match is_mount(target).map_err(at(target))? {
        true => mount::umount(target).map_err(at(target)),
        false => Ok(()),
    }
}

/// Nothing for a device.
pub(super) fn usage(path: &Path) -> Vec<VolumeUsage> {
    let Some(files) = statvfs(path).ok().filter(|_| path.is_dir()) else { return Vec::new() };
    let of = |unit: VolumeUsageUnit, size: u64, amounts: [u64; 3]| {
        let [total, free, available] = amounts.map(|it| i64::try_from(it.saturating_mul(size)).unwrap_or(i64::MAX));
        VolumeUsage { total, available, used: total - free, unit: unit.into() }
    };
    vec![
        of(
            VolumeUsageUnit::Bytes,
            files.fragment_size(),
            [files.blocks(), files.blocks_free(), files.blocks_available()],
        ),
        of(VolumeUsageUnit::Inodes, 1, [files.files(), files.files_free(), files.files_free()]),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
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
        assert_eq!(refusal, "the disk has ext4, and fsType is ext2: nothing is formatted that has data");
        assert_eq!(identity(), made);
    }
}
