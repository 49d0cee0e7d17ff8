//! Local volumes whose directory is missing, or that lack what their standby has. Their pods keep running, and look well.

use std::collections::BTreeSet;

use copepod_api::{
    Key, NodeReadiness, Object, persistent_volumes,
    resource::{NODES, PERSISTENT_VOLUME_CLAIMS},
    time::rfc3339,
    volume_state::{ClaimMarks, VolumeMarks},
};
use copepod_controllers::storage::claim_users;
use copepod_store::View;

use crate::{Cause, Finding, inquiry::Inquiry, restores, standbys, volume_operations};

/// The node that lacks the volume of a claim. A node that is down and a restore that has begun are explained elsewhere.
pub fn node_without_volume(view: &View, claim: &Object) -> Option<String> {
    let volume = view.bound_volume(claim.key.namespace(), claim.key.name())?;
    let marked = VolumeMarks::of(&volume).missing_on?;
    let (node, _) = persistent_volumes::local(volume.spec.as_ref()?)?;
    let is_up = view.object(&Key::new(NODES, "", node))?.node_facts().health != NodeReadiness::Unknown;
    let is_awaited = ClaimMarks::of(claim).restore.is_some();
    (marked == node && is_up && !is_awaited && !claim.meta.is_terminating()).then(|| node.to_owned())
}

/// Names the lost volumes of those pods that run. A pod that waits for its volume says so itself.
pub fn explain(inquiry: &mut Inquiry<'_>, pods: &[&Object]) {
    let Some(namespace) = pods.first().map(|pod| pod.key.namespace()) else { return };
    let view = inquiry.view;
    let claims = view.objects(&PERSISTENT_VOLUME_CLAIMS, Some(namespace));
    let lost: Vec<_> =
        claims.filter(|claim| node_without_volume(view, claim).is_some() || standbys::doubts_volume(claim)).collect();
    if lost.is_empty() {
        return;
    }
    let running = pods.iter().filter(|pod| is_running(pod));
    let used: BTreeSet<String> = running.flat_map(|pod| claim_users::claims_if_named(pod, "claimName")).collect();
    for claim in lost {
        if used.contains(claim.key.name()) && (inquiry.may_read)(&claim.key) {
            explain_claim(inquiry, claim);
        }
    }
}

pub fn explain_claim(inquiry: &mut Inquiry<'_>, claim: &Object) {
    explain_unfinished_restore(inquiry, claim);
    let Some(node) = node_without_volume(inquiry.view, claim) else { return standbys::explain(inquiry, claim) };
    let (namespace, name) = (claim.key.namespace(), claim.key.name());
    let message = format!("the volume of PVC {name} is lost: its directory is missing on node {node}");
    let users = claim_users::pods_of(inquiry.view, namespace, name).filter(|pod| (inquiry.may_read)(&pod.key));
    let users: Vec<&Object> = users.map(|pod| &**pod).collect();
    let running: Vec<&str> = users.iter().filter(|pod| is_running(pod)).map(|pod| pod.key.name()).collect();
    let is_told = |it: &Finding| it.message == message || running.is_empty() && it.cause == Cause::ContainerWaiting;
    if inquiry.findings.iter().any(is_told) {
        return;
    }
    let mut finding = Finding::new(Cause::Condition, claim, message);
    if !running.is_empty() {
        let bare = users.iter().filter(|pod| is_running(pod) && pod.meta.controller().is_none());
        let reminders: String = bare
            .map(|pod| format!("; pod {} has no controller, so apply its manifest again afterwards", pod.key.name()))
            .collect();
        finding = finding.cure(format!(
            "running pods never get their files back, so first run `copepod delete pod {} -n {namespace}`{reminders}",
            running.join(" ")
        ));
    }
    if let Some(taken) = restores::promotable_standby(inquiry.view, claim) {
        let time = rfc3339(taken);
        finding = finding
            .cure(format!("to go on with its standby of {time}: `copepod volume promote {name} -n {namespace}`"));
    }
    let restore = restores::claim_command(inquiry, namespace, name, "");
    let pods: String = users.iter().map(|pod| format!(" pod/{}", pod.key.name())).collect();
    let give_up = format!("to give up the data instead of all this: `copepod delete -n {namespace} pvc/{name}{pods}`");
    let bring_back = format!("bring the directory back on node {node}, or restore it from a backup: {restore}");
    inquiry.findings.push(finding.cure(bring_back).cure(give_up));
}

/// Reports a restore that is running or was interrupted, unless a pod that waits for it has been reported.
fn explain_unfinished_restore(inquiry: &mut Inquiry<'_>, claim: &Object) {
    if inquiry.findings.iter().any(|finding| finding.cause == Cause::ContainerWaiting) {
        return;
    }

    let (namespace, name) = (claim.key.namespace(), claim.key.name());
    let Some(fix) = volume_operations::unfinished_restore_fix(inquiry, namespace, name) else { return };
    let message = format!("a restore of PVC {name} has begun but not finished, so no pod can use it");
    inquiry.findings.push(Finding::new(Cause::Condition, claim, message).cure(fix));
}

fn is_running(pod: &Object) -> bool {
    pod.facts().running_since.is_some() && !pod.meta.is_terminating()
}
