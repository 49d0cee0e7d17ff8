//! Keeps a rehearsal a rehearsal, and its backup schedules suspended. No other cluster can be turned into one, which
//! would cut off all its pods.

use copepod_api::{
    StatusResult,
    backups::{REHEARSAL_ANNOTATION, RESTORES_NAMESPACE},
    resource::{BACKUP_SCHEDULES, NAMESPACES},
};
use serde_json::Value;

use super::{AdmissionPlugin, NONE, ObjectWrite};
use crate::{json::find_text, write_txn::WriteTxn};

pub const PLUGIN: AdmissionPlugin = AdmissionPlugin { validate, ..NONE };

fn validate(txn: &mut WriteTxn<'_>, write: &ObjectWrite<'_>, object: &Value) -> StatusResult<()> {
    if write.is_of(&NAMESPACES)
        && find_text(object, "metadata.name") == Some(RESTORES_NAMESPACE)
        && object["metadata"]["annotations"].get(REHEARSAL_ANNOTATION).is_some() != txn.view.is_rehearsal()
    {
        let why = format!(
            "the annotation {REHEARSAL_ANNOTATION} cannot be added or removed; restore a backup with or without --rehearsal"
        );
        return Err(write.forbidden(object, why));
    }

    if write.is_of(&BACKUP_SCHEDULES) && txn.view.is_rehearsal() && object["spec"]["suspend"] != true {
        return Err(write.forbidden(object, "this cluster is a rehearsal, and its backup schedules stay suspended"));
    }
    Ok(())
}
