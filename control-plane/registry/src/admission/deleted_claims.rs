//! Warns about a new PVC that begins empty, although a node still has the files of a deleted PVC with its name.
//!
//! Only Copepod's own commands are refused for that. kubectl and Helm expect such a write to succeed.

use copepod_api::{Key, StatusResult, json::text_at, resource::PERSISTENT_VOLUME_CLAIMS};
use copepod_store::deleted_claims::{begins_empty, last_deletions};
use serde_json::Value;

use super::{AdmissionPlugin, NONE, ObjectWrite};
use crate::{request_object::is_of_kubernetes_client, write_txn::WriteTxn};

pub(super) const PLUGIN: AdmissionPlugin = AdmissionPlugin { validate, ..NONE };

fn validate(txn: &mut WriteTxn<'_>, write: &ObjectWrite<'_>, claim: &Value) -> StatusResult<()> {
    if !write.is_new(&PERSISTENT_VOLUME_CLAIMS) || !is_of_kubernetes_client(write.request) || !begins_empty(claim) {
        return Ok(());
    }

    let name = text_at(claim, "metadata.name");
    let key = Key::new(PERSISTENT_VOLUME_CLAIMS, write.namespace(), name);
    let record = last_deletions(&txn.view).remove(&key).map(|(_, record)| record);
    if let Some(record) = record.filter(|record| !record.is_accepted) {
        txn.warn(format!(
            "the PVC {name} begins empty, although the files of the deleted PVC {name} are still kept; to get them back, \
             run `copepod volume adopt {}` as an administrator",
            record.handle
        ));
    }
    Ok(())
}
