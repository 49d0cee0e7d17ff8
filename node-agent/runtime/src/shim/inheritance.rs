//! Keeps the state of the agent and the shim out of containers.
//!
//! A container's process starts as a fork of the shim. libcontainer leaves it the shim's groups, keyring, name services
//! and open files, none of which a container has under runc.

use std::{
    fs,
    io::{self, ErrorKind},
    os::{fd::AsRawFd, unix::fs::FileTypeExt},
};

use nix::{
    errno::Errno,
    libc,
    unistd::{chdir, setgroups},
};

/// Resets what the shim has inherited from the agent. It must run before the first container is created.
pub fn reset() -> io::Result<()> {
    chdir("/").map_err(|error| io::Error::other(format!("leaving the agent's working directory: {error}")))?;

    // libcontainer sets the supplementary groups only if a container has some.
    setgroups(&[]).map_err(|error| io::Error::other(format!("dropping the agent's groups: {error}")))?;
    join_new_keyring().map_err(|error| io::Error::other(format!("creating the pod's session keyring: {error}")))?;

    #[cfg(target_env = "gnu")]
    disable_name_service_modules()?;
    Ok(())
}

/// Makes all descriptors useless, except for the standard streams and the pipes and sockets that report to the shim.
///
/// Close-on-exec is not enough: the kernel resolves the path of a program or an interpreter first, and that path may
/// lead to the node through `/proc/self/fd`. The descriptors are replaced, because their owners may still close them.
pub fn revoke_files() -> io::Result<()> {
    let (placeholder, _) = io::pipe()?;
    let paths = fs::read_dir("/proc/self/fd")?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;

    for path in paths {
        let number = path.file_name().and_then(|name| name.to_str()?.parse::<i32>().ok());
        let Some(descriptor @ 3..) = number else { continue };

        match fs::metadata(&path).map(|metadata| metadata.file_type()) {
            Ok(kind) if kind.is_fifo() || kind.is_socket() => continue,
            // This was the descriptor of the listing.
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            _ => (),
        }

        // SAFETY: the descriptor stays open for its owner, and the process has one thread.
        Errno::result(unsafe { libc::dup3(placeholder.as_raw_fd(), descriptor, libc::O_CLOEXEC) })?;
    }
    Ok(())
}

fn join_new_keyring() -> nix::Result<()> {
    // SAFETY: the name is a null pointer, which asks for an anonymous keyring.
    let result = unsafe { libc::syscall(libc::SYS_keyctl, libc::KEYCTL_JOIN_SESSION_KEYRING, 0usize) };

    match Errno::result(result) {
        // The kernel has no keyrings, or the node is a container whose seccomp filter also denies them to pods.
        Ok(_) | Err(Errno::ENOSYS | Errno::EPERM) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Restricts user lookups to `/etc/passwd`. If `HOME` is empty, libcontainer looks up the user inside the container before
/// the process is confined, and glibc would load the libraries that the image's `nsswitch.conf` specifies.
#[cfg(target_env = "gnu")]
fn disable_name_service_modules() -> io::Result<()> {
    unsafe extern "C" {
        /// Declared in glibc's `<nss.h>`.
        fn __nss_configure_lookup(database: *const libc::c_char, services: *const libc::c_char) -> libc::c_int;
    }

    // SAFETY: both arguments are static C strings, and the shim has one thread.
    if unsafe { __nss_configure_lookup(c"passwd".as_ptr(), c"files".as_ptr()) } != 0 {
        return Err(io::Error::other("failed to restrict user lookups to /etc/passwd"));
    }
    Ok(())
}
