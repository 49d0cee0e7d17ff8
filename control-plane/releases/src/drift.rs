//! Tells which objects are no longer as their release left them: after `rollout undo`, an edit, or an apply that made
//! no release.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    CollectMap, Key, Object, Quantity, Resource,
    compose::pod_template,
    config_copies::{PINS, RECONFIGURED},
    hex,
    json::{self, find_mut},
    projects::OWNER_ANNOTATIONS,
    pulled_images::RESTARTED_AT,
    releases::{Release, ReleaseSpec, ReleasedObject},
    resource::{CONFIG_MAPS, JOBS, SECRETS, SERVICES},
    template_pins::{inline, inlined},
};
use copepod_store::View;
use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::{config_data, host_name, images, is_restorable, judged, ownership::ProjectMarks};

/// The pod template of a workload with inline pins, and without what controllers and restarts write into it.
pub fn own_template(workload: &Value) -> Value {
    let mut template = inlined(pod_template(workload)).into_owned();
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

/// Returns `ReleaseStatus::changed`, which lists only workloads. A restart and a change of size do not count.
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

    // A workload that another project has taken is no longer part of the release. The content, which is slow to decode,
    // only adds other names of this project.
    let by_name = ProjectMarks::new(&release.spec.project, []);
    let may_be_taken =
        |it: &ReleasedObject| differing.contains_key(&it.label()) && by_name.is_taken(view, &it.key(namespace));
    if !differing.is_empty()
        && workloads(view, namespace, &release.spec).any(may_be_taken)
        && let Ok(content) = crate::content(view, release)
    {
        let marks = ProjectMarks::new(&release.spec.project, &content.manifests);
        for taken in workloads(view, namespace, &release.spec).filter(|it| marks.is_taken(view, &it.key(namespace))) {
            differing.remove(&taken.label());
        }
    }
    differing.into_keys().collect()
}

/// Returns whether a rollback to the release might change one of these objects.
pub(crate) fn is_any_edited(view: &View, release: &Release, keys: &BTreeSet<Key>) -> bool {
    let Ok(content) = crate::content(view, release) else { return true };
    let edited_workloads = changed(view, release);

    release.spec.objects.iter().zip(content.manifests).any(|(member, manifest)| {
        let key = member.key(&release.metadata.namespace);
        if !keys.contains(&key) || !is_restorable(&key.resource) {
            return false;
        }
        edited_workloads.contains(&member.label())
            || view.object(&key).is_none_or(|it| !matches_manifest(&key.resource, it.to_value(), manifest))
    })
}

fn matches_manifest(resource: &Resource, mut live: Value, mut manifest: Value) -> bool {
    if let Some(template) = images::template_mut(&mut live) {
        inline(template);
    }

    if [CONFIG_MAPS, SECRETS].contains(resource) {
        if config_data::entries(resource, &live) != config_data::entries(resource, &manifest) {
            return false;
        }
        json::remove(&mut manifest, "data");
        json::remove(&mut manifest, "stringData");
    }

    // A cluster IP cannot be edited, and the Service of a Compose service gets one although its manifest says `None`.
    if *resource == SERVICES
        && let Some(spec) = find_mut(&mut manifest, "spec")
    {
        json::remove(spec, "clusterIP");
    }

    json::remove(&mut manifest, "status");
    if let Some(annotations) = find_mut(&mut manifest, "metadata.annotations") {
        for name in OWNER_ANNOTATIONS {
            json::remove(annotations, name);
        }
    }
    has_values(&live, &manifest, false)
}

/// Returns whether `live` has every value of `wanted`. The server adds defaults, omits empty values, and normalises the
/// quantities under `resources`.
fn has_values(live: &Value, wanted: &Value, is_quantity: bool) -> bool {
    match wanted {
        Value::Null => true,
        Value::Object(fields) => {
            fields.iter().all(|(name, value)| has_values(&live[name], value, is_quantity || name == "resources"))
        }
        Value::Array(items) => {
            let live = json::list(live);
            live.len() == items.len() && live.iter().zip(items).all(|(live, item)| has_values(live, item, false))
        }
        _ if live.is_null() => [Value::from(""), Value::from(0), Value::from(false)].contains(wanted),
        _ => live == wanted || is_quantity && quantity(live).is_some_and(|live| quantity(wanted) == Some(live)),
    }
}

fn quantity(value: &Value) -> Option<Quantity> {
    match value {
        Value::String(text) => Quantity::parse(text).ok(),
        Value::Number(number) => Quantity::parse(&number.to_string()).ok(),
        _ => None,
    }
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn service(address: &str, port: u16) -> Value {
        json!({"spec": {"clusterIP": address, "ports": [{"port": port}]}})
    }

    #[test]
    fn an_allocated_cluster_ip_is_not_an_edit() {
        assert!(matches_manifest(&SERVICES, service("10.96.0.9", 80), service("None", 80)));
        assert!(!matches_manifest(&SERVICES, service("10.96.0.9", 81), service("None", 80)));
    }
}
