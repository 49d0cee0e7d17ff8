//! The level `baseline`: prevents known privilege escalations.

use copepod_api::pod::sysctl;
use serde_json::Value;

use super::{Check, Pod, Violation, named};

pub const CHECKS: &[Check] = &[
    host_namespaces,
    |pod| {
        pod.violation("privileged", "must not set securityContext.privileged=true", |container| {
            container["securityContext"]["privileged"] == true
        })
    },
    capabilities,
    host_path,
    host_ports,
    host_probes,
    host_process,
    app_armor,
    selinux,
    // Kubernetes allows pods with `hostUsers: false` an unmasked /proc, since root of a user namespace is harmless
    // there. Nodes of Copepod have no user namespaces. So `hostUsers` is ignored here.
    |pod| {
        pod.violation("procMount", "must not set securityContext.procMount to \"Unmasked\"", |container| {
            container["securityContext"]["procMount"].as_str().is_some_and(|mount| mount != "Default")
        })
    },
    seccomp,
    sysctls,
];

/// Capabilities that container runtimes grant by default.
const CAPABILITIES: &[&str] = &[
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];

const SELINUX_TYPES: &[&str] = &["", "container_t", "container_init_t", "container_kvm_t", "container_engine_t"];

fn host_namespaces(pod: &Pod<'_>) -> Option<Violation> {
    let shared = ["hostNetwork", "hostPID", "hostIPC"].into_iter().filter(|field| pod.spec[*field] == true);
    let details: Vec<String> = shared.map(|field| format!("{field}=true")).collect();
    (!details.is_empty()).then(|| Violation { what: "host namespaces", details: vec![details.join(", ")] })
}

fn capabilities(pod: &Pod<'_>) -> Option<Violation> {
    let mut more: Vec<&str> = pod.containers().flat_map(added).collect();
    more.retain(|name| !CAPABILITIES.contains(name));
    more.sort_unstable();
    more.dedup();
    let quoted: Vec<String> = more.iter().map(|name| format!("{name:?}")).collect();
    let rule = format!("must not include {} in securityContext.capabilities.add", quoted.join(", "));
    pod.violation("non-default capabilities", &rule, |container| {
        added(container).any(|name| !CAPABILITIES.contains(&name))
    })
}

pub fn added(container: &Value) -> impl Iterator<Item = &str> {
    let own = &container["securityContext"]["capabilities"]["add"];
    own.as_array().into_iter().flatten().filter_map(Value::as_str)
}

fn host_path(pod: &Pod<'_>) -> Option<Violation> {
    let volumes = pod.spec["volumes"].as_array().into_iter().flatten();
    let bad: Vec<&str> =
        volumes.filter(|volume| !volume["hostPath"].is_null()).filter_map(|own| own["name"].as_str()).collect();
    (!bad.is_empty()).then(|| Violation { what: "hostPath volumes", details: vec![named("volume", &bad)] })
}

fn host_ports(pod: &Pod<'_>) -> Option<Violation> {
    let ports_of = |container: &Value| -> Vec<i64> {
        let ports = container["ports"].as_array().into_iter().flatten();
        ports.filter_map(|port| port["hostPort"].as_i64()).filter(|port| *port != 0).collect()
    };
    let mut ports: Vec<i64> = pod.containers().flat_map(ports_of).collect();
    ports.sort_unstable();
    ports.dedup();
    let plural = if ports.len() == 1 { "" } else { "s" };
    let listed: Vec<String> = ports.iter().map(i64::to_string).collect();
    let rule = format!("uses hostPort{plural} {}", listed.join(", "));
    pod.violation("hostPort", &rule, |container| !ports_of(container).is_empty())
}

