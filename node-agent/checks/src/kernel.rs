//! Tries the features of the kernel one by one: privileges, system calls, namespaces, and those of the network.

use std::{fs, io, path::PathBuf};

use caps::{CapSet, Capability};
use copepod_network::trial::{self, NetworkFeature};
use nix::{
    errno::Errno,
    fcntl::{AT_FDCWD, OFlag, OpenHow, openat2},
    libc,
    sched::{CloneFlags, unshare},
};

use crate::{CheckOutcome, MachineCheck, distribution::Distribution, scratch, threads::in_thread};

pub const PRIVILEGES: &str = "privileges";
pub const NAMESPACES: &str = "namespaces";

const CAPABILITIES: [Capability; 6] = [
    Capability::CAP_SYS_ADMIN,
    Capability::CAP_NET_ADMIN,
    Capability::CAP_MKNOD,
    Capability::CAP_CHOWN,
    Capability::CAP_SETUID,
    Capability::CAP_SETGID,
];

/// With their names in `/proc/sys/user`.
const NAMESPACE_KINDS: [(&str, CloneFlags); 5] = [
    ("mnt", CloneFlags::CLONE_NEWNS),
    ("net", CloneFlags::CLONE_NEWNET),
    ("uts", CloneFlags::CLONE_NEWUTS),
    ("ipc", CloneFlags::CLONE_NEWIPC),
    ("pid", CloneFlags::CLONE_NEWPID),
];

/// What everything else needs.
pub fn try_basics(distribution: Distribution) -> Result<(), MachineCheck> {
    if let Ok(held) = caps::read(None, CapSet::Effective)
        && let Some(name) = CAPABILITIES.iter().find(|needed| !held.contains(needed))
    {
        let fix = distribution.permit("run Copepod as root, with all capabilities");
        return Err(MachineCheck::failed(PRIVILEGES, format!("this process lacks the capability {name}"), fix));
    }
    // Layers are unpacked with it.
    let opened = openat2(AT_FDCWD, "/", OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC));
    opened.map(drop).map_err(|error| failed_call("openat2", error, distribution))
}

/// The newest system call that every container needs: libcontainer makes each of its mounts with it.
pub fn try_mount_attributes(distribution: Distribution) -> Result<(), MachineCheck> {
    let null = std::ptr::null::<u8>();
    // SAFETY: the kernel refuses attributes of size 0 before it follows a pointer.
    match Errno::result(unsafe { libc::syscall(libc::SYS_mount_setattr, -1, null, 0, null, 0_usize) }) {
        Ok(_) | Err(Errno::EINVAL) => Ok(()),
        Err(error) => Err(failed_call("mount_setattr", error, distribution)),
    }
}

fn failed_call(call: &str, error: Errno, distribution: Distribution) -> MachineCheck {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let found = format!("the system call {call} fails on kernel {}: {error}", release.trim());
    let fix = match error {
        Errno::ENOSYS => "boot Linux 5.12 or newer".to_owned(),
        _ => distribution.permit("run Copepod without a seccomp filter"),
    };
    MachineCheck::failed("kernel", found, fix)
}

/// It moves the calling thread into new namespaces, so that must end afterwards.
pub fn try_namespaces(distribution: Distribution) -> Result<(), MachineCheck> {
    for (kind, flag) in NAMESPACE_KINDS {
        let Err(error) = unshare(flag) else { continue };
        let fix = match error {
            Errno::ENOSPC => format!("run `sysctl -w user.max_{kind}_namespaces=65536`, and correct /etc/sysctl.d"),
            Errno::EINVAL => "boot a kernel with all namespaces, such as the distribution's own".to_owned(),
            _ => distribution.permit("run Copepod as root, and without a seccomp filter or RestrictNamespaces"),
        };
        return Err(MachineCheck::failed(NAMESPACES, format!("cannot create a {kind} namespace: {error}"), fix));
    }
    // This is a setting of the new network namespace.
    fs::write("/proc/sys/net/ipv4/ip_forward", "1").map_err(|error| {
        let found = format!("cannot set a sysctl in /proc/sys/net: {error}");
        MachineCheck::failed(NAMESPACES, found, distribution.permit("run `mount -o remount,rw /proc/sys`"))
    })
}

pub async fn check_network(
    features: &[NetworkFeature],
    state_dir: PathBuf,
    distribution: Distribution,
) -> Vec<MachineCheck> {
    let mut problems = Vec::new();
    // Without the directory the trial of containers fails as well, and names the cause.
    if scratch::create(&state_dir).is_err() {
        return problems;
    }
    for feature in features {
        problems.extend(try_network(*feature, state_dir.clone(), distribution).await.err());
    }
    scratch::remove(&state_dir);
    if problems.is_empty() {
        return vec![MachineCheck::passed("pod network", "created nftables rules, and VXLAN and WireGuard interfaces")];
    }
    problems
}

/// Tries a feature in a network namespace that ends with the trial.
pub async fn try_network(
    feature: NetworkFeature,
    state_dir: PathBuf,
    distribution: Distribution,
) -> Result<(), MachineCheck> {
    let tried = in_thread(move || {
        unshare(CloneFlags::CLONE_NEWNET)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(trial::run(feature, state_dir)).map_err(io::Error::other)
    });
    let Err(error) = tried.await.and_then(|tried| tried) else { return Ok(()) };
    let (outcome, consequence, module) = match feature {
        NetworkFeature::Veth => (CheckOutcome::Failed, "cannot create the veth pair of a pod", "veth"),
        NetworkFeature::Nftables => (CheckOutcome::Failed, "cannot create the nftables rules of Services", "nf_tables"),
        NetworkFeature::Vxlan => {
            (CheckOutcome::Warning, "no VXLAN, which IPv6 and unencrypted pod traffic need", "vxlan")
        }
        NetworkFeature::Wireguard => {
            (CheckOutcome::Warning, "no WireGuard, which pods need to reach other nodes", "tun")
        }
    };
    let found = format!("{consequence}: {error}");
    Err(MachineCheck { name: "pod network", outcome, found, fix: distribution.load_module(module) })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// From now on, this thread finds no such system call.
    fn hide_call(number: libc::c_long) {
        let step = |code: u32, jf: u8, k: u32| libc::sock_filter { code: code as u16, jt: 0, jf, k };
        let mut steps = [
            step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0),
            step(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 1, number as u32),
            step(libc::BPF_RET | libc::BPF_K, 0, libc::SECCOMP_RET_ERRNO | libc::ENOSYS as u32),
            step(libc::BPF_RET | libc::BPF_K, 0, libc::SECCOMP_RET_ALLOW),
        ];
        let program = libc::sock_fprog { len: steps.len() as u16, filter: steps.as_mut_ptr() };
        let mode = libc::c_ulong::from(libc::SECCOMP_MODE_FILTER);
        // SAFETY: the call only reads the program, which outlives it.
        assert_eq!(unsafe { libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const program) }, 0);
    }

    #[test]
    #[ignore = "needs root"]
    fn a_kernel_that_cannot_mount_for_containers_is_called_too_old() {
        let distribution = Distribution::of_this_machine();
        assert!(try_mount_attributes(distribution).is_ok());
        let on_old_kernel = std::thread::spawn(move || {
            hide_call(libc::SYS_mount_setattr);
            try_mount_attributes(distribution)
        });
        assert_eq!(on_old_kernel.join().unwrap().unwrap_err().fix, "boot Linux 5.12 or newer");
    }
}
