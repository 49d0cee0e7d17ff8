//! Admits a PVC to a preview only if it gets a local volume of its own, and the parent's data if there is any.
//!
//! Another volume could be somebody else's, or outlast the preview. A copy that is impossible fails the apply here,
//! before anything is written.

use copepod_api::{
    StatusResult,
    persistent_volumes::LOCAL_PROVISIONER,
    resource::{PERSISTENT_VOLUME_CLAIMS, STORAGE_CLASSES},
};
use copepod_store::previews::{ParentData, parent_claim};
use serde_json::Value;

use super::{AdmissionPlugin, NONE, ObjectWrite};
use crate::{
    json::{has, text_at},
    write_txn::WriteTxn,
};

pub(super) const PLUGIN: AdmissionPlugin = AdmissionPlugin { validate, ..NONE };

fn validate(txn: &mut WriteTxn<'_>, write: &ObjectWrite<'_>, claim: &Value) -> StatusResult<()> {
    if !write.is_of(&PERSISTENT_VOLUME_CLAIMS) || txn.view.preview(write.namespace()).is_none() {
        return Ok(());
    }

    let previous = write.old.map(|old| text_at(old, "spec.volumeName")).unwrap_or_default();
    let chooses_volume = text_at(claim, "spec.volumeName") != previous || has(claim, "spec.selector");
    if chooses_volume && !write.request.user.is_part_of_cluster() {
        return Err(write.forbidden(claim, "a preview cannot use an existing volume; remove volumeName and selector"));
    }
    if write.old.is_some() {
        return Ok(());
    }

    let source = parent_claim(&txn.view, write.namespace(), text_at(claim, "metadata.name"));
    match source.map(|source| (source.key.name.clone(), ParentData::of(&txn.view, source))) {
        Some((_, ParentData::Unavailable(why))) => {
            return Err(write.forbidden(claim, format!("the preview cannot get a copy of its data: {why}")));
        }
        Some((source, ParentData::Unused)) => {
            txn.warn(format!("the PVC {} begins empty, because no pod has used {source} yet", source.name));
        }
        Some((_, ParentData::Directory { .. })) | None => (),
    }

    let class = txn.get(&STORAGE_CLASSES, "", text_at(claim, "spec.storageClassName"));
    if class.is_none_or(|class| text_at(class.value(), "provisioner") != LOCAL_PROVISIONER) {
        let why = format!("a preview can only use a StorageClass with the provisioner {LOCAL_PROVISIONER}");
        return Err(write.forbidden(claim, why));
    }
    Ok(())
}
