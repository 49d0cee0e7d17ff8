//! A draft of the ReplicaSets of a Deployment, as they should be.

mod pod_faults;
mod rollback;
pub mod stop_first;
mod young_pods;

use std::{cmp::Reverse, collections::BTreeMap};

use copepod_api::{
    Key, Plan, Request, RequestAction, Timestamp, TypedObject, User,
    json::set_field,
    k8s_openapi::api::apps::v1::{Deployment, DeploymentSpec, ReplicaSet},
    resource,
};
use copepod_releases::pod_template;
use copepod_store::View;
use serde_json::{Value, json};

use self::young_pods::YoungPods;
use super::{
    revision,
    rolling_update::{self, RollingUpdateLimits},
};
use crate::{controller_refs, requests};

/// One set, as it is and as it should be.
pub struct ReplicaSetDraft {
    /// Absent for a set that this plan creates.
    pub live: Option<TypedObject<ReplicaSet>>,
    pub name: String,
    pub replicas: i32,
    pub annotations: BTreeMap<String, String>,
    min_ready_seconds: i32,
    young: YoungPods,
    /// The object to create, without replicas and annotations.
    draft: Value,
    doomed: bool,
}

pub struct DeploymentRollout<'a> {
    pub deployment: &'a TypedObject<Deployment>,
    pub spec: DeploymentSpec,
    pub sizes: RollingUpdateLimits,
    /// Oldest first.
    sets: Vec<ReplicaSetDraft>,
    /// The index in `sets` of the set that should have all pods: that of the current template, unless it has failed.
    new: Option<usize>,
    /// With automatic rollback: the set to go back to, and that of the current template if it has failed.
    fallback: Option<usize>,
    failed: Option<usize>,
    /// The revision number that the Deployment should have.
    revision: Option<String>,
    pub collisions: Option<i32>,
}

impl ReplicaSetDraft {
    fn read(live: &TypedObject<ReplicaSet>) -> ReplicaSetDraft {
        let spec = live.spec.as_ref();
        ReplicaSetDraft {
            name: live.key().name().to_owned(),
            replicas: spec.and_then(|spec| spec.replicas).unwrap_or(1).max(0),
            annotations: live.meta().annotations.to_map(),
            min_ready_seconds: spec.and_then(|spec| spec.min_ready_seconds).unwrap_or(0),
            young: YoungPods::default(),
            live: Some(live.clone()),
            draft: Value::Null,
            doomed: false,
        }
    }

    /// Whether its template makes the same pods as this one, whatever either of them leaves out.
    fn makes_pods_of(&self, template: &Value) -> bool {
        let Some(live) = &self.live else { return false };
        let mut own = live.object().uncached().value()["spec"]["template"].clone();
        if let Some(labels) = own.pointer_mut("/metadata/labels").and_then(Value::as_object_mut) {
            labels.remove(revision::TEMPLATE_HASH);
        }
        pod_template::is_equivalent(&own, template)
    }

    /// How many pods it has, by its status.
    pub fn actual(&self) -> i32 {
        self.status().map_or(0, |status| status.replicas).max(0)
    }

    pub fn ready(&self) -> i32 {
        self.status().and_then(|status| status.ready_replicas).unwrap_or(0).max(0)
    }

    pub fn available(&self) -> i32 {
        self.status().and_then(|status| status.available_replicas).unwrap_or(0).max(0)
    }

    pub fn terminating(&self) -> i32 {
        self.status().and_then(|status| status.terminating_replicas).unwrap_or(0).max(0)
    }

    fn status(&self) -> Option<&copepod_api::k8s_openapi::api::apps::v1::ReplicaSetStatus> {
        self.live.as_ref().and_then(|live| live.status.as_ref())
    }

    /// How many available pods it will still have at its drafted size, which may be smaller already.
    fn lasting(&self) -> i32 {
        self.available().min(self.replicas)
    }

