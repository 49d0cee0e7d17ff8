//! Starts shims from a read-only view of the binary.
//!
//! A container's process is a fork of the shim, so an image can reach the shim's binary as `/proc/self/exe`, keep it open,
//! and write to it when nothing runs it any more (CVE-2019-5736). A sealed copy would cost the binary's size in memory.
//! A read-only mount shares the page cache with the agent. It belongs to no mount namespace, so it cannot be remounted,
//! needs no cleanup, and does not keep an upgrade from replacing or deleting the file.

use std::{fs::File, io, os::fd::AsRawFd, path::PathBuf, sync::OnceLock};

use tokio::process::Command;

use crate::shim::DetachedMount;

/// How much address space a shim's allocator reserves at a time. mimalloc initializes bitmaps for the whole reservation,
/// and those for its default of 1 GiB take more memory than the shim's own data.
const ARENA_SIZE: &str = "32M";

/// The binary that is started as `BINARY shim DIRECTORY`.
pub struct ShimBinary {
    pub path: PathBuf,
    /// Opened for the first shim. Listing and stopping pods does not need it.
    read_only: OnceLock<File>,
}

impl ShimBinary {
    pub fn new(path: PathBuf) -> ShimBinary {
        ShimBinary { path, read_only: OnceLock::new() }
    }

    /// Returns a command that runs the binary without the agent's environment. It must be spawned before `self` is
    /// dropped.
    pub fn command(&self) -> io::Result<Command> {
        let mut command = Command::new(format!("/proc/self/fd/{}", self.open()?.as_raw_fd()));
        command.arg0(&self.path);
        command.env_clear().env("MIMALLOC_ARENA_RESERVE", ARENA_SIZE);
        Ok(command)
    }

    fn open(&self) -> io::Result<&File> {
        if let Some(file) = self.read_only.get() {
            return Ok(file);
        }

        let file = DetachedMount::of(&self.path)?.into_read_only_file()?;
        Ok(self.read_only.get_or_init(|| file))
    }
}
