//! Creates the pod's namespaces. They are the shim's own, so containers and the agent find them in `/proc/<shim>/ns`
//! for as long as it runs.

use std::{
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
};

use nix::{
    errno::Errno,
    mount::{MsFlags, mount},
    sched::{CloneFlags, setns, unshare},
    sys::prctl,
    unistd::{Pid, sethostname, setsid},
};

use super::pause::{self, PauseOptions};
use crate::{SandboxSpec, oci::seccomp::compiled};

/// Returns the pod's spec and its first process, if it needs one.
pub fn make(directory: &Path) -> Result<(SandboxSpec, Option<Pid>), String> {
    let path = directory.join("sandbox.json");
    let text = fs::read(&path).map_err(|error| format!("{}: {error}", path.display()))?;
    let spec: SandboxSpec = serde_json::from_slice(&text).map_err(|error| format!("{}: {error}", path.display()))?;

    let support = directory.join(compiled::SUPPORT_FILE);
    fs::write(&support, "").map_err(|error| format!("{}: {error}", support.display()))?;

    // In a new session, so that the end of the agent's terminal does not affect the shim.
    let _ = setsid();
    let name = c"copepod-shim";
    let _ = prctl::set_name(name);
    prctl::set_child_subreaper(true).map_err(|error| format!("becoming a subreaper: {error}"))?;
    let first = namespaces(directory, &spec).map_err(|(what, error)| format!("{what}: {error}"))?;
    Ok((spec, first))
}

