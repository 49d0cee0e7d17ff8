//! Sizes the kernel's table of this process's file descriptors in advance.
//!
//! The table starts with 64 entries and doubles when it is full. In a process with several threads, each doubling waits
//! for an RCU grace period, during which no thread can open anything. An agent holds descriptors for each pod, so this
//! would stall it while it starts many pods.

use std::{io, os::fd::RawFd};

use nix::{
    fcntl::{FcntlArg, fcntl},
    unistd::close,
};

/// The highest descriptor that the usual limit of open files allows.
const HIGHEST_DESCRIPTOR: RawFd = 1023;

/// Grows the table, which never shrinks again. Call this before any thread starts. If the limit of open files is too
/// low, the table grows on demand.
pub fn reserve() {
    if let Ok(copy) = fcntl(io::stderr(), FcntlArg::F_DUPFD_CLOEXEC(HIGHEST_DESCRIPTOR)) {
        let _ = close(copy);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_keeps_its_size() {
        reserve();

        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let size = status.lines().find_map(|line| line.strip_prefix("FDSize:")).unwrap();
        assert!(size.trim().parse::<RawFd>().unwrap() > HIGHEST_DESCRIPTOR, "{size}");
    }
}
