//! Which ignored keys are harmless, and what to use instead of the others. A `section` is a top-level key.

use crate::tree::{YamlNode, YamlValue};

pub const PROVIDER: &str = "run the service from an `image`, or pass the address of an outside one in `environment`";

/// Keys that only describe something, tune performance, or serve Docker's own tools.
const HARMLESS_KEYS: &str = "app_protocol attach cpu_count cpu_percent cpu_period cpu_shares \
    develop enable_ipv4 gw_priority isolation labels mem_swappiness oom_score_adj priority provenance sbom";

/// The alternatives by key, or by `PARENT.*` or `SECTION.KEY`. The first match counts.
const ALTERNATIVES: &[(&str, &str)] = &[
    ("build.*", "build the image with your builder, and upload it with `copepod image push`"),
    ("post_start.* pre_stop.*", "a hook runs with the container's settings; run this step as a service of its own"),
    ("restart_policy.*", "containers restart with a growing delay; to limit the attempts, use a Job"),
    ("rollback_config update_config.*", "rollouts and rollbacks follow `parallelism`, `order` and the health check"),
    ("networks.driver mac_address", "to appear on the machine's network, use `network_mode: host` or `ports`"),
    ("networks.driver_opts", "the MTU and the encryption of the pod network are settings of the cluster"),
    ("enable_ipv6", "pods have IPv6 addresses exactly if the cluster is dual-stack"),
    ("ipv4_address ipv6_address link_local_ips", "pod IP addresses change, so use the service name"),
    ("ipam", "pods get addresses from the cluster's pod CIDR; use that wherever a service trusts this subnet"),
    ("interface_name", "a pod has one interface, eth0"),
    ("external_links", "put both services into an `external` network, and use `aliases` there"),
    ("domainname uts", "write the complete name in `hostname`"),
    ("logging", "nodes store and rotate logs; use `copepod logs`, or run a collector that reads them on each node"),
    ("pids pids_limit", "the node setting podPidsLimit limits the processes of each pod"),
    ("cpu_quota cpuset cpu_rt_period cpu_rt_runtime", "limit the service with `cpus`"),
    ("memswap_limit oom_kill_disable", "use `mem_limit` and `mem_reservation`"),
    ("cgroup cgroup_parent", "each container has its own cgroup; mount /sys/fs/cgroup to read those of the node"),
    ("blkio_config", "disk bandwidth is not limited; keep the data on a disk of its own"),
    ("storage_opt", "keep the data in a volume with `x-copepod: {size: SIZE}`"),
    ("device_cgroup_rules generic_resources", "list the devices in `devices`, or use `privileged: true`"),
    ("security_opt", "use `seccomp=builtin`, `seccomp=unconfined`, an AppArmor profile or `privileged: true`"),
    ("pid", "use `pid: host`, or run both programs in one container"),
    ("ipc", "services share IPC if one has `network_mode: service:NAME`"),
    ("userns_mode", "choose the IDs with `user`"),
    ("uid gid", "make the file readable with `mode`"),
    ("use_api_socket", "pods do not run under Docker; point DOCKER_HOST to a Docker Engine of your own"),
    ("provider models", PROVIDER),
    ("pull_refresh_after", "`copepod apply --pull` updates images"),
    ("constraints", "label the nodes, and use `node.labels.NAME` or `node.hostname`"),
    ("max_replicas_per_node", "only the value 1 works; or spread the replicas with `preferences`"),
    ("template_driver secrets.driver secrets.driver_opts", "supply the final content with `file` or `environment`"),
    ("credential_spec", "pass credentials in `secrets`"),
];

/// Returns whether a service works, and is as well protected, without this setting.
pub fn is_harmless(section: &str, parent: &YamlNode, setting: &YamlNode) -> bool {
    let text = match &setting.value {
        YamlValue::Text(text) if !text.is_empty() => &**text,
        _ if setting.children().is_empty() => return true,
        _ => "",
    };

    match &*setting.key {
        "logging" => matches!(text_of(setting, "driver"), "" | "json-file" | "local" | "journald"),
        "enable_ipv6" | "oom_kill_disable" | "use_api_socket" => text == "false",
        "pids" | "pids_limit" | "memswap_limit" => text == "-1",
        "ipam" => setting.peek("config").is_none(),
        // The warning about the IPv4 address covers both.
        "ipv6_address" => !text_of(parent, "ipv4_address").is_empty(),
        "userns_mode" => text == "host",
        "cgroup" => text == "private",
        "driver" => section == "volumes" && text == "local",
        "driver_opts" => setting
            .children()
            .iter()
            .all(|option| option.text() == Ok("") || &*option.key == "com.docker.network.bridge.name"),
        key => HARMLESS_KEYS.split(' ').any(|harmless| harmless == key),
    }
}

pub fn alternative(section: &str, parent: &YamlNode, setting: &YamlNode) -> Option<String> {
    let key = &*setting.key;
    let matches = |pattern: &str| match pattern.split_once('.') {
        Some((outer, "*")) => outer == &*parent.key,
        Some(place) => place == (section, key),
        None => pattern == key,
    };
    ALTERNATIVES.iter().find(|(patterns, _)| patterns.split(' ').any(matches)).map(|(_, advice)| (*advice).to_owned())
}

fn text_of<'a>(mapping: &'a YamlNode, key: &str) -> &'a str {
    mapping.peek(key).and_then(|value| value.text().ok()).unwrap_or_default()
}
