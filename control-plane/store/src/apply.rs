//! The state machine: applies transactions to views.

use std::sync::Arc;

use copepod_api::{Key, NamespacedName, Object, Op, Precondition, Resource, Revision, Timestamp, Txn, resource};
use imbl::{OrdMap, OrdSet};

use crate::view::{View, ViewData};

/// A change of one object.
#[derive(Clone, Debug)]
pub struct WatchEvent {
    pub revision: Revision,
    pub kind: WatchEventKind,
    /// The object after the change. For a deletion: the object as it was, with the revision of the deletion.
    pub object: Arc<Object>,
    /// The object before the change. Watches with a selector need it to see that an object does not match any more.
    pub previous: Option<Arc<Object>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchEventKind {
    Added,
    Modified,
    Deleted,
}

/// Why a transaction failed. A failed transaction changes nothing.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum TxnError {
    #[error("{0} already exists")]
    Exists(Key),
    #[error("{0} does not exist")]
    Absent(Key),
    #[error("{key} is at revision {actual}, not {expected}")]
    Changed { key: Key, expected: Revision, actual: Revision },
    #[error("{key} is not an object: {reason}")]
    Malformed { key: Key, reason: String },
}

impl View {
    /// The view after `txn`, and the events. The result depends on the arguments alone, so all servers compute the same
    /// state.
    pub fn apply(&self, txn: &Txn, at: Timestamp) -> Result<(View, Vec<WatchEvent>), TxnError> {
        let mut next = self.clone();
        let events = next.advance(&txn.ops, at)?;
        Ok((next, events))
    }

    /// Makes this the view after one operation, and leaves it as it is if that is refused. What nobody else holds is changed in
    /// place, so of many operations in a row only the first ones copy their paths.
    pub fn apply_op(&mut self, op: &Op, at: Timestamp) -> Result<Vec<WatchEvent>, TxnError> {
        self.advance(std::slice::from_ref(op), at)
    }

    fn advance(&mut self, ops: &[Op], at: Timestamp) -> Result<Vec<WatchEvent>, TxnError> {
        for op in ops {
            self.check(op)?;
        }
        let inner = Arc::make_mut(&mut self.inner);
        let mut events = Vec::with_capacity(ops.len());
        for op in ops {
            match op {
                Op::Put { key, body, .. } => {
                    let revision = inner.revision.next();
                    let object = Object::store(inner.shared(key), body, revision)
                        .map_err(|error| TxnError::Malformed { key: key.clone(), reason: error.to_string() })?;
                    events.push(inner.put(Arc::new(object)));
                }
                Op::Delete { key, .. } => events.extend(inner.delete(key)),
                Op::Check { .. } => {}
            }
        }
        inner.at = at;
        Ok(events)
    }

    fn check(&self, op: &Op) -> Result<(), TxnError> {
        let actual = self.object(op.key()).map(|object| object.revision);
        match (op.expect(), actual) {
            (Precondition::Any, _) | (Precondition::Absent, None) | (Precondition::Present, Some(_)) => Ok(()),
            (Precondition::Absent, Some(_)) => Err(TxnError::Exists(op.key().clone())),
            (Precondition::Present | Precondition::At(_), None) => Err(TxnError::Absent(op.key().clone())),
            (Precondition::At(expected), Some(actual)) if expected == actual => Ok(()),
            (Precondition::At(expected), Some(actual)) => {
                Err(TxnError::Changed { key: op.key().clone(), expected, actual })
            }
        }
    }

    /// Builds a view from stored objects, which keep their revisions. Used to load a snapshot.
    pub fn restore(revision: Revision, at: Timestamp, objects: impl IntoIterator<Item = Object>) -> View {
        let mut inner = ViewData { at, ..ViewData::default() };
        for object in objects {
            inner.put(Arc::new(object));
        }
        inner.revision = revision;
        View { inner: Arc::new(inner) }
    }

    /// The same objects at a later revision, for a cluster that was recovered and may have lost its newest
    /// transactions. Clients that have seen those must not see revisions go back.
    pub fn skip_to(&self, revision: Revision) -> View {
        let mut inner = ViewData::clone(&self.inner);
        inner.revision = inner.revision.max(revision);
        View { inner: Arc::new(inner) }
    }
}

