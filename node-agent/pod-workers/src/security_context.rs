//! Security settings of pods that this machine may not support. A pod with such a setting does not run, because its
//! owner would rely on a protection that does not exist.

use std::{
    collections::BTreeMap,
    path::{Component, Path},
};

use copepod_api::{
    compose::{ONE_OFF_LABEL, SERVICE_LABEL, machine, networks::ENFORCED_LEVEL_LABEL},
    pod::sysctl::{self, SysctlAllowlist},
};
use copepod_assignments::NodeView;
use copepod_interfaces::{AppArmor, RuntimeBackend, Seccomp, Selinux};
use copepod_linux::lsm;
use copepod_pods::{PodFailure, spec};
use k8s_openapi::api::{
    core::v1::{AppArmorProfile, Container, Pod, PodSecurityContext, SecurityContext},
    node::v1::RuntimeClass,
};

/// The annotation for the profile of a container, from before there was a field for it.
const APP_ARMOR_ANNOTATION: &str = "container.apparmor.security.beta.kubernetes.io/";

/// The directory of seccomp profiles of type `Localhost`, the same as with kubelets.
const SECCOMP_PROFILES: &str = "/var/lib/kubelet/seccomp";

/// Why this machine can never run the pod, with the reasons of kubelets.
pub fn admission_failure(allowed: &SysctlAllowlist, pod: &Pod) -> Option<PodFailure> {
    let verdict = |reason: &str, message| Some(PodFailure::new(reason, message));
    if let Err(why) = sysctls(pod, allowed) {
        return verdict("SysctlForbidden", why);
    }
    match has_profiles(pod, lsm::app_armor_profiles) {
        Err(why) => verdict("AppArmor", format!("Cannot enforce AppArmor: {why} (securityContext.appArmorProfile)")),
        Ok(()) => None,
    }
}

/// Returns the unsafe sysctls that a pod may set on a node that allows `of_node`.
///
/// Anybody can give a pod the labels of a Compose service, but Pod Security checks the sysctls regardless of labels.
pub fn allowed_sysctls(pod: &Pod, of_node: &SysctlAllowlist) -> SysctlAllowlist {
    let mut labels = pod.metadata.labels.iter().flatten();
    if labels.any(|(key, _)| key == SERVICE_LABEL || key == ONE_OFF_LABEL) {
        machine::with_network_sysctls(of_node.clone())
    } else {
        of_node.clone()
    }
}

/// The pod's sysctls, if it may set all of them.
pub fn sysctls(pod: &Pod, allowed: &SysctlAllowlist) -> Result<BTreeMap<String, String>, String> {
    let Some(spec) = &pod.spec else { return Ok(BTreeMap::new()) };
    let allowed = allowed_sysctls(pod, allowed);
    let (host_network, host_ipc) = (spec::is_host_network(pod), spec.host_ipc == Some(true));
    let requested = spec.security_context.iter().flat_map(|context| context.sysctls.iter().flatten());
    let checked = requested.map(|requested| match allowed.place(&requested.name, host_network, host_ipc) {
        Ok(_) => Ok((sysctl::dotted(&requested.name), requested.value.clone())),
        Err(why) => Err(format!("forbidden sysctl: {why} (spec.securityContext.sysctls)")),
    });
    checked.collect()
}

/// Whether the kernel has the AppArmor profiles of all containers. `loaded` is only called if there is a profile to
/// check.
fn has_profiles<L: IntoIterator<Item = String>>(
    pod: &Pod,
    loaded: impl FnOnce() -> Result<L, String>,
) -> Result<(), String> {
    let mut wanted = Vec::new();
    for container in spec::all_containers(pod) {
        match app_armor(pod, container)? {
            AppArmor::Unsaid | AppArmor::Unconfined => {}
            profile => wanted.push(profile),
        }
    }
    if wanted.is_empty() {
        return Ok(());
    }
    let loaded: Vec<String> = loaded()?.into_iter().collect();
    let missing = wanted.iter().find_map(|profile| match profile {
        AppArmor::Localhost(name) if !loaded.contains(name) => Some(name),
        _ => None,
    });
    missing.map_or(Ok(()), |name| Err(format!("profile {name:?} is not loaded")))
}

