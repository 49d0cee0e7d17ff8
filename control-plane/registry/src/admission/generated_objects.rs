//! Bounds what the built-in controllers generate in one namespace, even where it has no ResourceQuota.
//!
//! One small object can ask for any amount: two billion replicas, a PVC for each, a Job every minute. A controller
//! treats the rejection like that of a quota: it reports it on the owner, and continues when there is room.

use copepod_api::{
    PodPhase, Resource, StatusResult,
    releases::content,
    resource::{
        CONFIG_MAPS, CONTROLLER_REVISIONS, ENDPOINT_SLICES, JOBS, NODES, PERSISTENT_VOLUME_CLAIMS, PODS, REPLICA_SETS,
        SECRETS,
    },
};
use serde_json::Value;

use super::{AdmissionPlugin, NONE, ObjectWrite};
use crate::{
    json::{list_at, text_at},
    write_txn::WriteTxn,
};

pub const PLUGIN: AdmissionPlugin = AdmissionPlugin { validate, ..NONE };

/// The limit of each kind in MiB, as `View::generated_bytes` counts. That of pods is for those that are Pending: 8,192
/// ordinary ones, and more are created as these start.
static MEBIBYTES_MAX: [(Resource, usize); 8] = [
    (PODS, 32),
    (PERSISTENT_VOLUME_CLAIMS, 64),
    (CONFIG_MAPS, 128),
    (SECRETS, 128),
    (ENDPOINT_SLICES, 128),
    (REPLICA_SETS, 128),
    (CONTROLLER_REVISIONS, 128),
    (JOBS, 128),
];

/// Each node raises the limits, so that one namespace can fill a cluster of any size at once.
const MEBIBYTES_PER_NODE: usize = 1;

/// What controllers may create in one transaction. Admission can make pods far larger than their template, and a
/// message between servers has to hold them. After this rejection a controller creates them one by one.
const TXN_MEBIBYTES_MAX: usize = 24;

fn validate(txn: &mut WriteTxn<'_>, write: &ObjectWrite<'_>, object: &Value) -> StatusResult<()> {
    if write.old.is_some() || !write.request.user.name.starts_with("system:controller:") {
        return Ok(());
    }
    // The records of releases have limits of their own, which leave room for a rollback.
    if write.is_of(&SECRETS) && text_at(object, "type") == content::SECRET_TYPE {
        return Ok(());
    }
    let Some((resource, base)) = MEBIBYTES_MAX.iter().find(|(resource, _)| write.is_of(resource)) else {
        return Ok(());
    };
    if txn.created_bytes >= TXN_MEBIBYTES_MAX << 20 {
        let why = format!("a controller may create at most {TXN_MEBIBYTES_MAX} MiB of objects in one transaction");
        return Err(write.forbidden(object, why));
    }
    let most = base + MEBIBYTES_PER_NODE * txn.view.count(&NODES);
    let is_pod = *resource == PODS;
    if txn.view.generated_bytes(resource, write.namespace()) < most << 20 || is_pod && is_first_pending(txn, object) {
        return Ok(());
    }
    let (what, way_out) = match is_pod {
        true => ("Pending pods", "more are created when some of them start or are deleted"),
        false => (&*resource.plural, "delete some of them, or use another namespace"),
    };
    let why =
        format!("the {what} that controllers created in this namespace exceed the limit of {most} MiB; {way_out}");
    Err(write.forbidden(object, why))
}

/// A workload may always have one Pending pod, so that a stuck workload does not stop the others of its namespace.
fn is_first_pending(txn: &WriteTxn<'_>, pod: &Value) -> bool {
    let owners = list_at(pod, "metadata.ownerReferences").iter();
    let mut siblings = owners.flat_map(|owner| txn.view.dependents(text_at(owner, "uid")));
    !siblings.any(|sibling| sibling.key.resource == PODS && sibling.facts().phase == PodPhase::Pending)
}
