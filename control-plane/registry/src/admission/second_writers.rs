//! Warns about a second replica that would not start, because the first one writes to a local volume.
//!
//! Only Copepod's own commands are refused for that. kubectl and Helm expect such a write to succeed.

use copepod_api::{
    StatusResult,
    config_copies::label,
    json::{at, find_number, list_at, text_at},
    persistent_volumes::SHARING_ADVICE,
    resource::HORIZONTAL_POD_AUTOSCALERS,
};
use copepod_store::writers::{WORKLOADS, autoscaler_target, exclusive_claims, is_single_pod};
use serde_json::Value;

use super::{AdmissionPlugin, NONE, ObjectWrite};
use crate::write_txn::WriteTxn;

pub(super) const PLUGIN: AdmissionPlugin = AdmissionPlugin { validate, ..NONE };

fn validate(txn: &mut WriteTxn<'_>, write: &ObjectWrite<'_>, object: &Value) -> StatusResult<()> {
    let is_autoscaler = write.is_of(&HORIZONTAL_POD_AUTOSCALERS);
    if !is_autoscaler && !WORKLOADS.iter().any(|(_, resource)| write.is_of(resource)) {
        return Ok(());
    }

    let most = find_number(object, if is_autoscaler { "spec.maxReplicas" } else { "spec.replicas" });
    let is_of_deployment = list_at(object, "metadata.ownerReferences").iter().any(|it| it["kind"] == "Deployment");
    if most <= Some(1) || is_of_deployment || write.old.is_some_and(|old| at(old, "spec") == at(object, "spec")) {
        return Ok(());
    }

    let namespace = write.namespace();
    let (resource, workload) = if is_autoscaler {
        let target = autoscaler_target(namespace, object).and_then(|key| txn.view.object(&key));
        let Some(target) = target else { return Ok(()) };
        (target.key.resource.clone(), target.value())
    } else {
        (write.entry.kind.resource(), object)
    };

    // The message leaves out the PVC, because a user may be allowed to scale a workload but not to read it.
    let claims = exclusive_claims(&txn.view, namespace, workload);
    if claims.iter().any(|claim| !is_single_pod(&txn.view, namespace, claim)) {
        let name = label(&resource, text_at(workload, "metadata.name"));
        txn.warn(format!(
            "only one pod of {name} will start, because a second writer on its volume corrupts a database; {SHARING_ADVICE}"
        ));
    }
    Ok(())
}
