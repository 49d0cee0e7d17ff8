//! Tells which objects are no longer as their release left them: after `rollout undo`, an edit, or an apply that made
//! no release. A restart and a change of size do not count.

use std::collections::BTreeMap;

use copepod_api::{
    ClusterLevel, Key, Object, Resource,
    compose::pod_template,
    config_copies::{PINS, RECONFIGURED},
    hex,
    json::{self, at, find_mut},
    pulled_images::RESTARTED_AT,
    releases::{Release, ReleaseSpec, VARIABLES_PREFIX, is_record},
    resource::{
        CONFIG_MAPS, CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, INGRESSES, NETWORK_POLICIES, SECRETS, SERVICES, STATEFUL_SETS,
    },
};
use copepod_store::View;
use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::{config_data::entries, images, ownership::ProjectMarks};

/// The resources whose edits are noticed, with their singular names.
const TRACKED: [(Resource, &str); 9] = [
    (DEPLOYMENTS, "deployment"),
    (STATEFUL_SETS, "statefulset"),
    (DAEMON_SETS, "daemonset"),
    (CRON_JOBS, "cronjob"),
    (CONFIG_MAPS, "configmap"),
    (SECRETS, "secret"),
    (SERVICES, "service"),
    (INGRESSES, "ingress"),
    (NETWORK_POLICIES, "networkpolicy"),
];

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

/// Returns whether an edit of this object can change a release.
pub fn is_tracked(key: &Key) -> bool {
    label(key).is_some()
}

/// Returns `ReleaseStatus::templates`: a fingerprint of each object.
pub fn templates(view: &View, namespace: &str, spec: &ReleaseSpec) -> BTreeMap<String, String> {
    // A server of 0.3.0 would report everything but the applied workloads as deleted.
    let tracks_all = view.level() >= ClusterLevel::FOUR;
    let members =
        spec.objects.iter().filter(|it| tracks_all || it.step.is_some() && images::has_template(&it.resource()));

    let keys = members.map(|member| member.key(namespace));
    keys.filter_map(|key| Some((label(&key)?, fingerprint(view.object(&key)?)))).collect()
}

/// Returns `ReleaseStatus::changed`.
pub fn changed(view: &View, release: &Release) -> Vec<String> {
    let namespace = &release.metadata.namespace;
    let present = templates(view, namespace, &release.spec);
    let mut differing = release.status.templates.clone();
    differing.retain(|label, fingerprint| present.get(label) != Some(fingerprint));

    if !differing.is_empty()
        && let Ok(content) = crate::content(view, release)
    {
        let marks = ProjectMarks::new(&release.spec.project, &content.manifests);
        for (member, manifest) in release.spec.objects.iter().zip(&content.manifests) {
            let key = member.key(namespace);
            let Some(label) = label(&key).filter(|label| differing.contains_key(label)) else { continue };

            // An object that another project has taken is no longer part of the release.
            if marks.is_taken(view, &key) || view.object(&key).is_some_and(|it| has_released_data(it, manifest)) {
                differing.remove(&label);
            }
        }
    }
    differing.into_keys().collect()
}

/// Returns whether the `changed` objects include a workload whose pods the release is judged by.
pub fn affects_rollout(spec: &ReleaseSpec, changed: &[String]) -> bool {
    let watched = spec.objects.iter().filter(|it| spec.watches(it) || it.reconfigured);
    watched.filter(|it| images::has_template(&it.resource())).any(|workload| changed.contains(&workload.label()))
}

/// Returns a name such as `service/web`, or `None` if the object is not tracked.
fn label(key: &Key) -> Option<String> {
    let (_, singular) = TRACKED.into_iter().find(|(resource, _)| *resource == key.resource)?;

    // Stored variables may be waiting for the next apply, and no pod reads them.
    if is_record(key) || key.name().starts_with(VARIABLES_PREFIX) {
        return None;
    }
    Some(format!("{singular}/{}", key.name()))
}

fn is_configuration(object: &Object) -> bool {
    [CONFIG_MAPS, SECRETS].contains(&object.key.resource)
}

fn fingerprint(object: &Object) -> String {
    // With a hash, whoever may read the Release could test guesses of a password.
    if is_configuration(object) {
        return object.revision.0.to_string();
    }

    let text = if images::has_template(&object.key.resource) {
        own_template(object.value()).to_string()
    } else {
        at(object.value(), "spec").to_string()
    };
    hex(&Sha256::digest(text)[..6])
}

/// Returns whether this is a ConfigMap or Secret with the data of its manifest. A manifest without data describes an
/// object that somebody else fills.
fn has_released_data(object: &Object, manifest: &Value) -> bool {
    if !is_configuration(object) {
        return false;
    }

    let released = entries(&object.key.resource, manifest);
    let live = object.to_value();
    let present = entries(&object.key.resource, &live);

    let is_intact = released.iter().all(|(key, value)| present.get(key) == Some(value));
    let has_addition = present.keys().any(|key| !released.contains_key(key) && is_set_manually(&live, key));
    released.is_empty() || is_intact && !has_addition
}

/// Returns whether a command has written a key. An application that adds a key would add it again after each repair.
fn is_set_manually(object: &Value, key: &str) -> bool {
    let field = format!("f:{key}");
    json::list_at(object, "metadata.managedFields").iter().any(|entry| {
        let is_command = ["kubectl", "copepod"].iter().any(|it| json::text_at(entry, "manager").starts_with(it));
        is_command && json::map_at(entry, "fieldsV1").any(|(_, keys)| keys.get(&field).is_some())
    })
}
