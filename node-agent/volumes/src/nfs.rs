//! `nfs`: a directory of another machine, mounted by the kernel's own client. It needs no program of the distribution.

use std::{
    io,
    net::{SocketAddr, TcpStream, ToSocketAddrs},
    path::Path,
    time::Duration,
};

use k8s_openapi::api::core::v1::NFSVolumeSource;
use nix::{
    errno::Errno,
    mount::{MsFlags, mount},
};

use crate::{PreparedVolume, VolumeError, directories, mount_options};

/// The directory of these volumes, named as by kubelets.
pub(crate) const PLUGIN: &str = "kubernetes.io~nfs";

const PORT: u16 = 2049;

/// How long a server may take to accept a connection. The kernel would retry for minutes without giving a reason.
const ANSWER_MAX: Duration = Duration::from_secs(5);

/// The newest first, as mount.nfs tries them.
const VERSIONS: [&str; 4] = ["4.2", "4.1", "4.0", "3"];

/// The errors of servers and kernels that do not support a version.
const UNKNOWN_VERSION: [Errno; 2] = [Errno::EPROTONOSUPPORT, Errno::EINVAL];

/// The errors of old servers for directories that they export to version 3 only. Other servers use them for directories
/// that do not exist.
const OLD_SERVER: [Errno; 2] = [Errno::ENOENT, Errno::EPERM];

/// Mounts the directory that `source` names below the pod's directory, if it is not mounted yet.
pub(crate) fn make(
    volume: &str,
    home: &Path,
    source: &NFSVolumeSource,
    mount_options: &[String],
) -> Result<PreparedVolume, VolumeError> {
    let path = directories::path(home, PLUGIN, volume)?;
    let (mut flags, words) = mount_options::split(mount_options);
    if source.read_only == Some(true) {
        flags |= MsFlags::MS_RDONLY;
    }
    let made = PreparedVolume { path: path.clone(), read_only: flags.contains(MsFlags::MS_RDONLY) };
    // This asks the kernel. Looking at the directory itself would block if the server does not answer.
    if directories::is_mount(&path).map_err(|error| directories::io(volume, &path, error))? {
        return Ok(made);
    }
    let missing = |what: String| VolumeError::Missing { volume: volume.into(), what };
    let (server, own) = reach(&source.server, &words).map_err(missing)?;
    directories::dir(home, PLUGIN, volume)?;
    let device = format!("{}:{}", bracketed(&source.server), source.path);
    let is_said = words.iter().any(|word| word.starts_with("vers=") || word.starts_with("nfsvers="));
    let versions = if is_said { vec![None] } else { VERSIONS.map(Some).to_vec() };
    let mut errors = Vec::new();
    for version in versions {
        let data = data(version, server, own, &words);
        match mount(Some(device.as_str()), &path, Some("nfs"), flags, Some(data.as_str())) {
            Ok(()) => return Ok(made),
            Err(error) => errors.push(error),
        }
        if !errors.last().is_some_and(|error| UNKNOWN_VERSION.contains(error) || OLD_SERVER.contains(error)) {
            break;
        }
    }
    let telling = errors.iter().find(|error| !UNKNOWN_VERSION.contains(error)).or(errors.first());
    Err(missing(explained(telling.copied().unwrap_or(Errno::EPROTONOSUPPORT), &device)))
}

/// The addresses of the server and of this machine, from a connection between them.
fn reach(server: &str, words: &[&str]) -> Result<(SocketAddr, SocketAddr), String> {
    let port = words.iter().find_map(|word| word.strip_prefix("port=")?.parse().ok()).unwrap_or(PORT);
    let addresses = (server.trim_matches(['[', ']']), port).to_socket_addrs().map_err(|error| {
        format!("this node cannot resolve nfs.server {server:?} ({error}); Service names resolve only inside pods")
    })?;
    let mut why = io::Error::from(io::ErrorKind::AddrNotAvailable);
    for address in addresses {
        match TcpStream::connect_timeout(&address, ANSWER_MAX).and_then(|stream| stream.local_addr()) {
            Ok(own) => return Ok((address, own)),
            Err(error) => why = error,
        }
    }
    Err(format!("the NFS server {server} is not reachable on port {port}: {why}"))
}

/// The mount data for the kernel, as `mount.nfs` would write them.
fn data(version: Option<&str>, server: SocketAddr, own: SocketAddr, words: &[&str]) -> String {
    let version = version.map(|version| format!("vers={version}"));
    let addresses = [format!("addr={}", server.ip()), format!("clientaddr={}", own.ip())];
    let words = words.iter().map(|word| (*word).to_owned());
    version.into_iter().chain(addresses).chain(words).collect::<Vec<_>>().join(",")
}

fn bracketed(server: &str) -> String {
    if server.contains(':') && !server.starts_with('[') { format!("[{server}]") } else { server.to_owned() }
}

/// What is missing, and what to do about it.
fn explained(error: Errno, device: &str) -> String {
    let what = match error {
        Errno::ENODEV => {
            "this node's kernel has no NFS client; install the `nfs` module and load it with `modprobe nfs`"
        }
        Errno::EACCES => "the server does not export it to this node; check /etc/exports on the server",
        Errno::ENOENT => "the server does not export this directory",
        Errno::EPERM => "the server denied the mount, or the agent lacks permission to mount",
        Errno::EPROTONOSUPPORT => {
            "the server supports none of NFS 4.2, 4.1, 4.0 and 3, or not the version in mountOptions"
        }
        Errno::EINVAL => "the kernel rejected one of the mountOptions",
        Errno::ETIMEDOUT | Errno::ECONNREFUSED => "the server is not responding",
        _ => return format!("failed to mount {device}: {error}"),
    };
    format!("failed to mount {device}: {what}")
}

#[cfg(test)]
mod tests {
    use std::{net::TcpListener, os::fd::AsRawFd};

    use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrIn, bind, getsockname, socket};

    use super::*;

    #[test]
    fn a_server_is_asked_before_the_kernel_is() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let word = format!("port={port}");
        let (server, own) = reach("127.0.0.1", &[&word]).unwrap();
        assert_eq!(server.port(), port);
        let said = data(Some("4.2"), server, own, &["soft", &word]);
        assert_eq!(said, format!("vers=4.2,addr=127.0.0.1,clientaddr=127.0.0.1,soft,port={port}"));

        // A port that is taken, and at which nothing listens.
        let silent = socket(AddressFamily::Inet, SockType::Stream, SockFlag::SOCK_CLOEXEC, None).unwrap();
        bind(silent.as_raw_fd(), &SockaddrIn::new(127, 0, 0, 1, 0)).unwrap();
        let port = getsockname::<SockaddrIn>(silent.as_raw_fd()).unwrap().port();
        let why = reach("127.0.0.1", &[&format!("port={port}")]).unwrap_err();
        assert!(why.starts_with(&format!("the NFS server 127.0.0.1 is not reachable on port {port}: ")), "{why}");
    }

    #[test]
    fn what_is_missing_is_said_with_what_to_do() {
        assert!(explained(Errno::ENODEV, "nas:/data").contains("modprobe nfs"));
        assert!(
            explained(Errno::EACCES, "nas:/data").starts_with("failed to mount nas:/data: the server does not export")
        );
        assert!(explained(Errno::EIO, "nas:/data").contains("EIO"));
        assert_eq!((bracketed("fd00::1"), bracketed("nas")), ("[fd00::1]".into(), "nas".into()));
    }
}
