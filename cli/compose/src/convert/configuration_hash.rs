//! The annotation that changes with the files and variables of a pod, so that the pod is replaced when they do.
//!
//! The role `view` can read it, and could test guesses of a password against a plain hash. So each Secret has a random
//! salt that is part of the hash. The salt is stored in the Secret itself, so it is applied and rolled back with it.

use std::collections::BTreeSet;

use copepod_api::{
    compose::{SERVICE_LABEL, pod_template},
    config_copies::COMPOSE_HASH,
    json::{find_text, list_at, set_field, text_at},
};
use serde_json::Value;
use sha2::Digest;

use super::{Pod, Project, short_hash};

const SALT_ANNOTATION: &str = "compose.copepod.io/salt";

/// Returns the new salt in the manifests of a release that has not applied all of its Secrets yet.
pub fn pending_salt<'a>(manifests: &'a [Value], live: &[Value]) -> Option<&'a str> {
    let salted: BTreeSet<&str> =
        live.iter().filter(|it| salt_of(it).is_some()).map(|it| text_at(it, "metadata.name")).collect();
    manifests.iter().filter(|it| !salted.contains(text_at(it, "metadata.name"))).find_map(salt_of)
}

/// Adds the hash to a complete pod, and salts to its Secrets.
pub(super) fn add(project: &mut Project, pod: &mut Pod) {
    // Version 0.3.0 used no salt. Its hash stays until the configuration changes, because a new hash would restart the
    // pods and repeat the migrations, while old ReplicaSets would still show the old one.
    let unsalted = short_hash(&pod.configuration.clone().finalize());
    let stays_unsalted = project.live_workloads().any(|workload| {
        workload["metadata"]["labels"][SERVICE_LABEL] == pod.name
            && pod_template(workload)["metadata"]["annotations"][COMPOSE_HASH] == unsalted
    });
    let new_salt = project.options.salt.filter(|_| !stays_unsalted);

    let mut salted = pod.configuration.clone();
    for name in secret_names(&pod.spec) {
        if let Some(salt) = project.live("Secret", name).and_then(salt_of).or(new_salt)
            && let Some(secret) = own_secret(project, name)
        {
            set_field(secret, ["metadata", "annotations", SALT_ANNOTATION], salt.into());
            salted.update(salt);
        }
    }

    let hash = if stays_unsalted { unsalted } else { short_hash(&salted.finalize()) };
    pod.annotate(COMPOSE_HASH, &hash);
}

pub fn salt_of(secret: &Value) -> Option<&str> {
    secret["metadata"]["annotations"][SALT_ANNOTATION].as_str()
}

/// Returns a Secret that the project creates, or `None` for an external one.
fn own_secret<'a>(project: &'a mut Project, name: &str) -> Option<&'a mut Value> {
    let named = project.objects.iter_mut().filter(|((_, own_name), _)| own_name == name);
    named.map(|(_, made)| &mut made.object).find(|object| text_at(object, "kind") == "Secret")
}

/// Returns the Secrets that the pod spec of a service uses.
pub fn secret_names(spec: &Value) -> BTreeSet<&str> {
    let mut names = BTreeSet::new();
    for container in list_at(spec, "containers") {
        names.extend(list_at(container, "envFrom").iter().filter_map(|it| find_text(it, "secretRef.name")));
        names.extend(list_at(container, "env").iter().filter_map(|it| find_text(it, "valueFrom.secretKeyRef.name")));
    }
    for volume in list_at(spec, "volumes") {
        names.extend(list_at(volume, "projected.sources").iter().filter_map(|it| find_text(it, "secret.name")));
    }
    names
}
