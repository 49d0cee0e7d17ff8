//! The process at the other end of a control socket.

use std::{fs, os::unix::fs::MetadataExt};

use tokio::net::UnixStream;

pub fn pid(control: &UnixStream) -> Option<i32> {
    control.peer_cred().ok()?.pid().filter(|pid| *pid > 0)
}

/// Whether it runs the same binary as this one. After an upgrade it does not.
pub fn is_same_program(control: &UnixStream) -> bool {
    let program = |pid: &str| fs::metadata(format!("/proc/{pid}/exe")).ok().map(|file| (file.dev(), file.ino()));
    pid(control).is_some_and(|pid| program(&pid.to_string()) == program("self"))
}
