//! The rule that a workload has one writer on a local volume, unless the volume is declared shared.
//!
//! `ReadWriteOnce` lets all pods of a node write to a volume, and all pods of a local volume are on one node. So the
//! access mode does not protect a database from a second replica, or from its replacement in a rollout. The same is
//! true of any other `ReadWriteOnce` volume, such as a CSI disk. A `hostPath` or `local` PV counts as a local volume.
//!
//! Controllers mark their pods, and the node holds a marked pod while another one writes (`pod-workers/src/writers.rs`).
//! A rollout would wait for such a pod for ever, so it stops the old pods first. Admission, the review of hazards and
//! the conversion ask the same questions of a view.

use copepod_api::{
    Key, Object, Resource,
    compose::{SERVICE_LABEL, pod_template},
    config_copies::label,
    json::{at, find_number, set_field, text_at},
    k8s_openapi::api::{
        core::v1::{PersistentVolumeClaim, Pod},
        storage::v1::StorageClass,
    },
    persistent_volumes::{self, LOCAL_PROVISIONER, WRITER_ANNOTATION, WrittenVolume},
    pod::obstacles,
    projects::ObjectOwner,
    resource::{
        DAEMON_SETS, DEPLOYMENTS, HORIZONTAL_POD_AUTOSCALERS, REPLICA_SETS, REPLICATION_CONTROLLERS, STATEFUL_SETS,
    },
    stops::STOPPED,
};
use serde_json::Value;

use crate::view::View;

/// The kinds that the rule covers. Jobs, bare pods and the pods of operators share volumes as in Kubernetes.
pub const WORKLOADS: [(&str, Resource); 5] = [
    ("Deployment", DEPLOYMENTS),
    ("StatefulSet", STATEFUL_SETS),
    ("DaemonSet", DAEMON_SETS),
    ("ReplicaSet", REPLICA_SETS),
    ("ReplicationController", REPLICATION_CONTROLLERS),
];

/// Marks a new pod of a workload, so that its node keeps it from being a second writer. The mark is not in the template,
/// where adding it would restart the workload.
pub fn mark_pod(workload: &Object, pod: &mut Value) {
    if !written_claims(pod).is_empty() && !starts_first(workload.value()) {
        let name = label(&workload.key.resource, workload.key.name());
        set_field(pod, ["metadata", "annotations", WRITER_ANNOTATION], name.into());
    }
}

/// Returns whether a pod's node reports that it holds the pod as a second writer.
pub fn is_held_writer(pod: &Object) -> bool {
    pod.meta.annotations.contains_key(WRITER_ANNOTATION)
        && pod.decoded::<Pod>().is_ok_and(|pod| obstacles::is_second_writer(&pod))
}

/// Returns the local and `ReadWriteOnce` PVCs that a workload writes to, and that are not declared shared.
pub fn single_writer_claims<'a>(view: &View, namespace: &str, workload: &'a Value) -> Vec<&'a str> {
    if starts_first(workload) {
        return Vec::new();
    }

    let mut claims = written_claims(pod_template(workload));
    claims.retain(|claim| is_on_node(view, namespace, claim) || is_of_one_node(view, namespace, claim));
    claims.retain(|claim| !is_shared(view, namespace, claim));
    claims
}

/// Returns the PVCs with which a second pod of a workload does not start: those of its `single_writer_claims`
/// that are stored on a node, and those that are `ReadWriteOncePod`.
pub fn exclusive_claims<'a>(view: &View, namespace: &str, workload: &'a Value) -> Vec<&'a str> {
    let mut claims = written_claims(pod_template(workload));
    claims.retain(|claim| {
        is_single_pod(view, namespace, claim)
            || is_on_node(view, namespace, claim) && !is_shared(view, namespace, claim) && !starts_first(workload)
    });
    claims
}

/// Returns the PVCs for which the rollouts of a workload stop its old pods first.
///
/// These are its `exclusive_claims`. For a Deployment of one replica that `copepod apply` has applied, the other
/// `single_writer_claims` count too.
pub fn stop_first_claims<'a>(view: &View, workload: &'a Object) -> Vec<&'a str> {
    let (namespace, value) = (workload.key.namespace(), workload.value());
    let mut claims = exclusive_claims(view, namespace, value);

    if workload.key.resource == DEPLOYMENTS && *at(value, "spec.replicas") == 1 && ObjectOwner::of(workload).is_some() {
        let others = single_writer_claims(view, namespace, value).into_iter();
        claims.extend(others.filter(|claim| view.bound_volume(namespace, claim).is_some()));
    }
    claims
}

