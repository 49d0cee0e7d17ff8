//! Accessors for a pod's spec that apply the defaults. The API server writes defaults, too, but an agent must not
//! depend on that.

use std::borrow::Cow;

use copepod_api::{
    persistent_volumes,
    pod::{ephemeral_containers::as_container, pull_policy::default_pull_policy},
};
use k8s_openapi::api::core::v1::{
    Container, ContainerRestartRule, EphemeralContainer, LifecycleHandler, PersistentVolumeClaim, Pod, PodSpec,
    ResourceRequirements,
};

/// The default grace period.
const GRACE_SECONDS: i64 = 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestartPolicy {
    Always,
    OnFailure,
    Never,
}

/// What happens after a container has exited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestartDecision {
    Nothing,
    Restart,
    /// All containers of the pod restart, from the first init container on.
    RestartAll,
}

pub fn spec(pod: &Pod) -> Option<&PodSpec> {
    pod.spec.as_ref()
}

pub fn pod_resources(pod: &Pod) -> Option<&ResourceRequirements> {
    spec(pod)?.resources.as_ref()
}

pub fn containers(pod: &Pod) -> &[Container] {
    spec(pod).map_or(&[], |spec| &spec.containers)
}

pub fn init_containers(pod: &Pod) -> &[Container] {
    spec(pod).and_then(|spec| spec.init_containers.as_deref()).unwrap_or_default()
}

/// The ephemeral containers, as containers that run once.
pub fn ephemeral_containers(pod: &Pod) -> impl Iterator<Item = Container> {
    ephemerals(pod).map(once)
}

fn ephemerals(pod: &Pod) -> impl Iterator<Item = &EphemeralContainer> {
    spec(pod).into_iter().flat_map(|spec| spec.ephemeral_containers.iter().flatten())
}

fn once(ephemeral: &EphemeralContainer) -> Container {
    Container { restart_policy: Some("Never".into()), ..as_container(ephemeral) }
}

/// The container whose processes an ephemeral container sees besides its own.
pub fn target<'a>(pod: &'a Pod, name: &str) -> Option<&'a str> {
    let container = ephemerals(pod).find(|container| container.name == name)?;
    container.target_container_name.as_deref().filter(|target| !target.is_empty())
}

/// Init containers and regular containers, in the order in which they start. Without ephemeral containers.
pub fn all_containers(pod: &Pod) -> impl Iterator<Item = &Container> {
    init_containers(pod).iter().chain(containers(pod))
}

/// A container of any kind by name.
pub fn container<'a>(pod: &'a Pod, name: &str) -> Option<Cow<'a, Container>> {
    let own = all_containers(pod).find(|container| container.name == name).map(Cow::Borrowed);
    own.or_else(|| ephemerals(pod).find(|container| container.name == name).map(|found| Cow::Owned(once(found))))
}

/// The field path of a container, as in events.
pub fn field_path(pod: &Pod, name: &str) -> String {
    let is_init = init_containers(pod).iter().any(|container| container.name == name);
    let is_ephemeral = || ephemerals(pod).any(|container| container.name == name);
    let list = if is_init {
        "initContainers"
    } else if is_ephemeral() {
        "ephemeralContainers"
    } else {
        "containers"
    };
    format!("spec.{list}{{{name}}}")
}

/// An init container that keeps running beside the regular containers.
pub fn is_sidecar(container: &Container) -> bool {
    container.restart_policy.as_deref() == Some("Always")
}

pub fn restart_policy(pod: &Pod) -> RestartPolicy {
    parse_policy(spec(pod).and_then(|spec| spec.restart_policy.as_deref()))
}

/// The restart policy of a regular container, or of an init container.
pub fn restart_policy_of(pod: &Pod, container: &Container, init: bool) -> RestartPolicy {
    if container.restart_policy.is_some() {
        return parse_policy(container.restart_policy.as_deref());
    }
    match restart_policy(pod) {
        // An init container that succeeded does not run again.
        RestartPolicy::Always if init => RestartPolicy::OnFailure,
        policy => policy,
    }
}

/// What happens after a regular or init container exited with `code`. The first of its restart policy rules that
/// matches decides, and without a match its restart policy.
pub fn restart_decision(pod: &Pod, container: &Container, init: bool, code: i32) -> RestartDecision {
    // An init container that succeeded does not run again, unless it is a sidecar.
    let is_done = init && !is_sidecar(container) && code == 0;
    let rule = container.restart_policy_rules.iter().flatten().find(|rule| holds(rule, code));
    match rule.map(|rule| rule.action.as_str()) {
        Some("RestartAllContainers") => return RestartDecision::RestartAll,
        Some("Restart") if !is_done => return RestartDecision::Restart,
        _ => (),
    }
    match restart_policy_of(pod, container, init) {
        RestartPolicy::Always => RestartDecision::Restart,
        RestartPolicy::OnFailure if code != 0 => RestartDecision::Restart,
        _ => RestartDecision::Nothing,
    }
}

