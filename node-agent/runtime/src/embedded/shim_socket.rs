//! Connects to the shim of a sandbox.

use std::{
    io::{self, ErrorKind},
    path::Path,
};

use nix::{errno::Errno, sys::signal::kill, unistd::Pid};
use tokio::net::UnixStream;

/// The connection is refused if the shim has ended. Its socket may outlive it: a container that was being created has
/// inherited that, and waits for ever to be started.
pub(super) async fn connect(sandbox: &Path) -> io::Result<UnixStream> {
    let stream = UnixStream::connect(sandbox.join("shim.sock")).await?;
    let listener = stream.peer_cred().ok().and_then(|credentials| credentials.pid()).filter(|pid| *pid > 0);
    if listener.is_some_and(|pid| kill(Pid::from_raw(pid), None) == Err(Errno::ESRCH)) {
        return Err(ErrorKind::ConnectionRefused.into());
    }
    Ok(stream)
}

#[cfg(test)]
mod tests {
    use std::{
        os::{
            fd::AsRawFd,
            unix::{net::UnixListener, process::CommandExt},
        },
        process::Command,
    };

    use super::*;

    #[tokio::test]
    async fn a_socket_that_outlives_its_shim_refuses() {
        let sandbox = tempfile::tempdir().unwrap();
        let socket = UnixListener::bind(sandbox.path().join("shim.sock")).unwrap();
        assert!(connect(sandbox.path()).await.is_ok());

        // The kernel names the process that has called listen(2) last.
        let descriptor = socket.as_raw_fd();
        let mut shim = Command::new("true");
        // SAFETY: listen(2) is async-signal-safe, and `socket` keeps the descriptor open.
        unsafe { shim.pre_exec(move || Ok(Errno::result(nix::libc::listen(descriptor, 8)).map(drop)?)) };
        assert!(shim.status().unwrap().success());
        assert_eq!(connect(sandbox.path()).await.unwrap_err().kind(), ErrorKind::ConnectionRefused);
    }
}
