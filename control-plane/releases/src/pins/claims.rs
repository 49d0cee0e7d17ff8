//! Records a project's pins on the PVCs that its workloads mount, because those outlive its releases.
//!
//! `copepod delete` removes the releases and keeps the data. Without this record, the next apply would resolve each tag
//! again, and start a newer database on the old files.

use std::collections::BTreeSet;

use copepod_api::{
    Key, Object,
    compose::pod_template,
    json::{find_text, list_at, text_at},
    pulled_images::{self, repository},
    releases::Release,
    resource::PERSISTENT_VOLUME_CLAIMS,
};
use copepod_store::View;
use serde_json::{Map, Value};

use super::{TaggedContainer, stored_container};

/// Followed by the name of a project: the annotation of a PVC with that project's pins, separated by spaces.
const PREFIX: &str = "pins.copepod.io/";

/// The records on the PVCs that some workloads mount.
pub(crate) struct RecordedPins<'a> {
    claims: Vec<&'a Object>,
}

impl<'a> RecordedPins<'a> {
    pub fn of<'m>(view: &'a View, namespace: &str, workloads: impl IntoIterator<Item = &'m Value>) -> RecordedPins<'a> {
        RecordedPins { claims: mounted_claims(view, namespace, workloads) }
    }

    /// Returns the digest that last ran with a container's own data, or else with that of the other workloads. The record
    /// of any project counts, because a directory outside Git becomes another project if it is moved.
    pub fn digest_of(&self, view: &View, container: &TaggedContainer) -> Option<String> {
        // A container that has this tag without a pin may already run a newer image.
        let stored = view.object(&container.workload).and_then(|workload| stored_container(workload, &container.name));
        if stored.is_some_and(|stored| text_at(stored, "image") == container.image) {
            return None;
        }

        let own = self.claims.iter().filter(|claim| container.claims.contains(claim.key.name()));
        let records = own.chain(&self.claims).flat_map(|claim| records(claim));
        container.digest_among(records.flat_map(|(_, pins)| pins.split_whitespace())).map(str::to_owned)
    }
}

/// Returns the PVCs of a live release that do not record its `running` images, each with a patch of its annotations.
pub fn outdated_claims<'a>(view: &'a View, live: &Release, running: &BTreeSet<String>) -> Vec<(&'a Object, Value)> {
    let namespace = &live.metadata.namespace;
    let running = running.iter().map(String::as_str).filter(|image| pulled_images::unpinned(image).is_some());
    let repositories: BTreeSet<_> = running.clone().map(repository).collect();

    let members = live.spec.objects.iter().filter(|member| !member.images.is_empty());
    let workloads = members.filter_map(|member| Some(view.object(&member.key(namespace))?.value()));

    let mut outdated = Vec::new();
    for claim in mounted_claims(view, namespace, workloads) {
        // The record of a deleted project is merged into this one, because it would become outdated.
        let is_replaced =
            |project: &str| project == live.spec.project || crate::history(view, namespace, project).newest().is_none();
        let replaced: Vec<(&str, &str)> = records(claim).filter(|(project, _)| is_replaced(project)).collect();

        // The pin of a removed service stays until its repository is used again.
        let earlier = replaced.iter().flat_map(|(_, pins)| pins.split_whitespace());
        let earlier = earlier.filter(|pin| !repositories.contains(&repository(pin)));
        let pins = Vec::from_iter(earlier.chain(running.clone()).collect::<BTreeSet<&str>>()).join(" ");
        if pins.is_empty() || replaced == [(live.spec.project.as_str(), pins.as_str())] {
            continue;
        }

        let mut patch: Map<String, Value> =
            replaced.iter().map(|(project, _)| (format!("{PREFIX}{project}"), Value::Null)).collect();
        patch.insert(format!("{PREFIX}{}", live.spec.project), pins.into());
        outdated.push((claim, patch.into()));
    }
    outdated
}

/// Returns the names of the PVCs that a workload mounts. Of a StatefulSet's own PVCs, those of its first pod are enough.
pub(super) fn names(workload: &Value) -> BTreeSet<String> {
    let volumes = list_at(pod_template(workload), "spec.volumes");
    let mounted = volumes.iter().filter_map(|volume| find_text(volume, "persistentVolumeClaim.claimName"));

    let own = list_at(workload, "spec.volumeClaimTemplates")
        .iter()
        .map(|template| format!("{}-{}-0", text_at(template, "metadata.name"), text_at(workload, "metadata.name")));
    mounted.map(str::to_owned).chain(own).collect()
}

/// Returns each project that has a record on a PVC, with that record.
fn records(claim: &Object) -> impl Iterator<Item = (&str, &str)> {
    claim.meta.annotations.iter().filter_map(|(name, pins)| Some((name.strip_prefix(PREFIX)?, pins)))
}

fn mounted_claims<'a, 'm>(
    view: &'a View,
    namespace: &str,
    workloads: impl IntoIterator<Item = &'m Value>,
) -> Vec<&'a Object> {
    let names: BTreeSet<String> = workloads.into_iter().flat_map(names).collect();
    let claims = names.into_iter().filter_map(|name| view.object(&Key::new(PERSISTENT_VOLUME_CLAIMS, namespace, name)));
    claims.map(|claim| &**claim).filter(|claim| !claim.meta.is_terminating()).collect()
}
