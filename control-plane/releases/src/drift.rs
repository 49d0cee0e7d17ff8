//! Tells which objects are no longer as their release left them: after `rollout undo`, an edit, or an apply that made
//! no release. A restart and a change of size do not count.

use std::collections::BTreeMap;

use copepod_api::{
    Object,
    compose::pod_template,
    config_copies::PINS,
    hex,
    json::{self, find_mut},
    releases::{APPLY_SET, Release, ReleaseSpec, ReleasedObject},
    resource::{JOBS, PODS},
};
use copepod_store::View;
use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::{holds_data, images};

const RESTARTED_AT: &str = "kubectl.kubernetes.io/restartedAt";

/// The pod template of a workload, without what controllers and restarts write into it.
pub fn own_template(workload: &Value) -> Value {
    let mut template = pod_template(workload).clone();
    if let Some(metadata) = find_mut(&mut template, "metadata") {
        let mut annotations = json::take(metadata, "annotations");
        json::remove(metadata, "annotations");
        json::remove(&mut annotations, PINS);
        json::remove(&mut annotations, RESTARTED_AT);
        if annotations.as_object().is_some_and(|left| !left.is_empty()) {
            json::set_field(metadata, ["annotations"], annotations);
        }
    }
    template
}

fn hash(workload: &Object) -> String {
    hex(&Sha256::digest(own_template(workload.value()).to_string())[..6])
}

fn workloads(spec: &ReleaseSpec) -> impl Iterator<Item = &ReleasedObject> {
    let applied = spec.objects.iter().filter(|object| object.step.is_some());
    applied.filter(|object| images::has_template(&object.resource()) && object.resource() != JOBS)
}

/// As `ReleaseStatus::templates`.
pub fn templates(view: &View, namespace: &str, spec: &ReleaseSpec) -> BTreeMap<String, String> {
    let template = |it: &ReleasedObject| Some((it.label(), hash(view.object(&it.key(namespace))?)));
    workloads(spec).filter_map(template).collect()
}

/// As `ReleaseStatus::changed`.
pub fn changed(view: &View, release: &Release) -> Vec<String> {
    let present = templates(view, &release.metadata.namespace, &release.spec);
    let differing = release.status.templates.iter().filter(|(label, hash)| present.get(*label) != Some(hash));
    differing.map(|(label, _)| label.clone()).collect()
}

/// As `service/web`, also for kinds with an irregular plural.
pub(crate) fn label_of_manifest(manifest: &Value) -> String {
    let text = |path| json::find_text(manifest, path).unwrap_or_default();
    format!("{}/{}", text("kind").to_lowercase(), text("metadata.name"))
}

/// An object without pods, such as a Service or an Ingress, whose spec or annotations differ from its manifest.
pub(crate) fn edited_beside_workloads(view: &View, release: &Release) -> Option<String> {
    let manifests = crate::content(view, release).ok()?.manifests;
    let is_edited = |(member, manifest): &(&ReleasedObject, &Value)| {
        let key = member.key(&release.metadata.namespace);
        let is_judged = !images::has_template(&key.resource) && key.resource != PODS && !holds_data(&key.resource);
        let Some(object) = view.object(&key).filter(|_| is_judged) else { return false };
        let (mut spec, mut annotations) = (manifest["spec"].clone(), manifest["metadata"]["annotations"].clone());
        // A Compose service asks for none, and gets one. No edit can change it.
        json::remove(&mut spec, "clusterIP");
        json::remove(&mut annotations, APPLY_SET);
        let object = object.to_value();
        !includes(&object["spec"], &spec) || !includes(&object["metadata"]["annotations"], &annotations)
    };
    release.spec.objects.iter().zip(&manifests).find(is_edited).map(|(_, manifest)| label_of_manifest(manifest))
}

/// Whether a stored value has all that a manifest sets. An empty value is not stored, or gives way to a default.
fn includes(stored: &Value, set: &Value) -> bool {
    match set {
        Value::Null => true,
        Value::Object(fields) => fields.iter().all(|(name, set)| includes(&stored[name], set)),
        Value::Array(items) => items.iter().enumerate().all(|(index, set)| includes(&stored[index], set)),
        Value::String(text) if text.is_empty() => true,
        _ => stored == set || stored.is_null() && (*set == false || *set == 0),
    }
}
