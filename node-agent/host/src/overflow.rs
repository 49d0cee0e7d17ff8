//! A place in memory for pods and containers that start while the node's disk is full, such as those of a rollback.
//!
//! A start creates a dozen directories and small files, and most programs write a few more before they serve. A reserve
//! on the disk cannot provide these: whatever has filled the disk takes a freed block within milliseconds, and overlayfs
//! creates directories of its own. So they go to a tmpfs, which is mounted when it is first needed. They stay there until
//! their pod or container ends. Persistent volumes are always on the disk.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
    sync::Mutex,
};

use copepod_base::{
    disk::{DiskReading, default_floor},
    lock,
};
use nix::{
    fcntl::{FallocateFlags, OFlag, fallocate},
    mount::{MsFlags, mount},
};

/// A disk counts as full if this much cannot be allocated on it.
const START_BYTES_MAX: u64 = 4 << 20;

/// The size is a part of the machine's memory. It has a limit of its own, so that logs cannot displace Secrets.
const MOUNT_OPTIONS: &str = "mode=0700,size=10%";

/// Two pods that start together must not mount it twice.
static MOUNTING: Mutex<()> = Mutex::new(());

#[derive(Clone, Debug)]
pub struct MemoryOverflow {
    data_dir: PathBuf,
    memory_dir: PathBuf,
}

impl MemoryOverflow {
    pub fn new(data_dir: &Path, memory_dir: &Path) -> MemoryOverflow {
        MemoryOverflow { data_dir: data_dir.to_owned(), memory_dir: memory_dir.to_owned() }
    }

    /// Returns its directory, which has the layout of the data directory.
    pub fn dir(&self) -> PathBuf {
        self.memory_dir.join("overflow")
    }

    /// Returns where a path of the data directory is: in memory if it was created there, and otherwise on the disk.
    pub fn locate(&self, relative: &Path) -> PathBuf {
        let in_memory = self.dir().join(relative);
        if in_memory.exists() { in_memory } else { self.data_dir.join(relative) }
    }

    /// Returns whether the disk is full, and then makes sure that `dir` exists.
    pub fn prepare_if_needed(&self) -> io::Result<bool> {
        if !is_full(&self.data_dir) {
            return Ok(false);
        }

        let _mounting = lock(&MOUNTING);
        let dir = self.dir();
        fs::create_dir_all(&dir)?;
        // An agent that has mounted nothing for Secrets has a mount namespace that its successor would not see.
        if is_mount_point(&self.memory_dir)? && !is_mount_point(&dir)? {
            mount(Some("copepod"), &dir, Some("tmpfs"), MsFlags::empty(), Some(MOUNT_OPTIONS))?;
        }
        Ok(true)
    }

    /// Creates those of these directories in memory that do not exist yet, if the disk is full.
    pub fn create_if_needed(&self, directories: &[PathBuf]) -> io::Result<()> {
        let missing: Vec<&PathBuf> = directories.iter().filter(|relative| !self.locate(relative).exists()).collect();
        if missing.is_empty() || !self.prepare_if_needed()? {
            return Ok(());
        }

        tracing::warn!(directories = ?missing, "the disk is full; a new pod keeps its own files and logs in memory");
        missing.into_iter().try_for_each(|relative| fs::create_dir_all(self.dir().join(relative)))
    }
}

fn is_full(directory: &Path) -> bool {
    let Ok(disk) = DiskReading::of(directory) else { return false };
    let needed = default_floor(disk.capacity).min(START_BYTES_MAX);
    if disk.available >= needed && (disk.inodes == 0 || disk.free_inodes > 0) {
        return false;
    }

    // Only an attempt shows whether the blocks that are reserved for root are used up too.
    let file = File::options().write(true).custom_flags(OFlag::O_TMPFILE.bits()).open(directory);
    let allocated = file.and_then(|file| Ok(fallocate(&file, FallocateFlags::empty(), 0, needed.cast_signed())?));
    allocated.is_err_and(|error| error.kind() == io::ErrorKind::StorageFull)
}

fn is_mount_point(directory: &Path) -> io::Result<bool> {
    Ok(fs::metadata(directory)?.dev() != fs::metadata(directory.parent().unwrap_or(directory))?.dev())
}