/// Probes and hooks that connect to another host. A loopback address counts as well: it is the node's own.
fn host_probes(pod: &Pod<'_>) -> Option<Violation> {
    let hosts = |container: &Value| -> Vec<String> {
        let probes = ["livenessProbe", "readinessProbe", "startupProbe"].map(|field| container[field].clone());
        let hooks = ["postStart", "preStop"].map(|field| container["lifecycle"][field].clone());
        let actions = probes.into_iter().chain(hooks);
        actions
            .flat_map(|action| ["httpGet", "tcpSocket"].map(|by| action[by]["host"].as_str().map(str::to_owned)))
            .flatten()
            .filter(|host| !host.is_empty())
            .collect()
    };
    pod.violation("probe or lifecycle host", "must not set the host of a probe or a lifecycle hook", |container| {
        !hosts(container).is_empty()
    })
}

fn host_process(pod: &Pod<'_>) -> Option<Violation> {
    let sets = |own: &Value| own["securityContext"]["windowsOptions"]["hostProcess"] == true;
    let of_pod = sets(pod.spec).then(|| Violation {
        what: "hostProcess",
        details: vec!["pod must not set securityContext.windowsOptions.hostProcess=true".to_owned()],
    });
    of_pod
        .or_else(|| pod.violation("hostProcess", "must not set securityContext.windowsOptions.hostProcess=true", sets))
}

fn app_armor(pod: &Pod<'_>) -> Option<Violation> {
    const WHAT: &str = "forbidden AppArmor profile";
    const ANNOTATION: &str = "container.apparmor.security.beta.kubernetes.io/";
    let is_free = |own: &Value| own["securityContext"]["appArmorProfile"]["type"] == "Unconfined";
    let mut details = Vec::new();
    if is_free(pod.spec) {
        details.push("pod must not set AppArmor profile type to \"Unconfined\"".to_owned());
    }
    details.extend(
        pod.violation(WHAT, "must not set AppArmor profile type to \"Unconfined\"", is_free)
            .map(|violation| violation.details.concat()),
    );
    for (name, profile) in pod.annotations.as_object().into_iter().flatten() {
        let profile = profile.as_str().unwrap_or_default();
        let is_allowed = ["", "runtime/default"].contains(&profile) || profile.starts_with("localhost/");
        if name.starts_with(ANNOTATION) && !is_allowed {
            details.push(format!("{name}={profile:?}"));
        }
    }
    (!details.is_empty()).then_some(Violation { what: WHAT, details })
}

fn selinux(pod: &Pod<'_>) -> Option<Violation> {
    let bends = |own: &Value| {
        let options = &own["securityContext"]["seLinuxOptions"];
        let said = |field: &str| options[field].as_str().unwrap_or_default().to_owned();
        !SELINUX_TYPES.contains(&&*said("type")) || !said("user").is_empty() || !said("role").is_empty()
    };
    let of_pod = bends(pod.spec).then(|| Violation {
        what: "seLinuxOptions",
        details: vec!["pod set forbidden securityContext.seLinuxOptions".to_owned()],
    });
    of_pod.or_else(|| pod.violation("seLinuxOptions", "set forbidden securityContext.seLinuxOptions", bends))
}

fn seccomp(pod: &Pod<'_>) -> Option<Violation> {
    const RULE: &str = "must not set securityContext.seccompProfile.type to \"Unconfined\"";
    let is_free = |own: &Value| own["securityContext"]["seccompProfile"]["type"] == "Unconfined";
    let of_pod = is_free(pod.spec).then(|| Violation { what: "seccompProfile", details: vec![format!("pod {RULE}")] });
    of_pod.or_else(|| pod.violation("seccompProfile", RULE, is_free))
}

fn sysctls(pod: &Pod<'_>) -> Option<Violation> {
    let own = pod.spec["securityContext"]["sysctls"].as_array().into_iter().flatten();
    let bad: Vec<&str> =
        own.filter_map(|sysctl| sysctl["name"].as_str()).filter(|name| !sysctl::SAFE_SYSCTLS.contains(name)).collect();
    (!bad.is_empty()).then(|| Violation { what: "forbidden sysctls", details: vec![bad.join(", ")] })
}
