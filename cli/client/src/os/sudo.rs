//! Lets a command that was started with sudo work on the files of the user who started it.
//!
//! That user controls every path in the home directory, and could redirect a write of root with a link. Checking the paths
//! first would leave a race, so the work runs with the user's own privileges. Linux keeps privileges per thread, and only
//! the C library applies a change to all threads. The system calls are therefore made directly, on a thread that ends
//! with the work.

use std::{io, os::unix::fs::MetadataExt, path::PathBuf};

use nix::{
    errno::Errno,
    libc,
    unistd::{Uid, User, geteuid},
};

use super::home_directory;
use crate::error::{CliError, CliResult, ErrorContext};

/// Returns the name of the user who ran sudo, if this process is root because of that.
pub fn sudo_user() -> Option<String> {
    let name = std::env::var("SUDO_USER").ok()?;
    (geteuid().is_root() && !name.is_empty() && name != "root").then_some(name)
}

/// Runs `work` with the privileges and the home directory of the user who started this command.
pub fn as_caller<T: Send>(work: impl FnOnce(Option<PathBuf>) -> CliResult<T> + Send) -> CliResult<T> {
    let Some(name) = sudo_user() else { return work(home_directory()) };
    let user = User::from_name(&name).context(format_args!("cannot look up the user {name}"))?;
    let user = user.ok_or_else(|| CliError::new(format!("the user {name} in SUDO_USER is unknown")))?;

    // sudo usually sets HOME to that of root, but can be told to keep it.
    let kept_home = home_directory().filter(|home| home.metadata().is_ok_and(|it| Uid::from_raw(it.uid()) == user.uid));
    let home = kept_home.unwrap_or_else(|| user.dir.clone());

    as_user(&user, || work(Some(home)))
}

fn as_user<T: Send>(user: &User, work: impl FnOnce() -> CliResult<T> + Send) -> CliResult<T> {
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            switch_this_thread(user).context(format_args!("cannot act as the user {}", user.name))?;
            work()
        });
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Sets the groups and the effective IDs of the calling thread, which also clears its effective capabilities.
fn switch_this_thread(user: &User) -> io::Result<()> {
    const UNCHANGED: libc::uid_t = libc::uid_t::MAX;
    let groups = nix::unistd::getgrouplist(&std::ffi::CString::new(user.name.as_str())?, user.gid)?;
    let groups: Vec<libc::gid_t> = groups.iter().map(|group| group.as_raw()).collect();

    // SAFETY: `setgroups` reads as many IDs as the vector has, and the other calls take only integers.
    unsafe {
        Errno::result(libc::syscall(libc::SYS_setgroups, groups.len(), groups.as_ptr()))?;
        Errno::result(libc::syscall(libc::SYS_setresgid, UNCHANGED, user.gid.as_raw(), UNCHANGED))?;
        Errno::result(libc::syscall(libc::SYS_setresuid, UNCHANGED, user.uid.as_raw(), UNCHANGED))?;
    }
    Ok(())
}
