//! What the pod of a Compose service uses of its machine.

use std::path::Path;

use serde_json::Value;

use crate::{json::list, pod::sysctl::SysctlAllowlist};

/// The annotation of a pod with the host names, separated by commas, that resolve to its node.
pub const HOST_GATEWAY_ANNOTATION: &str = "compose.copepod.io/host-gateway";

/// The prefix of the name of a `hostPath` volume that containers get as a device. Unlike an annotation, a volume is checked
/// by Pod Security and cannot be changed afterwards.
const DEVICE_VOLUME_PREFIX: &str = "compose-device-";

/// The unsafe sysctls that nodes set for Compose services. Pod Security rejects them from the level `baseline` on.
const NETWORK_SYSCTLS: [&str; 4] = ["net.core.somaxconn", "net.ipv4.*", "net.ipv6.*", "net.unix.*"];

/// Paths that serve the same purpose on every machine.
const INTERCHANGEABLE_PATHS: &str = "/dev/fuse /dev/log /dev/net /dev/null /dev/random /dev/shm /dev/urandom \
    /etc/ca-certificates /etc/group /etc/localtime /etc/machine-id /etc/passwd /etc/pki/ca-trust /etc/ssl/certs \
    /etc/timezone /etc/TZ /lib/modules /sys/fs/cgroup /usr/lib/modules /usr/share/ca-certificates /usr/share/fonts \
    /usr/share/zoneinfo";

/// The length of a key of a ConfigMap.
const KEY_MAX: usize = 253;

/// Something of a machine that a pod would not find on another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MachineTie<'a> {
    /// A file, directory, socket or device.
    Path(&'a str),
    /// The pod listens on the machine's addresses.
    Ports,
    /// The pod connects to programs of the machine.
    HostGateway,
}

impl MachineTie<'_> {
    /// Returns the ties of a pod or a pod template, paths first.
    pub fn of(pod: &Value) -> Vec<MachineTie<'_>> {
        let spec = &pod["spec"];
        let paths = list(&spec["volumes"]).iter().filter_map(|volume| volume["hostPath"]["path"].as_str());
        let mut ties: Vec<MachineTie> = paths.filter(|path| !is_interchangeable(path)).map(MachineTie::Path).collect();

        let mut ports = list(&spec["containers"]).iter().flat_map(|container| list(&container["ports"]));
        if spec["hostNetwork"] == true || ports.any(|port| port["hostPort"].as_u64() > Some(0)) {
            ties.push(MachineTie::Ports);
        }
        if pod["metadata"]["annotations"][HOST_GATEWAY_ANNOTATION].is_string() {
            ties.push(MachineTie::HostGateway);
        }
        ties
    }

    /// Returns the key under which the ConfigMap of a project records the node that has this for a service.
    pub fn record_key(self, service: &str) -> String {
        let name = match self {
            MachineTie::Path(path) => path.replace(|letter: char| !letter.is_ascii_alphanumeric(), "_"),
            MachineTie::Ports => "ports".to_owned(),
            MachineTie::HostGateway => "host-gateway".to_owned(),
        };
        format!("{service}.{name}").chars().take(KEY_MAX).collect()
    }
}

/// Whether the path in one key of a record is that of the other, or within it.
pub fn keys_overlap(one: &str, other: &str) -> bool {
    let [one, other] = [one, other].map(|key| format!("{}_", key.split_once('.').unwrap_or_default().1));
    one.starts_with(&other) || other.starts_with(&one)
}

/// Returns the name of the volume for a device. `index` makes it unique in the pod.
pub fn device_volume_name(permissions: &str, index: usize) -> String {
    format!("{DEVICE_VOLUME_PREFIX}{permissions}-{index}")
}

/// Returns the permissions in the name of a device's volume, or `None` for any other name.
pub fn device_permissions(volume_name: &str) -> Option<&str> {
    let (permissions, _) = volume_name.strip_prefix(DEVICE_VOLUME_PREFIX)?.split_once('-')?;
    are_device_permissions(permissions).then_some(permissions)
}

/// Returns whether the text combines `r` (read), `w` (write) and `m` (mknod).
pub fn are_device_permissions(text: &str) -> bool {
    (1..=3).contains(&text.len()) && text.chars().all(|letter| "rwm".contains(letter))
}

/// Adds the sysctls that Compose services may set to those that a node allows.
pub fn with_network_sysctls(allowed: SysctlAllowlist) -> SysctlAllowlist {
    NETWORK_SYSCTLS.into_iter().try_fold(allowed, SysctlAllowlist::and).expect("the patterns are namespaced")
}

pub(crate) fn is_interchangeable(path: &str) -> bool {
    path == "/tmp" || INTERCHANGEABLE_PATHS.split(' ').any(|common| Path::new(path).starts_with(common))
}