impl ViewData {
    /// Reuses strings of existing keys: the whole key if the object is replaced, otherwise the namespace of a
    /// neighbour.
    fn shared(&self, key: &Key) -> Key {
        let Some(collection) = self.collections.get(&key.resource) else { return key.clone() };
        match collection.objects.get_prev(&key.name) {
            Some((name, object)) if *name == key.name => object.key.clone(),
            Some((name, _)) if name.namespace == key.name.namespace => Key {
                resource: key.resource.clone(),
                name: NamespacedName { namespace: name.namespace.clone(), name: key.name.name.clone() },
            },
            _ => key.clone(),
        }
    }

    fn put(&mut self, object: Arc<Object>) -> WatchEvent {
        let previous = self.collections.get_or_create(&object.key.resource).insert(object.clone());
        self.index(previous.as_deref(), Some(&object));
        self.revision = object.revision;
        let kind = if previous.is_some() { WatchEventKind::Modified } else { WatchEventKind::Added };
        WatchEvent { revision: object.revision, kind, object, previous }
    }

    fn delete(&mut self, key: &Key) -> Option<WatchEvent> {
        let previous = self.collections.get_mut(&key.resource)?.remove(&key.name)?;
        self.index(Some(&previous), None);
        self.revision = self.revision.next();
        let object = Arc::new(previous.at(self.revision));
        Some(WatchEvent { revision: self.revision, kind: WatchEventKind::Deleted, object, previous: Some(previous) })
    }

    /// Updates the indexes after a change. Each is touched only if its part of the object changed: most writes change a
    /// status, which no index contains, and binding a pod does not change its owners and labels.
    fn index(&mut self, before: Option<&Object>, now: Option<&Object>) {
        let has_other_owners = differ(before, now, |object| object.meta.owner_references());
        if has_other_owners {
            for (object, place) in before.into_iter().flat_map(owners) {
                remove(&mut self.by_owner, &place, &object.key.name);
            }
            for (object, place) in now.into_iter().flat_map(owners) {
                self.by_owner.entry(place).or_default().insert(object.key.name.clone());
            }
        }
        if has_other_owners || differ(before, now, |object| &object.meta.labels) {
            before.into_iter().for_each(|object| self.orphans.remove(object));
            now.into_iter().for_each(|object| self.orphans.insert(object));
        }
        self.tallies.change(before, now);
        self.services.change(before, now);
        if differ(before, now, |object| &object.node_facts().range) {
            if let Some(range) = before.and_then(|object| object.node_facts().range.as_ref()) {
                self.node_ranges.remove(range);
            }
            self.node_ranges.extend(now.and_then(|object| object.node_facts().range.clone()));
        }
        if differ(before, now, |object| &object.node) {
            if let Some((object, node)) = before.and_then(bound) {
                remove(&mut self.pods_by_node, node, &object.key.name);
            }
            if let Some((object, node)) = now.and_then(bound) {
                self.pods_by_node.entry(node.clone()).or_default().insert(object.key.name.clone());
            }
        }
    }
}

