//! Seccomp profiles: the default one, and those of type `Localhost`.
//!
//! The default profile is an allow list, so a new kernel exposes nothing new to containers. A call that is not listed
//! fails with ENOSYS, as on an older kernel, and C libraries then fall back to an older call. A call that is known to
//! reach beyond the container fails with EPERM, unless the container has the capability for it.

pub(crate) mod compiled;

use std::{env, fs, io, path::Path};

use libcontainer::oci_spec::runtime::{LinuxSeccomp, LinuxSeccompArgBuilder, LinuxSeccompOperator};
use nix::libc::{AF_ALG, AF_VSOCK, ENOSYS, EPERM};
use serde_json::{Value, json};

/// The calls that are always allowed.
const ALLOWED: &str = include_str!("seccomp/allowed.txt");

/// Capabilities, and the calls that fail with EPERM unless the container has one of them.
const RESTRICTED: &[(&[&str], &str)] = &[
    (&[], "add_key keyctl request_key io_uring_setup io_uring_enter io_uring_register userfaultfd"),
    (&[], "kexec_load kexec_file_load uselib ustat sysfs vm86 vm86old"),
    (&["CAP_SYS_ADMIN"], "mount umount umount2 mount_setattr move_mount fsopen fsconfig fsmount fspick open_tree"),
    (&["CAP_SYS_ADMIN"], "pivot_root setns unshare sethostname setdomainname"),
    (&["CAP_SYS_ADMIN"], "quotactl quotactl_fd swapon swapoff lookup_dcookie fanotify_init"),
    (&["CAP_SYS_ADMIN", "CAP_BPF"], "bpf"),
    (&["CAP_SYS_ADMIN", "CAP_PERFMON"], "perf_event_open"),
    (&["CAP_SYS_ADMIN", "CAP_SYSLOG"], "syslog"),
    (&["CAP_SYS_CHROOT"], "chroot"),
    (&["CAP_SYS_MODULE"], "init_module finit_module delete_module"),
    (&["CAP_SYS_BOOT"], "reboot"),
    (&["CAP_SYS_TIME"], "settimeofday stime clock_settime clock_settime64"),
    (&["CAP_SYS_PACCT"], "acct"),
    (&["CAP_SYS_RAWIO"], "iopl ioperm"),
    (&["CAP_SYS_PTRACE"], "kcmp pidfd_getfd process_madvise"),
    (&["CAP_DAC_READ_SEARCH"], "open_by_handle_at"),
    (&["CAP_SYS_NICE"], "get_mempolicy set_mempolicy set_mempolicy_home_node mbind move_pages migrate_pages"),
    (&["CAP_SYS_TTY_CONFIG"], "vhangup"),
];

/// The flags of clone(2) that create namespaces.
const CLONE_NEW: u64 = 0x7E02_0000;

/// The last address family that is allowed, AF_MCTP.
const LAST_FAMILY: i32 = 45;

/// The arguments of personality(2) that only query it, or only change what uname(2) reports.
const PERSONALITIES: [u64; 5] = [0xFFFF_FFFF, 0, 0x8, 0x2_0000, 0x2_0008];

/// Returns the default profile in the form that libcontainer reads. Shims of earlier releases have only this form.
pub fn default(capabilities: &[String]) -> Value {
    let rules = rules(capabilities).iter().map(Rule::to_json).collect();
    let mut profile =
        json!({"defaultAction": "SCMP_ACT_ERRNO", "defaultErrnoRet": ENOSYS, "architectures": architectures()});
    profile["syscalls"] = Value::Array(rules);
    profile
}

/// Reads a profile in the format of the OCI runtime specification, and returns it in the form that libcontainer reads.
///
/// For runc and crun, the mask of `SCMP_CMP_MASKED_EQ` is in `value`. libcontainer takes it from `valueTwo`, so the usual
/// rule that allows clone(2) without namespaces would allow every clone(2).
pub fn localhost(path: &Path) -> io::Result<Value> {
    let mut profile: LinuxSeccomp = serde_json::from_slice(&fs::read(path)?)?;
    let mut rules = profile.syscalls().clone();

    for rule in rules.iter_mut().flatten() {
        let mut conditions = rule.args().clone();
        for condition in conditions.iter_mut().flatten() {
            if condition.op() == LinuxSeccompOperator::ScmpCmpMaskedEq {
                *condition = LinuxSeccompArgBuilder::default()
                    .index(condition.index())
                    .op(condition.op())
                    .value(condition.value_two().unwrap_or(0))
                    .value_two(condition.value())
                    .build()
                    .map_err(io::Error::other)?;
            }
        }
        rule.set_args(conditions);
    }

    profile.set_syscalls(rules);
    Ok(serde_json::to_value(profile)?)
}

