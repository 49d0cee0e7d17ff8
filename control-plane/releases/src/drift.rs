//! Tells which objects are no longer as their release left them: after `rollout undo`, an edit, or an apply that made
//! no release. A restart and a change of size do not count.

use std::collections::BTreeMap;

use copepod_api::{
    Object,
    compose::pod_template,
    config_copies::PINS,
    hex,
    json::{self, find_mut},
    releases::{Release, ReleaseSpec, ReleasedObject},
    resource::JOBS,
};
use copepod_store::View;
use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::{images, ownership::ProjectMarks};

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
    let namespace = &release.metadata.namespace;
    let present = templates(view, namespace, &release.spec);
    let mut differing = release.status.templates.clone();
    differing.retain(|label, hash| present.get(label) != Some(hash));

    // A workload that another project has taken is no longer part of the release.
    if !differing.is_empty()
        && let Ok(content) = crate::content(view, release)
    {
        let marks = ProjectMarks::new(&release.spec.project, &content.manifests);
        for taken in workloads(&release.spec).filter(|it| marks.is_taken(view, &it.key(namespace))) {
            differing.remove(&taken.label());
        }
    }
    differing.into_keys().collect()
}
