//! Pods that get no traffic while a service has better ones.
//!
//! A pod of a Deployment with automatic rollback waits for its minimum uptime, so that a release that exits at once costs
//! no request. If the pod is warm (`warm_up.rs`), it is enough that one pod of its ReplicaSet has lasted, because
//! the rollout then removes old pods for it.
//!
//! The name of a Compose service leads to pods that are not healthy, or young and not yet warm, only while there are no
//! others.

use std::{cell::OnceCell, collections::BTreeMap};

use copepod_api::{
    Meta, Object, Timestamp, TypedObject,
    compose::PROJECT_LABEL,
    k8s_openapi::api::{apps::v1::ReplicaSet, core::v1::PodTemplateSpec, discovery::v1::Endpoint},
    rollouts::{self, AUTO_ROLLBACK},
};
use copepod_store::View;

use crate::{pods, warm_up::WarmUp};

pub struct EndpointProbation<'a> {
    view: &'a View,
    now: Timestamp,
    is_of_compose: bool,
    /// By the name of the ReplicaSet.
    sets: BTreeMap<&'a str, SetProbation>,
    /// By uid, each with the ReplicaSet that can end its probation early.
    doubtful: BTreeMap<&'a str, Option<&'a str>>,
    has_better: bool,
    pub next_change: Option<Timestamp>,
}

#[derive(Default)]
struct SetProbation {
    set: Option<TypedObject<ReplicaSet>>,
    is_guarded: bool,
    /// Only needed while the set has young pods.
    warm_up: OnceCell<WarmUp>,
    has_lasting_pod: bool,
}

impl<'a> EndpointProbation<'a> {
    pub fn new(view: &'a View, service: &Meta, now: Timestamp) -> EndpointProbation<'a> {
        let is_of_compose = service.labels.contains_key(PROJECT_LABEL);
        let (sets, doubtful) = Default::default();
        EndpointProbation { view, now, is_of_compose, sets, doubtful, has_better: false, next_change: None }
    }

    pub fn add(&mut self, pod: &'a Object, endpoint: &Endpoint) {
        let conditions = endpoint.conditions.as_ref();
        let serves = conditions.is_some_and(|it| it.serving == Some(true) && it.terminating != Some(true));

        let owner = pod.meta.controller().filter(|owner| owner.kind == "ReplicaSet").map_or("", |owner| &*owner.name);
        let set = self.sets.entry(owner).or_insert_with(|| SetProbation::of(self.view, pod.key.namespace(), owner));
        let due = pods::uptime_due(pod, set.template().map_or(0, rollouts::min_uptime), self.now);
        let due = due.filter(|_| set.is_guarded || self.is_of_compose && set.is_warm(self.view, pod) == Some(false));
        set.has_lasting_pod |= serves && due.is_none();

        self.next_change = [self.next_change, due].into_iter().flatten().min();
        self.has_better |= serves && due.is_none();
        if due.is_some() || self.is_of_compose && !serves {
            let may_end_early = serves
                && pod.facts().restarts == 0
                && set.template().is_some_and(rollouts::is_proven_by_one_pod)
                && set.is_warm(self.view, pod) == Some(true);
            self.doubtful.insert(&pod.meta.uid, may_end_early.then_some(owner));
        }
    }

    /// `endpoints` are by the uid of their pod, and all were added.
    pub fn withhold(&self, endpoints: &mut BTreeMap<String, Endpoint>) {
        for (uid, set) in self.doubtful.iter().filter(|_| self.has_better) {
            if set.and_then(|name| self.sets.get(name)).is_some_and(|set| set.has_lasting_pod) {
                continue;
            }
            if let Some(conditions) = endpoints.get_mut(*uid).and_then(|endpoint| endpoint.conditions.as_mut()) {
                conditions.ready = Some(false);
            }
        }
    }
}

impl SetProbation {
    fn of(view: &View, namespace: &str, name: &str) -> SetProbation {
        let set = view.get::<ReplicaSet>(namespace, name);
        let is_guarded = set.as_ref().is_some_and(|set| set.meta().annotations.get(AUTO_ROLLBACK) == Some("true"));
        SetProbation { set, is_guarded, ..SetProbation::default() }
    }

    fn template(&self) -> Option<&PodTemplateSpec> {
        self.set.as_ref()?.spec.as_ref()?.template.as_ref()
    }

    fn is_warm(&self, view: &View, pod: &Object) -> Option<bool> {
        let (set, template) = self.set.as_ref().zip(self.template())?;
        self.warm_up.get_or_init(|| WarmUp::of(view, set.object(), template)).is_warm(pod)
    }
}
