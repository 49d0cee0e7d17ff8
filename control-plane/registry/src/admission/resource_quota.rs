//! ResourceQuota: limits what all objects of a namespace use together.
//!
//! `status.used` of a quota is the ledger. It is charged in the transaction that stores the object, so writers that
//! race for the last bit of a quota are serialized, and one of them is rejected. What a deletion or a change of
//! scope frees is credited by a controller that recounts the objects; until then it counts as used.

use std::sync::Arc;

use copepod_api::{
    CollectMap, Object, RefusalCause, Resource, StatusResult,
    releases::RELEASES,
    resource::{PERSISTENT_VOLUME_CLAIMS, PODS},
    resource_quota::{self, ResourceList},
};
use serde_json::{Value, json};

use super::{AdmissionPlugin, NONE, ObjectWrite};
use crate::{
    Catalog,
    json::{find_text, has, list_at, set},
    stored_objects::LiveObject,
    write_txn::WriteTxn,
};

pub const PLUGIN: AdmissionPlugin = AdmissionPlugin { charge, ..NONE };

const QUOTAS: Resource = Resource::known("", "resourcequotas");

/// Compute resources that each container must state if a quota limits them. A container without them would use the
/// resource without being counted.
const STATED: &[&str] = &["cpu", "memory", "requests.cpu", "requests.memory", "limits.cpu", "limits.memory"];

fn charge(txn: &mut WriteTxn<'_>, write: &ObjectWrite<'_>, object: &Value) -> StatusResult<()> {
    let is_charged = match &*write.request.target.subresource {
        // A full quota must not prevent a rollback. Its record is counted afterwards.
        "" if write.is_of(&RELEASES) => !has(object, "spec.restores"),
        "" | "resize" => true,
        // It names attributes classes and a size. The cluster's own reports are never rejected, only recounted.
        "status" => write.is_of(&PERSISTENT_VOLUME_CLAIMS) && !write.request.user.is_part_of_cluster(),
        _ => false,
    };
    if !write.entry.kind.is_namespaced() || !is_charged {
        return Ok(());
    }
    let quotas: Vec<_> = txn.view.objects(&QUOTAS, Some(write.namespace())).cloned().collect();
    if quotas.is_empty() {
        return Ok(());
    }
    let resource = write.entry.kind.resource();
    let new = resource_quota::usage(&resource, object);
    let mut charged = Vec::new();
    for own in &quotas {
        let stored = own.value();
        if !resource_quota::matches_quota_scopes(&stored["spec"], &resource, object) {
            continue;
        }
        let hard = resource_quota::resource_list_from_json(&stored["spec"]["hard"]);
        if write.is_new(&PODS) {
            check_all_stated(write, own, &hard, object)?;
        }
        // An object that an update moves into the scopes is charged in full.
        let before = write.old.map(|old| resource_quota::usage_in(&stored["spec"], &resource, old)).unwrap_or_default();
        let more: ResourceList = new
            .iter()
            .filter(|(name, _)| hard.contains_key(*name))
            .map(|(name, amount)| (name.clone(), *amount - before.get(name).copied().unwrap_or_default()))
            .filter(|(_, more)| !more.is_zero())
            .collect_map();
        if more.is_empty() {
            continue;
        }
        let used = used_amounts(txn, write.namespace(), own, &hard);
        let over: Vec<&String> = more
            .iter()
            .filter(|(name, more)| {
                !more.is_negative() && used.get(*name).copied().unwrap_or_default() + **more > hard[*name]
            })
            .map(|(name, _)| name)
            .collect();
        if !over.is_empty() {
            let list = |amounts: &ResourceList| -> String {
                let one = |name: &&String| format!("{name}={}", amounts.get(*name).copied().unwrap_or_default());
                over.iter().map(one).collect::<Vec<_>>().join(",")
            };
            let why = format!(
                "exceeded quota: {}, requested: {}, used: {}, limited: {}",
                own.key.name(),
                list(&more),
                list(&used),
                list(&hard)
            );
            return Err(write.forbidden(object, why).caused_by(RefusalCause::QuotaExceeded));
        }
        let mut used = used;
        resource_quota::add(&mut used, &more);
        charged.push((own.clone(), hard, used));
    }
    // Quotas are charged only after all of them have accepted the object.
    charged.into_iter().try_for_each(|(own, hard, used)| store_usage(txn, &own, &hard, &used))
}

fn store_usage(
    txn: &mut WriteTxn<'_>,
    own: &Arc<Object>,
    hard: &ResourceList,
    used: &ResourceList,
) -> StatusResult<()> {
    let catalog = Catalog::of(&txn.view);
    let Some(entry) = catalog.entry(&QUOTAS, "") else { return Ok(()) };
    let mut value = own.value().clone();
    set(
        &mut value,
        "status",
        json!({"hard": resource_quota::resource_list_to_json(hard), "used": resource_quota::resource_list_to_json(used)}),
    );
    txn.replace(entry, &LiveObject::whole(own.clone()), &value, "").map(drop)
}

/// The usage in the quota's status. It is recounted if the status lacks a resource that the quota limits.
fn used_amounts(txn: &WriteTxn<'_>, namespace: &str, own: &Object, hard: &ResourceList) -> ResourceList {
    let stored = own.value();
    let known = resource_quota::resource_list_from_json(&stored["status"]["used"]);
    if hard.keys().all(|name| known.contains_key(name)) {
        return known.into_iter().filter(|(name, _)| hard.contains_key(name)).collect_map();
    }
    let all = txn.view.resources().flat_map(|resource| txn.view.objects(resource, Some(namespace)));
    resource_quota::count(&stored["spec"], all.map(|object| &**object))
}

/// Checks that every container states the resources that the quota limits.
fn check_all_stated(write: &ObjectWrite<'_>, own: &Object, hard: &ResourceList, pod: &Value) -> StatusResult<()> {
    let mut missing = Vec::new();
    for name in STATED.iter().filter(|name| hard.contains_key(**name)) {
        let (which, resource) = name.split_once('.').unwrap_or(("requests", *name));
        let states = |container: &&Value| container["resources"][which].get(resource).is_some();
        let as_a_whole = pod["spec"]["resources"][which].get(resource).is_some();
        let containers = list_at(pod, "spec.containers").iter().chain(list_at(pod, "spec.initContainers"));
        let silent: Vec<&str> = containers
            .filter(|container| !as_a_whole && !states(container))
            .filter_map(|container| find_text(container, "name"))
            .collect();
        if !silent.is_empty() {
            missing.push(format!("{name} for: {}", silent.join(",")));
        }
    }
    if missing.is_empty() {
        return Ok(());
    }
    Err(write
        .forbidden(pod, format!("failed quota: {}: must specify {}", own.key.name(), missing.join("; ")))
        .caused_by(RefusalCause::QuotaRequiresResources))
}
