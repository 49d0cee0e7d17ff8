//! An object is encoded once per write, whatever happens to it on the way; a write that changes nothing encodes
//! nothing.

use copepod_api::{DeleteOptions, Patch, RequestAction};
use serde_json::json;

use super::fixture::{Fixture, deployment, pod, request};
use crate::stored_objects::n_encoded;

/// How many objects are encoded while a request is carried out.
fn encodings(world: &mut Fixture, target: &str, action: RequestAction) -> usize {
    let before = n_encoded();
    world.one(request(target, action)).unwrap();
    n_encoded() - before
}

#[test]
fn each_write_is_one_encoding() {
    let mut world = Fixture::new();
    let mut of = |target: &str, action: RequestAction| (target.to_owned(), encodings(&mut world, target, action));
    let merge = |patch| RequestAction::Patch { patch: Patch::Merge(patch) };
    let mut named = pod("");
    named["metadata"] = json!({"generateName": "web-"});
    let counted = [
        of("pods/a", RequestAction::Create { object: pod("a") }),
        of("pods", RequestAction::Create { object: named }),
        of("deployments/web", RequestAction::Create { object: deployment("web") }),
        of("pods/a/binding", RequestAction::Create { object: json!({"target": {"name": "n1"}}) }),
        of("pods/a", merge(json!({"metadata": {"labels": {"color": "red"}}}))),
        of("pods/a/status", merge(json!({"status": {"phase": "Running"}}))),
        of("deployments/web/scale", merge(json!({"spec": {"replicas": 3}}))),
        of("pods/a", RequestAction::Delete { options: DeleteOptions::default() }),
        of("pods/b", RequestAction::Create { object: pod("b") }),
        of("pods/b/binding", RequestAction::Create { object: json!({"target": {"name": "n1"}}) }),
        of("pods/b/eviction", RequestAction::Create { object: json!({"metadata": {"name": "b"}}) }),
    ];
    assert!(counted.iter().all(|(_, n)| *n == 1), "{counted:?}");
}

#[test]
fn what_changes_nothing_and_what_goes_is_not_encoded() {
    let mut world = Fixture::new();
    world.create("pods", pod("a")).unwrap();
    let same = RequestAction::Patch { patch: Patch::Merge(json!({"metadata": {"labels": {"app": "web"}}})) };
    assert_eq!(encodings(&mut world, "pods/a", same), 0);
    let now = DeleteOptions { grace_period_seconds: Some(0), ..DeleteOptions::default() };
    assert_eq!(encodings(&mut world, "pods/a", RequestAction::Delete { options: now }), 0);
}
