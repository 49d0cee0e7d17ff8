//! StorageObjectInUseProtection: finalizers that keep a claim while a pod uses it, a volume while a claim is bound to
//! it, and a class of attributes while either names it.

use copepod_api::{
    StatusResult,
    csi::VOLUME_ATTRIBUTES_CLASSES,
    persistent_volumes,
    resource::{PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES},
};
use serde_json::Value;

use super::{AdmissionPlugin, NONE, ObjectWrite};
use crate::{
    json::{find_text, list_at},
    request_object::is_of_kubernetes_client,
    validation::object_meta::add_finalizer,
    write_txn::WriteTxn,
};

pub const PLUGIN: AdmissionPlugin = AdmissionPlugin { mutate, ..NONE };

fn mutate(_: &mut WriteTxn<'_>, write: &ObjectWrite<'_>, made: &mut Value) -> StatusResult<()> {
    let held = [
        (PERSISTENT_VOLUME_CLAIMS, persistent_volumes::PVC_PROTECTION_FINALIZER),
        (PERSISTENT_VOLUMES, persistent_volumes::PV_PROTECTION_FINALIZER),
        (VOLUME_ATTRIBUTES_CLASSES, persistent_volumes::VAC_PROTECTION_FINALIZER),
    ];
    let Some((_, finalizer)) = held.iter().find(|(resource, _)| write.is_of(resource)) else { return Ok(()) };
    let Some(old) = write.old else {
        add_finalizer(made, finalizer);
        return Ok(());
    };
    // `kubectl replace` drops them. In Kubernetes a controller adds them again.
    if is_of_kubernetes_client(write.request) && find_text(old, "metadata.deletionTimestamp").is_none() {
        let had = |name: &&str| list_at(old, "metadata.finalizers").iter().any(|own| own == name);
        let kept = [*finalizer, persistent_volumes::FILES_FINALIZER].into_iter().filter(had);
        kept.for_each(|finalizer| add_finalizer(made, finalizer));
    }
    Ok(())
}
