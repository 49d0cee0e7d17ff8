//! Records the pins of a project's workloads on the PVCs that the project mounts, because those outlive its releases.
//!
//! `copepod delete` removes the releases and keeps the data. Without this record, the next apply would resolve each tag
//! again, and start a newer database on the old files.
//!
//! An entry belongs to a workload and not to a project. Projects may share a PVC, and a directory outside Git becomes
//! another project if it is moved.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    Key, Object,
    compose::{SERVICE_LABEL, pod_template},
    images::containers,
    json::{find_text, list_at, text_at},
    pulled_images::{self, is_pin_of, late_pin_key},
    releases::Release,
    resource::{JOBS, PERSISTENT_VOLUME_CLAIMS},
    template_pins::running_image,
};
use copepod_store::{View, previews::parent_claim};
use serde_json::{Value, json};

use super::{TaggedContainer, stored_container};

/// The annotation of a PVC with entries of the form `WORKLOAD=PIN`, separated by spaces.
const RECORD: &str = "copepod.io/image-pins";

/// How many entries a PVC keeps of workloads that no longer run with a pin in its projects.
const EARLIER_ENTRIES_MAX: usize = 200;

/// The name of a workload, and one of its pins.
type Entry<'a> = (&'a str, String);

/// The records on the PVCs that some workloads mount.
pub(crate) struct RecordedPins<'a> {
    claims: Vec<&'a Object>,
}

impl<'a> RecordedPins<'a> {
    pub fn of<'m>(view: &'a View, namespace: &str, workloads: impl IntoIterator<Item = &'m Value>) -> RecordedPins<'a> {
        let workloads = Vec::from_iter(workloads);
        let mut claims = mounted_claims(view, namespace, workloads.iter().copied());

        // A preview opens a copy of its parent's data, so it needs the versions that have written it.
        let mounted = workloads.into_iter().flat_map(names);
        claims.extend(mounted.filter_map(|name| parent_claim(view, namespace, &name)).map(|claim| &**claim));
        RecordedPins { claims }
    }

    /// Returns the digest that a container's workload last ran for its tag or, if it has no entry for that tag, the
    /// first digest that its own PVCs record for it.
    pub fn digest_of(&self, view: &View, container: &TaggedContainer) -> Option<String> {
        // A container that has this tag without a pin may already run a newer image.
        let stored = view.object(&container.workload).and_then(|workload| stored_container(workload, &container.name));
        if stored.is_some_and(|stored| text_at(stored, "image") == container.image) {
            return None;
        }

        // The workload's own PVCs come first, because the others may not have been mounted during its last update.
        let own = self.claims.iter().filter(|claim| container.claims.contains(claim.key.name()));
        let name = entry_name(&container.workload, &container.service);
        let all = own.clone().chain(&self.claims).flat_map(|claim| entries(claim));
        let named = all.filter(|(workload, _)| Some(*workload) == name);

        // A workload that was renamed has no entry, but may mount the same PVCs.
        let candidates = named.chain(own.flat_map(|claim| entries(claim)));
        container.digest_among(candidates.map(|(_, pin)| pin)).map(str::to_owned)
    }
}

