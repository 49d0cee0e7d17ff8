//! The `ulimits` that a container gets.
//!
//! The annotation is user input, and can change after admission. So the node applies Pod Security at each start.

use std::fs;

use caps::{CapSet, Capability};
use copepod_api::compose::lifecycle::{ULIMITS_ANNOTATION_PREFIX, Ulimit, Ulimits};
use copepod_assignments::NodeView;
use copepod_interfaces::ContainerImageConfig;
use k8s_openapi::api::core::v1::Pod;
use nix::sys::resource::{Resource, getrlimit};

use crate::security_context::enforced_level;

const CAPPED_BY_POD_SECURITY: &str = "a higher limit needs a namespace with the Pod Security level privileged";
const CAPPED_BY_AGENT: &str = "the agent runs without CAP_SYS_RESOURCE on the machine, so start it with a higher limit";
const CAPPED_BY_KERNEL: &str = "raise the node's sysctl fs.nr_open to allow more";

/// The limits of a container, and a warning for each that differs from the request.
#[derive(Default)]
pub struct GrantedUlimits {
    pub limits: Ulimits,
    pub warnings: Vec<String>,
}

/// Caps the requested limits at what the namespace and this machine allow.
pub fn grant(
    view: &NodeView,
    pod: &Pod,
    container: &str,
    image: &ContainerImageConfig,
) -> Result<GrantedUlimits, String> {
    let mut granted = GrantedUlimits::default();
    let key = format!("{ULIMITS_ANNOTATION_PREFIX}{container}");
    let Some(text) = pod.metadata.annotations.as_ref().and_then(|all| all.get(&key)) else { return Ok(granted) };
    let requested: Ulimits = serde_json::from_str(text).map_err(|error| format!("annotation {key}: {error}"))?;

    // With a CRI runtime, the image has no manifest here.
    if image.manifest.is_empty() {
        granted.warnings.push("This node's runtime ignores `ulimits`; set them in the runtime's configuration".into());
        return Ok(granted);
    }

    let is_confined = enforced_level(view, pod) != "privileged";
    let policy = UlimitPolicy { is_confined, can_raise: can_raise(), files_max: files_max() };
    for (name, limit) in requested {
        let resource = resource(&name).ok_or_else(|| format!("annotation {key}: unknown limit {name:?}"))?;
        let (_, inherited) = getrlimit(resource).map_err(|error| format!("reading the {name} limit: {error}"))?;
        let (ceiling, advice) = policy.ceiling(&name, inherited);
        if limit.hard > ceiling {
            granted.warnings.push(format!("The ulimit {name} is capped at {ceiling}; {advice}"));
        }

        let hard = limit.hard.min(ceiling);
        granted.limits.insert(name, Ulimit { soft: limit.soft.min(hard), hard });
    }
    Ok(granted)
}

/// What decides how high a hard limit may be.
struct UlimitPolicy {
    is_confined: bool,
    can_raise: bool,
    files_max: u64,
}

impl UlimitPolicy {
    /// Returns the highest hard limit, and how to get a higher one. `inherited` is the agent's hard limit.
    fn ceiling(&self, name: &str, inherited: u64) -> (u64, &'static str) {
        let default = inherited.max(Ulimit::default_hard(name).unwrap_or(0));
        let mut ceiling = (Ulimit::UNLIMITED, "");
        for (applies, value, advice) in [
            (self.is_confined, default, CAPPED_BY_POD_SECURITY),
            (!self.can_raise, inherited, CAPPED_BY_AGENT),
            (name == "nofile", self.files_max, CAPPED_BY_KERNEL),
        ] {
            if applies && value < ceiling.0 {
                ceiling = (value, advice);
            }
        }
        ceiling
    }
}

/// Returns whether the agent can raise hard limits. The capability counts only in the machine's own user namespace.
fn can_raise() -> bool {
    let is_nested =
        fs::read_to_string("/proc/self/uid_map").is_ok_and(|map| map.split_whitespace().ne(["0", "0", "4294967295"]));
    !is_nested && caps::has_cap(None, CapSet::Effective, Capability::CAP_SYS_RESOURCE).unwrap_or(false)
}

/// Returns the kernel's maximum for `nofile`, or the default of that maximum if it cannot be read.
fn files_max() -> u64 {
    fs::read_to_string("/proc/sys/fs/nr_open").ok().and_then(|text| text.trim().parse().ok()).unwrap_or(1 << 20)
}

fn resource(name: &str) -> Option<Resource> {
    Some(match name {
        "core" => Resource::RLIMIT_CORE,
        "cpu" => Resource::RLIMIT_CPU,
        "data" => Resource::RLIMIT_DATA,
        "fsize" => Resource::RLIMIT_FSIZE,
        "locks" => Resource::RLIMIT_LOCKS,
        "memlock" => Resource::RLIMIT_MEMLOCK,
        "msgqueue" => Resource::RLIMIT_MSGQUEUE,
        "nice" => Resource::RLIMIT_NICE,
        "nofile" => Resource::RLIMIT_NOFILE,
        "nproc" => Resource::RLIMIT_NPROC,
        "rss" => Resource::RLIMIT_RSS,
        "rtprio" => Resource::RLIMIT_RTPRIO,
        "rttime" => Resource::RLIMIT_RTTIME,
        "sigpending" => Resource::RLIMIT_SIGPENDING,
        "stack" => Resource::RLIMIT_STACK,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const OPEN: UlimitPolicy = UlimitPolicy { is_confined: false, can_raise: true, files_max: 1 << 30 };

    #[test]
    fn pod_security_allows_no_more_than_the_default() {
        let confined = UlimitPolicy { is_confined: true, ..OPEN };
        assert_eq!(confined.ceiling("memlock", 65_536), (8 << 20, CAPPED_BY_POD_SECURITY));
        assert_eq!(confined.ceiling("memlock", 1 << 30), (1 << 30, CAPPED_BY_POD_SECURITY));
        assert_eq!(confined.ceiling("rtprio", 0), (0, CAPPED_BY_POD_SECURITY));
        assert_eq!(OPEN.ceiling("memlock", 65_536).0, Ulimit::UNLIMITED);
    }

    #[test]
    fn the_machine_caps_what_it_cannot_grant() {
        assert_eq!(OPEN.ceiling("nofile", 4096), (1 << 30, CAPPED_BY_KERNEL));
        for is_confined in [false, true] {
            let policy = UlimitPolicy { is_confined, can_raise: false, ..OPEN };
            assert_eq!(policy.ceiling("nofile", 4096), (4096, CAPPED_BY_AGENT));
        }
    }
}
