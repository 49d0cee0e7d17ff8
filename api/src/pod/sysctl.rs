//! Sysctls that a pod may set for itself.
//!
//! Some sysctls belong to a namespace, so each pod has its own values. All others belong to the host, and a pod that
//! could write them could take over the machine (`kernel.core_pattern` names a program that the kernel runs as root).
//! So a pod can never set a sysctl that is not known to belong to one of its own namespaces, whatever an administrator
//! allows.

use std::{fmt, path::PathBuf};

use serde::{Deserialize, Serialize};

/// The longest name that Kubernetes accepts.
const NAME_BYTES_MAX: usize = 253;

/// Sysctls that every pod may set: they affect no other pod on the machine.
pub const SAFE_SYSCTLS: [&str; 12] = [
    "kernel.shm_rmid_forced",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ping_group_range",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_rmem",
    "net.ipv4.tcp_syncookies",
    "net.ipv4.tcp_wmem",
];

/// The Linux namespace that a sysctl belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SysctlNamespace {
    Ipc,
    Net,
}

impl SysctlNamespace {
    /// The name as messages show it.
    pub fn name(self) -> &'static str {
        match self {
            SysctlNamespace::Ipc => "ipc",
            SysctlNamespace::Net => "net",
        }
    }

    /// The namespace of a sysctl, or of all sysctls whose names start with `name`. `None`: as far as is known, they
    /// belong to the host.
    pub fn of(name: &str) -> Option<SysctlNamespace> {
        let name = dotted(name);
        let begins = |starts: &[&str]| starts.iter().any(|start| name.starts_with(start));
        if name == "kernel.sem" || begins(&["kernel.shm", "kernel.msg", "fs.mqueue."]) {
            return Some(SysctlNamespace::Ipc);
        }
        begins(&["net."]).then_some(SysctlNamespace::Net)
    }
}

/// Whether this can be the name of a sysctl, with dots or slashes between its parts.
pub fn is_name(name: &str) -> bool {
    let is_end = |byte: Option<&u8>| byte.is_some_and(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit());
    let is_part = |part: &str| {
        let bytes = part.as_bytes();
        is_end(bytes.first())
            && is_end(bytes.last())
            && bytes.iter().all(|byte| is_end(Some(byte)) || b"-_".contains(byte))
    };
    name.len() <= NAME_BYTES_MAX && name.split(['.', '/']).all(is_part)
}

/// The name with dots as separators. The first dot or slash in a name is its separator, and the other character may
/// occur inside a part, as in `net/ipv4/conf/eth0.100/forwarding` (sysctl(8)).
pub fn dotted(name: &str) -> String {
    match name.find(['.', '/']) {
        Some(first) if name.as_bytes()[first] == b'/' => swapped(name),
        _ => name.to_owned(),
    }
}

fn swapped(name: &str) -> String {
    let other = |letter| match letter {
        '.' => '/',
        '/' => '.',
        letter => letter,
    };
    name.chars().map(other).collect()
}

/// The sysctls that a node's administrator allows besides `SAFE_SYSCTLS`: names, and prefixes of names followed by `*`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SysctlAllowlist(Vec<String>);

impl SysctlAllowlist {
    /// Adds a name or prefix. Refuses any that could match a sysctl of the host.
    pub fn and(mut self, pattern: &str) -> Result<SysctlAllowlist, String> {
        let start = pattern.strip_suffix('*').unwrap_or(pattern);
        let is_pattern = is_name(start.strip_suffix(['.', '/']).filter(|_| start != pattern).unwrap_or(start));
        if !is_pattern {
            return Err(format!("{pattern:?} is neither a sysctl name nor a prefix followed by *"));
        }
        if SysctlNamespace::of(start).is_none() {
            return Err(format!(
                "{pattern:?} is not known to be namespaced; only kernel.sem and sysctls that start with kernel.shm, \
                 kernel.msg, fs.mqueue. or net. can be allowed"
            ));
        }
        self.0.push(dotted(pattern));
        Ok(self)
    }