/// Returns the PVCs whose records differ from what these releases run, each with the annotation that it needs.
pub fn outdated_claims<'a>(view: &'a View, live: &[&Release]) -> Vec<(&'a Object, Value)> {
    let mut wanted: BTreeMap<&Key, (&Object, BTreeSet<Entry<'_>>)> = BTreeMap::new();
    for Release { metadata, spec, .. } in live {
        let members = spec.objects.iter().filter(|member| !member.images.is_empty());
        let workloads: Vec<_> = members.filter_map(|member| view.object(&member.key(&metadata.namespace))).collect();

        for claim in mounted_claims(view, &metadata.namespace, workloads.iter().map(|workload| workload.value())) {
            let (_, running) = wanted.entry(&claim.key).or_insert((claim, BTreeSet::new()));
            running.extend(workloads.iter().flat_map(|workload| running_entries(workload)));
        }
    }

    let mut outdated = Vec::new();
    for (claim, mut record) in wanted.into_values() {
        let running: BTreeSet<&str> = record.iter().map(|(name, _)| *name).collect();
        let earlier = entries(claim).filter(|(name, _)| !running.contains(name)).take(EARLIER_ENTRIES_MAX);
        record.extend(earlier.map(|(name, pin)| (name, pin.to_owned())));

        let record = Vec::from_iter(record.iter().map(|(name, pin)| format!("{name}={pin}"))).join(" ");
        if claim.meta.annotations.get(RECORD).unwrap_or_default() != record {
            outdated.push((claim, json!({RECORD: record})));
        }
    }
    outdated
}

/// Returns the names of the PVCs that a workload mounts. Of a StatefulSet, those of its first pod are enough.
pub(super) fn names(workload: &Value) -> BTreeSet<String> {
    let volumes = list_at(pod_template(workload), "spec.volumes");
    let mounted = volumes.iter().filter_map(|volume| find_text(volume, "persistentVolumeClaim.claimName"));

    let own = list_at(workload, "spec.volumeClaimTemplates")
        .iter()
        .map(|template| format!("{}-{}-0", text_at(template, "metadata.name"), text_at(workload, "metadata.name")));
    mounted.map(str::to_owned).chain(own).collect()
}

fn entries(claim: &Object) -> impl Iterator<Item = (&str, &str)> {
    let record = claim.meta.annotations.get(RECORD).unwrap_or_default();
    record.split_whitespace().filter_map(|entry| entry.split_once('='))
}

/// Returns an entry for each pin and late pin of a workload's pulled images.
fn running_entries(workload: &Object) -> Vec<Entry<'_>> {
    let service = workload.meta.labels.get(SERVICE_LABEL).unwrap_or_default();
    let Some(name) = entry_name(&workload.key, service) else { return Vec::new() };

    let mut entries = Vec::new();
    for container in containers(workload.value()) {
        let image = running_image(pod_template(workload.value()), container);
        let late = workload.meta.annotations.get(&late_pin_key(text_at(container, "name")));
        let pin = late.filter(|pin| is_pin_of(pin, &image)).unwrap_or(&image);
        entries.extend(pulled_images::unpinned(pin).map(|_| (name, pin.to_owned())));
    }
    entries
}

/// Returns the name under which a workload is recorded. A service's Job uses the service's name, because its own
/// changes with each run. Other Jobs are not recorded.
fn entry_name<'a>(workload: &'a Key, service: &'a str) -> Option<&'a str> {
    if workload.resource != JOBS {
        return Some(workload.name());
    }
    (!service.is_empty()).then_some(service)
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

#[cfg(test)]
mod tests {
    use copepod_api::{
        EncodedObject, Revision, Timestamp,
        previews::PARENT_LABEL,
        resource::{DEPLOYMENTS, NAMESPACES},
    };

    use super::*;
    use crate::pins::tagged_containers;

    #[test]
    fn a_preview_runs_the_version_that_has_written_its_parents_data() {
        let digest = format!("sha256:{}", "6".repeat(64));
        let record = format!("db={}", pulled_images::pinned("postgres:latest", &digest).unwrap());
        let objects = [
            (Key::new(NAMESPACES, "", "staging-pr-1"), json!({"labels": {PARENT_LABEL: "staging"}})),
            (Key::new(PERSISTENT_VOLUME_CLAIMS, "staging", "data"), json!({"annotations": {RECORD: record}})),
        ];
        let objects = objects.map(|(key, metadata)| {
            Object::store(key, &EncodedObject::encode(&json!({"metadata": metadata})), Revision(1)).unwrap()
        });
        let view = View::restore(Revision(1), Timestamp::UNIX_EPOCH, objects);

        let pod = json!({
            "containers": [{"name": "db", "image": "postgres:latest"}],
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}],
        });
        let workload = json!({"kind": "Deployment", "metadata": {"name": "db"}, "spec": {"template": {"spec": pod}}});
        let recorded = |namespace: &str| {
            let containers = tagged_containers(&view, &Key::new(DEPLOYMENTS, namespace, "db"), &workload);
            RecordedPins::of(&view, namespace, [&workload]).digest_of(&view, &containers[0])
        };
        assert_eq!([recorded("staging-pr-1"), recorded("staging-other")], [Some(digest), None]);
    }
}
