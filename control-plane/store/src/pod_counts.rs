//! The number of pods of each ReplicaSet and ReplicationController, by their state.
//!
//! A controller looks at a set after each change of one of its pods. Mostly it needs to know how many pods there are,
//! how many are ready and how many are terminating. With thousands of pods in a set, counting them each time would take
//! much of a server's time. So the store updates the counts when a pod changes. They are small, because the pods of one
//! set are in few different states.

use std::sync::Arc;

use copepod_api::{Object, StringMap, Timestamp, resource::PODS};
use imbl::OrdMap;

/// The controllers that use counts. Others need to know their pods one by one, and those differ in their labels.
const COUNTED_CONTROLLERS: [&str; 2] = ["ReplicaSet", "ReplicationController"];

/// The facts about a pod that its controller counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ManagedPodState {
    /// All containers have finished for good.
    pub has_ended: bool,
    pub is_terminating: bool,
    pub is_ready: bool,
    /// Of a ready pod. In whole seconds, so pods that start together share a count.
    pub running_since: Option<Timestamp>,
    pub is_to_be_replaced: bool,
}

#[derive(Clone, Default)]
pub(crate) struct PodCountIndex(OrdMap<Arc<str>, CountsByState>);

type CountsByState = OrdMap<(StringMap, ManagedPodState), usize>;

impl PodCountIndex {
    pub fn change(&mut self, before: Option<&Object>, now: Option<&Object>) {
        let (before, now) = (before.and_then(counted), now.and_then(counted));
        if before == now {
            return;
        }
        if let Some((set, labels, state)) = now {
            *self.0.entry(set.into()).or_default().entry((labels.clone(), state)).or_default() += 1;
        }
        if let Some((set, labels, state)) = before {
            let (set, like) = (Arc::from(set), (labels.clone(), state));
            let Some(pod_counts) = self.0.get_mut(&set) else { return };
            match pod_counts.get_mut(&like) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(pod_counts.remove(&like)),
            }
            if pod_counts.is_empty() {
                self.0.remove(&set);
            }
        }
    }

    /// The pods that a set manages, by its uid: their labels and state, and the number of pods with these.
    pub fn of<'a>(&'a self, set: &str) -> impl Iterator<Item = (&'a StringMap, ManagedPodState, usize)> + use<'a> {
        let pod_counts = self.0.get(&Arc::from(set));
        pod_counts.into_iter().flatten().map(|((labels, state), count)| (labels, *state, *count))
    }
}

/// The controller of a pod and the facts to count; `None` for pods that are not counted.
fn counted(object: &Object) -> Option<(&str, &StringMap, ManagedPodState)> {
    let set = object.meta.controller().filter(|owner| COUNTED_CONTROLLERS.contains(&owner.kind.as_str()))?;
    let state = ManagedPodState {
        has_ended: object.facts().has_ended(),
        is_terminating: object.meta.is_terminating(),
        is_ready: object.facts().is_ready,
        running_since: object.facts().running_since.filter(|_| object.facts().is_ready),
        is_to_be_replaced: object.meta.is_to_be_replaced(),
    };
    (object.key.resource == PODS).then_some((&set.uid, &object.meta.labels, state))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use copepod_api::{EncodedObject, Key, Op, Precondition, Timestamp, Txn, object::metadata::REPLACE_ANNOTATION};
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;
    use crate::View;

    proptest! {
        #[test]
        fn what_is_counted_is_what_is_there(writes in prop::collection::vec((0..6_u8, 0..3_u8, 0..3_u8, 0..32_u8), 1..60)) {
            let mut view = View::default();
            for (name, set, label, state) in writes {
                let key = Key::new(PODS, "d", name.to_string());
                let is = |bit: u8| state & 1 << bit != 0;
                let kind = if set == 2 { "StatefulSet" } else { "ReplicaSet" };
                let mut pod = json!({
                    "metadata": {
                        "labels": {"a": label.to_string()},
                        "annotations": {REPLACE_ANNOTATION: is(0).to_string()},
                        "ownerReferences": [{"uid": set.to_string(), "kind": kind, "controller": true}],
                    },
                    "status": {
                        "phase": if is(1) { "Failed" } else { "Running" },
                        "conditions": [{"type": "Ready", "status": if is(2) { "True" } else { "False" }}],
                    },
                });
                if is(3) {
                    pod["metadata"]["deletionTimestamp"] = "2026-11-23T10:00:00Z".into();
                }
                let op = match is(4) {
                    true => Op::Delete { key, expect: Precondition::Any },
                    false => Op::Put { key, body: EncodedObject::encode(&pod), expect: Precondition::Any },
                };
                view = view.apply(&Txn { ops: vec![op] }, Timestamp::UNIX_EPOCH).unwrap().0;
            }
            let mut found: BTreeMap<_, usize> = BTreeMap::new();
            for pod in view.objects(&PODS, None) {
                if let Some((set, labels, state)) = counted(pod) {
                    *found.entry((set.to_owned(), labels.clone(), state)).or_default() += 1;
                }
            }
            let told = ["0", "1", "2"].map(|set| view.pod_counts(set).map(move |(labels, state, count)| ((set.to_owned(), labels.clone(), state), count)));
            prop_assert_eq!(told.into_iter().flatten().collect::<BTreeMap<_, _>>(), found);
            prop_assert!(view.pod_counts("2").next().is_none(), "nobody asks for these");
        }
    }
}
