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
use serde_json::{Value, json};

use super::{TaggedContainer, stored_container};

/// Followed by the name of a project: the annotation of a PVC with that project's pins, separated by spaces.
const PREFIX: &str = "pins.copepod.io/";

/// The pins that last ran with the data of some workloads.
pub(crate) struct RecordedPins<'a>(Vec<&'a str>);

impl<'a> RecordedPins<'a> {
    /// The records of other projects count last. A directory outside Git becomes another project if it is moved.
    pub fn of<'m>(
        view: &'a View,
        namespace: &str,
        project: &str,
        workloads: impl IntoIterator<Item = &'m Value>,
    ) -> RecordedPins<'a> {
        let mut records = Vec::new();
        for claim in mounted_claims(view, namespace, workloads) {
            records.extend(
                claim.meta.annotations.iter().filter_map(|(name, pins)| Some((name.strip_prefix(PREFIX)?, pins))),
            );
        }

        records.sort_by_key(|(owner, _)| *owner != project);
        RecordedPins(records.into_iter().flat_map(|(_, pins)| pins.split_whitespace()).collect())
    }

    pub fn digest_of(&self, view: &View, container: &TaggedContainer) -> Option<String> {
        // A container that has this tag without a pin may already run a newer image.
        let stored = view.object(&container.workload).and_then(|workload| stored_container(workload, &container.name));
        if stored.is_some_and(|stored| text_at(stored, "image") == container.image) {
            return None;
        }
        container.digest_among(self.0.iter().copied()).map(str::to_owned)
    }
}

/// Returns the PVCs of a live release that do not record its `running` images, each with the annotation that it needs.
pub fn outdated_claims<'a>(view: &'a View, live: &Release, running: &BTreeSet<String>) -> Vec<(&'a Object, Value)> {
    let namespace = &live.metadata.namespace;
    let running = running.iter().map(String::as_str).filter(|image| pulled_images::unpinned(image).is_some());
    let repositories: BTreeSet<_> = running.clone().map(repository).collect();

    let members = live.spec.objects.iter().filter(|member| !member.images.is_empty());
    let workloads = members.filter_map(|member| Some(view.object(&member.key(namespace))?.value()));
    let annotation = format!("{PREFIX}{}", live.spec.project);

    let mut outdated = Vec::new();
    for claim in mounted_claims(view, namespace, workloads) {
        // The pin of a removed service stays until its repository is used again.
        let record = claim.meta.annotations.get(&annotation).unwrap_or_default();
        let earlier = record.split_whitespace().filter(|pin| !repositories.contains(&repository(pin)));
        let pins: BTreeSet<&str> = earlier.chain(running.clone()).collect();

        let pins = Vec::from_iter(pins).join(" ");
        if pins != record {
            outdated.push((claim, json!({&annotation: pins})));
        }
    }
    outdated
}

/// Returns each PVC that the workloads mount once. Of a StatefulSet's own PVCs, those of its first pod are enough.
fn mounted_claims<'a, 'm>(
    view: &'a View,
    namespace: &str,
    workloads: impl IntoIterator<Item = &'m Value>,
) -> Vec<&'a Object> {
    let mut names = BTreeSet::new();
    for workload in workloads {
        let volumes = list_at(pod_template(workload), "spec.volumes");
        names.extend(
            volumes.iter().filter_map(|it| find_text(it, "persistentVolumeClaim.claimName")).map(str::to_owned),
        );

        for template in list_at(workload, "spec.volumeClaimTemplates") {
            names.insert(format!("{}-{}-0", text_at(template, "metadata.name"), text_at(workload, "metadata.name")));
        }
    }

    let claims = names.into_iter().filter_map(|name| view.object(&Key::new(PERSISTENT_VOLUME_CLAIMS, namespace, name)));
    claims.map(|claim| &**claim).filter(|claim| !claim.meta.is_terminating()).collect()
}
