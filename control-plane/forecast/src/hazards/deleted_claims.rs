//! `detaches-data`: a PVC would begin empty, although a node still has the files of a deleted PVC with its name, or the
//! backup that the manifests come from has them.
//!
//! kubectl and Helm delete without a review, so the next apply is the first chance to notice. A deletion that the user
//! has accepted is no reason to refuse.

use std::ops::Range;

use copepod_api::{
    Key, Object, Request,
    hazards::{Hazard, HazardKind},
    json::{at, list_at, text_at},
    resource::{NAMESPACES, PERSISTENT_VOLUME_CLAIMS, STATEFUL_SETS},
    volume_copies::DeletedClaim,
};
use copepod_releases::saved_claims;
use copepod_store::deleted_claims::{begins_empty, last_deletions};

use super::WriteReview;

pub fn find(review: &WriteReview) -> Vec<Hazard> {
    let sources = Vec::from_iter(review.requests.iter().filter_map(|request| source_of_claims(review, request)));
    if sources.is_empty() {
        return Vec::new();
    }

    let is_created = |key: &Key| {
        sources.iter().any(|it| it.key == *key || review.after.object(key).is_none() && has_template_for(it, key))
    };

    let mut hazards = Vec::new();
    for (key, (node, record)) in last_deletions(review.before) {
        if !record.is_accepted && is_created(&key) {
            hazards.push(hazard(review, node, &record));
        }
    }

    let saved = review.requests.iter().flat_map(|request| claims_in_backup(review, request));
    hazards.extend(saved.filter(is_created).map(|key| unrestored(review, &key)));
    hazards
}

/// Returns the PVCs that a backup has, if the request writes the Namespace of that backup. The list stays on the
/// Namespace, and has no effect on later writes.
fn claims_in_backup(review: &WriteReview, request: &Request) -> Vec<Key> {
    if request.target.resource != NAMESPACES {
        return Vec::new();
    }

    let key = request.target.key();
    let [old, new] = [review.before, review.after].map(|view| view.object(&key).map(|it| saved_claims(it)));
    if old == new {
        return Vec::new();
    }
    new.into_iter().flatten().map(|name| Key::new(PERSISTENT_VOLUME_CLAIMS, key.name(), name)).collect()
}

/// Returns the object of a request if it is a new PVC without files, or a StatefulSet that gets its first replicas.
/// A further replica of a running set is meant to begin empty.
fn source_of_claims<'a>(review: &WriteReview<'a>, request: &Request) -> Option<&'a Object> {
    if ![PERSISTENT_VOLUME_CLAIMS, STATEFUL_SETS].contains(&request.target.resource) {
        return None;
    }

    let key = request.target.key();
    let old = review.before.object(&key);
    let new: &Object = review.after.object(&key)?;
    let is_source = if key.resource == STATEFUL_SETS {
        old.is_none_or(|old| ordinals(old).is_empty()) && !ordinals(new).is_empty()
    } else {
        old.is_none() && begins_empty(new.value())
    };
    is_source.then_some(new)
}

fn ordinals(set: &Object) -> Range<i64> {
    let start = at(set.value(), "spec.ordinals.start").as_i64().unwrap_or(0);
    start..start.saturating_add(at(set.value(), "spec.replicas").as_i64().unwrap_or(1))
}

/// Returns whether a StatefulSet creates this PVC for one of its replicas.
fn has_template_for(set: &Object, claim: &Key) -> bool {
    let Some((stem, ordinal)) = claim.name().rsplit_once('-') else { return false };
    let mut templates = list_at(set.value(), "spec.volumeClaimTemplates").iter();

    set.key.namespace() == claim.namespace()
        && ordinal.parse().is_ok_and(|ordinal: i64| ordinals(set).contains(&ordinal))
        && templates.any(|template| format!("{}-{}", text_at(template, "metadata.name"), set.key.name()) == stem)
}

