//! The rule that a workload has one writer on a local volume, unless the volume is declared shared.
//!
//! `ReadWriteOnce` lets all pods of a node write to a volume, and all pods of a local volume are on one node. So the
//! access mode does not protect a database from a second replica, or from its replacement in a rollout. The same is
//! true of any other `ReadWriteOnce` volume, such as a CSI disk.

use copepod_api::{
    Object,
    compose::{SERVICE_LABEL, pod_template},
    json::at,
    k8s_openapi::api::{core::v1::PersistentVolumeClaim, storage::v1::StorageClass},
    persistent_volumes::{self, LOCAL_PROVISIONER, SHARED_ANNOTATION, WrittenVolume},
    projects::ObjectOwner,
    resource::DEPLOYMENTS,
};
use copepod_store::View;
use serde_json::Value;

/// Returns the local and `ReadWriteOnce` PVCs that a workload writes to, and that are not declared shared.
pub fn single_writer_claims<'a>(view: &View, workload: &'a Object) -> Vec<&'a str> {
    if starts_first(workload.value()) {
        return Vec::new();
    }

    let namespace = workload.key.namespace();
    let mut claims = written_claims(pod_template(workload.value()));
    claims.retain(|claim| is_local(view, namespace, claim) || is_of_one_node(view, namespace, claim));
    claims.retain(|claim| !is_shared(view, namespace, claim));
    claims
}

/// Returns whether a workload that writes to a volume is a Compose service with `start-first`, which allows several
/// writers. In a manifest, that strategy is only the default.
pub fn starts_first(workload: &Value) -> bool {
    at(pod_template(workload), "metadata.labels").get(SERVICE_LABEL).is_some() && has_surge(workload)
}

/// Returns the `single_writer_claims` of a Deployment of one replica, whose rollouts therefore stop first.
///
/// A volume that is not local counts only if `copepod apply` has applied the Deployment.
pub fn stop_first_claims<'a>(view: &View, workload: &'a Object) -> Vec<&'a str> {
    let has_one_pod = workload.key.resource == DEPLOYMENTS && *at(workload.value(), "spec.replicas") == 1;
    let mut claims = if has_one_pod { single_writer_claims(view, workload) } else { Vec::new() };

    let namespace = workload.key.namespace();
    claims.retain(|claim| {
        is_local(view, namespace, claim)
            || ObjectOwner::of(workload).is_some() && view.bound_volume(namespace, claim).is_some()
    });
    claims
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
    let Some(claim) = view.get::<PersistentVolumeClaim>(namespace, claim) else { return false };
    let mut modes = claim.spec.iter().flat_map(|spec| spec.access_modes.iter().flatten());
    modes.any(|mode| mode == "ReadWriteMany") || claim.meta().annotations.get(SHARED_ANNOTATION) == Some("true")
}

fn is_of_one_node(view: &View, namespace: &str, claim: &str) -> bool {
    let Some(claim) = view.get::<PersistentVolumeClaim>(namespace, claim) else { return false };
    let mut modes = claim.spec.iter().flat_map(|spec| spec.access_modes.iter().flatten());
    modes.all(|mode| mode.starts_with("ReadWriteOnce"))
}
