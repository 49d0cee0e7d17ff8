//! Deletes objects whose owners are gone.
//!
//! An owner is identified by its uid: a later object of the same name is a different one. An object with several owners
//! lives as long as one of them does. Two finalizers say what happens before an owner goes. With `foregroundDeletion`,
//! its dependents are deleted first. With `orphan`, they stay, and their references to it are removed.

use std::collections::BTreeSet;

use copepod_api::{
    DeleteOptions, Key, Object, Plan, Resource, Timestamp, User, object::metadata::OwnerReference,
    request::DeletionPropagation,
};
use copepod_store::{View, WatchEvent, WatchEventKind};
use serde_json::{Value, json};

use crate::{Controller, controller_refs, requests, time};

pub const CONTROLLER: Controller =
    Controller { name: "garbage-collector", wakes, all, reconcile, refused: crate::NO_REFUSAL_REPORT };

const FOREGROUND: &str = "foregroundDeletion";
const ORPHAN: &str = "orphan";

/// How many dependents one plan touches.
const BURST: usize = 500;

fn all(view: &View) -> Vec<Key> {
    let resources: Vec<&Resource> = view.resources().collect();
    let objects = resources.into_iter().flat_map(|resource| view.objects(resource, None));
    objects.filter(|object| is_concerned(object)).map(|object| object.key.clone()).collect()
}

fn is_concerned(object: &Object) -> bool {
    !object.meta.owner_references().is_empty() || is_deleting_dependents(object) || is_orphaning(object)
}

/// It is removed when its dependents are gone.
fn is_deleting_dependents(object: &Object) -> bool {
    object.meta.is_terminating() && object.meta.finalizers().iter().any(|finalizer| finalizer == FOREGROUND)
}

/// It is removed when no dependent refers to it any more.
fn is_orphaning(object: &Object) -> bool {
    object.meta.is_terminating() && object.meta.finalizers().iter().any(|finalizer| finalizer == ORPHAN)
}

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let object = &event.object;
    let mut keys = Vec::new();
    match event.kind {
        WatchEventKind::Deleted => {
            keys.extend(view.dependents(&object.meta.uid).map(|dependent| dependent.key.clone()));
        }
        WatchEventKind::Added | WatchEventKind::Modified => {
            // These fields change rarely, and pods report often.
            let same = event.previous.as_ref().is_some_and(|previous| {
                previous.meta.owner_references() == object.meta.owner_references()
                    && previous.meta.finalizers() == object.meta.finalizers()
                    && previous.meta.is_terminating() == object.meta.is_terminating()
            });
            if same {
                return keys;
            }
            if is_concerned(object) {
                keys.push(object.key.clone());
            }
            if is_deleting_dependents(object) {
                keys.extend(view.dependents(&object.meta.uid).map(|dependent| dependent.key.clone()));
            }
        }
    }
    // An owner may be waiting for this very dependent.
    for owners in [Some(object), event.previous.as_ref()].into_iter().flatten() {
        let owners = owners.meta.owner_references().iter().filter_map(|owner| find_owner(view, object, owner));
        keys.extend(owners.filter(|owner| is_deleting_dependents(owner)).map(|owner| owner.key.clone()));
    }
    keys.sort();
    keys.dedup();
    keys
}

fn reconcile(view: &View, key: &Key, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let Some(object) = view.object(key) else {
        return plan;
    };
    let user = User::system("system:controller:generic-garbage-collector");
    if is_orphaning(object) {
        orphan_dependents(&mut plan, view, &user, object);
    } else if is_deleting_dependents(object) {
        await_dependents(&mut plan, view, &user, object);
    } else if !object.meta.owner_references().is_empty() && !object.meta.is_terminating() {
        collect_if_ownerless(&mut plan, view, &user, object);
    }
    if plan.requests.len() >= BURST {
        plan.requeue_at(time::whole_seconds(now));
    }
    plan
}

fn orphan_dependents(plan: &mut Plan, view: &View, user: &User, object: &Object) {
    let dependents: Vec<_> = view.dependents(&object.meta.uid).collect();
    for dependent in dependents.iter().take(BURST) {
        plan.push(remove_owners(user, dependent, &[&object.meta.uid]));
    }
    if dependents.len() <= BURST {
        plan.push(requests::remove_finalizer(user, object, ORPHAN));
    }
}

fn await_dependents(plan: &mut Plan, view: &View, user: &User, object: &Object) {
    let blocks = |dependent: &&&std::sync::Arc<Object>| {
        let own = |owner: &&OwnerReference| owner.uid == object.meta.uid;
        dependent.meta.owner_references().iter().find(own).is_some_and(|owner| owner.block_owner_deletion == Some(true))
    };
    let dependents: Vec<_> = view.dependents(&object.meta.uid).collect();
    let blocking = dependents.iter().filter(blocks).filter(|it| !waits_for(view, it, &object.meta.uid)).count();
    if blocking == 0 {
        plan.push(requests::remove_finalizer(user, object, FOREGROUND));
    } else {
        plan.because(format!("waiting for {blocking} dependents of {} to be deleted", object.key));
    }
}

/// Whether an object waits, through others that wait, for `uid`: in such a cycle none would ever be removed first.
fn waits_for(view: &View, object: &Object, uid: &str) -> bool {
    let mut seen = BTreeSet::new();
    let mut open = vec![object];
    while let Some(next) = open.pop() {
        if next.meta.uid == uid {
            return true;
        }
        if is_deleting_dependents(next) && seen.insert(next.meta.uid.as_str()) {
            open.extend(view.dependents(&next.meta.uid).map(|dependent| &**dependent));
        }
    }
    false
}

