//! Gives the new pods of Compose services what depends on the cluster: the namespace's registry logins, and the resource
//! for GPUs. Their templates do not change, so storing a login or installing a device plugin restarts no running service.

use copepod_api::{
    StatusResult,
    compose::{
        ONE_OFF_LABEL, SERVICE_LABEL,
        file_transfer::RECEIVER_ANNOTATION,
        gpus::{NVIDIA_GPU, NVIDIA_RUNTIME, SHARED_GPU, gpu_resource},
    },
    json::{at, each, find_mut, find_text, list_at, remove, set_field},
    registry_logins::is_registry_login,
    resource::{NODES, PODS, RUNTIME_CLASSES, SECRETS},
};
use copepod_store::View;
use serde_json::{Value, json};

use super::{AdmissionPlugin, NONE, ObjectWrite, mirror_pods::is_mirror};
use crate::write_txn::WriteTxn;

pub(super) const PLUGIN: AdmissionPlugin = AdmissionPlugin { mutate, ..NONE };

fn mutate(txn: &mut WriteTxn<'_>, write: &ObjectWrite<'_>, pod: &mut Value) -> StatusResult<()> {
    if !write.is_new(&PODS) || is_mirror(pod) || !is_of_service(pod) {
        return Ok(());
    }
    let Some(spec) = find_mut(pod, "spec") else { return Ok(()) };

    add_logins(&txn.view, write.namespace(), spec);

    if list_at(spec, "containers").iter().any(requests_gpu) {
        let resource = gpu_resource(txn.view.objects(&NODES, None).map(|node| &**node));
        for container in each(spec, "containers").filter(|container| requests_gpu(container)) {
            use_resource(container, resource);
        }

        // CDI needs no special runtime.
        let has_class = txn.get(&RUNTIME_CLASSES, "", NVIDIA_RUNTIME).is_some();
        if !has_class && find_text(spec, "runtimeClassName") == Some(NVIDIA_RUNTIME) {
            remove(spec, "runtimeClassName");
        }
    }
    Ok(())
}

/// Returns whether a pod runs a service, runs a one-off command, or receives the files of a service's volume.
fn is_of_service(pod: &Value) -> bool {
    let labels = at(pod, "metadata.labels");
    labels[SERVICE_LABEL].is_string()
        || labels[ONE_OFF_LABEL].is_string()
        || at(pod, "metadata.annotations")[RECEIVER_ANNOTATION].is_string()
}

fn add_logins(view: &View, namespace: &str, spec: &mut Value) {
    let mut references = list_at(spec, "imagePullSecrets").to_vec();
    for secret in view.objects(&SECRETS, Some(namespace)).filter(|secret| is_registry_login(secret)) {
        let reference = json!({"name": secret.key.name()});
        if !references.contains(&reference) {
            references.push(reference);
        }
    }

    if !references.is_empty() {
        set_field(spec, ["imagePullSecrets"], references.into());
    }
}

fn requests_gpu(container: &Value) -> bool {
    let limits = at(container, "resources.limits");
    [NVIDIA_GPU, SHARED_GPU].iter().any(|name| limits[name].as_str().is_some_and(|amount| amount != "0"))
}

/// Renames the other GPU resource of a container to this one.
fn use_resource(container: &mut Value, resource: &str) {
    let other = if resource == NVIDIA_GPU { SHARED_GPU } else { NVIDIA_GPU };
    for field in ["resources.limits", "resources.requests"] {
        if let Some(Value::Object(amounts)) = find_mut(container, field)
            && let Some(amount) = amounts.remove(other)
        {
            amounts.insert(resource.to_owned(), amount);
        }
    }
}
