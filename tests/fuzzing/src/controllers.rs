//! Runs the controllers and the scheduler on stored objects of unexpected shapes.
//!
//! Changed objects are stored without admission and validation, because an earlier release may have accepted them and
//! statuses are hardly validated. They keep to the types of their schema, as all stored objects do.

use copepod_api::{EncodedObject, Key, Op, Precondition, Txn, resource::PODS};
use copepod_registry::Catalog;
use copepod_scheduler::Scheduler;

use crate::{
    FuzzInput, FuzzTarget,
    cluster::FuzzCluster,
    mutation::{Mutator, definitions_of},
    observers,
    scenes::{self, SCENES},
};

pub const TARGET: FuzzTarget = FuzzTarget { name: "controllers", run, examples: &[] };

/// Seconds between rounds: none, a backoff, a deadline, a year.
const PAUSES: &[i64] = &[0, 0, 11, 700, 31_536_000];

/// Changing an object costs little beside the rounds that follow.
const CHANGED_OBJECTS_MAX: usize = 8;

fn run(input: &mut FuzzInput<'_>) {
    disturb(input);
}

/// Returns how many changed objects were stored.
pub fn disturb(input: &mut FuzzInput<'_>) -> usize {
    let scene = input.pick(&SCENES);
    let stage = input.below(scene.stages().len());
    input.note(format_args!("scene {}, stage {stage}", scene.name));
    let mut cluster = scene.stages()[stage].clone();
    // Most of the time would go into the work that the stage has left to do, which is the same for every input.
    if !input.one_in(4) {
        cluster.forget_work();
    }
    let keys = scenes::keys(&cluster);
    let mut changed = Vec::new();
    for _ in 0..=input.below(CHANGED_OBJECTS_MAX) {
        let key = input.pick(&keys);
        if store_changed(&mut cluster, key, input) {
            changed.push(key.clone());
        }
    }
    if input.one_in(3) {
        input.note(format_args!("all pods are removed"));
        remove_pods(&mut cluster);
    }
    if input.one_in(3) {
        let key = input.pick(&keys).clone();
        input.note(format_args!("{key} is removed"));
        store(&mut cluster, Op::Delete { key, expect: Precondition::Any });
    }
    if input.one_in(8) {
        cluster.wake_all();
    }
    observers::observe(&cluster, &changed, input);
    let mut scheduler = Scheduler::new();
    for _ in 0..=input.below(3) {
        cluster.wait(*input.pick(PAUSES));
        cluster.round(&mut scheduler);
    }
    changed.len()
}

/// Has the controllers make pods from the changed objects.
fn remove_pods(cluster: &mut FuzzCluster) {
    let pods: Vec<Key> = cluster.view.objects(&PODS, None).map(|pod| pod.key.clone()).collect();
    for key in pods {
        store(cluster, Op::Delete { key, expect: Precondition::Any });
    }
}

fn store_changed(cluster: &mut FuzzCluster, key: &Key, input: &mut FuzzInput<'_>) -> bool {
    let catalog = Catalog::of(&cluster.view);
    let Some((entry, original)) = catalog.entry(&key.resource, "").zip(scenes::content(cluster, key)) else {
        return false;
    };
    let mut object = original.clone();
    Mutator::new(input, &definitions_of(&entry.kind), false).mutate(&mut object);
    let Some(metadata) = object.get_mut("metadata").and_then(|metadata| metadata.as_object_mut()) else { return false };
    // The registry has always set these itself.
    metadata.remove("resourceVersion");
    for field in ["name", "namespace", "uid"] {
        metadata.remove(field);
        metadata.extend(original["metadata"].get(field).map(|value| (field.to_owned(), value.clone())));
    }
    let has_its_kind = ["apiVersion", "kind"].iter().all(|field| object[field] == original[field]);
    if !has_its_kind || !entry.schema().check_part(&object).is_empty() {
        return false;
    }
    input.note(format_args!("stored: {object}"));
    store(cluster, Op::Put { key: key.clone(), body: EncodedObject::encode(&object), expect: Precondition::Any })
}

/// Returns false if the store refuses the object as malformed.
fn store(cluster: &mut FuzzCluster, op: Op) -> bool {
    let applied = cluster.view.apply(&Txn { ops: vec![op] }, cluster.now);
    applied.map(|(view, events)| cluster.adopt(view, events)).is_ok()
}
