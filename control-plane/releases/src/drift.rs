//! Tells which workloads are no longer as their release left them: after `rollout undo`, an edit, or an apply that made
//! no release. A restart and a change of size do not count.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    CollectMap, Object,
    compose::pod_template,
    config_copies::{PINS, RECONFIGURED},
    hex,
    json::{self, find_mut},
    pulled_images::RESTARTED_AT,
    releases::{Release, ReleaseSpec, ReleasedObject},
    resource::JOBS,
};
use copepod_store::View;
use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::{host_name, images, judged, ownership::ProjectMarks};

/// The pod template of a workload, without what controllers and restarts write into it.
pub fn own_template(workload: &Value) -> Value {
    let mut template = pod_template(workload).clone();
    if let Some(metadata) = find_mut(&mut template, "metadata") {
        let mut annotations = json::take(metadata, "annotations");
        json::remove(metadata, "annotations");
        json::remove(&mut annotations, PINS);
        json::remove(&mut annotations, RECONFIGURED);
        json::remove(&mut annotations, RESTARTED_AT);
        if annotations.as_object().is_some_and(|left| !left.is_empty()) {
            json::set_field(metadata, ["annotations"], annotations);
        }
    }
    template
}

/// Returns `ReleaseStatus::templates`: a hash of each workload's pod template.
pub fn templates(view: &View, namespace: &str, spec: &ReleaseSpec) -> BTreeMap<String, String> {
    workloads(view, namespace, spec)
        .filter_map(|it| Some((it.label(), hash(view.object(&it.key(namespace))?))))
        .collect_map()
}

/// Returns `ReleaseStatus::changed`.
pub fn changed(view: &View, release: &Release) -> Vec<String> {
    let namespace = &release.metadata.namespace;
    let present = templates(view, namespace, &release.spec);
    let tracked: BTreeSet<String> = workloads(view, namespace, &release.spec).map(ReleasedObject::label).collect();
    let mut differing = release.status.templates.clone();
    differing.retain(|label, hash| tracked.contains(label) && present.get(label) != Some(hash));

    // After a failed migration, the previous release stays live, and its template may have gained a host name.
    if !differing.is_empty() {
        for member in workloads(view, namespace, &release.spec) {
            let original = view.object(&member.key(namespace)).and_then(|it| hash_without_kept_host_name(it));
            if original.as_ref() == differing.get(&member.label()) {
                differing.remove(&member.label());
            }
        }
    }

    // A workload that another project has taken is no longer part of the release.
    if !differing.is_empty()
        && let Ok(content) = crate::content(view, release)
    {
        let marks = ProjectMarks::new(&release.spec.project, &content.manifests);
        for taken in workloads(view, namespace, &release.spec).filter(|it| marks.is_taken(view, &it.key(namespace))) {
            differing.remove(&taken.label());
        }
    }
    differing.into_keys().collect()
}

/// Returns the workloads that a release is judged by, except Jobs and leftovers that are no longer in its files.
fn workloads<'a>(view: &View, namespace: &str, spec: &'a ReleaseSpec) -> impl Iterator<Item = &'a ReleasedObject> {
    let members = judged::objects(view, namespace, spec).into_iter().map(|it| it.member);
    let of_files = members.filter(|it| spec.partial || it.step.is_some());
    of_files.filter(|it| images::has_template(&it.resource()) && it.resource() != JOBS)
}

fn hash(workload: &Object) -> String {
    hash_template(&own_template(workload.value()))
}

fn hash_without_kept_host_name(workload: &Object) -> Option<String> {
    let mut template = own_template(workload.value());
    if !host_name::is_old_writer(&template) {
        return None;
    }

    json::remove(find_mut(&mut template, "spec")?, "hostname");
    Some(hash_template(&template))
}

fn hash_template(template: &Value) -> String {
    hex(&Sha256::digest(template.to_string())[..6])
}
