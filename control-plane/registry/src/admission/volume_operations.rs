//! Lets only servers write VolumeOperations. The leader carries them out without further authorization, so whoever
//! could write one could read the copies and backups of any namespace.

use copepod_api::{StatusResult, volume_operations::VOLUME_OPERATIONS};
use serde_json::Value;

use super::{AdmissionPlugin, NONE, ObjectWrite};
use crate::write_txn::WriteTxn;

pub const PLUGIN: AdmissionPlugin = AdmissionPlugin { validate, ..NONE };

fn validate(_: &mut WriteTxn<'_>, write: &ObjectWrite<'_>, object: &Value) -> StatusResult<()> {
    if !write.is_of(&VOLUME_OPERATIONS) || write.request.user.is_in("system:masters") {
        return Ok(());
    }
    if write.old.is_some_and(|old| old["spec"] == object["spec"] && old["status"] == object["status"]) {
        return Ok(());
    }
    Err(write.forbidden(object, "only servers write volume operations; use `copepod volume`"))
}