    /// The path of a sysctl below `/proc/sys`, if the pod may set it; otherwise the reason, in the kubelet's words.
    pub fn place(&self, name: &str, host_network: bool, host_ipc: bool) -> Result<PathBuf, String> {
        let dotted = dotted(name);
        let is_allowed = |pattern: &String| match pattern.strip_suffix('*') {
            Some(start) => dotted.starts_with(start),
            None => dotted == *pattern,
        };
        let is_listed = SAFE_SYSCTLS.contains(&&*dotted) || self.0.iter().any(is_allowed);
        match SysctlNamespace::of(&dotted).filter(|_| is_name(name)) {
            None => Err(format!("{name:?} not allowlisted: it is not known to be namespaced")),
            Some(_) if !is_listed => {
                Err(format!("{name:?} not allowlisted: the node's agent can allow it with --allowed-unsafe-sysctls"))
            }
            Some(SysctlNamespace::Net) if host_network => Err(format!("{name:?} not allowed with host net enabled")),
            Some(SysctlNamespace::Ipc) if host_ipc => Err(format!("{name:?} not allowed with host ipc enabled")),
            // In paths the slash is the separator.
            Some(_) => Ok(swapped(&dotted).into()),
        }
    }
}

/// A comma-separated list, which can be parsed again.
impl fmt::Display for SysctlAllowlist {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allowed(patterns: &[&str]) -> SysctlAllowlist {
        patterns.iter().fold(SysctlAllowlist::default(), |allowed, pattern| allowed.and(pattern).unwrap())
    }

    #[test]
    fn only_what_a_pod_has_for_itself_has_a_place() {
        let more = allowed(&["net.core.somaxconn", "kernel.msg*", "net/ipv4/conf/*"]);
        let place = |allowed: &SysctlAllowlist, name: &str| {
            allowed.place(name, false, false).map(|path| path.to_str().unwrap().to_owned()).ok()
        };
        let cases = [
            ("net.ipv4.tcp_syncookies", Some("net/ipv4/tcp_syncookies"), true),
            ("net/ipv4/tcp_syncookies", Some("net/ipv4/tcp_syncookies"), true),
            ("kernel.shm_rmid_forced", Some("kernel/shm_rmid_forced"), true),
            ("net.core.somaxconn", Some("net/core/somaxconn"), false),
            ("kernel/msgmax", Some("kernel/msgmax"), false),
            ("net/ipv4/conf/eth0.100/forwarding", Some("net/ipv4/conf/eth0.100/forwarding"), false),
            ("net.ipv4.conf.eth0/100.forwarding", Some("net/ipv4/conf/eth0.100/forwarding"), false),
        ];
        for (name, expected, always) in cases {
            assert_eq!(place(&more, name).as_deref(), expected, "{name}");
            assert_eq!(place(&SysctlAllowlist::default(), name).is_some(), always, "{name}");
        }
        for name in [
            "",
            "kernel.core_pattern",
            "kernel/core_pattern",
            "vm.max_map_count",
            "kernel.sem",
            "net/../kernel/core_pattern",
            "net.ipv4.conf.../../kernel/core_pattern",
            "net/ipv4/conf/../../../kernel/core_pattern",
            "net.ipv4.conf./etc/passwd",
            "/net/ipv4/conf/all/forwarding",
            "NET.ipv4.tcp_syncookies",
        ] {
            assert_eq!(place(&more, name), None, "{name}");
        }
    }

    #[test]
    fn what_a_pod_shares_with_the_machine_it_may_not_set() {
        let told = |name: &str, network, ipc| SysctlAllowlist::default().place(name, network, ipc);
        let refusal = |name: &str, namespace: &str| Err(format!("{name:?} not allowed with host {namespace} enabled"));
        assert_eq!(told("net.ipv4.tcp_syncookies", true, false), refusal("net.ipv4.tcp_syncookies", "net"));
        assert_eq!(told("net/ipv4/tcp_syncookies", true, true), refusal("net/ipv4/tcp_syncookies", "net"));
        assert_eq!(told("kernel.shm_rmid_forced", false, true), refusal("kernel.shm_rmid_forced", "ipc"));
        assert!(told("net.ipv4.tcp_syncookies", false, true).is_ok());
        assert!(told("kernel.shm_rmid_forced", true, false).is_ok());
    }

    #[test]
    fn nobody_is_allowed_what_is_the_machines() {
        for pattern in ["kernel.core_pattern", "kernel.*", "vm.*", "ker*", "kernel/*", "net", "fs.*"] {
            assert!(SysctlAllowlist::default().and(pattern).unwrap_err().contains("namespaced"), "{pattern}");
        }
        for pattern in ["", "*", "net.**", "net.core..*", "net.*.x", "net./*"] {
            assert!(SysctlAllowlist::default().and(pattern).is_err(), "{pattern}");
        }
        for pattern in ["net.*", "kernel.shm*", "kernel.sem", "net/core/*", "net.core.som*"] {
            assert!(SysctlAllowlist::default().and(pattern).is_ok(), "{pattern}");
        }
    }
}