fn hazard(review: &WriteReview, node: &str, record: &DeletedClaim) -> Hazard {
    let DeletedClaim { handle, namespace, name, deleted_at, .. } = record;
    let created =
        review.before.object(&Key::new(NAMESPACES, "", namespace.as_str())).and_then(|it| it.meta.creation_timestamp);
    let deleted = if created.is_some_and(|created| created.as_second() < deleted_at.as_second()) {
        format!("pvc/{name} -n {namespace}")
    } else {
        format!("namespace/{namespace}")
    };

    let effect = format!("create the PVC {name} empty, although {node} still has the files of the deleted PVC {name}");
    let fix = format!(
        "to get the files back, first run `copepod volume adopt {handle}` as an administrator, or undo the deletion \
         that `copepod history {deleted}` lists"
    );
    let hidden_effect = "create an empty PVC in place of a deleted one whose files are still kept";
    review.hazard_to(&record.key(), HazardKind::DetachesData, effect, Some(fix), hidden_effect)
}

fn unrestored(review: &WriteReview, claim: &Key) -> Hazard {
    let effect = format!("create the PVC {} empty, although the backup of these manifests has its files", claim.name());
    let fix = format!("first run `copepod restore BACKUP -n {} --volumes all`", claim.namespace());
    let hidden_effect = "create an empty PVC whose files are in a backup";
    review.hazard_to(claim, HazardKind::DetachesData, effect, Some(fix), hidden_effect)
}

