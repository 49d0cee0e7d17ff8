//! Decides whether a new pod may start beside the one that it replaces.
//!
//! In Kubernetes, only an edit of a template starts a rollout, so a database is safe with the default strategy as long
//! as nobody edits it. Copepod also changes templates, to restart pods for new configuration and to pin images. The
//! user has not chosen a strategy for those changes, so they must not give a volume of any kind a second writer. For
//! local volumes, `store/src/writers.rs` extends this to every change.

use std::{borrow::Cow, sync::Arc};

use copepod_api::{
    Object,
    compose::{SERVICE_LABEL, pod_template},
    config_copies::{PINS, RECONFIGURED},
    json::{self, at, each, find_mut, find_text, list_at, set_field, text_at},
    persistent_volumes::WrittenVolume,
    pod::CONTAINER_LISTS,
    pulled_images::without_pin,
    resource::{PODS, REPLICA_SETS},
    template_pins::running_images,
};
use copepod_store::View;
use serde_json::Value;

use crate::{drift::own_template, pod_template::is_equivalent};

/// Returns whether the templates of two workloads differ only because Copepod has changed one of them.
pub fn is_unwritten(old: &Value, new: &Value) -> bool {
    additions(old) != additions(new) && is_equivalent(&written_template(old), &written_template(new))
}

/// Describes a volume that a pod or pod template cannot share with its replacement. Replicas that already write to a
/// volume together have shown that one more writer is harmless.
pub fn exclusive_volume(pod: &Value, has_several_writers: bool) -> Option<String> {
    let mut devices = list_at(pod, "spec.containers").iter().flat_map(|container| list_at(container, "volumeDevices"));
    let mut disks = list_at(pod, "spec.volumes").iter().filter(|it| json::has(it, "iscsi") || json::has(it, "fc"));
    if let Some(device) = devices.next().or(disks.next()) {
        return Some(format!("the block device {}", text_at(device, "name")));
    }

    WrittenVolume::of(pod).first().filter(|_| !has_several_writers).map(ToString::to_string)
}

/// Returns whether a Deployment has one pod, and a strategy that starts the next pod before that one has exited.
///
/// The strategy of a Compose service already depends on its volumes, unless its file asks for `start-first`.
pub fn overlaps_its_only_pod(deployment: &Value) -> bool {
    deployment["spec"]["replicas"] == 1
        && find_text(deployment, "spec.strategy.type") != Some("Recreate")
        && at(deployment, "metadata.labels").get(SERVICE_LABEL).is_none()
}

/// Returns the ReplicaSets of a Deployment that have a running pod. After a failed release, these have another template
/// than the Deployment.
pub fn running_sets<'a>(view: &'a View, deployment: &'a Object) -> impl Iterator<Item = &'a Value> {
    let is_running =
        |pod: &Arc<Object>| pod.key.resource == PODS && (pod.facts().is_ready || pod.facts().running_since.is_some());
    let sets = view.dependents(&deployment.meta.uid).filter(|set| set.key.resource == REPLICA_SETS);
    sets.filter(move |set| view.dependents(&set.meta.uid).any(is_running)).map(|set| set.value())
}

/// Returns the fields of a template that Copepod changes without being asked.
fn additions(workload: &Value) -> (Vec<Cow<'_, str>>, [&Value; 2]) {
    let annotations = at(pod_template(workload), "metadata.annotations");
    (running_images(workload).collect(), [&annotations[PINS], &annotations[RECONFIGURED]])
}

/// Returns a template as its user wrote it. The default pull policy depends on the pin, so the policy is left out.
fn written_template(workload: &Value) -> Value {
    let mut template = without_hash(own_template(workload));
    if let Some(spec) = find_mut(&mut template, "spec") {
        for field in CONTAINER_LISTS {
            for container in each(spec, field) {
                let image = without_pin(text_at(container, "image")).to_owned();
                set_field(container, ["image"], image.into());
                json::remove(container, "imagePullPolicy");
            }
        }
    }
    template
}

fn without_hash(mut template: Value) -> Value {
    if let Some(labels) = find_mut(&mut template, "metadata.labels") {
        json::remove(labels, "pod-template-hash");
    }
    template
}

#[cfg(test)]
mod tests {
    use copepod_api::{pulled_images, pushed_images};
    use serde_json::json;

    use super::*;

    fn database(edit: impl FnOnce(&mut Value)) -> Value {
        let mut deployment = json!({"metadata": {"name": "db"}, "spec": {
            "replicas": 1,
            "template": {"metadata": {}, "spec": {
                "containers": [{"name": "db", "image": "db:16", "volumeMounts": [{"name": "d", "mountPath": "/d"}]}],
                "volumes": [{"name": "d", "persistentVolumeClaim": {"claimName": "data"}}],
            }},
        }});
        edit(&mut deployment);
        deployment
    }

    fn with_image(image: &str) -> Value {
        database(|it| it["spec"]["template"]["spec"]["containers"][0]["image"] = json!(image))
    }

    fn with_annotation(name: &str) -> Value {
        database(|it| it["spec"]["template"]["metadata"]["annotations"][name] = json!("1"))
    }

    #[test]
    fn pins_and_restarts_for_configuration_are_not_the_users_edits() {
        let digest = format!("sha256:{}", "a".repeat(64));
        for (new, is_ours) in [
            (with_image(&pulled_images::pinned("db:16", &digest).unwrap()), true),
            (with_image(&pushed_images::pinned("db:16", &digest).unwrap()), true),
            (with_annotation(RECONFIGURED), true),
            (with_annotation(PINS), true),
            (with_image(&pulled_images::pinned("db:17", &digest).unwrap()), false),
            (with_image(&format!("db:16@{digest}")), false),
            (with_annotation(pulled_images::RESTARTED_AT), false),
            (with_annotation("checksum"), false),
        ] {
            let old = with_image("db:16");
            assert_eq!([is_unwritten(&old, &new), is_unwritten(&new, &old)], [is_ours; 2], "{new}");
        }
    }
}
