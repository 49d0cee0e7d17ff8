//! Deletes the objects of a kind when its CustomResourceDefinition is terminating.
//!
//! A finalizer holds the definition until no object of the kind is left.

use copepod_api::{
    DeleteOptions, Key, Patch, Plan, Request, RequestAction, RequestTarget, Resource, Timestamp, User, WriteOptions,
};
use copepod_store::{View, WatchEvent, WatchEventKind};
use serde_json::{Value, json};

use crate::Controller;

pub const CONTROLLER: Controller =
    Controller { name: "custom-resource-cleanup", wakes, all, reconcile, refused: crate::NO_REFUSAL_REPORT };

pub(super) const DEFINITIONS: Resource = Resource::known("apiextensions.k8s.io", "customresourcedefinitions");
const CLEANUP: &str = "customresourcecleanup.apiextensions.k8s.io";

/// How many objects one plan deletes.
const BURST: usize = 500;

fn all(view: &View) -> Vec<Key> {
    view.keys(&DEFINITIONS)
}

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let key = &event.object.key;
    if key.resource == DEFINITIONS {
        return vec![key.clone()];
    }
    // The definition may be waiting for the last object of its kind.
    if event.kind != WatchEventKind::Deleted || view.count(&DEFINITIONS) == 0 {
        return Vec::new();
    }
    let name = format!("{}.{}", key.resource.plural, key.resource.group);
    view.object(&Key::new(DEFINITIONS, "", name)).map(|definition| definition.key.clone()).into_iter().collect()
}

fn reconcile(view: &View, key: &Key, _: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let Some(definition) = view.object(key).filter(|definition| definition.meta.is_terminating()) else { return plan };
    let held = definition.meta.finalizers();
    if !held.iter().any(|name| name == CLEANUP) {
        return plan;
    }
    let user = User::system("system:controller:custom-resource-cleanup");
    let value = definition.to_value();
    let text = |pointer: &str| value.pointer(pointer).and_then(Value::as_str).unwrap_or_default().to_owned();
    let resource = Resource::new(text("/spec/group"), text("/spec/names/plural"));
    let left = view.count(&resource);
    if left > 0 {
        let going = view.objects(&resource, None).filter(|object| !object.meta.is_terminating()).take(BURST);
        for object in going {
            let target = RequestTarget::of(object.key.clone(), "");
            let action = RequestAction::Delete { options: DeleteOptions::default() };
            plan.push(Request { user: user.clone(), target, action, options: WriteOptions::default() });
        }
        plan.because(format!("{left} custom resources of this CRD remain"));
        return plan;
    }
    let kept: Vec<&String> = held.iter().filter(|name| *name != CLEANUP).collect();
    let target = RequestTarget::of(Key::new(DEFINITIONS, "", key.name()), "v1");
    let patch = Patch::Merge(json!({"metadata": {"finalizers": kept, "uid": definition.meta.uid}}));
    plan.push(Request { user, target, action: RequestAction::Patch { patch }, options: WriteOptions::default() });
    plan
}