/// `by_default` is the node's setting, which is true only where the default profile is loaded.
pub fn or_default_profile(profile: AppArmor, by_default: Option<bool>) -> AppArmor {
    if profile == AppArmor::Unsaid && by_default == Some(true) { AppArmor::RuntimeDefault } else { profile }
}

/// The AppArmor profile of a container, or else that of its pod.
pub fn app_armor(pod: &Pod, container: &Container) -> Result<AppArmor, String> {
    let setting = setting(pod, container, |own| own.app_armor_profile.as_ref(), |all| all.app_armor_profile.as_ref());
    if let Some(AppArmorProfile { type_, localhost_profile }) = setting {
        let name = localhost_profile.clone().unwrap_or_default();
        return match type_.as_str() {
            "Unconfined" => Ok(AppArmor::Unconfined),
            "RuntimeDefault" => Ok(AppArmor::RuntimeDefault),
            "Localhost" if !name.is_empty() => Ok(AppArmor::Localhost(name)),
            "Localhost" => Err("localhostProfile is empty".into()),
            other => Err(format!("invalid type {other:?}: expected Localhost, RuntimeDefault or Unconfined")),
        };
    }
    let annotations = pod.metadata.annotations.as_ref();
    match annotations.and_then(|all| all.get(&format!("{APP_ARMOR_ANNOTATION}{}", container.name))).map(String::as_str)
    {
        None | Some("") => Ok(AppArmor::Unsaid),
        Some("unconfined") => Ok(AppArmor::Unconfined),
        Some("runtime/default") => Ok(AppArmor::RuntimeDefault),
        Some(profile) => match profile.strip_prefix("localhost/") {
            Some(name) => Ok(AppArmor::Localhost(name.into())),
            None => Err(format!("invalid AppArmor profile name: {profile:?}")),
        },
    }
}

/// The seccomp profile of a container, or else that of its pod. The default is the runtime's profile, which is the
/// secure choice.
pub fn seccomp(pod: &Pod, container: &Container) -> Result<Seccomp, String> {
    let profile = setting(pod, container, |own| own.seccomp_profile.as_ref(), |all| all.seccomp_profile.as_ref());
    let Some(profile) = profile else { return Ok(Seccomp::RuntimeDefault) };
    match profile.type_.as_str() {
        "Unconfined" => Ok(Seccomp::Unconfined),
        "RuntimeDefault" => Ok(Seccomp::RuntimeDefault),
        "Localhost" => {
            let name = profile.localhost_profile.as_deref().unwrap_or_default();
            let is_below = Path::new(name).components().all(|part| matches!(part, Component::Normal(_)));
            if name.is_empty() || !is_below {
                return Err(format!(
                    "seccompProfile.localhostProfile {name:?} must be a path below {SECCOMP_PROFILES}"
                ));
            }
            Ok(Seccomp::Localhost(Path::new(SECCOMP_PROFILES).join(name)))
        }
        other => {
            Err(format!("invalid seccompProfile.type {other:?}: expected RuntimeDefault, Localhost or Unconfined"))
        }
    }
}

/// The SELinux label of a container. A machine without SELinux has no labels, and so no protection that its
/// administrator has configured is missing there. But the pod's owner is informed (`ignored_selinux_options`).
pub fn selinux(pod: &Pod, container: &Container) -> Option<Selinux> {
    let setting = setting(pod, container, |own| own.se_linux_options.as_ref(), |all| all.se_linux_options.as_ref())?;
    let text = |part: &Option<String>| part.clone().unwrap_or_default();
    let label = Selinux {
        user: text(&setting.user),
        role: text(&setting.role),
        kind: text(&setting.type_),
        level: text(&setting.level),
    };
    (label != Selinux::default()).then_some(label)
}

/// The setting of a container, or else that of its pod.
fn setting<'a, T>(
    pod: &'a Pod,
    container: &'a Container,
    own: impl FnOnce(&'a SecurityContext) -> Option<&'a T>,
    all: impl FnOnce(&'a PodSecurityContext) -> Option<&'a T>,
) -> Option<&'a T> {
    let of_pod = || pod.spec.as_ref()?.security_context.as_ref().and_then(all);
    container.security_context.as_ref().and_then(own).or_else(of_pod)
}

