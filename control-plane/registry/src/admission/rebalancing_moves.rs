//! Lets only the rebalancing controller record a move. The cluster moves one pod at a time, so a user who could record
//! one could stop rebalancing in all namespaces.

use copepod_api::{
    StatusResult,
    rebalancing::{MOVE_ANNOTATION, REBALANCER},
    resource::PODS,
};
use serde_json::Value;

use super::{AdmissionPlugin, NONE, ObjectWrite};
use crate::{json::at, write_txn::WriteTxn};

pub const PLUGIN: AdmissionPlugin = AdmissionPlugin { validate, ..NONE };

fn validate(_: &mut WriteTxn<'_>, write: &ObjectWrite<'_>, pod: &Value) -> StatusResult<()> {
    // A record in a new pod has no effect, because it cannot contain the pod's uid.
    let Some(old) = write.old.filter(|_| write.is_of(&PODS)) else { return Ok(()) };

    if record(pod).is_none() || record(pod) == record(old) || &*write.request.user.name == REBALANCER {
        return Ok(());
    }
    Err(write.forbidden(pod, format!("only the cluster sets the annotation {MOVE_ANNOTATION}; leave it out")))
}

fn record(pod: &Value) -> Option<&Value> {
    at(pod, "metadata.annotations").get(MOVE_ANNOTATION)
}