/// A rule of the default profile. No two rules with different verdicts match the same call.
#[derive(PartialEq)]
struct Rule {
    /// The names of the calls, separated by white space. Lines that start with `#` are comments.
    calls: &'static str,
    first_argument: Argument,
    /// Whether a matching call is allowed. Otherwise it fails with EPERM.
    is_allowed: bool,
}

#[derive(Clone, Copy, PartialEq)]
enum Argument {
    Any,
    Equal(u64),
    Masked { mask: u64, expected: u64 },
}

impl Rule {
    fn allow(calls: &'static str, first_argument: Argument) -> Rule {
        Rule { calls, first_argument, is_allowed: true }
    }

    fn names(&self) -> impl Iterator<Item = &'static str> {
        self.calls.lines().filter(|line| !line.starts_with('#')).flat_map(str::split_ascii_whitespace)
    }

    fn to_json(&self) -> Value {
        let names: Vec<&str> = self.names().collect();
        let conditions = match self.first_argument {
            Argument::Any => Value::Null,
            Argument::Equal(value) => json!([{"index": 0, "op": "SCMP_CMP_EQ", "value": value}]),
            Argument::Masked { mask, expected } => {
                json!([{"index": 0, "op": "SCMP_CMP_MASKED_EQ", "value": expected, "valueTwo": mask}])
            }
        };

        if self.is_allowed {
            json!({"names": names, "args": conditions, "action": "SCMP_ACT_ALLOW"})
        } else {
            json!({"names": names, "args": conditions, "action": "SCMP_ACT_ERRNO", "errnoRet": EPERM})
        }
    }
}

fn rules(capabilities: &[String]) -> Vec<Rule> {
    let mut rules = vec![Rule::allow(ALLOWED, Argument::Any)];
    rules.extend(PERSONALITIES.map(|value| Rule::allow("personality", Argument::Equal(value))));

    for &(required, calls) in RESTRICTED {
        let is_allowed = capabilities.iter().any(|capability| required.contains(&capability.as_str()));
        rules.push(Rule { calls, first_argument: Argument::Any, is_allowed });
    }

    // AF_ALG exposes the kernel's cryptography, and AF_VSOCK reaches the hypervisor. Each family is listed, because the
    // kernel ignores the upper half of the argument, which would satisfy a rule such as "not AF_ALG".
    for family in 0..=LAST_FAMILY {
        let is_allowed = ![AF_ALG, AF_VSOCK].contains(&family);
        rules.push(Rule { calls: "socket", first_argument: Argument::Equal(family as u64), is_allowed });
    }

    if capabilities.iter().any(|capability| capability == "CAP_SYS_ADMIN") {
        rules.push(Rule::allow("clone clone3", Argument::Any));
        return rules;
    }

    // clone3 is not listed, because its flags are behind a pointer, which a filter cannot read.
    rules.push(Rule::allow("clone", Argument::Masked { mask: CLONE_NEW, expected: 0 }));
    for flag in (0..32).map(|shift| 1u64 << shift).filter(|flag| CLONE_NEW & flag != 0) {
        let first_argument = Argument::Masked { mask: flag, expected: flag };
        rules.push(Rule { calls: "clone", first_argument, is_allowed: false });
    }
    rules
}

/// Returns the architectures whose programs this machine can run.
fn architectures() -> &'static [&'static str] {
    match env::consts::ARCH {
        "x86_64" => &["SCMP_ARCH_X86_64", "SCMP_ARCH_X86", "SCMP_ARCH_X32"],
        "aarch64" => &["SCMP_ARCH_AARCH64", "SCMP_ARCH_ARM"],
        _ => &[],
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn allows(capability: &str, call: &str) -> bool {
        rules(&[capability.to_owned()]).iter().any(|rule| rule.is_allowed && rule.names().any(|name| name == call))
    }

    #[test]
    fn a_capability_allows_only_its_own_calls() {
        for (capability, call) in [("CAP_BPF", "bpf"), ("CAP_PERFMON", "perf_event_open"), ("CAP_SYSLOG", "syslog")] {
            assert!(!allows("CAP_CHOWN", call), "{call}");
            assert!(allows(capability, call), "{call}");
            assert!(allows("CAP_SYS_ADMIN", call), "{call}");
            assert!(!allows(capability, "mount"), "{capability}");
        }
        assert!(!allows("CAP_SYS_ADMIN", "keyctl"));
    }

    #[test]
    fn a_call_without_conditions_has_one_rule() {
        let mut seen = BTreeSet::from(["socket", "clone", "personality"]);
        for rule in rules(&[]).iter().filter(|rule| rule.first_argument == Argument::Any) {
            for name in rule.names() {
                assert!(seen.insert(name), "{name}");
            }
        }
    }
}