/// A warning about a setting without effect on this machine, although the pod runs.
pub fn ignored_selinux_options(pod: &Pod) -> Option<&'static str> {
    let is_asked = spec::all_containers(pod).any(|container| selinux(pod, container).is_some());
    (is_asked && !lsm::has_selinux())
        .then_some("securityContext.seLinuxOptions has no effect: SELinux is not enabled on the node")
}

/// The handler of the pod's RuntimeClass.
pub fn runtime_handler(view: &NodeView, pod: &Pod) -> Result<String, String> {
    let class = pod.spec.as_ref().and_then(|spec| spec.runtime_class_name.as_deref()).unwrap_or_default();
    if class.is_empty() {
        return Ok(String::new());
    }
    let found = view.get::<RuntimeClass>("", class).map(|class| class.handler.clone());
    found.ok_or_else(|| format!("RuntimeClass {class:?} not found (spec.runtimeClassName)"))
}

/// Whether the pod can have the user namespace that it asks for. If not, it waits, as with kubelets: the machine may be
/// reconfigured.
pub fn check_user_namespaces(runtime: &dyn RuntimeBackend, pod: &Pod) -> Result<(), String> {
    has_own_users(pod, || runtime.lacks_own_users())
}

/// Without its user namespace, the pod's root would be root of the node.
fn has_own_users(pod: &Pod, missing: impl FnOnce() -> Option<String>) -> Result<(), String> {
    let is_asked = pod.spec.as_ref().and_then(|spec| spec.host_users) == Some(false);
    let missing = if is_asked { missing() } else { None };
    missing.map_or(Ok(()), |why| Err(format!("can't set `spec.hostUsers: false`, {why}")))
}

