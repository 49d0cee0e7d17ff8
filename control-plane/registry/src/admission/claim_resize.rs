//! PersistentVolumeClaimResize: a claim grows only if its class says that its volumes can.

use copepod_api::{
    StatusResult,
    resource::{PERSISTENT_VOLUME_CLAIMS, STORAGE_CLASSES},
};
use serde_json::Value;

use super::{AdmissionPlugin, NONE, ObjectWrite};
use crate::{
    json::{at, text_at},
    validation::field_checks::parse_quantity,
    write_txn::WriteTxn,
};

pub const PLUGIN: AdmissionPlugin = AdmissionPlugin { validate, ..NONE };

fn validate(txn: &mut WriteTxn<'_>, write: &ObjectWrite<'_>, claim: &Value) -> StatusResult<()> {
    let Some(old) = write.old.filter(|_| write.is_of(&PERSISTENT_VOLUME_CLAIMS)) else { return Ok(()) };
    let size = |claim: &Value| parse_quantity(at(claim, "spec.resources.requests.storage")).ok();
    let class = || txn.get(&STORAGE_CLASSES, "", text_at(claim, "spec.storageClassName"));
    if size(claim) <= size(old) || class().is_some_and(|class| class.value()["allowVolumeExpansion"] == true) {
        return Ok(());
    }
    let why = "only dynamically provisioned pvc can be resized and the storageclass that provisions the pvc must support \
               resize: it needs allowVolumeExpansion";
    Err(write.forbidden(claim, why))
}
