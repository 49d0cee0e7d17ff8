//! Whether the data directories can be written and have room.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::Path,
};

use copepod_base::mounts;
use copepod_settings::thresholds::EvictionSignal;
use nix::sys::statvfs::statvfs;

use crate::{MachineCheck, MachineRoles, scratch};

pub const NAME: &str = "file systems";
pub const SPACE: &str = "disk space";

/// Less than this does not hold a server's first log segment or a small image.
const FREE_BYTES_MIN: u64 = 64 << 20;

pub fn check(roles: &MachineRoles) -> Vec<MachineCheck> {
    let mut checks = Vec::new();
    if let Some(server) = &roles.server {
        let directory = scratch::nearest_existing(&server.data_dir);
        checks.push(match try_sync(&directory) {
            Ok(()) => space(&directory, None),
            Err(error) => unwritable(&directory, &error, "--data-dir"),
        });
    }
    if let Some(node) = &roles.node {
        let thresholds = node.settings.resources.hard();
        let places =
            [(&node.data_dir, EvictionSignal::NodefsAvailable), (&node.images_dir, EvictionSignal::ImagefsAvailable)];
        for (directory, signal) in places {
            let threshold = |capacity| thresholds.0.get(&signal).map_or(0, |amount| amount.of(capacity));
            checks.push(space(&scratch::nearest_existing(directory), Some((signal, &threshold))));
        }
    }
    // The directories usually share a file system, and one line says it all.
    let worst = checks.iter().map(|check| check.outcome).max();
    checks.into_iter().find(|check| Some(check.outcome) == worst).into_iter().collect()
}

/// Every write of a server waits for this.
fn try_sync(directory: &Path) -> io::Result<()> {
    let path = directory.join(format!(".copepod-check-{:08x}", rand::random::<u32>()));
    let mut file = File::create_new(&path)?;
    fs::remove_file(&path)?;
    file.write_all(b"trial")?;
    file.sync_data()
}

/// A signal of eviction, and its threshold for a disk of some capacity.
type Eviction<'a> = (EvictionSignal, &'a dyn Fn(u64) -> u64);

fn space(directory: &Path, eviction: Option<Eviction<'_>>) -> MachineCheck {
    let usage = match statvfs(directory) {
        Ok(usage) => usage,
        Err(error) => return unwritable(directory, &error.into(), "--data-dir"),
    };
    let free = usage.blocks_available() * usage.fragment_size();
    let capacity = usage.blocks() * usage.fragment_size();
    let found = format!("{} ({}) has {} free", directory.display(), file_system_type(directory), size(free));
    if capacity > 0 && free < FREE_BYTES_MIN {
        return MachineCheck::failed(SPACE, found, "free disk space, or put the data on a larger disk");
    }
    match eviction.map(|(signal, threshold)| (signal.name(), threshold(capacity))) {
        Some((signal, threshold)) if free < threshold => MachineCheck::warning(
            SPACE,
            format!("{found}; below {} the node takes no pods and evicts its own", size(threshold)),
            format!("free disk space, or lower the threshold with --eviction-hard '{signal}<{}Mi'", free >> 21),
        ),
        _ => MachineCheck::passed(SPACE, found),
    }
}

fn size(bytes: u64) -> String {
    if bytes >= 10 << 30 { format!("{} GiB", bytes >> 30) } else { format!("{} MiB", bytes >> 20) }
}

/// `flag` is the setting that moves the directory.
pub fn unwritable(directory: &Path, error: &io::Error, flag: &str) -> MachineCheck {
    let fix = match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => "free disk space and inodes there",
        io::ErrorKind::ReadOnlyFilesystem => "mount its file system writable",
        _ => "make it a directory that root can write",
    };
    let found = format!("cannot write to {}: {error}", directory.display());
    MachineCheck::failed(NAME, found, format!("{fix}, or choose another one with {flag}"))
}

pub fn file_system_type(directory: &Path) -> String {
    let table = mounts::read().unwrap_or_default();
    let directory = directory.canonicalize().unwrap_or_else(|_| directory.to_owned());
    mounts::containing(&table, &directory).map_or("unknown type", |mount| &mount.fs_type).to_owned()
}
