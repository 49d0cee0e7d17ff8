//! RuntimeClass: sets a pod's overhead, node selector and tolerations from its runtime class (KEP-585, KEP-688).

use copepod_api::{
    StatusResult,
    resource::{PODS, RUNTIME_CLASSES},
};
use serde_json::{Value, json};

use super::{AdmissionPlugin, NONE, ObjectWrite};
use crate::{
    json::{at, default, find, find_text, list_at, object, set},
    write_txn::WriteTxn,
};

pub const PLUGIN: AdmissionPlugin = AdmissionPlugin { mutate, ..NONE };

fn mutate(txn: &mut WriteTxn<'_>, write: &ObjectWrite<'_>, pod: &mut Value) -> StatusResult<()> {
    if !write.is_new(&PODS) {
        return Ok(());
    }
    let refuse = |pod: &Value, why: String| Err(write.forbidden(pod, format!("pod rejected: {why}")));
    let overhead =
        find(pod, "spec.overhead").filter(|overhead| overhead.as_object().is_some_and(|own| !own.is_empty()));
    let Some(name) = find_text(pod, "spec.runtimeClassName") else {
        return match overhead {
            Some(_) => refuse(pod, "Pod Overhead set without corresponding RuntimeClass defined Overhead".to_owned()),
            None => Ok(()),
        };
    };
    let Some(class) = txn.get(&RUNTIME_CLASSES, "", name) else {
        return refuse(pod, format!("RuntimeClass {name:?} not found"));
    };
    let taken = find(class.value(), "overhead.podFixed").filter(|taken| taken.is_object());
    if overhead.is_some_and(|own| Some(own) != taken) {
        return refuse(pod, "Pod's Overhead doesn't match RuntimeClass's defined Overhead".to_owned());
    }
    let selector = at(class.value(), "scheduling.nodeSelector").as_object().into_iter().flatten();
    for (key, value) in selector.clone() {
        let own = find(pod, "spec.nodeSelector").and_then(|own| own.get(key)).filter(|own| *own != value);
        if let Some(own) = own {
            return refuse(
                pod,
                format!("the pod's nodeSelector requires {key}={own}, but its RuntimeClass requires {value}"),
            );
        }
    }
    let Some(spec) = object(pod, "spec") else { return Ok(()) };
    if let Some(taken) = taken {
        set(spec, "overhead", taken.clone());
    }
    for (key, value) in selector {
        if let Some(own) = object(spec, "nodeSelector") {
            set(own, key, value.clone());
        }
    }
    for toleration in list_at(class.value(), "scheduling.tolerations") {
        default(spec, "tolerations", json!([]));
        let own = spec.get_mut("tolerations").and_then(Value::as_array_mut);
        own.filter(|own| !own.contains(toleration)).into_iter().for_each(|own| own.push(toleration.clone()));
    }
    Ok(())
}
