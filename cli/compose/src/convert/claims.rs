//! PVCs: their sizes and standbys, and the directories that they begin with.

use std::path::PathBuf;

use copepod_api::{
    Quantity,
    compose::USER_ANNOTATION_PREFIX,
    standby::{self, STANDBY_ANNOTATION},
};
use serde_json::{Value, json};

use super::{Project, dns_label, list, placement::VOLUMES_LABEL, push, resources};
use crate::{Checked, ComposeSeed, SEEDING_ANNOTATION, tree::YamlNode};

const KIND: &str = "PersistentVolumeClaim";

/// Claims have to name a size.
const DEFAULT_SIZE: &str = "1Gi";

/// How long the pod lives through which a PVC is seeded, if nobody deletes it.
const SEED_SECONDS_MAX: u32 = 24 * 3600;

/// Whether the cluster has a PVC, with all that it was to begin with.
pub(super) fn exists(project: &Project, name: &str) -> bool {
    project.live(KIND, name).is_some_and(|claim| claim["metadata"]["annotations"][SEEDING_ANNOTATION].is_null())
}

/// The directory that `seed` names. It need not be there once the PVC is.
pub(super) fn seed_directory(project: &Project, claim: &str, seed: &YamlNode) -> Checked<PathBuf> {
    let path = seed.resolve(seed.text()?, project.host)?;
    let is_missing = || project.host.is_file(&path) || project.host.files(&path).is_ok_and(|found| found.is_none());
    match !exists(project, claim) && is_missing() {
        true => Err(seed.message(format!("directory {} not found", path.display()))),
        false => Ok(path),
    }
}

/// Adds a PVC, and returns its volume. `extension` is its `x-copepod`.
pub(super) fn add(
    project: &mut Project,
    at: &YamlNode,
    name: &str,
    extension: Option<&YamlNode>,
    seed: Option<PathBuf>,
) -> Checked<Value> {
    let bytes = |size: &str| Quantity::parse(size).ok();
    let current = project.live(KIND, name).and_then(|claim| claim["spec"]["resources"]["requests"]["storage"].as_str());
    // Applying the size that a PVC has conflicts with nobody who has raised it.
    let mut size = current.unwrap_or(DEFAULT_SIZE).to_owned();
    if let Some(stated) = extension.and_then(|it| it.get("size")) {
        let wanted = resources::quantity(resources::bytes(stated, stated.text()?)?);
        match current.filter(|current| bytes(current) > bytes(&wanted)) {
            Some(current) => project.warn(stated, format!("the PVC {name} has {current}, and cannot shrink")),
            None => size = wanted,
        }
    }
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}});
    let mut claim = json!({"spec": spec});
    if let Some(interval) = extension.and_then(|it| it.get("standby")) {
        standby::parse_interval(interval.text()?).map_err(|error| interval.message(error.to_string()))?;
        claim["metadata"] = json!({"annotations": {STANDBY_ANNOTATION: interval.text()?}});
    }
    project.add(at, KIND, name, claim)?;
    let image = extension.map(|it| it.text_at("seed_image")).transpose()?.flatten();
    seed.iter().for_each(|directory| project.host.note_data(directory));
    let is_new = !exists(project, name) && project.steps.seeds.iter().all(|other| other.claim != name);
    if let Some(directory) = seed.filter(|_| is_new) {
        let pod = json!({"spec": {"containers": [{"image": image}]}});
        project.steps.seeds.push(ComposeSeed { claim: name.to_owned(), directory, pod });
    }
    Ok(json!({"persistentVolumeClaim": {"claimName": name}}))
}

fn claims_of(template: &Value) -> impl Iterator<Item = &str> {
    list(&template["spec"]["volumes"]).iter().filter_map(|volume| volume["persistentVolumeClaim"]["claimName"].as_str())
}

/// Makes the pod of each seed like the first service that uses the PVC: its image, its user and its nodes. It has all PVCs
/// that have to be on the same node, as each stays where its first pod runs.
pub(super) fn complete_seeds(project: &mut Project) {
    let templates: Vec<&Value> = project.objects.values().map(|made| super::pod_template(&made.object)).collect();
    for seed in &mut project.steps.seeds {
        let uses = |template: &&&Value| claims_of(template).any(|claim| claim == seed.claim);
        let Some(first) = templates.iter().find(uses) else { continue };
        let group = &first["metadata"]["labels"][VOLUMES_LABEL];
        let is_grouped = |other: &Value| group.is_string() && other["metadata"]["labels"][VOLUMES_LABEL] == *group;
        let neighbours = templates.iter().filter(|other| uses(other) || is_grouped(other)).flat_map(|it| claims_of(it));
        let mounts_it = |it: &&Value| list(&it["volumeMounts"]).iter().any(|mount| mount["name"] == seed.claim);
        let service =
            list(&first["spec"]["containers"]).iter().find(mounts_it).unwrap_or(&first["spec"]["containers"][0]);
        let mut container = json!({"command": ["sleep", SEED_SECONDS_MAX.to_string()]});
        for field in ["name", "image", "imagePullPolicy", "resources", "securityContext"] {
            container[field] = service[field].clone();
        }
        if let image @ Value::String(_) = seed.pod["spec"]["containers"][0]["image"].take() {
            (container["image"], container["imagePullPolicy"]) = (image, json!("IfNotPresent"));
        }
        let mut spec = json!({
            "restartPolicy": "Never", "terminationGracePeriodSeconds": 1, "automountServiceAccountToken": false,
            "nodeSelector": first["spec"]["nodeSelector"], "securityContext": first["spec"]["securityContext"],
            "affinity": {"nodeAffinity": first["spec"]["affinity"]["nodeAffinity"]},
        });
        for claim in neighbours {
            push(&mut spec["volumes"], json!({"name": claim, "persistentVolumeClaim": {"claimName": claim}}));
            push(&mut container["volumeMounts"], json!({"name": claim, "mountPath": format!("/seed/{claim}")}));
        }
        let user = format!("{USER_ANNOTATION_PREFIX}{}", service["name"].as_str().unwrap_or_default());
        let mut metadata = json!({"name": dns_label(&format!("seed-{}", seed.claim))});
        if let Some(name) = first["metadata"]["annotations"][&user].as_str() {
            metadata["annotations"][user] = json!(name);
        }
        spec["containers"] = json!([container]);
        seed.pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec});
    }
}