    /// How many of its pods can take the place of others: the available ones, and the young ones of a proven template.
    pub fn reliable(&self) -> i32 {
        if self.young.is_proven { self.available().max(self.young.n_steady) } else { self.available() }
    }

    /// The same at its drafted size.
    fn lasting_reliable(&self) -> i32 {
        self.reliable().min(self.replicas)
    }

    /// How many of its pods serve requests, available or not yet. When a clock is set back, ready pods wait for their
    /// `minReadySeconds` once more, and must not count as broken.
    fn serving(&self) -> i32 {
        self.ready().max(self.available()).min(self.replicas)
    }

    fn created(&self) -> Timestamp {
        self.live.as_ref().and_then(|live| live.meta().creation_timestamp).unwrap_or(Timestamp::MAX)
    }

    fn annotated_number(&self, annotation: &str) -> Option<i32> {
        self.annotations.get(annotation).and_then(|number| number.parse().ok())
    }
}

impl<'a> DeploymentRollout<'a> {
    pub fn read(
        view: &View,
        deployment: &'a TypedObject<Deployment>,
        own: &[TypedObject<ReplicaSet>],
    ) -> DeploymentRollout<'a> {
        let spec = deployment.spec.clone().unwrap_or_default();
        let read = |set| ReplicaSetDraft { young: YoungPods::of(view, set), ..ReplicaSetDraft::read(set) };
        let mut sets: Vec<ReplicaSetDraft> = own.iter().map(read).collect();
        sets.sort_by_cached_key(|set| (set.created(), set.name.clone()));
        let new = sets.iter().position(|set| {
            let template =
                set.live.as_ref().and_then(|live| live.spec.as_ref()).and_then(|spec| spec.template.as_ref());
            template.is_some_and(|template| revision::is_same_template(template, &spec.template))
        });
        // Most templates are equal as they are; only the others need a closer comparison.
        let template = || &deployment.object().value()["spec"]["template"];
        let new = new.or_else(|| sets.iter().position(|set| set.makes_pods_of(template())));
        DeploymentRollout {
            deployment,
            sizes: RollingUpdateLimits::of(&spec),
            spec,
            sets,
            new,
            fallback: None,
            failed: None,
            revision: None,
            collisions: deployment.status.as_ref().and_then(|status| status.collision_count),
        }
    }

    /// The set of the current template.
    pub fn new_set(&self) -> Option<&ReplicaSetDraft> {
        self.failed.or(self.new).map(|new| &self.sets[new])
    }

    /// The set of the current template has failed, and the last good one runs instead.
    pub fn is_rolled_back(&self) -> bool {
        self.failed.is_some()
    }

    pub fn sets(&self) -> &[ReplicaSetDraft] {
        &self.sets
    }

    pub fn created_new_set(&self) -> bool {
        self.new_set().is_some_and(|set| set.live.is_none())
    }

    pub fn is_paused(&self) -> bool {
        self.spec.paused == Some(true)
    }

    pub fn is_recreate(&self) -> bool {
        rolling_update::is_recreate(&self.spec)
    }

    /// `spec.replicas` has changed since the sets were sized.
    pub fn was_resized(&self) -> bool {
        self.sets.iter().filter(|set| set.replicas > 0).any(|set| {
            set.annotated_number(revision::DESIRED_REPLICAS).is_some_and(|desired| desired != self.sizes.replicas)
        })
    }

    /// The rollout is complete: every pod is new and available.
    pub fn is_complete(&self) -> bool {
        let observed = self.deployment.status.as_ref().and_then(|status| status.observed_generation).unwrap_or(0);
        self.new_set().map_or(0, ReplicaSetDraft::actual) == self.sizes.replicas
            && self.sum(ReplicaSetDraft::actual) == self.sizes.replicas
            && self.sum(ReplicaSetDraft::available) == self.sizes.replicas
            && observed >= self.deployment.meta().generation
    }

    fn old(&self) -> impl Iterator<Item = usize> + use<> {
        let new = self.new;
        (0..self.sets.len()).filter(move |index| Some(*index) != new)
    }

    /// The sum of a count of all sets. Each count may be as large as its type allows.
    pub fn sum(&self, count: fn(&ReplicaSetDraft) -> i32) -> i32 {
        self.sets.iter().map(count).fold(0, i32::saturating_add)
    }

    fn total(&self) -> i32 {
        self.sum(|set| set.replicas)
    }

    /// Gives the set of the current template its number, if there is such a set.
    pub fn annotate_revision(&mut self) {
        let (Some(new), None) = (self.new, self.failed) else { return };
        let newest_old = self.old().map(|old| revision::number(&self.sets[old].annotations)).max().unwrap_or(0);
        revision::annotate(
            &mut self.sets[new].annotations,
            &self.deployment.meta().annotations,
            newest_old.saturating_add(1),
        );
        self.sets[new].min_ready_seconds = self.spec.min_ready_seconds.unwrap_or(0);
        self.revision = self.sets[new].annotations.get(revision::REVISION).cloned();
    }

    /// Drafts the set of the current template if there is none.
    pub fn ensure_new_set(&mut self, view: &View) {
        if self.new.is_none() {
            let set = self.draft_new_set(view);
            self.sets.push(set);
            self.new = Some(self.sets.len() - 1);
            let new = self.sets.len() - 1;
            self.annotate_size(new);
        }
        self.annotate_revision();
    }

    fn draft_new_set(&mut self, view: &View) -> ReplicaSetDraft {
        let namespace = self.deployment.key().namespace();
        let spec = &self.deployment.object().value()["spec"];
        let mut template = spec["template"].clone();
        // If a set with another template has the name, that is a collision; the number of collisions goes into the
        // name.
        let (hash, name) = loop {
            let hash = revision::template_hash(&template, self.collisions.unwrap_or(0));
            let name = copepod_api::validation::names::with_suffix(self.deployment.key().name(), &format!("-{hash}"));
            if view.object(&Key::new(resource::REPLICA_SETS, namespace, name.as_str())).is_none() {
                break (hash, name);
            }
            self.collisions = Some(self.collisions.unwrap_or(0).wrapping_add(1));
        };
        set_field(&mut template, ["metadata", "labels", revision::TEMPLATE_HASH], json!(hash));
        let mut selector = spec["selector"].clone();
        set_field(&mut selector, ["matchLabels", revision::TEMPLATE_HASH], json!(hash));
        let draft = json!({
            "apiVersion": "apps/v1", "kind": "ReplicaSet",
            "metadata": {
                "name": name, "namespace": namespace, "labels": template["metadata"]["labels"],
                "ownerReferences": [controller_refs::controller_ref(self.deployment)],
            },
            "spec": {"selector": selector, "template": template},
        });
        ReplicaSetDraft {
            live: None,
            name,
            replicas: 0,
            annotations: BTreeMap::new(),
            min_ready_seconds: 0,
            young: YoungPods::default(),
            draft,
            doomed: false,
        }
    }

    /// Records on a set for which size of the Deployment it was sized.
    fn annotate_size(&mut self, index: usize) {
        let annotations = &mut self.sets[index].annotations;
        annotations.insert(revision::DESIRED_REPLICAS.to_owned(), self.sizes.replicas.to_string());
        annotations.insert(revision::MAX_REPLICAS.to_owned(), self.sizes.max_replicas().to_string());
    }

    fn resize(&mut self, index: usize, replicas: i32) {
        if self.sets[index].replicas != replicas {
            self.sets[index].replicas = replicas;
            self.annotate_size(index);
        }
    }

    /// Creates as many new pods as there is room for.
    pub fn scale_up_new_set(&mut self) {
        let Some(new) = self.new else { return };
        let present = self.sets[new].replicas;
        let room = if self.is_recreate() { i32::MAX } else { self.sizes.max_replicas() - self.total() };
        let wanted = self.sizes.replicas;
        if present > wanted {
            self.resize(new, wanted);
        } else if room > 0 {
            self.resize(new, present + room.min(wanted - present));
        }
    }

    /// Removes as many old pods as the reliable new ones allow; those that do not serve go first.
    pub fn scale_down_old_sets(&mut self) {
        let Some(new) = self.new else { return };
        let new_unavailable = self.sets[new].replicas - self.sets[new].lasting_reliable();
        let mut spare = self.total() - self.sizes.min_available() - new_unavailable;
        for old in self.old() {
            let unhealthy = self.sets[old].replicas - self.sets[old].serving();
            let gone = unhealthy.min(spare).max(0);
            self.resize(old, self.sets[old].replicas - gone);
            spare -= gone;
        }
        if spare <= 0 {
            return;
        }
        let available = self.sum(ReplicaSetDraft::lasting_reliable);
        let mut spare = (available - self.sizes.min_available()).min(spare);
        for old in self.old() {
            let gone = self.sets[old].replicas.min(spare).max(0);
            self.resize(old, self.sets[old].replicas - gone);
            spare -= gone;
        }
    }

    /// Gives every set its share of a change of `spec.replicas`. Called after such a change, and while the Deployment
    /// is paused.
    pub fn scale_proportionally(&mut self) {
        let active: Vec<usize> = (0..self.sets.len()).filter(|set| self.sets[*set].replicas > 0).collect();
        let only = match active.as_slice() {
            [] => self.new.or(self.sets.len().checked_sub(1)),
            [only] => Some(*only),
            _ => None,
        };
        if let Some(only) = only {
            self.resize(only, self.sizes.replicas);
            self.annotate_size(only);
        } else if self.is_saturated() {
            for old in self.old() {
                self.resize(old, 0);
            }
        } else if !self.is_recreate() {
            self.share_out(active);
        }
    }

    fn is_saturated(&self) -> bool {
        self.new.map(|new| &self.sets[new]).is_some_and(|new| {
            new.replicas == self.sizes.replicas
                && new.annotated_number(revision::DESIRED_REPLICAS) == Some(self.sizes.replicas)
                && new.available() == self.sizes.replicas
        })
    }

    fn share_out(&mut self, mut active: Vec<usize>) {
        let allowed = if self.sizes.replicas > 0 { self.sizes.max_replicas() } else { 0 };
        let change = allowed - self.total();
        // The largest set comes first: it gets the remainder of rounding. Of equal sets, the newest grows first and the
        // oldest shrinks first.
        active.sort_by_key(|set| {
            let age = if change > 0 { Reverse(*set as i64) } else { Reverse(-(*set as i64)) };
            (Reverse(self.sets[*set].replicas), age)
        });
        let mut done = 0;
        let mut drafted = Vec::new();
        for set in active {
            let share = if change == 0 { 0 } else { self.share(set, change - done) };
            done += share;
            drafted.push((set, self.sets[set].replicas + share));
        }
        if let Some((_, first)) = drafted.first_mut() {
            *first = first.saturating_add(change - done).max(0);
        }
        for (set, replicas) in drafted {
            self.resize(set, replicas);
            self.annotate_size(set);
        }
    }

    /// The share of a set in a change, by its part of all pods; never more than what is `left` of the change.
    fn share(&self, set: usize, left: i32) -> i32 {
        let set = &self.sets[set];
        if left == 0 || set.replicas == 0 {
            return 0;
        }
        let share = if self.sizes.replicas == 0 {
            -set.replicas
        } else {
            let status = self.deployment.status.as_ref().and_then(|status| status.replicas);
            let before = set.annotated_number(revision::MAX_REPLICAS).filter(|max| *max > 0).or(status).unwrap_or(0);
            if before <= 0 {
                return 0;
            }
            let scaled = i64::from(set.replicas) * i64::from(self.sizes.max_replicas());
            let before = i64::from(before);
            // To the nearest whole pod.
            let scaled = (2 * scaled + before) / (2 * before);
            i32::try_from(scaled - i64::from(set.replicas)).unwrap_or(0)
        };
        if left > 0 { share.clamp(0, left) } else { share.clamp(left, 0) }
    }

    /// Deletes the oldest empty sets beyond `revisionHistoryLimit`.
    pub fn clean_up_old_sets(&mut self) {
        let limit = self.spec.revision_history_limit.unwrap_or(10).max(0);
        let mut old: Vec<usize> = self.old().collect();
        old.retain(|set| ![self.fallback, self.failed].contains(&Some(*set)));
        old.retain(|set| self.sets[*set].live.as_ref().is_some_and(|live| !live.meta().is_terminating()));
        old.sort_by_key(|set| (revision::number(&self.sets[*set].annotations), *set));
        let surplus = old.len().saturating_sub(usize::try_from(limit).unwrap_or(usize::MAX));
        for set in old.into_iter().take(surplus) {
            let set = &mut self.sets[set];
            let unsettled = set.live.as_ref().is_none_or(|live| {
                live.status.as_ref().and_then(|status| status.observed_generation).unwrap_or(0) < live.meta().generation
            });
            set.doomed = set.replicas == 0 && set.actual() == 0 && !unsettled;
        }
    }

    /// Adds the requests that bring the sets to the draft.
    pub fn write(&self, plan: &mut Plan, view: &View, user: &User, now: Timestamp) {
        for set in &self.sets {
            let before = set.live.as_ref().map_or(0, |live| ReplicaSetDraft::read(live).replicas);
            match &set.live {
                None => {
                    let mut object = set.draft.clone();
                    set_field(&mut object, ["metadata", "annotations"], json!(set.annotations));
                    set_field(&mut object, ["spec", "replicas"], json!(set.replicas));
                    set_field(&mut object, ["spec", "minReadySeconds"], json!(set.min_ready_seconds));
                    let namespace = self.deployment.key().namespace();
                    let create = RequestAction::Create { object };
                    plan.push(Request::of::<ReplicaSet>(user, namespace, &set.name, "", create));
                }
                Some(live) if set.doomed => {
                    plan.push(requests::delete_unchanged(user, live.object()));
                    continue;
                }
                Some(live) => {
                    if let Some(patch) = replica_set_patch(&ReplicaSetDraft::read(live), set) {
                        plan.push(requests::patch(user, live.object(), patch));
                    }
                }
            }
            if set.replicas != before {
                let how = if set.replicas > before { "up" } else { "down" };
                let message = format!("Scaled {how} replica set {} from {before} to {}", set.name, set.replicas);
                plan.because(message.clone());
                let news = requests::ControllerEvent { kind: "Normal", reason: "ScalingReplicaSet", message };
                requests::record_event(plan, view, user, self.deployment.object(), news, now);
            }
        }
        let known = self.deployment.meta().annotations.get(revision::REVISION);
        if let Some(revision) = self.revision.as_ref().filter(|revision| Some(revision.as_str()) != known) {
            let annotation = json!({"metadata": {"annotations": {revision::REVISION: revision}}});
            plan.push(requests::patch(user, self.deployment.object(), annotation));
        }
    }
}

/// What has to change about a set, as a merge patch.
fn replica_set_patch(is: &ReplicaSetDraft, should: &ReplicaSetDraft) -> Option<Value> {
    let mut patch = json!({});
    if is.replicas != should.replicas {
        set_field(&mut patch, ["spec", "replicas"], json!(should.replicas));
    }
    if is.min_ready_seconds != should.min_ready_seconds {
        set_field(&mut patch, ["spec", "minReadySeconds"], json!(should.min_ready_seconds));
    }
    for (key, value) in &should.annotations {
        if is.annotations.get(key) != Some(value) {
            set_field(&mut patch, ["metadata", "annotations", key], json!(value));
        }
    }
    for key in is.annotations.keys().filter(|key| !should.annotations.contains_key(*key)) {
        set_field(&mut patch, ["metadata", "annotations", key], Value::Null);
    }
    (patch != json!({})).then_some(patch)
}