/// Whether a part of an object changed. If the object was created or deleted, every part did.
fn differ<'o, T: PartialEq + ?Sized + 'o>(
    before: Option<&'o Object>,
    now: Option<&'o Object>,
    part: fn(&'o Object) -> &'o T,
) -> bool {
    before.map(part) != now.map(part)
}

/// An object with its key in the index of dependents, for each of its owners.
fn owners(object: &Object) -> impl Iterator<Item = (&Object, (Arc<str>, Resource))> {
    let place = |uid: &str| (uid.into(), object.key.resource.clone());
    object.meta.owner_references().iter().map(move |owner| (object, place(&owner.uid)))
}

/// A pod with the node that it is bound to.
fn bound(object: &Object) -> Option<(&Object, &Arc<str>)> {
    object.node.as_ref().filter(|_| object.key.resource == resource::PODS).map(|node| (object, node))
}

/// Removes a name from the set with this key, and removes the set if it is empty then.
fn remove<K: Ord + Clone>(sets: &mut OrdMap<K, OrdSet<NamespacedName>>, key: &K, name: &NamespacedName) {
    if let Some(set) = sets.get_mut(key) {
        set.remove(name);
        if set.is_empty() {
            sets.remove(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use copepod_api::{EncodedObject, resource::PODS};
    use serde_json::json;

    fn put(name: &str, node: &str, owner: &str, expect: Precondition) -> Op {
        let object = json!({
            "apiVersion": "v1", "kind": "Pod", "spec": {"nodeName": node},
            "metadata": {"name": name, "namespace": "d", "ownerReferences": [{"uid": owner}]},
        });
        Op::Put { key: Key::new(PODS, "d", name), body: EncodedObject::encode(&object), expect }
    }

    fn apply(view: &View, ops: Vec<Op>) -> Result<View, TxnError> {
        view.apply(&Txn { ops }, Timestamp::UNIX_EPOCH).map(|(view, _)| view)
    }

    #[test]
    fn every_object_changed_has_a_revision_of_its_own() {
        let view = View::default();
        let (view, events) = view
            .apply(
                &Txn {
                    ops: vec![put("a", "n1", "o", Precondition::Absent), put("b", "n1", "o", Precondition::Absent)],
                },
                Timestamp::UNIX_EPOCH,
            )
            .unwrap();
        assert_eq!(events.iter().map(|event| event.revision.0).collect::<Vec<_>>(), [1, 2]);
        assert_eq!(view.revision(), Revision(2));
        assert_eq!(view.pods_on("n1").count(), 2);
        assert_eq!(view.dependents("o").count(), 2);
    }

    #[test]
    fn names_that_are_in_memory_already_are_not_kept_twice() {
        let first =
            apply(&View::default(), vec![put("a", "", "", Precondition::Any), put("b", "", "", Precondition::Any)])
                .unwrap();
        let again = apply(&first, vec![put("a", "", "", Precondition::Any)]).unwrap();
        let name = |view: &View, name: &str| view.object(&Key::new(PODS, "d", name)).unwrap().key.name.clone();
        assert!(Arc::ptr_eq(&name(&first, "a").namespace, &name(&first, "b").namespace));
        assert!(Arc::ptr_eq(&name(&first, "a").name, &name(&again, "a").name));
    }

    #[test]
    fn a_transaction_is_refused_whole() {
        let view = apply(&View::default(), vec![put("a", "n1", "o", Precondition::Absent)]).unwrap();
        let refused =
            apply(&view, vec![put("b", "n1", "o", Precondition::Absent), put("a", "n2", "o", Precondition::Absent)]);
        assert_eq!(refused.unwrap_err(), TxnError::Exists(Key::new(PODS, "d", "a")));
        assert_eq!(view.count(&PODS), 1);
    }

    #[test]
    fn objects_of_a_namespace_are_counted() {
        let named = |namespace: &str, name: &str| Key::new(PODS, namespace, name);
        let put = |key: Key| Op::Put {
            key,
            body: EncodedObject::encode(&json!({"metadata": {}})),
            expect: Precondition::Any,
        };
        let all = [named("a", "x"), named("a", "y"), named("b", "x"), named("a", "x")];
        let view = apply(&View::default(), all.into_iter().map(put).collect()).unwrap();
        let counts = |view: &View| ["a", "b", "c"].map(|namespace| view.count_in(&PODS, Some(namespace)));
        assert_eq!((counts(&view), view.count_in(&PODS, None)), ([2, 1, 0], 3));
        let delete = |key: Key| Op::Delete { key, expect: Precondition::Any };
        let gone = ["x", "z"].map(|name| delete(named("a", name))).into_iter().chain([delete(named("b", "x"))]);
        let gone = apply(&view, gone.collect()).unwrap();
        assert_eq!((counts(&gone), gone.count_in(&PODS, None)), ([1, 0, 0], 1));
        assert_eq!(counts(&view), [2, 1, 0]);
    }

    #[test]
    fn indexes_follow_changes_and_old_views_stay() {
        let first = apply(&View::default(), vec![put("a", "n1", "o", Precondition::Absent)]).unwrap();
        let moved = apply(&first, vec![put("a", "n2", "p", Precondition::At(Revision(1)))]).unwrap();
        assert_eq!((moved.pods_on("n1").count(), moved.pods_on("n2").count()), (0, 1));
        assert_eq!((moved.dependents("o").count(), moved.dependents("p").count()), (0, 1));
        let gone =
            apply(&moved, vec![Op::Delete { key: Key::new(PODS, "d", "a"), expect: Precondition::Present }]).unwrap();
        assert_eq!((gone.pods_on("n2").count(), gone.count(&PODS), gone.revision()), (0, 0, Revision(3)));
        assert_eq!(first.pods_on("n1").count(), 1);
    }
}
