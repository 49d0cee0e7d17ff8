//! Notifies systemd of a service's state (sd_notify(3)), by a datagram to the socket in `NOTIFY_SOCKET`, if there is
//! one.

use std::{
    ffi::OsStr,
    io,
    os::{
        linux::net::SocketAddrExt,
        unix::{
            ffi::OsStrExt,
            net::{SocketAddr, UnixDatagram},
        },
    },
};

use copepod_base::task;
use tokio_util::sync::CancellationToken;

/// Sends lines such as `READY=1` and `STATUS=…`.
pub fn notify(lines: &str) {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else { return };
    if let Err(error) = send(&socket, lines) {
        tracing::warn!(%error, "failed to send the service status to systemd");
    }
}

/// Notifies systemd as soon as the service begins to stop, with `more` lines.
pub fn notify_when_stopping(stop: &CancellationToken, more: &str) {
    let (stop, lines) = (stop.clone(), format!("STOPPING=1\n{more}"));
    task::essential_until_done("stop notification", async move {
        stop.cancelled().await;
        notify(&lines);
    });
}

fn send(socket: &OsStr, lines: &str) -> io::Result<()> {
    let address = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(lines.as_bytes(), &address).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_sorts_of_sockets_are_spoken_to() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("notify");
        let name = format!("@copepod-test-{}", std::process::id());
        let sockets = [
            (path.as_os_str(), SocketAddr::from_pathname(&path).unwrap()),
            (OsStr::new(&name), SocketAddr::from_abstract_name(&name[1..]).unwrap()),
        ];
        for (named, address) in sockets {
            let socket = UnixDatagram::bind_addr(&address).unwrap();
            send(named, "READY=1").unwrap();
            let mut heard = [0; 16];
            let n = socket.recv(&mut heard).unwrap();
            assert_eq!(&heard[..n], b"READY=1");
        }
    }
}