#[cfg(test)]
mod tests {
    use copepod_api::{
        DeleteOptions, Patch, RequestAction, Timestamp, TypedResource,
        k8s_openapi::api::{
            apps::v1::StatefulSet,
            core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim},
        },
        resource::PERSISTENT_VOLUMES,
        volume_state::{ClaimEdit, VolumeEdit},
    };
    use copepod_registry::{TxnEnv, transact};
    use copepod_store::View;
    use serde_json::{Value, json};

    use super::*;
    use crate::{
        hazards::deletes_data::tests::{after, delete, ids, request, shop},
        tests::roll,
    };

    const NONE: [&str; 0] = [];

    fn merge<T: TypedResource>(name: &str, patch: Value) -> Request {
        request::<T>(name, RequestAction::Patch { patch: Patch::Merge(patch) })
    }

    fn scale(replicas: u32) -> Request {
        merge::<StatefulSet>("shop/db", json!({"spec": {"replicas": replicas}}))
    }

    fn reviewed_deletion<T: TypedResource>(name: &str) -> Request {
        let options = DeleteOptions { is_reviewed: true, ..DeleteOptions::default() };
        request::<T>(name, RequestAction::Delete { options })
    }

    fn new_claim(edit: ClaimEdit) -> Request {
        let mut object = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data-db-1"},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
        edit.apply(&mut object);
        request::<PersistentVolumeClaim>("shop/data-db-1", RequestAction::Create { object })
    }

    /// The shop after its volumes have been used, and its StatefulSet was scaled to zero.
    fn stopped_shop() -> View {
        let view = shop("Retain");
        let used = view.objects(&PERSISTENT_VOLUMES, None);
        let used = used.map(|it| merge::<PersistentVolume>(it.key.name(), VolumeEdit::new().created(true).patch()));
        after(&after(&view, &Vec::from_iter(used)), &[scale(0)])
    }

    #[test]
    fn a_pvc_begins_empty_only_if_its_deletion_was_accepted() {
        let view = stopped_shop();
        let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop"}});
        let namespace = request::<Namespace>("shop", RequestAction::Create { object: namespace });

        for (deletion, is_refused) in [
            (delete::<PersistentVolumeClaim>("shop/data-db-1"), true),
            (delete::<Namespace>("shop"), true),
            (reviewed_deletion::<PersistentVolumeClaim>("shop/data-db-1"), false),
            (reviewed_deletion::<Namespace>("shop"), false),
        ] {
            let case = format!("{deletion:?}");
            let deleted = after(&view, &[deletion]);

            // A namespace that still exists refuses its creation, which the review skips.
            let expected = Vec::from_iter(is_refused.then_some("detaches-data:shop/data-db-1"));
            assert_eq!(ids(&deleted, &[namespace.clone(), new_claim(ClaimEdit::new())]), expected, "{case}");
            assert_eq!(ids(&deleted, &[namespace.clone(), new_claim(ClaimEdit::new().adopts(Some("pv")))]), NONE);
        }
    }

    #[test]
    fn a_stateful_set_does_not_start_without_a_deleted_pvc_but_may_grow() {
        let deleted = after(&stopped_shop(), &[delete::<PersistentVolumeClaim>("shop/data-db-1")]);

        assert_eq!(ids(&deleted, &[scale(2)]), ["detaches-data:shop/data-db-1"]);
        assert_eq!(ids(&deleted, &[scale(1)]), NONE);
        assert_eq!(ids(&after(&deleted, &[scale(1)]), &[scale(2)]), NONE);
        assert_eq!(ids(&after(&deleted, &[new_claim(ClaimEdit::new())]), &[scale(2)]), NONE);
    }

    #[test]
    fn the_manifests_of_a_backup_do_not_create_its_pvcs_empty() {
        let namespace = |claims: &[&str]| {
            let mut patch = json!({});
            copepod_releases::list_saved_claims(&mut patch, claims);
            merge::<Namespace>("shop", patch)
        };
        let saved = namespace(&["data-db-0", "data-db-1"]);
        let deleted = after(&stopped_shop(), &[reviewed_deletion::<PersistentVolumeClaim>("shop/data-db-1")]);
        let restored = after(&deleted, &[new_claim(ClaimEdit::new())]);

        for source in [scale(2), new_claim(ClaimEdit::new())] {
            assert_eq!(ids(&deleted, &[saved.clone(), source.clone()]), ["detaches-data:shop/data-db-1"]);
            assert_eq!(ids(&deleted, &[namespace(&["data-db-0"]), source.clone()]), NONE);
            assert_eq!(ids(&after(&deleted, std::slice::from_ref(&saved)), &[saved.clone(), source]), NONE);
        }
        assert_eq!(ids(&restored, &[saved, scale(2)]), NONE);
    }

    #[test]
    fn a_node_does_not_leave_silently_with_the_files_of_a_deleted_pvc() {
        let view = stopped_shop();
        let deleted = after(&view, &[delete::<PersistentVolumeClaim>("shop/data-db-1")]);
        let (node, _) = last_deletions(&deleted).pop_first().unwrap().1;
        let is_refused =
            |view: &View| ids(view, &[delete::<Node>(node)]).contains(&format!("strands-data:node/{node}"));

        assert!(is_refused(&deleted) && !is_refused(&view));
    }

    #[test]
    fn a_kubernetes_client_is_warned_about_a_pvc_that_begins_empty() {
        let warns = |deletion: Request, edit: ClaimEdit, manager: &str| {
            let view = after(&stopped_shop(), &[deletion]);
            let mut creation = new_claim(edit);
            creation.options.field_manager = manager.to_owned();

            let mut seed = view.revision().0 + 100;
            let env = &mut TxnEnv { now: Timestamp::UNIX_EPOCH, dice: &mut || roll(&mut seed) };
            let done = transact(&view, &[creation], env).unwrap();
            done.replies[0].warnings.iter().any(|it| it.contains("copepod volume adopt"))
        };
        let deletion = || delete::<PersistentVolumeClaim>("shop/data-db-1");

        assert!(warns(deletion(), ClaimEdit::new(), "helm"));
        assert!(!warns(deletion(), ClaimEdit::new(), "copepod"));
        assert!(!warns(deletion(), ClaimEdit::new().adopts(Some("pv")), "helm"));
        assert!(!warns(reviewed_deletion::<PersistentVolumeClaim>("shop/data-db-1"), ClaimEdit::new(), "helm"));
    }
}