/// Returns whether a workload that writes to a volume is a Compose service with `start-first`, which allows several
/// writers. In a manifest, that strategy is only the default.
pub fn starts_first(workload: &Value) -> bool {
    at(pod_template(workload), "metadata.labels").get(SERVICE_LABEL).is_some() && has_surge(workload)
}

/// Returns the PVCs that a pod or pod template writes to.
pub fn written_claims(pod: &Value) -> Vec<&str> {
    let claim = |volume| if let WrittenVolume::Claim(name) = volume { Some(name) } else { None };
    WrittenVolume::of(pod).into_iter().filter_map(claim).collect()
}

/// Returns whether the strategy of a Deployment or DaemonSet starts a new pod before it stops an old one.
pub fn has_surge(workload: &Value) -> bool {
    let surges = ["spec.strategy.rollingUpdate.maxSurge", "spec.updateStrategy.rollingUpdate.maxSurge"];
    surges.into_iter().map(|path| at(workload, path)).any(|it| !it.is_null() && *it != 0 && *it != "0%")
}

/// Returns whether a workload has several replicas now, when it is started again, or under load.
pub fn may_have_several_replicas(view: &View, workload: &Object) -> bool {
    let namespace = workload.key.namespace();
    let scales_out = |autoscaler: &Value| {
        autoscaler_target(namespace, autoscaler).as_ref() == Some(&workload.key)
            && find_number(autoscaler, "spec.maxReplicas") > Some(1)
    };

    has_several_replicas(workload)
        || view.objects(&HORIZONTAL_POD_AUTOSCALERS, Some(namespace)).any(|it| scales_out(it.value()))
}

/// Returns whether a workload has several replicas now, or when it is started again.
pub fn has_several_replicas(workload: &Object) -> bool {
    let before_stop = workload.meta.annotations.get(STOPPED).and_then(|replicas| replicas.parse::<u32>().ok());
    find_number(workload.value(), "spec.replicas") > Some(1) || before_stop > Some(1)
}

/// Returns the workload that an autoscaler scales, if it is one of the `WORKLOADS`.
pub fn autoscaler_target(namespace: &str, autoscaler: &Value) -> Option<Key> {
    let target = at(autoscaler, "spec.scaleTargetRef");
    let (_, resource) = WORKLOADS.into_iter().find(|(kind, _)| target["kind"] == *kind)?;
    Some(Key::new(resource, namespace, text_at(target, "name")))
}

/// Returns whether an object is a ReplicaSet of a Deployment, and so no workload of its own.
pub fn is_of_deployment(set: &Object) -> bool {
    set.meta.controller().is_some_and(|owner| owner.kind == "Deployment")
}

/// Returns whether a PVC has a local volume, or will get one.
pub fn is_local(view: &View, namespace: &str, claim: &str) -> bool {
    if let Some(volume) = view.bound_volume(namespace, claim) {
        return volume.spec.as_ref().and_then(persistent_volumes::local).is_some();
    }

    let Some(claim) = view.get::<PersistentVolumeClaim>(namespace, claim) else { return false };
    let class = claim.spec.as_ref().and_then(|spec| view.get::<StorageClass>("", spec.storage_class_name.as_deref()?));
    class.is_some_and(|class| class.provisioner == LOCAL_PROVISIONER)
}

/// Returns whether a PVC declares that the replicas of a workload may write to it together.
pub fn is_shared(view: &View, namespace: &str, claim: &str) -> bool {
    view.get::<PersistentVolumeClaim>(namespace, claim).is_some_and(|claim| persistent_volumes::is_shared(&claim))
}

/// Returns whether a PVC is `ReadWriteOncePod`.
pub fn is_single_pod(view: &View, namespace: &str, claim: &str) -> bool {
    view.get::<PersistentVolumeClaim>(namespace, claim).is_some_and(|claim| persistent_volumes::is_single_pod(&claim))
}

/// Returns whether a PVC is stored on a node, or will be.
fn is_on_node(view: &View, namespace: &str, name: &str) -> bool {
    match (view.get::<PersistentVolumeClaim>(namespace, name), view.bound_volume(namespace, name)) {
        (Some(claim), Some(volume)) => {
            volume.spec.as_ref().is_some_and(|spec| persistent_volumes::is_node_storage(&claim, spec))
        }
        _ => is_local(view, namespace, name),
    }
}

fn is_of_one_node(view: &View, namespace: &str, claim: &str) -> bool {
    let Some(claim) = view.get::<PersistentVolumeClaim>(namespace, claim) else { return false };
    let mut modes = claim.spec.iter().flat_map(|spec| spec.access_modes.iter().flatten());
    modes.all(|mode| mode.starts_with("ReadWriteOnce"))
}
