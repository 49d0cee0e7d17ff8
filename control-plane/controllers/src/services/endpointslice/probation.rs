//! Pods that get no traffic while a service has better ones.
//!
//! A pod of a Deployment with automatic rollback waits for its minimum uptime, so that a release that exits at once costs
//! no request. The name of a Compose service leads to pods that are not healthy only while there are no others.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    Meta, Object, Timestamp,
    compose::PROJECT_LABEL,
    k8s_openapi::api::{apps::v1::ReplicaSet, discovery::v1::Endpoint},
    rollouts::{self, AUTO_ROLLBACK},
};
use copepod_store::View;

use crate::pods;

pub struct EndpointProbation<'a> {
    view: &'a View,
    now: Timestamp,
    is_of_compose: bool,
    /// By the name of the ReplicaSet.
    min_uptimes: BTreeMap<&'a str, u32>,
    /// By uid.
    doubtful: BTreeSet<&'a str>,
    has_better: bool,
    pub next_change: Option<Timestamp>,
}

impl<'a> EndpointProbation<'a> {
    pub fn new(view: &'a View, service: &Meta, now: Timestamp) -> EndpointProbation<'a> {
        let (is_of_compose, (min_uptimes, doubtful)) = (service.labels.contains_key(PROJECT_LABEL), Default::default());
        EndpointProbation { view, now, is_of_compose, min_uptimes, doubtful, has_better: false, next_change: None }
    }

    pub fn add(&mut self, pod: &'a Object, endpoint: &Endpoint) {
        let conditions = endpoint.conditions.as_ref();
        let serves = conditions.is_some_and(|it| it.serving == Some(true) && it.terminating != Some(true));
        let due = pods::uptime_due(pod, self.min_uptime(pod), self.now);
        self.next_change = [self.next_change, due].into_iter().flatten().min();
        self.has_better |= serves && due.is_none();
        if due.is_some() || self.is_of_compose && !serves {
            self.doubtful.insert(&pod.meta.uid);
        }
    }

    fn min_uptime(&mut self, pod: &'a Object) -> u32 {
        let Some(owner) = pod.meta.controller().filter(|owner| owner.kind == "ReplicaSet") else { return 0 };
        *self.min_uptimes.entry(&owner.name).or_insert_with(|| {
            let set = self.view.get::<ReplicaSet>(pod.key.namespace(), &owner.name);
            let set = set.filter(|set| set.meta().annotations.get(AUTO_ROLLBACK) == Some("true"));
            set.and_then(|set| set.spec.as_ref()?.template.as_ref().map(rollouts::min_uptime)).unwrap_or(0)
        })
    }

    /// `endpoints` are by the uid of their pod, and all were added.
    pub fn withhold(&self, endpoints: &mut BTreeMap<String, Endpoint>) {
        for uid in self.doubtful.iter().filter(|_| self.has_better) {
            if let Some(conditions) = endpoints.get_mut(*uid).and_then(|endpoint| endpoint.conditions.as_mut()) {
                conditions.ready = Some(false);
            }
        }
    }
}
