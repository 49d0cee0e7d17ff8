//! Records a deleted PVC on the node that keeps its files, so that the review of a later write knows about them.

use copepod_api::{
    Key, Object, Request, Timestamp, TypedObject,
    k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim},
    persistent_volumes,
    resource::{NAMESPACES, NODES},
    volume_copies::{CopyClaim, DeletedClaim, REVIEWED_DELETION_ANNOTATION},
    volume_state::VolumeMarks,
};
use copepod_store::View;

/// Returns the request that records a terminating PVC, unless it leaves no files on a node.
pub(in crate::storage) fn record(
    view: &View,
    claim: &TypedObject<PersistentVolumeClaim>,
    now: Timestamp,
) -> Option<Request> {
    let key = claim.key();
    let volume = view.bound_volume(key.namespace(), key.name())?;
    let spec = volume.spec.as_ref()?;
    let (node, handle) = persistent_volumes::local(spec)?;
    let is_disposable = volume.meta().annotations.contains_key(persistent_volumes::DISPOSABLE_ANNOTATION);
    if is_disposable || VolumeMarks::of(&volume).created == Some(false) || CopyClaim::of(claim).is_ephemeral {
        return None;
    }

    // The review of a namespace's deletion does not mention retained volumes, so nobody has given those up.
    let is_reviewed = |object: &Object| object.meta.annotations.contains_key(REVIEWED_DELETION_ANNOTATION);
    let namespace = view.object(&Key::new(NAMESPACES, "", key.namespace()));
    let is_accepted_with_namespace =
        namespace.is_some_and(|it| is_reviewed(it)) && !persistent_volumes::is_retained(spec);

    // An owner, such as a StatefulSet's retention policy, states that the files end with it.
    let has_owner = !claim.meta().owner_references().is_empty();

    let record = DeletedClaim {
        handle: handle.to_owned(),
        namespace: key.namespace().to_owned(),
        name: key.name().to_owned(),
        deleted_at: now,
        is_accepted: is_reviewed(claim.object()) || is_accepted_with_namespace || has_owner,
    };
    let patch = record.addition_to(view.object(&Key::new(NODES, "", node))?)?;
    Some(Request::merge::<Node>(&super::user(), "", node, patch))
}
