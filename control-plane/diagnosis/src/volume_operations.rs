//! Operations on volumes. The function that decides an operation's next step also writes what it waits for into the
//! status, so this module only reports that.

use copepod_api::{
    Key, Object,
    resource::PERSISTENT_VOLUME_CLAIMS,
    volume_operations::{OperationPhase, StoredOperation, VOLUME_OPERATIONS},
    volume_state::{ClaimEdit, ClaimMarks},
};

use crate::{Cause, Finding, commands::patch_command, inquiry::Inquiry, restores};

/// Explains an operation that is running or has failed.
pub fn explain(inquiry: &mut Inquiry<'_>, object: &Object) {
    let Some(operation) = StoredOperation::of(object) else { return };
    let finding = match operation.status.phase {
        OperationPhase::Done | OperationPhase::Cancelled => return,
        OperationPhase::Failed => {
            let message = format!("the {} has failed: {}", operation.spec.noun(), operation.status.message);
            Finding::new(Cause::Condition, object, message).cure("fix the cause, and run the command again")
        }
        _ if operation.spec.repeats => Finding::new(Cause::Remark, object, progress(&operation)),
        _ => Finding::new(Cause::Waiting, object, progress(&operation)),
    };
    inquiry.findings.push(finding);
}

/// Reports the unfinished operations of a claim. Its standby is explained from the claim's own status.
pub fn explain_claim(inquiry: &mut Inquiry<'_>, claim: &Object) {
    for operation in unfinished(inquiry, &claim.key) {
        if (inquiry.may_read)(&operation.key()) {
            inquiry.findings.push(Finding::new(Cause::Waiting, claim, progress(&operation)));
        }
    }
}

/// Returns what to do about a claim whose restore has begun and has not finished; `None` for any other claim.
///
/// Such a volume usually still has its previous files, so the fixes for a lost volume do not apply.
pub fn unfinished_restore_fix(inquiry: &Inquiry<'_>, namespace: &str, name: &str) -> Option<String> {
    // The pod's status already shows the hold, so this reveals nothing to a reader who cannot get the claim.
    let claim = inquiry.view.object(&Key::new(PERSISTENT_VOLUME_CLAIMS, namespace, name))?;
    if !ClaimMarks::of(claim).is_restoring() {
        return None;
    }
    if unfinished(inquiry, &claim.key).iter().any(|operation| operation.owns(name)) {
        return Some(format!(
            "wait for the restore; `copepod get volumeoperations -n {namespace}` shows how far it is"
        ));
    }

    let restore = restores::claim_command(inquiry, namespace, name, " --overwrite");
    let release = patch_command(&claim.key, &ClaimEdit::new().restore(None).patch());
    Some(format!(
        "if the restore was interrupted, {restore}. To continue with the files that the volume has now, run `{release}`"
    ))
}

fn unfinished(inquiry: &Inquiry<'_>, claim: &Key) -> Vec<StoredOperation> {
    let objects = inquiry.view.objects(&VOLUME_OPERATIONS, Some(claim.namespace()));
    objects
        .filter_map(|object| StoredOperation::of(object))
        .filter(|operation| !operation.spec.repeats && !operation.status.phase.has_ended())
        .filter(|operation| concerns(operation, claim.name()))
        .collect()
}

fn concerns(operation: &StoredOperation, claim: &str) -> bool {
    operation.spec.claims.iter().any(|named| named == claim)
        || operation.status.members.iter().any(|member| member.claim == claim)
}

fn progress(operation: &StoredOperation) -> String {
    let StoredOperation { metadata, spec, status } = operation;
    let phase = format!("the {} {} is in phase {:?}", spec.noun(), metadata.name, status.phase);
    let parts = [phase.as_str(), &status.message, &status.progress];
    parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(": ")
}