type StepError = (&'static str, io::Error);

/// Ports below 1024 and ping are restricted to a machine's root, because others trust the service behind them. A pod
/// has an address of its own, and most of its programs do not run as root.
const UNPRIVILEGED_SYSCTLS: [(&str, &str); 2] =
    [("ip_unprivileged_port_start", "0"), ("ping_group_range", "0 2147483647")];

fn namespaces(directory: &Path, spec: &SandboxSpec) -> Result<Option<Pid>, StepError> {
    let failed = |what: &'static str| move |error: Errno| (what, io::Error::from(error));
    let processes = spec.share_pid && !spec.host_pid;
    let first = match spec.first_user {
        Some(_) => {
            let first = pause::start(directory, PauseOptions { processes, users: spec.first_user })
                .map_err(|error| ("hostUsers: false: creating a user namespace", error))?;
            enter_namespaces(first).map_err(|error| ("entering the pod's user namespace", error))?;
            Some(first)
        }
        None => {
            let mut flags = CloneFlags::empty();
            if !spec.host_network {
                flags |= CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWUTS;
            }
            if !spec.host_ipc {
                flags |= CloneFlags::CLONE_NEWIPC;
            }
            unshare(flags).map_err(failed("creating namespaces"))?;
            let first = processes.then(|| pause::start(directory, PauseOptions { processes, users: None })).transpose();
            first.map_err(|error| ("shareProcessNamespace: starting the pause process", error))?
        }
    };
    if !spec.host_network {
        set_hostname(&spec.hostname).map_err(|error| ("setting the hostname", error))?;
        loopback_up().map_err(|error| ("bringing up the loopback interface", error))?;
        let root = Path::new("/proc/sys/net/ipv4");
        UNPRIVILEGED_SYSCTLS
            .iter()
            .try_for_each(|(name, value)| fs::write(root.join(name), value))
            .map_err(|error| ("allowing unprivileged ports and ping", error))?;
    }
    write_sysctls(Path::new("/proc/sys"), spec).map_err(|error| ("setting a sysctl", error))?;
    let shm = directory.join("shm");
    if !spec.host_ipc {
        fs::create_dir_all(&shm).map_err(|error| ("creating /dev/shm", error))?;
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
        mount(Some("shm"), &shm, Some("tmpfs"), flags, Some("mode=1777,size=64m"))
            .map_err(failed("mounting /dev/shm"))?;
    }
    Ok(first)
}

/// The kernel's limit.
const HOSTNAME_MAX: usize = 64;

fn set_hostname(name: &str) -> io::Result<()> {
    if name.len() > HOSTNAME_MAX {
        let remedy = "shorten spec.hostname or spec.subdomain, or remove spec.setHostnameAsFQDN";
        return Err(io::Error::other(format!("{name} is longer than {HOSTNAME_MAX} characters: {remedy}")));
    }
    Ok(sethostname(name)?)
}

/// Whatever configures the pod's network looks for it at the shim, so the shim enters the namespaces of the first
/// process.
fn enter_namespaces(first: Pid) -> io::Result<()> {
    let kinds =
        [("net", CloneFlags::CLONE_NEWNET), ("uts", CloneFlags::CLONE_NEWUTS), ("ipc", CloneFlags::CLONE_NEWIPC)];
    kinds.into_iter().try_for_each(|(name, kind)| {
        let namespace = fs::File::open(format!("/proc/{first}/ns/{name}"))?;
        setns(namespace, kind).map_err(io::Error::from)
    })
}

/// Sets the pod's sysctls below `root`.
///
/// This runs as the machine's root. The agent has rejected sysctls that are not namespaced, but all of them are checked
/// again here before the first is written: a single wrong one could give control of the machine.
fn write_sysctls(root: &Path, spec: &SandboxSpec) -> io::Result<()> {
    let place = |name: &String| spec.allowed_sysctls.place(name, spec.host_network, spec.host_ipc);
    let places: Result<Vec<PathBuf>, String> = spec.sysctls.keys().map(place).collect();
    for (place, value) in places.map_err(io::Error::other)?.iter().zip(spec.sysctls.values()) {
        let failed = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", place.display()));
        let file = fs::OpenOptions::new().write(true).truncate(true).open(root.join(place));
        file.and_then(|mut file| file.write_all(value.as_bytes())).map_err(failed)?;
    }
    Ok(())
}

/// Sets IFF_UP of `lo` in the current namespace (netdevice(7)).
fn loopback_up() -> io::Result<()> {
    let socket = std::net::UdpSocket::bind(("0.0.0.0", 0))?;
    let mut request: nix::libc::ifreq = {
        // SAFETY: ifreq is plain data, for which all zeros are valid.
        unsafe { std::mem::zeroed() }
    };
    request.ifr_name[0] = b'l' as nix::libc::c_char;
    request.ifr_name[1] = b'o' as nix::libc::c_char;
    let fd = std::os::fd::AsRawFd::as_raw_fd(&socket);
    // SAFETY: both calls get an open descriptor and a request that lives until they return.
    unsafe {
        if nix::libc::ioctl(fd, nix::libc::SIOCGIFFLAGS, &mut request) < 0 {
            return Err(io::Error::last_os_error());
        }
        request.ifr_ifru.ifru_flags |= nix::libc::IFF_UP as nix::libc::c_short;
        if nix::libc::ioctl(fd, nix::libc::SIOCSIFFLAGS, &request) < 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The content of a simulated `/proc/sys` after the sysctls of a pod were written.
    fn after(sysctls: &[(&str, &str)], change: impl Fn(&mut SandboxSpec)) -> (io::Result<()>, Vec<String>) {
        let root = tempfile::tempdir().unwrap();
        let files = ["kernel/core_pattern", "kernel/shm_rmid_forced", "net/core/somaxconn", "net/ipv4/tcp_syncookies"];
        for file in files {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "before").unwrap();
        }
        let sysctls = sysctls.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let mut spec = SandboxSpec { sysctls, ..SandboxSpec::default() };
        change(&mut spec);
        let done = write_sysctls(root.path(), &spec);
        (done, files.map(|file| fs::read_to_string(root.path().join(file)).unwrap()).to_vec())
    }

    #[test]
    fn a_pod_sets_what_is_its_own() {
        let (done, written) = after(&[("kernel/shm_rmid_forced", "one"), ("net.ipv4.tcp_syncookies", "two")], |_| ());
        done.unwrap();
        assert_eq!(written, ["before", "one", "before", "two"]);
        let (done, written) = after(&[("net.core.somaxconn", "512")], |spec| {
            spec.allowed_sysctls = std::mem::take(&mut spec.allowed_sysctls).and("net.core.*").unwrap();
        });
        done.unwrap();
        assert_eq!(written[2], "512");
    }

    #[test]
    fn nothing_is_written_where_one_is_the_machines() {
        let own = ("kernel.shm_rmid_forced", "1");
        for name in [
            "kernel.core_pattern",
            "kernel/core_pattern",
            "net.core.somaxconn",
            "net/../kernel/core_pattern",
            "net.ipv4.../../kernel/core_pattern",
        ] {
            let (done, written) = after(&[own, (name, "|/tmp/x")], |_| ());
            assert!(done.unwrap_err().to_string().contains("not allowlisted"), "{name}");
            assert_eq!(written, ["before"; 4], "{name}");
        }
        let shared = after(&[own, ("net.ipv4.tcp_syncookies", "0")], |spec| spec.host_network = true);
        assert!(shared.0.is_err() && shared.1 == ["before"; 4]);
        let shared = after(&[own], |spec| spec.host_ipc = true);
        assert!(shared.0.is_err() && shared.1 == ["before"; 4]);
    }
}
