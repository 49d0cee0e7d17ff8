//! Finds the workloads that have no ready pod at some moment of a forecast.
//!
//! The rollout strategy alone does not tell that: replicas, volumes and the state of the old pods matter too. So this
//! observes what the controllers do on the fork.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    Key, Object,
    resource::{DAEMON_SETS, DEPLOYMENTS, PODS, REPLICA_SETS, STATEFUL_SETS},
};
use copepod_controllers::nodes::rebalancing::top_owner;
use copepod_store::{View, WatchEvent};

#[derive(Default)]
pub struct DowntimeObserver {
    interrupted: BTreeSet<Key>,
}

impl DowntimeObserver {
    /// Records the workloads that lose their last ready pod in one transaction.
    pub fn observe(&mut self, before: &View, after: &View, events: &[WatchEvent]) {
        let mut workloads = BTreeMap::new();
        for key in events.iter().map(|event| &event.object.key).filter(|key| key.resource == PODS) {
            if let Some(pod) = before.object(key).filter(|pod| is_serving(pod)) {
                let workload = top_owner(before, pod);
                workloads.insert(&workload.key, workload);
            }
        }

        for (key, workload) in workloads {
            let is_lasting = [DEPLOYMENTS, STATEFUL_SETS, DAEMON_SETS].contains(&key.resource);
            if is_lasting && !has_pod(after, workload, is_serving) {
                self.interrupted.insert(key.clone());
            }
        }
    }

    /// Returns the interrupted workloads, except those that did not serve at first, or that are stopped or deleted.
    pub fn finish(mut self, first: &View, last: &View) -> BTreeSet<Key> {
        self.interrupted.retain(|key| {
            first.object(key).is_some_and(|workload| has_pod(first, workload, is_serving))
                && last.object(key).is_some_and(|workload| has_pod(last, workload, |pod| !pod.meta.is_terminating()))
        });
        self.interrupted
    }
}

fn is_serving(pod: &Object) -> bool {
    pod.facts().is_ready && !pod.meta.is_terminating()
}

fn has_pod(view: &View, workload: &Object, matches: fn(&Object) -> bool) -> bool {
    let sets = view.dependents(&workload.meta.uid).filter(|set| set.key.resource == REPLICA_SETS);
    let mut owned = view.dependents(&workload.meta.uid).chain(sets.flat_map(|set| view.dependents(&set.meta.uid)));

    owned.any(|pod| pod.key.resource == PODS && matches(pod))
}
