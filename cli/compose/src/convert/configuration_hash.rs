//! The annotation that changes with the files and variables of a pod, so that the pod is replaced when they do.
//!
//! The role `view` can read it, and could test guesses of a password against a plain hash. So each Secret has a random
//! salt that is part of the hash. The salt is stored in the Secret itself, so it is applied and rolled back with it.

use std::collections::BTreeSet;

use copepod_api::{
    compose::{LITERALS_ANNOTATION, SERVICE_LABEL, pod_template},
    config_copies::{self, COMPOSE_HASH, ROLL_ON_CHANGE},
    json::{find_text, list_at, set_field, text_at},
    resource::SECRETS,
    rollouts::AUTO_ROLLBACK,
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

/// Gives each revision of a workload its own copy of the Secrets with literals. An old pod that restarts during a failed
/// rollout would otherwise get the new values, and `rollout undo` would not revert them.
pub(super) fn pin_literals(project: &Project, pod: &Pod, metadata: &mut Value) {
    let is_decided = [ROLL_ON_CHANGE, AUTO_ROLLBACK].iter().any(|name| metadata["annotations"][name].is_string());
    let own = |name: &str| project.objects.iter().find(|((_, own_name), _)| own_name == name).map(|(_, it)| &it.object);

    // With the annotation, a release would no longer restart the pod for a change of an external file.
    let sources = list_at(&pod.spec, "volumes").iter().flat_map(|volume| list_at(volume, "projected.sources"));
    let mut mounted = sources.filter_map(|it| find_text(it, "secret.name").or(find_text(it, "configMap.name")));
    if project.options.is_portable || is_decided || mounted.any(|name| own(name).is_none()) {
        return;
    }

    let mut names = secret_names(&pod.spec);
    names.retain(|name| own(name).is_some_and(|it| it["metadata"]["annotations"][LITERALS_ANNOTATION].is_string()));
    if !names.is_empty() {
        let labels: Vec<String> = names.into_iter().map(|name| config_copies::label(&SECRETS, name)).collect();
        set_field(metadata, ["annotations", ROLL_ON_CHANGE], labels.join(",").into());
    }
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
