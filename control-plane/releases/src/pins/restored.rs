//! Pins a rollback to the digests that its target ran under bare tags.
//!
//! These digests were only observed, so nothing may have kept their images. The API server looks up those that no node
//! lists in their registries, and drafts the rollback again without the ones that are gone.

use std::collections::BTreeMap;

use copepod_api::{
    compose::pod_template,
    json::{at, set_field},
    pulled_images,
    releases::{Release, ReleaseHistory},
};
use copepod_store::View;
use serde_json::Value;

use super::{TagPolicy, TaggedContainer, late, recorded_digest, tagged_members};
use crate::steps::Member;

/// A digest that a release ran under a bare tag, and that no node lists.
#[derive(Clone)]
pub struct UnlistedDigest {
    pub release: u64,
    /// The complete name of the tag.
    pub image: String,
    pub digest: String,
    /// The pod specs whose pull policy lets them get it from the registry.
    pub pod_specs: Vec<Value>,
}

/// Pins the members where their manifests have only tags. Returns the digests that only a registry can still have.
pub(crate) fn restore(
    view: &View,
    history: &ReleaseHistory,
    target: &Release,
    gone: &[UnlistedDigest],
    members: &mut [Member],
) -> Vec<UnlistedDigest> {
    let all = tagged_members(view, &target.metadata.namespace, members);

    let mut unlisted = BTreeMap::new();
    for (member, containers) in members.iter_mut().zip(&all) {
        for container in containers {
            let Some(digest) = recorded_digest(view, target, &container.complete_name) else { continue };
            if gone.iter().any(|it| it.image == container.complete_name) {
                use_current_image(view, history, container, digest, member);
                continue;
            }

            container.pin(view, digest, member);
            if late::may_be_stored(view, digest) {
                continue;
            }

            let entry = unlisted.entry(&container.complete_name).or_insert_with(|| UnlistedDigest {
                release: target.spec.number,
                image: container.complete_name.clone(),
                digest: digest.to_owned(),
                pod_specs: Vec::new(),
            });
            if container.policy != TagPolicy::Never {
                entry.pod_specs.push(at(pod_template(&member.1), "spec").clone());
            }
        }
    }
    unlisted.into_values().collect()
}

fn use_current_image(
    view: &View,
    history: &ReleaseHistory,
    container: &TaggedContainer,
    gone: &str,
    member: &mut Member,
) {
    if let Some(current) = container.kept_digest(view, history).filter(|current| current != gone) {
        container.pin(view, &current, member);
        return;
    }

    // A late pin outlives its tag, and would apply to the bare tag again.
    let annotation = pulled_images::late_pin_key(&container.name);
    if view.object(&container.workload).is_some_and(|workload| workload.meta.annotations.contains_key(&annotation)) {
        set_field(&mut member.1, ["metadata", "annotations", &annotation], "".into());
    }
}