fn holds(rule: &ContainerRestartRule, code: i32) -> bool {
    let Some(codes) = &rule.exit_codes else { return false };
    let is_among = codes.values.iter().flatten().any(|value| *value == code);
    match codes.operator.as_str() {
        "In" => is_among,
        "NotIn" => !is_among,
        _ => false,
    }
}

/// Whether a restart policy rule of some container can restart all of them.
pub fn may_restart_all(pod: &Pod) -> bool {
    let mut rules = all_containers(pod).flat_map(|container| container.restart_policy_rules.iter().flatten());
    rules.any(|rule| rule.action == "RestartAllContainers")
}

fn parse_policy(text: Option<&str>) -> RestartPolicy {
    match text {
        Some("Never") => RestartPolicy::Never,
        Some("OnFailure") => RestartPolicy::OnFailure,
        _ => RestartPolicy::Always,
    }
}

/// The grace period: that of the deletion, or else that of the spec.
pub fn grace_seconds(pod: &Pod) -> i64 {
    let asked = pod.metadata.deletion_timestamp.as_ref().and(pod.metadata.deletion_grace_period_seconds);
    asked.or(spec(pod).and_then(|spec| spec.termination_grace_period_seconds)).unwrap_or(GRACE_SECONDS).max(0)
}

pub fn post_start(container: &Container) -> Option<&LifecycleHandler> {
    container.lifecycle.as_ref().and_then(|lifecycle| lifecycle.post_start.as_ref())
}

pub fn pre_stop(container: &Container) -> Option<&LifecycleHandler> {
    container.lifecycle.as_ref().and_then(|lifecycle| lifecycle.pre_stop.as_ref())
}

pub fn image(container: &Container) -> &str {
    container.image.as_deref().unwrap_or_default()
}

/// `IfNotPresent` unless the spec says otherwise. Images with the tag `latest`, or without tag and digest, are looked
/// up for each run.
pub fn pull_policy(container: &Container) -> &str {
    match container.image_pull_policy.as_deref() {
        Some(policy) if !policy.is_empty() => policy,
        _ => default_pull_policy(image(container)),
    }
}

pub fn is_host_network(pod: &Pod) -> bool {
    spec(pod).and_then(|spec| spec.host_network).unwrap_or(false)
}

/// The phase if the control plane has a final one: such a pod never runs again, whatever this machine remembers.
pub fn final_phase(pod: &Pod) -> Option<&str> {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref())?;
    matches!(phase, "Succeeded" | "Failed").then_some(phase)
}

/// Whether containers use a claim as what it is: a block volume as a device, and any other as a directory.
pub fn check_volume_mode(pod: &Pod, claim: &PersistentVolumeClaim) -> Result<(), String> {
    let is_block = claim.spec.as_ref().and_then(|spec| spec.volume_mode.as_deref()) == Some("Block");
    let (mode, wrong, right) = match is_block {
        true => ("Block", "volumeMounts", "volumeDevices"),
        false => ("Filesystem", "volumeDevices", "volumeMounts"),
    };
    let misuses = |container: &Container, volume: &str| match is_block {
        true => container.volume_mounts.iter().flatten().any(|mount| mount.name == volume),
        false => container.volume_devices.iter().flatten().any(|device| device.name == volume),
    };
    let mut volumes = persistent_volumes::claims(pod).filter(|(_, name, _)| claim.metadata.name.as_ref() == Some(name));
    match volumes.find(|(volume, ..)| all_containers(pod).any(|container| misuses(container, volume))) {
        Some((volume, ..)) => {
            Err(format!("volume {volume} has volumeMode {mode}, but is specified in {wrong}: use {right}"))
        }
        None => Ok(()),
    }
}

/// A pod of this machine, and whether it should be here.
#[derive(Clone, Copy, Debug)]
pub struct DesiredPod<'a> {
    /// The newest version that the agent has received.
    pub pod: &'a Pod,
    /// False once the control plane no longer knows the pod, or has assigned it to another node.
    pub wanted: bool,
}

impl DesiredPod<'_> {
    pub fn is_leaving(&self) -> bool {
        !self.wanted || self.pod.metadata.deletion_timestamp.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claim_is_used_as_what_it_is() {
        let check = |mode: &str, field: &str| {
            let pod = serde_json::json!({"spec": {
                "containers": [{"name": "a"}],
                "initContainers": [{"name": "b", field: [{"name": "v", "mountPath": "/v", "devicePath": "/v"}]}],
                "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}],
            }});
            let claim = serde_json::json!({"metadata": {"name": "c"}, "spec": {"volumeMode": mode}});
            check_volume_mode(&serde_json::from_value(pod).unwrap(), &serde_json::from_value(claim).unwrap())
        };
        assert_eq!([check("Block", "volumeDevices"), check("Filesystem", "volumeMounts")], [Ok(()), Ok(())]);
        let refused = check("Block", "volumeMounts").unwrap_err();
        assert_eq!(refused, "volume v has volumeMode Block, but is specified in volumeMounts: use volumeDevices");
        assert!(check("Filesystem", "volumeDevices").unwrap_err().ends_with("in volumeDevices: use volumeMounts"));
    }
}
