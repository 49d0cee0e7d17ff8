//! The steps of a rollout that stops old pods before they have a replacement.

use copepod_api::{
    Object,
    compose::pod_template,
    json::set_field,
    persistent_volumes::{WRITER_ANNOTATION, WrittenVolume},
    projects::ObjectOwner,
    resource::PODS,
};
use copepod_releases::replacements::{exclusive_volume, is_unwritten, overlaps_its_only_pod};
use copepod_store::{
    View,
    writers::{is_shared, stop_first_claims, written_claims},
};
use serde_json::{Value, json};

use super::{
    DeploymentRollout,
    revision::{FAILURE, PREFETCHED_ON},
};
use crate::{pods, workloads::rollout_hold::RolloutHold};

impl DeploymentRollout<'_> {
    /// Returns the old sets whose pods have to exit before a new pod is created.
    ///
    /// With `Recreate`, these are all. Otherwise they are those that write to one of the `stop_first_claims`. Other
    /// volumes count only with one replica: if it was not the user who replaced the template, or if `copepod apply` has
    /// applied the Deployment and it writes to a `hostPath` or `nfs` volume.
    pub fn sets_to_stop(&self, view: &View) -> Vec<usize> {
        if self.is_recreate() {
            return self.old().collect();
        }

        let deployment = self.deployment.object();
        // If a server of 0.5.0 has started a new pod beside the old one, stopping that prevents nothing, and it may be the
        // only one that works. A marked pod waits for the old one to stop.
        let has_new_pod = self.new.map(|new| &self.sets[new]).is_some_and(|set| {
            set.replicas > 0 && set.live.as_ref().is_none_or(|live| !has_marked_pod(view, live.object()))
        });
        let claims = if has_new_pod { Vec::new() } else { stop_first_claims(view, deployment) };

        let protects_paths =
            !has_new_pod && ObjectOwner::of(deployment).is_some() && overlaps_its_only_pod(deployment.value());

        let must_stop = |index: &usize| {
            let set = &self.sets[*index];
            let Some(live) = set.live.as_ref().map(|live| live.object()) else { return false };
            if set.replicas == 0 && !has_living_pod(view, live) {
                return false;
            }

            written_claims(pod_template(live.value())).iter().any(|claim| claims.contains(claim))
                || protects_paths && shares_written_path(live.value(), deployment.value())
                || overlaps_its_only_pod(deployment.value())
                    && has_exclusive_volume(view, live)
                    && (set.annotations.contains_key(FAILURE) || is_unwritten(live.value(), deployment.value()))
        };
        self.old().filter(must_stop).collect()
    }

    /// Returns what has to happen before working pods may be stopped. A rolling update with an available new pod has
    /// shown that its pods can start.
    pub fn hold(&self, view: &View) -> RolloutHold {
        let is_unproven = self.new_set().is_none_or(|set| set.available() == 0);
        let sets =
            if self.sizes.max_unavailable > 0 && is_unproven { self.old().collect() } else { self.sets_to_stop(view) };

        let sets: Vec<_> = sets.into_iter().map(|index| &self.sets[index]).filter(|set| set.replicas > 0).collect();
        if sets.is_empty() || self.sizes.replicas == 0 {
            return RolloutHold::default();
        }

        let owned = sets.iter().filter_map(|set| set.live.as_ref()).flat_map(|live| view.dependents(live.uid()));
        RolloutHold::of(view, self.deployment.object(), owned.filter(|object| object.key.resource == PODS))
    }

    /// Records on the set of a single new pod which node gets its images, until that pod is available.
    pub fn note_prefetch(&mut self, hold: &RolloutHold) {
        let Some(new) = self.new else { return };
        let set = &mut self.sets[new];
        if set.available() > 0 || self.sizes.replicas != 1 {
            set.annotations.remove(PREFETCHED_ON);
        } else if let [node] = hold.nodes.as_slice() {
            set.annotations.insert(PREFETCHED_ON.to_owned(), node.clone());
        }
    }

    /// Scales these sets to zero. Returns whether any of their pods is left.
    pub fn stop_sets(&mut self, view: &View, sets: &[usize]) -> bool {
        self.annotate_revision();

        let mut is_stopping = false;
        for index in sets {
            let set = &self.sets[*index];
            is_stopping |= set.replicas > 0 || set.live.as_ref().is_some_and(|it| has_living_pod(view, it.object()));
            self.resize(*index, 0);
        }
        is_stopping
    }
}

/// Makes a new pod prefer the node that has downloaded its images.
pub fn prefer_prefetching_node(set: &Object, pod: &mut Value) {
    const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";
    let Some(node) = set.meta.annotations.get(PREFETCHED_ON) else { return };

    let mut terms = pod["spec"]["affinity"]["nodeAffinity"][PREFERRED].as_array().cloned().unwrap_or_default();
    let requirement = copepod_api::pod::node_affinity::node_name_requirement(node);
    terms.push(json!({"weight": 100, "preference": {"matchFields": [requirement]}}));
    set_field(pod, ["spec", "affinity", "nodeAffinity", PREFERRED], terms.into());
}

fn has_exclusive_volume(view: &View, set: &Object) -> bool {
    let template = pod_template(set.value());
    let is_declared = |volume: &WrittenVolume| matches!(volume, WrittenVolume::Claim(claim) if is_shared(view, set.key.namespace(), claim));
    exclusive_volume(template, WrittenVolume::of(template).iter().all(is_declared)).is_some()
}

/// Returns whether the pods of two workloads write to the same `hostPath` or `nfs` volume.
fn shares_written_path(old: &Value, new: &Value) -> bool {
    let written = WrittenVolume::of(pod_template(new));
    WrittenVolume::of(pod_template(old)).iter().any(|it| !matches!(it, WrittenVolume::Claim(_)) && written.contains(it))
}

fn has_living_pod(view: &View, set: &Object) -> bool {
    view.dependents(&set.meta.uid).any(|object| object.key.resource == PODS && !pods::has_ended(object))
}

fn has_marked_pod(view: &View, set: &Object) -> bool {
    view.dependents(&set.meta.uid).any(|object| object.meta.annotations.contains_key(WRITER_ANNOTATION))
}
