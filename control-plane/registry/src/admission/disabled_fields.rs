//! Drops fields of features that are switched off in Kubernetes v1.36, as its API server does.
//!
//! Nothing here acts on such a field either. A pod that asked for a certificate would wait for it, or run without it;
//! without the field, a warning says that the volume has no sources. An object that has such a field already keeps it.

use copepod_api::{StatusResult, resource::PODS};
use serde_json::Value;

use super::{AdmissionPlugin, NONE, ObjectWrite, pod_security};
use crate::{
    json::{find, find_mut, list_at, remove},
    write_txn::WriteTxn,
};

pub const PLUGIN: AdmissionPlugin = AdmissionPlugin { mutate, ..NONE };

/// Fields below the spec of a pod. `[]` stands for each element of a list.
const OF_PODS: &[&str] = &[
    "schedulingGroup",
    "volumes[].projected.sources[].clusterTrustBundle",
    "volumes[].projected.sources[].podCertificate",
];

/// Fields of other kinds, by their resource.
const OF_KINDS: &[(&str, &str)] = &[
    ("endpointslices", "endpoints[].deprecatedTopology"),
    ("leases", "spec.preferredHolder"),
    ("leases", "spec.strategy"),
];

fn mutate(_: &mut WriteTxn<'_>, write: &ObjectWrite<'_>, object: &mut Value) -> StatusResult<()> {
    let kind = &write.entry.kind;
    let template = if write.is_of(&PODS) { Some("") } else { pod_security::template_of(kind) };
    if let Some(template) = template {
        let pod = |object| if template.is_empty() { Some(object) } else { find(object, template) };
        let old = write.old.and_then(pod).and_then(|pod| pod.get("spec"));
        let new = if template.is_empty() { Some(object) } else { find_mut(object, template) };
        if let Some(spec) = new.and_then(|pod| pod.get_mut("spec")) {
            OF_PODS.iter().for_each(|field| drop_unless_old(spec, old, field));
        }
    } else if !write.entry.is_custom() {
        for (_, field) in OF_KINDS.iter().filter(|(plural, _)| kind.plural == *plural) {
            drop_unless_old(object, write.old, field);
        }
    }
    Ok(())
}

fn drop_unless_old(new: &mut Value, old: Option<&Value>, field: &str) {
    if has(new, field) && !old.is_some_and(|old| has(old, field)) {
        drop_field(new, field);
    }
}

fn has(value: &Value, field: &str) -> bool {
    match field.split_once("[].") {
        Some((list, rest)) => list_at(value, list).iter().any(|item| has(item, rest)),
        None => find(value, field).is_some(),
    }
}

fn drop_field(value: &mut Value, field: &str) {
    match field.split_once("[].") {
        Some((list, rest)) => {
            let items = find_mut(value, list).and_then(Value::as_array_mut);
            items.into_iter().flatten().for_each(|item| drop_field(item, rest));
        }
        None => match field.rsplit_once('.') {
            Some((parent, field)) => find_mut(value, parent).into_iter().for_each(|parent| remove(parent, field)),
            None => remove(value, field),
        },
    }
}
