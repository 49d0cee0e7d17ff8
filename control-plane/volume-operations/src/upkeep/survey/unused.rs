//! Deals with the copies that no PV uses: the standbys of deleted volumes expire, and the others are reported.

use std::{collections::BTreeMap, mem, time::Duration};

use copepod_api::{
    Object, Request,
    k8s_openapi::api::core::v1::Node,
    keep_first,
    volume_copies::{CopyState, DeletedClaim, KEEPS_COPIES_ANNOTATION, StoredCopy, UNUSED_COPIES_ANNOTATION},
    volume_state::VolumeMarks,
};
use copepod_store::View;
use serde_json::json;

use super::listings::{NodeListings, QuestionNumber};
use crate::{
    cluster::{bound_claim, node_key},
    inventory::{CopyInventory, CopyUsers, may_be_last_files},
    orders::VolumeOrder,
    requests::mover,
    turn::Turn,
    upkeep::treatment::{drop_standby, is_of_deleted_volume},
};

/// How many unused copies a node's annotation lists.
const LISTED_MAX: usize = 5;

const DROPS_AT_ONCE: usize = 16;
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Default)]
pub struct UnusedCopies {
    /// The new annotations of each node, which a later answer than this one has yet to confirm.
    unconfirmed: BTreeMap<String, (AnnotationChanges, QuestionNumber)>,
}

/// `None` removes an annotation.
type AnnotationChanges = BTreeMap<String, Option<String>>;

impl UnusedCopies {
    /// Records on each node which copies it has without a PV.
    pub fn annotate_nodes(
        &mut self,
        turn: &mut Turn<'_>,
        users: &CopyUsers,
        inventory: &CopyInventory,
        listings: &mut NodeListings,
    ) {
        let earlier = mem::take(&mut self.unconfirmed);
        for (name, answer) in &inventory.0 {
            let (Some(node), Ok(copies)) = (turn.view.object(&node_key(name)), answer) else { continue };
            let changes = annotation_changes(turn.view, users, node, copies);
            if changes.is_empty() {
                continue;
            }

            let since = match earlier.get(name) {
                Some((expected, since)) if *expected == changes => *since,
                _ => listings.latest_question(),
            };
            if listings.confirm([name], since) {
                let patch = json!({"metadata": {"annotations": changes}});
                turn.submit([Request::merge::<Node>(&mover(), "", name, patch)]);
            }
            self.unconfirmed.insert(name.clone(), (changes, since));
        }
    }
}

/// Lets the standbys of deleted volumes expire.
pub fn drop_standbys(turn: &mut Turn<'_>, users: &CopyUsers, inventory: &CopyInventory, listings: &mut NodeListings) {
    let copies = inventory.by_volume();
    let orphans = inventory.copies().filter(|copy| !users.volumes.contains_key(&copy.handle));
    let deleted = orphans.filter(|copy| is_of_deleted_volume(copy, copies.of(&copy.handle)));

    for (node, order) in deleted.take(DROPS_AT_ONCE).map(drop_standby) {
        let order = VolumeOrder::copy(&node, order);
        if turn.ask::<()>("drop", order.clone()) == Some(Ok(())) {
            listings.expire(&node);
        }
        turn.repeat_after("drop", &order, RETRY_INTERVAL);
    }
}

fn annotation_changes(view: &View, users: &CopyUsers, node: &Object, copies: &[StoredCopy]) -> AnnotationChanges {
    let is_kept =
        |copy: &StoredCopy| !copy.is_empty && matches!(users.state_of(copy), CopyState::Deleted | CopyState::Replaced);
    let mut changes = AnnotationChanges::from([
        (UNUSED_COPIES_ANNOTATION.to_owned(), describe_unused(users, copies)),
        (KEEPS_COPIES_ANNOTATION.to_owned(), copies.iter().any(is_kept).then(|| "true".to_owned())),
    ]);
    changes.retain(|name, text| node.meta.annotations.get(name) != text.as_deref());

    // A deleted PVC is forgotten when its files are gone, or have a PVC again.
    for record in DeletedClaim::all_on(node) {
        let has_files = copies.iter().any(|it| it.handle == record.handle && !it.is_empty && may_be_last_files(it));
        let claim = users.volumes.get(&record.handle).and_then(|volume| bound_claim(view, volume));
        if !has_files || claim.is_some_and(|claim| !claim.meta().is_terminating()) {
            changes.insert(record.annotation_name(), None);
        }
    }
    changes
}

/// Lists the copies that only a person can decide on.
fn describe_unused(users: &CopyUsers, copies: &[StoredCopy]) -> Option<String> {
    let mut entries = Vec::new();
    for copy in copies.iter().filter(|copy| !copy.is_empty && users.state_of(copy) == CopyState::Unused) {
        // A held volume may yet continue with this copy, so no alert must suggest deleting it or giving it away.
        if users.volumes.get(&copy.handle).is_some_and(|volume| VolumeMarks::of(volume).held.is_some()) {
            continue;
        }

        entries.push(match users.describe(copy).claim {
            Some(claim) => format!("{} (PV {}, PVC {claim})", copy.id, copy.handle),
            None => format!("{} (PV {})", copy.id, copy.handle),
        });
    }

    entries.sort();
    (!entries.is_empty()).then(|| keep_first(entries, LISTED_MAX).join(", "))
}

#[cfg(test)]
mod tests {
    use copepod_api::{
        EncodedObject, Key, Object, Revision, Timestamp, persistent_volumes, resource::PERSISTENT_VOLUMES,
    };

    use super::*;

    #[test]
    fn the_copies_of_a_held_volume_are_not_reported_as_unused() {
        for (annotations, is_reported) in [(json!({}), true), (json!({"local.copepod.io/held": "waiting"}), false)] {
            let volume = json!({
                "metadata": {"name": "pv", "uid": "pv", "annotations": annotations},
                "spec": {
                    "csi": {"driver": "local.copepod.io", "volumeHandle": "pv"},
                    "nodeAffinity": persistent_volumes::affinity_to("n1"),
                },
            });
            let key = Key::new(PERSISTENT_VOLUMES, "", "pv");
            let object = Object::store(key, &EncodedObject::encode(&volume), Revision(1)).unwrap();
            let users = CopyUsers::of(&View::restore(Revision(1), Timestamp::UNIX_EPOCH, [object]));

            let copy = StoredCopy { node: "n2".to_owned(), handle: "pv".to_owned(), ..StoredCopy::default() };
            assert_eq!(describe_unused(&users, &[copy]).is_some(), is_reported);
        }
    }
}