/// Removes references to owners that are gone, and deletes the object with the last one.
fn collect_if_ownerless(plan: &mut Plan, view: &View, user: &User, object: &Object) {
    let mut lost: Vec<&str> = Vec::new();
    let mut is_awaited = false;
    let mut lives = false;
    for owner in object.meta.owner_references() {
        match find_owner(view, object, owner) {
            None => lost.push(&owner.uid),
            Some(found) if is_deleting_dependents(found) => {
                lost.push(&owner.uid);
                is_awaited = true;
            }
            Some(_) => lives = true,
        }
    }
    if lost.is_empty() {
        return;
    }
    if lives {
        plan.push(remove_owners(user, object, &lost));
        return;
    }
    // An owner that waits for this object also waits for its dependents.
    let has_dependents = view.dependents(&object.meta.uid).next().is_some();
    let asked = |finalizer: &str| object.meta.finalizers().iter().any(|own| own == finalizer);
    let propagation = if is_awaited && has_dependents || asked(FOREGROUND) {
        DeletionPropagation::Foreground
    } else if asked(ORPHAN) {
        DeletionPropagation::Orphan
    } else {
        DeletionPropagation::Background
    };
    let options = DeleteOptions {
        propagation: Some(propagation),
        // If it gets a new owner meanwhile, it stays.
        revision: Some(object.revision),
        ..DeleteOptions::default()
    };
    plan.push(requests::delete(user, object, options));
}

/// The owner that a reference means. The uid alone decides; the rest of the reference says where to look.
fn find_owner<'a>(view: &'a View, dependent: &Object, owner: &OwnerReference) -> Option<&'a std::sync::Arc<Object>> {
    let group = owner.api_version.rsplit_once('/').map_or("", |(group, _)| group);
    let namespace = dependent.key.namespace();
    let resources: Vec<&Resource> = view.resources_of(group).collect();
    let at = |namespace: &str| {
        let objects =
            resources.iter().filter_map(|r| view.object(&Key::new((*r).clone(), namespace, owner.name.as_str())));
        objects.into_iter().find(|object| object.meta.uid == owner.uid)
    };
    at(namespace).or_else(|| at("")).or_else(|| {
        // A cluster-scoped object cannot refer to an owner in a namespace. But deleting it for that would be rash.
        let anywhere = |resource: &&Resource| view.objects(resource, None).find(|object| object.meta.uid == owner.uid);
        if namespace.is_empty() { resources.iter().find_map(anywhere) } else { None }
    })
}

fn remove_owners(user: &User, object: &Object, uids: &[&str]) -> copepod_api::Request {
    let mut owners: Vec<Value> = controller_refs::owner_references(object);
    owners.retain(|owner| !uids.iter().any(|uid| owner["uid"] == **uid));
    requests::patch(user, object, json!({"metadata": {"ownerReferences": owners}}))
}

#[cfg(test)]
mod tests {
    use crate::fixture::ControllerFixture;
    use insta::assert_snapshot;

    fn plan(fixture: &str, key: &str) -> String {
        let world = ControllerFixture::read(fixture);
        world.print(&world.plan(&super::CONTROLLER, key))
    }

    #[test]
    fn a_dependent_goes_with_its_owner() {
        let mut world = ControllerFixture::read("configmap a | configmap b owner=configmaps/a");
        assert_eq!(world.print(&world.plan(&super::CONTROLLER, "configmaps default/b")), "");
        world.delete("configmaps default/a");
        assert_snapshot!(world.print(&world.plan(&super::CONTROLLER, "configmaps default/b")), @"delete configmap b Background");
    }

    #[test]
    fn an_owner_of_the_same_name_is_somebody_else() {
        let mut world = ControllerFixture::read("configmap a | configmap b owner=configmaps/a");
        world.delete("configmaps default/a");
        world.add("configmap a");
        assert_snapshot!(world.print(&world.plan(&super::CONTROLLER, "configmaps default/b")), @"delete configmap b Background");
    }

    #[test]
    fn foreground_owners_wait_for_blocking_dependents() {
        let mut world = ControllerFixture::read(
            "configmap a leaving finalizer=foregroundDeletion | configmap b owner=configmaps/a | configmap c owner=configmaps/b",
        );
        assert_snapshot!(world.print(&world.plan(&super::CONTROLLER, "configmaps default/a")), @"because waiting for 1 dependents of configmaps default/a to be deleted");
        assert_snapshot!(world.print(&world.plan(&super::CONTROLLER, "configmaps default/b")), @"delete configmap b Foreground");
        world.run_until_stable();
        assert_snapshot!(world.summary_of("configmaps"), @"");
    }

    #[test]
    fn a_circle_of_owners_does_not_hold_itself() {
        let mut world = ControllerFixture::read(
            "configmap a | configmap b owner=configmaps/a | configmap c owner=configmaps/b | configmap d owner=configmaps/c",
        );
        let last = world.value(&world.key("configmaps default/c"));
        world.edit("configmaps default/a", |object| {
            object["metadata"]["ownerReferences"] = serde_json::json!([{
                "apiVersion": "v1", "kind": "ConfigMap", "name": "c", "uid": last["metadata"]["uid"],
                "blockOwnerDeletion": true,
            }]);
            object["metadata"]["finalizers"] = serde_json::json!(["foregroundDeletion"]);
            object["metadata"]["deletionTimestamp"] = serde_json::json!("2001-09-09T01:46:40Z");
        });
        world.run_until_stable();
        assert_eq!(world.summary_of("configmaps"), "");
    }

    #[test]
    fn orphans_forget_their_owner() {
        assert_snapshot!(
            plan("configmap a leaving finalizer=orphan | configmap b owner=configmaps/a", "configmaps default/a"), @r"
            patch configmap b {metadata:{ownerReferences:[]}}
            patch configmap a {metadata:{finalizers:[]}}
        ");
    }
}
