//! Admits a PVC to a preview only if it gets a local volume of its own, and the parent's data if there is any.
//!
//! Another volume could be somebody else's, or outlast the preview. A copy that is impossible fails the apply here,
//! before anything is written.

use copepod_api::{
    Object, Quantity, StatusResult,
    persistent_volumes::{self, LOCAL_PROVISIONER},
    resource::{PERSISTENT_VOLUME_CLAIMS, STORAGE_CLASSES},
};
use copepod_store::{
    View,
    previews::{ParentData, parent_claim},
    size_limits::initial_limit,
};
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
    let Some(class) = class.filter(|class| text_at(class.value(), "provisioner") == LOCAL_PROVISIONER) else {
        let why = format!("a preview can only use a StorageClass with the provisioner {LOCAL_PROVISIONER}");
        return Err(write.forbidden(claim, why));
    };

    let requested = Quantity::parse(text_at(claim, "spec.resources.requests.storage"));
    if let Some(size) = required_size(&txn.view, write.namespace(), claim, class)
        && requested.is_ok_and(|requested| requested < size)
    {
        let why = format!("it is smaller than the parent's PVC that it is a copy of; raise its size to {size}");
        return Err(write.forbidden(claim, why));
    }
    Ok(())
}

/// Returns the size of the parent's volume, if the claim is its copy and will have its own size enforced.
fn required_size(view: &View, namespace: &str, claim: &Value, class: &Object) -> Option<Quantity> {
    let source = parent_claim(view, namespace, text_at(claim, "metadata.name"))?;
    let ParentData::Directory { node, .. } = ParentData::of(view, source) else { return None };
    if initial_limit(view, &node, namespace, claim, class) != Some("true") {
        return None;
    }

    let volume = view.bound_volume(source.key.namespace(), source.key.name())?;
    volume.spec.as_ref().map(persistent_volumes::size)
}