/// Returns the Pod Security level of a pod's namespace. A namespace that the node does not know has the strictest.
pub fn enforced_level<'a>(view: &'a NodeView, pod: &Pod) -> &'a str {
    let namespace = pod.metadata.namespace.as_ref().and_then(|name| view.network().namespaces.get(name));
    let Some(namespace) = namespace else { return "restricted" };
    let level = namespace.metadata.labels.as_ref().and_then(|labels| labels.get(ENFORCED_LEVEL_LABEL));
    level.map_or("privileged", String::as_str)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(spec: Value) -> Pod {
        serde_json::from_value(json!({"metadata": {"name": "a"}, "spec": spec})).unwrap()
    }

    #[test]
    fn parameters_are_told_with_dots_or_refused_by_the_name_of_their_field() {
        let told = |name: &str, host_network: bool| {
            let context = json!({"sysctls": [{"name": name, "value": "1"}]});
            let spec = json!({"hostNetwork": host_network, "securityContext": context, "containers": []});
            sysctls(&pod(spec), &SysctlAllowlist::default())
        };
        let syncookies = BTreeMap::from([("net.ipv4.tcp_syncookies".to_owned(), "1".to_owned())]);
        assert_eq!(told("net/ipv4/tcp_syncookies", false), Ok(syncookies));
        for (name, host_network) in [("kernel.core_pattern", false), ("net/ipv4/tcp_syncookies", true)] {
            let why = told(name, host_network).unwrap_err();
            assert!(why.starts_with(&format!("forbidden sysctl: {name:?} not allow")), "{why}");
            assert!(why.contains("spec.securityContext.sysctls"), "{why}");
        }
    }

    #[test]
    fn only_compose_services_set_network_sysctls_and_only_in_their_own_network() {
        for (name, label, host_network, is_allowed) in [
            ("net.ipv4.ip_forward", SERVICE_LABEL, false, true),
            ("net.ipv4.conf.all.src_valid_mark", ONE_OFF_LABEL, false, true),
            ("net.ipv4.ip_forward", "app", false, false),
            ("net.ipv4.ip_forward", SERVICE_LABEL, true, false),
            ("kernel.msgmax", SERVICE_LABEL, false, false),
        ] {
            let context = json!({"sysctls": [{"name": name, "value": "1"}]});
            let mut pod = pod(json!({"hostNetwork": host_network, "securityContext": context, "containers": []}));
            pod.metadata.labels = Some([(label.to_owned(), "vpn".to_owned())].into());
            assert_eq!(sysctls(&pod, &SysctlAllowlist::default()).is_ok(), is_allowed, "{name} {label}");
        }
    }

    #[test]
    fn a_user_namespace_is_there_or_the_pod_does_not_run() {
        let own = |host_users: bool, missing: Option<&str>| {
            let pod = pod(json!({"containers": [], "hostUsers": host_users}));
            has_own_users(&pod, || missing.map(str::to_owned))
        };
        assert_eq!((own(true, Some("no")), own(false, None)), (Ok(()), Ok(())));
        assert_eq!(own(false, Some("no")), Err("can't set `spec.hostUsers: false`, no".to_owned()));
    }

    #[test]
    fn who_asks_for_a_profile_has_it_or_does_not_run() {
        let asked = |of_pod: Value, of_container: Value, annotation: Option<&str>| {
            let annotations = annotation.map(|profile| json!({format!("{APP_ARMOR_ANNOTATION}c"): profile}));
            let container = json!({"name": "c", "securityContext": {"appArmorProfile": of_container}});
            let spec = json!({"securityContext": {"appArmorProfile": of_pod}, "containers": [container]});
            serde_json::from_value::<Pod>(json!({"metadata": {"annotations": annotations}, "spec": spec})).unwrap()
        };
        let local = |name: &str| json!({"type": "Localhost", "localhostProfile": name});
        let (free, usual) = (json!({"type": "Unconfined"}), json!({"type": "RuntimeDefault"}));
        let none = || Err::<Vec<String>, _>("AppArmor is not enabled on the host".to_owned());
        let some = || Ok(vec!["mine".to_owned()]);
        for (pod, without, with) in [
            (asked(json!(null), json!(null), None), Ok(()), Ok(())),
            (asked(local("mine"), free, None), Ok(()), Ok(())),
            (asked(json!(null), json!(null), Some("unconfined")), Ok(()), Ok(())),
            (asked(usual, json!(null), None), Err("not enabled"), Ok(())),
            (asked(json!(null), json!(null), Some("runtime/default")), Err("not enabled"), Ok(())),
            (asked(json!(null), local("mine"), None), Err("not enabled"), Ok(())),
            (asked(json!(null), local("other"), None), Err("not enabled"), Err("profile \"other\" is not loaded")),
            (asked(json!(null), json!(null), Some("localhost/other")), Err("not enabled"), Err("is not loaded")),
            (asked(json!(null), json!({"type": "unconfined"}), None), Err("invalid type"), Err("invalid type")),
        ] {
            for (said, expected) in [(has_profiles(&pod, none), without), (has_profiles(&pod, some), with)] {
                match (said, expected) {
                    (Ok(()), Ok(())) => {}
                    (Err(said), Err(expected)) => assert!(said.contains(expected), "{said}"),
                    (said, expected) => panic!("{said:?} is not {expected:?} for {pod:?}"),
                }
            }
        }
    }

    #[test]
    fn seccomp_profiles_are_the_runtimes_or_below_one_directory() {
        let profile = |of_container: Value| {
            let container = json!({"name": "c", "securityContext": {"seccompProfile": of_container}});
            let pod = pod(json!({"containers": [container]}));
            seccomp(&pod, &spec::containers(&pod)[0])
        };
        let local = |name: &str| json!({"type": "Localhost", "localhostProfile": name});
        assert_eq!(profile(json!(null)), Ok(Seccomp::RuntimeDefault));
        assert_eq!(profile(json!({"type": "Unconfined"})), Ok(Seccomp::Unconfined));
        assert_eq!(profile(local("a/b.json")), Ok(Seccomp::Localhost("/var/lib/kubelet/seccomp/a/b.json".into())));
        for wrong in ["", "../b.json", "/b.json"] {
            assert!(profile(local(wrong)).unwrap_err().contains("must be a path below"), "{wrong:?}");
        }
    }

    #[test]
    fn a_container_overrules_the_label_of_its_pod() {
        let label = |of_container: Value| {
            let container = json!({"name": "c", "securityContext": {"seLinuxOptions": of_container}});
            let pod = pod(json!({"securityContext": {"seLinuxOptions": {"level": "s0"}}, "containers": [container]}));
            selinux(&pod, &spec::containers(&pod)[0]).map(|label| label.level)
        };
        assert_eq!(label(json!(null)).as_deref(), Some("s0"));
        assert_eq!(label(json!({"level": "s1"})).as_deref(), Some("s1"));
        assert_eq!(label(json!({})), None);
    }
}
