//! Shows a staged disk to pods, and says how full it is.

use std::{fs, path::Path};

use copepod_volumes::is_mount;
use nix::{
    mount::{self, MsFlags},
    sys::statvfs::statvfs,
};

use crate::proto::{VolumeUsage, VolumeUsageUnit};

/// The file in the staging directory of a block volume at which its device is mounted.
pub(super) const DEVICE: &str = "device";

fn at<E: std::fmt::Display>(path: &Path) -> impl Fn(E) -> String {
    move |error| format!("{}: {error}", path.display())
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
