//! The umask and resource limits of the shim, which its containers and their commands inherit.
//!
//! They are those of the agent's systemd unit, whatever has started the agent. A limit that an administrator has raised
//! above them stays. Without CAP_SYS_RESOURCE, no limit exceeds the inherited hard one.

use nix::sys::{
    resource::{RLIM_INFINITY, Resource, getrlimit, rlim_t, setrlimit},
    stat::{Mode, umask},
};

/// Some programs close every descriptor up to the limit, which takes minutes with the kernel's maximum.
const FILES_MAX: rlim_t = 1 << 20;

/// The default size of threads' stacks follows this limit, and so does the layout of memory.
const STACK_BYTES: rlim_t = 8 << 20;

/// The lowest soft limit, the highest soft limit, and the lowest hard limit.
const LIMITS: &[(Resource, [rlim_t; 3])] = &[
    (Resource::RLIMIT_NOFILE, [65_536, FILES_MAX, FILES_MAX]),
    (Resource::RLIMIT_STACK, [STACK_BYTES, STACK_BYTES, RLIM_INFINITY]),
    (Resource::RLIMIT_MEMLOCK, [8 << 20, RLIM_INFINITY, 8 << 20]),
    (Resource::RLIMIT_CORE, [0, RLIM_INFINITY, RLIM_INFINITY]),
    // Cgroups limit these.
    (Resource::RLIMIT_NPROC, [RLIM_INFINITY; 3]),
    (Resource::RLIMIT_AS, [RLIM_INFINITY; 3]),
    (Resource::RLIMIT_DATA, [RLIM_INFINITY; 3]),
    (Resource::RLIMIT_CPU, [RLIM_INFINITY; 3]),
    (Resource::RLIMIT_FSIZE, [RLIM_INFINITY; 3]),
];

pub fn reset() -> nix::Result<()> {
    umask(Mode::from_bits_truncate(0o022));
    for (resource, [soft_min, soft_max, hard_min]) in LIMITS.iter().copied() {
        let (soft, hard) = getrlimit(resource)?;
        let soft = soft.clamp(soft_min, soft_max);
        setrlimit(resource, soft, hard.max(hard_min)).or_else(|_| setrlimit(resource, soft.min(hard), hard))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use copepod_api::compose::lifecycle::Ulimit;

    use super::*;

    #[test]
    fn pod_security_caps_ulimits_at_these_defaults() {
        // Compose has no name for the limit of the address space.
        for (resource, [.., hard]) in LIMITS.iter().filter(|(resource, _)| *resource != Resource::RLIMIT_AS) {
            let name = format!("{resource:?}").trim_start_matches("RLIMIT_").to_lowercase();
            assert_eq!(Ulimit::default_hard(&name), Some(*hard), "{name}");
        }
    }
}
