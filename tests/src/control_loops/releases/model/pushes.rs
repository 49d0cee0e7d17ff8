//! Writes what the API server stores at the end of a push.

use copepod_api::{
    Key, Patch, Request, RequestAction, RequestTarget,
    pushed_images::{self, BUILT_AT, PIN_OF, PushedImage, RELEASED},
};
use copepod_project::plan::DeployIntent;
use serde_json::{Value, json};

use crate::control_loops::Cluster;

/// Does what `image push` does.
pub(super) fn push(cluster: &mut Cluster, image: &str, manifest: &str) {
    store(cluster, image, manifest, &json!({}));
}

/// Does what `apply --build` does before it plans.
pub(super) fn build(cluster: &mut Cluster, image: &str, manifest: &str, intent: &mut DeployIntent) {
    let annotations = json!({PIN_OF: key_of(image).name(), BUILT_AT: cluster.now.to_string()});
    store(cluster, &pushed_images::pinned(image, manifest).unwrap(), manifest, &annotations);

    intent.fixed_images.insert(pushed_images::complete_name(image).unwrap(), manifest.to_owned());
    intent.note_built_pin(image);
}

pub(super) fn stored_manifest(cluster: &Cluster, reference: &str) -> Option<String> {
    cluster.view.object(&key_of(reference)).map(|image| PushedImage::of(image).spec.manifest)
}

fn key_of(reference: &str) -> Key {
    pushed_images::key_of("default", reference).unwrap()
}

fn store(cluster: &mut Cluster, reference: &str, manifest: &str, annotations: &Value) {
    let key = key_of(reference);
    let mut object = json!({
        "apiVersion": "copepod.io/v1", "kind": "PushedImage",
        "metadata": {"name": key.name(), "annotations": annotations},
        "spec": {"image": pushed_images::complete_name(reference), "manifest": manifest},
    });
    let action = if cluster.view.object(&key).is_some() {
        object["metadata"]["annotations"][RELEASED] = Value::Null;
        RequestAction::Patch { patch: Patch::Merge(object) }
    } else {
        RequestAction::Create { object }
    };
    cluster.submit(&[Request::to(&Cluster::admin(), RequestTarget::of(key, "v1"), action)]);
}
