//! Records a project's pins on its PVCs, which outlive its releases.
//!
//! `copepod delete` removes the releases and keeps the data. Without this record, the next apply would resolve each tag
//! again, and start a newer database on the old files.

use std::collections::BTreeSet;

use copepod_api::{
    Object,
    k8s_openapi::api::core::v1::Pod,
    persistent_volumes,
    pulled_images::{self, repository},
    releases::Release,
    resource::PERSISTENT_VOLUME_CLAIMS,
};
use copepod_store::View;
use serde_json::{Value, json};

use super::{TaggedContainer, present_pods};

/// Followed by the name of a project: the annotation of a PVC with that project's pins, separated by spaces.
const PREFIX: &str = "pins.copepod.io/";

/// Returns the PVCs of a live release that do not record its `running` images, each with the annotation that it needs.
pub fn outdated_claims<'a>(view: &'a View, live: &'a Release, running: &BTreeSet<String>) -> Vec<(&'a Object, Value)> {
    let namespace = &live.metadata.namespace;
    let running: BTreeSet<&str> = running.iter().map(String::as_str).filter(|it| is_pulled_pin(it)).collect();
    if running.is_empty() || view.count_in(&PERSISTENT_VOLUME_CLAIMS, Some(namespace)) == 0 {
        return Vec::new();
    }

    // The pin of a removed service stays until its repository is used again.
    let repositories: BTreeSet<_> = running.iter().map(|pin| repository(pin)).collect();
    let earlier = recorded(view, namespace, &live.spec.project).filter(|pin| !repositories.contains(&repository(pin)));
    let pins: BTreeSet<&str> = earlier.chain(running).collect();
    let pins = Vec::from_iter(pins).join(" ");

    // PVCs that are no longer mounted are updated too, so that all records agree.
    let mounted = mounted_claims(view, live);
    let annotation = format!("{PREFIX}{}", live.spec.project);
    let is_outdated = |claim: &&Object| match claim.meta.annotations.get(&annotation) {
        Some(recorded) => recorded != pins,
        None => mounted.contains(claim.key.name()),
    };
    claims(view, namespace).filter(is_outdated).map(|claim| (claim, json!({&annotation: pins}))).collect()
}

impl TaggedContainer {
    /// Returns the digest that a project last ran for this tag, if the container has no other.
    pub(crate) fn digest_on_claims(&self, view: &View, project: &str) -> Option<String> {
        // A workload that exists without a pin may already run a newer image.
        if view.object(&self.workload).is_some() {
            return None;
        }
        self.digest_among(recorded(view, self.workload.namespace(), project)).map(str::to_owned)
    }
}

fn claims<'a>(view: &'a View, namespace: &'a str) -> impl Iterator<Item = &'a Object> {
    view.objects(&PERSISTENT_VOLUME_CLAIMS, Some(namespace)).map(|it| &**it).filter(|it| !it.meta.is_terminating())
}

fn recorded<'a>(view: &'a View, namespace: &'a str, project: &str) -> impl Iterator<Item = &'a str> {
    let annotation = format!("{PREFIX}{project}");
    let record = claims(view, namespace).find_map(|claim| claim.meta.annotations.get(&annotation));
    record.into_iter().flat_map(str::split_whitespace).filter(|pin| is_pulled_pin(pin))
}

fn is_pulled_pin(reference: &str) -> bool {
    pulled_images::unpinned(reference).is_some()
}

fn mounted_claims(view: &View, live: &Release) -> BTreeSet<String> {
    let members = live.spec.objects.iter().filter(|member| !member.images.is_empty());
    let workloads = members.filter_map(|member| view.object(&member.key(&live.metadata.namespace)));

    // The pods of one workload have the same images, so one pod's PVCs are enough to keep its pins.
    let mut mounted = BTreeSet::new();
    for pod in workloads.filter_map(|workload| present_pods(view, workload).first()?.decoded::<Pod>().ok()) {
        mounted.extend(persistent_volumes::claims(&pod).map(|(_, claim, _)| claim));
    }
    mounted
}
