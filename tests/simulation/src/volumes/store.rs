//! The cluster's state: transactions with preconditions on a real `View`, without Raft, admission or validation.

use std::collections::BTreeSet;

use copepod_api::{
    DeleteOptions, EncodedObject, Key, Object, Op, Patch, Precondition, Request, RequestAction, Resource, Status,
    Timestamp,
    json::{default, find_text, set_field},
    patch,
    resource::PODS,
    time::rfc3339,
};
use copepod_store::View;
use serde_json::{Value, json};

#[derive(Default)]
pub struct SimVolumeStore {
    pub view: View,
    pub now: Timestamp,
    /// The resources whose watchers have yet to be woken.
    pub changed: BTreeSet<Resource>,
    /// Until then, a disruption budget refuses evictions.
    pub budget_until: Timestamp,
    n_created: u64,
}

impl SimVolumeStore {
    /// Applies all requests or none. With `forces`, pods are removed at once.
    pub fn transact(&mut self, requests: &[Request], forces: bool) -> Result<(), Status> {
        let before = (self.view.clone(), self.changed.clone());
        let result = requests.iter().try_for_each(|request| self.execute(request, forces));
        if result.is_err() {
            (self.view, self.changed) = before;
        }
        result
    }

    pub fn create(&mut self, key: &Key, mut object: Value) {
        self.n_created += 1;
        set_field(&mut object, ["metadata", "name"], json!(key.name()));
        set_field(&mut object, ["metadata", "namespace"], json!(key.namespace()));
        set_field(&mut object, ["metadata", "creationTimestamp"], json!(rfc3339(self.now)));
        default(&mut object["metadata"], "uid", format!("uid-{}", self.n_created));
        self.put(key, object);
    }

    /// Patches an object if it exists. As on a real server, a patch that changes nothing keeps the revision.
    pub fn merge(&mut self, key: &Key, change: &Value) {
        let Some(object) = self.view.object(key) else { return };
        let mut merged = patch::merge(object.value().clone(), change);
        if merged["metadata"]["annotations"].as_object().is_some_and(|annotations| annotations.is_empty()) {
            copepod_api::json::remove(&mut merged["metadata"], "annotations");
        }

        if merged != *object.value() {
            self.put(key, merged);
        }
    }

    /// Asks the node of a pod to stop it. A pod without a node is removed.
    pub fn terminate(&mut self, pod: &Object) {
        if pod.node.is_none() {
            self.remove(&pod.key);
        } else if !pod.meta.is_terminating() {
            let metadata = json!({"deletionTimestamp": rfc3339(self.now), "deletionGracePeriodSeconds": 30});
            self.merge(&pod.key, &json!({"metadata": metadata}));
        }
    }

    pub fn remove(&mut self, key: &Key) {
        self.apply(&Op::Delete { key: key.clone(), expect: Precondition::Any });
    }

    fn execute(&mut self, request: &Request, forces: bool) -> Result<(), Status> {
        let key = request.target.key();
        let Some(stored) = self.view.object(&key).cloned() else {
            return match (&request.action, &*request.target.subresource) {
                (RequestAction::Create { object }, "") => {
                    self.create(&key, object.clone());
                    Ok(())
                }
                _ => Err(Status::new(404, "NotFound", format!("{} does not exist", key.name()))),
            };
        };

        match (&request.action, &*request.target.subresource) {
            (RequestAction::Create { .. }, "") => return Err(Status::new(409, "AlreadyExists", key.name())),
            (RequestAction::Create { .. }, "eviction") if self.now < self.budget_until => {
                return Err(Status::new(429, "TooManyRequests", "the disruption budget allows no eviction"));
            }
            (RequestAction::Create { .. }, "eviction") => self.terminate(&stored),
            (RequestAction::Patch { patch: Patch::Merge(change) }, _) => {
                let revision = find_text(change, "metadata.resourceVersion");
                check_preconditions(&stored, find_text(change, "metadata.uid"), revision)?;
                self.merge(&key, change);
            }
            (RequestAction::Delete { options: DeleteOptions { uid, revision, grace_period_seconds, .. } }, _) => {
                check_preconditions(&stored, uid.as_deref(), revision.map(|it| it.to_string()).as_deref())?;
                if key.resource == PODS && *grace_period_seconds != Some(0) && !forces {
                    self.terminate(&stored);
                } else {
                    self.remove(&key);
                }
            }
            _ => panic!("the simulated store does not support {request:?}"),
        }
        Ok(())
    }

    fn put(&mut self, key: &Key, object: Value) {
        self.apply(&Op::Put { key: key.clone(), body: EncodedObject::encode(&object), expect: Precondition::Any });
    }

    fn apply(&mut self, op: &Op) {
        self.view.apply_op(op, self.now).expect("the object is well-formed");
        self.changed.insert(op.key().resource.clone());
    }
}

fn check_preconditions(stored: &Object, uid: Option<&str>, revision: Option<&str>) -> Result<(), Status> {
    if uid.is_some_and(|uid| uid != stored.meta.uid) || revision.is_some_and(|it| it != stored.revision.to_string()) {
        return Err(Status::new(409, "Conflict", format!("{} has changed", stored.key.name())));
    }
    Ok(())
}
