//! Keeps a namespace that enforces the Pod Security level `baseline` or `restricted` away from other namespaces.
//!
//! The Pod Security Standards protect only the node. They allow a system priority, which preempts the pods of other
//! teams, and `externalIPs`, which intercept what the cluster sends to those addresses.

use copepod_access::{AccessRequest, RbacIndex};
use copepod_api::{
    StatusResult,
    resource::{NAMESPACES, PODS, SERVICES},
};
use serde_json::Value;

use super::{AdmissionPlugin, NONE, ObjectWrite, pod_security, priority::SYSTEM_PRIORITIES};
use crate::{
    json::{self, find_text, list_at, text_at},
    write_txn::WriteTxn,
};

pub(super) const PLUGIN: AdmissionPlugin = AdmissionPlugin { validate, ..NONE };

const CONFINED: &str = "a namespace with the Pod Security level baseline or restricted";

fn validate(txn: &mut WriteTxn<'_>, write: &ObjectWrite<'_>, object: &Value) -> StatusResult<()> {
    if !write.request.target.subresource.is_empty() {
        return Ok(());
    }

    if write.is_of(&NAMESPACES) && is_confined(object) && write.old.is_some_and(|old| !is_confined(old)) {
        warn_about_existing_pods(txn, text_at(object, "metadata.name"));
        return Ok(());
    }

    let template = pod_security::template_of(&write.entry.kind).and_then(|at| json::find(object, at));
    let violation = if write.is_new(&PODS) {
        priority_violation(object)
    } else if write.is_of(&SERVICES) {
        address_violation(txn, write, object)
    } else {
        template.and_then(priority_violation)
    };

    let Some(violation) = violation else { return Ok(()) };
    if !txn.get(&NAMESPACES, "", write.namespace()).is_some_and(|namespace| is_confined(namespace.value())) {
        return Ok(());
    }

    if template.is_some() {
        txn.warn(format!("its pods will be refused: {violation}"));
        return Ok(());
    }
    Err(write.forbidden(object, violation))
}

/// Returns whether the rules apply to a namespace. `kube-system` never belongs to a team.
fn is_confined(namespace: &Value) -> bool {
    pod_security::is_enforced(namespace) && text_at(namespace, "metadata.name") != "kube-system"
}

pub fn priority_violation(pod: &Value) -> Option<String> {
    let class = find_text(pod, "spec.priorityClassName")?;
    let is_system = SYSTEM_PRIORITIES.iter().any(|(name, _)| *name == class);
    is_system.then(|| format!("{CONFINED} cannot use the PriorityClass {class}; remove or change priorityClassName"))
}

/// Reports an added address. A Service keeps the addresses that it has, so its team can still update it.
fn address_violation(txn: &WriteTxn<'_>, write: &ObjectWrite<'_>, service: &Value) -> Option<String> {
    let existing = write.old.map(|old| list_at(old, "spec.externalIPs")).unwrap_or_default();
    let added = list_at(service, "spec.externalIPs").iter().find(|address| !existing.contains(address))?;
    if RbacIndex::of(&txn.view).allows(&write.request.user, &AccessRequest::EVERYTHING) {
        return None;
    }

    Some(format!("{CONFINED} cannot claim {added} in spec.externalIPs; use a Service of the type LoadBalancer"))
}

fn warn_about_existing_pods(txn: &mut WriteTxn<'_>, namespace: &str) {
    let warning = txn.view.objects(&PODS, Some(namespace)).take(pod_security::PODS_CHECKED_MAX).find_map(|pod| {
        let violation = priority_violation(pod.value())?;
        Some(format!("a replacement of pod {} will be refused: {violation}", pod.key.name()))
    });
    if let Some(warning) = warning {
        txn.warn(warning);
    }
}
