//! The cures that bring data back, as commands that can be run as printed.

use copepod_api::{
    Key, NodeReadiness, Object, Timestamp,
    backups::NOT_CONNECTED_SINCE_RESTORE,
    json::{list_at, text_at},
    k8s_openapi::api::core::v1::PersistentVolume,
    persistent_volumes,
    pushed_images::PushedImage,
    resource::{NODES, PERSISTENT_VOLUME_CLAIMS},
    standby::StandbyStatus,
    volume_copies::VolumeRecord,
    volume_state::ClaimMarks,
};
use copepod_controllers::storage::repositories;
use copepod_store::View;

use crate::inquiry::Inquiry;

/// A restore from the schedule that has saved volumes last. Notifications, and readers who may not read that schedule,
/// must not learn its repository. They are sent to the diagnosis of `subject`, which has the same cure.
fn command(inquiry: &Inquiry<'_>, arguments: &str, subject: &str) -> String {
    match repositories::latest_with_volumes(inquiry.view, inquiry.may_read) {
        None if repositories::latest_with_volumes(inquiry.view, &|_| true).is_some() => {
            format!("the restore command from an administrator's `copepod why {subject}`")
        }
        repository => repositories::restore_hint(repository.as_deref(), arguments),
    }
}

/// The command that restores one PVC. `flags` is empty, or begins with a space.
pub fn claim_command(inquiry: &Inquiry<'_>, namespace: &str, claim: &str, flags: &str) -> String {
    let restore = format!("`{}{flags}`", repositories::restore_command(inquiry.view, namespace, claim));

    // The claim does not record which backup an unfinished restore was reading.
    let stored = inquiry.read(&Key::new(PERSISTENT_VOLUME_CLAIMS, namespace, claim));
    if stored.is_some_and(|it| ClaimMarks::of(it).is_restoring()) {
        return format!("repeat your original command, or use what may be a different backup with {restore}");
    }
    restore
}

/// The commands that give a node up, and go on with its local volumes on other nodes. `subject` is the node, or a PVC
/// if the Node was deleted.
pub fn lost_node_commands(inquiry: &Inquiry<'_>, node: &str, subject: &str) -> String {
    let restore = command(inquiry, &format!("--lost-node {node}"), subject);

    // A restored cluster may have neither the standbys nor a schedule. The restore uses a standby if there is one.
    let is_absent_since_restore = inquiry.view.object(&Key::new(NODES, "", node)).is_some_and(|node| {
        list_at(node.value(), "status.conditions").iter().any(|it| text_at(it, "reason") == NOT_CONNECTED_SINCE_RESTORE)
    });
    if is_absent_since_restore || !has_copies_to_promote(inquiry.view, node) {
        return restore;
    }
    format!("`copepod volume promote --node {node}` or {restore}")
}

/// Returns whether a schedule saves volumes, or a volume of the node has a standby.
fn has_copies_to_promote(view: &View, node: &str) -> bool {
    let has_standby = |volume: &PersistentVolume| {
        let claim = persistent_volumes::claim_of_volume(volume).and_then(|key| view.object(&key));
        claim.is_some_and(|claim| StandbyStatus::of(claim).is_some())
    };
    let is_on_node = |volume: &PersistentVolume| VolumeRecord::of(volume).is_some_and(|record| record.node == node);

    repositories::latest_with_volumes(view, &|_| true).is_some()
        || view.list::<PersistentVolume>(None).any(|volume| is_on_node(&volume) && has_standby(&volume))
}

/// The time of a claim's standby, if that is whole and its node reports.
pub fn promotable_standby(view: &View, claim: &Object) -> Option<Timestamp> {
    let standby = StandbyStatus::of(claim)?;
    let node = view.object(&Key::new(NODES, "", standby.node.as_deref()?))?;
    standby.taken.filter(|_| node.node_facts().health != NodeReadiness::Unknown)
}

/// Adds the restore to what was found about a PushedImage that no node serves.
pub fn advise_on_image(inquiry: &mut Inquiry<'_>, image: &Object) {
    let stored = PushedImage::of(image);
    if stored.status.copies > 0 || stored.is_pulled() {
        return;
    }
    let (namespace, name) = (image.key.namespace(), image.key.name());
    let subject = format!("pushedimage/{name} -n {namespace}");
    let restore = command(inquiry, &format!("-n {namespace} --volumes all"), &subject);
    if let Some(finding) = inquiry.findings.first_mut() {
        finding.cures.push(format!("if a backup has the image, restore it: {restore}"));
    }
}
