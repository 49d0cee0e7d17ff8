//! Priority: sets a pod's priority from the class that it names, or from the cluster's default class.
//! The pods of a preview yield to all others, whatever they name.

use copepod_api::{RefusalCause, Resource, StatusResult, previews::POD_PRIORITY, resource::PODS};
use serde_json::Value;

use super::{AdmissionPlugin, NONE, ObjectWrite};
use crate::{
    json::{default, find_number, find_text, object, set},
    write_txn::WriteTxn,
};

/// The classes that every cluster has. No other class may have a higher value.
pub const SYSTEM_PRIORITIES: &[(&str, i64)] =
    &[("system-cluster-critical", 2_000_000_000), ("system-node-critical", 2_000_001_000)];

pub const PLUGIN: AdmissionPlugin = AdmissionPlugin { mutate, ..NONE };

const CLASSES: Resource = Resource::known("scheduling.k8s.io", "priorityclasses");
const PREEMPTS: &str = "PreemptLowerPriority";

struct Class {
    name: String,
    value: i64,
    preemption: String,
}

fn mutate(txn: &mut WriteTxn<'_>, write: &ObjectWrite<'_>, pod: &mut Value) -> StatusResult<()> {
    if !write.is_new(&PODS) {
        return Ok(());
    }
    if txn.view.preview(write.namespace()).is_some() {
        if let Some(spec) = object(pod, "spec") {
            set(spec, "priority", POD_PRIORITY);
            set(spec, "preemptionPolicy", "Never");
        }
        return Ok(());
    }
    let class = match find_text(pod, "spec.priorityClassName") {
        Some(name) => match class_named(txn, name) {
            Some(class) => Some(class),
            None => {
                return Err(write
                    .forbidden(pod, format!("no PriorityClass with name {name} was found"))
                    .caused_by(RefusalCause::PriorityClassNotFound));
            }
        },
        None => default_class(txn),
    };
    let class = class.unwrap_or(Class { name: String::new(), value: 0, preemption: PREEMPTS.to_owned() });
    if let Some(own) = find_number(pod, "spec.priority").filter(|own| *own != class.value) {
        let computed = class.value;
        let why = format!(
            "the integer value of priority ({own}) must not be provided in pod spec; priority admission controller \
             computed {computed} from the given PriorityClass name"
        );
        return Err(write.forbidden(pod, why));
    }
    if let Some(own) = find_text(pod, "spec.preemptionPolicy").filter(|own| *own != class.preemption) {
        let computed = class.preemption;
        let why = format!(
            "the string value of PreemptionPolicy ({own}) must not be provided in pod spec; priority admission \
             controller computed {computed} from the given PriorityClass name"
        );
        return Err(write.forbidden(pod, why));
    }
    let Some(spec) = object(pod, "spec") else { return Ok(()) };
    set(spec, "priority", class.value);
    set(spec, "preemptionPolicy", class.preemption);
    if !class.name.is_empty() {
        default(spec, "priorityClassName", class.name);
    }
    Ok(())
}

fn class_named(txn: &WriteTxn<'_>, name: &str) -> Option<Class> {
    if let Some(found) = txn.get(&CLASSES, "", name) {
        return Some(class(found.key.name(), found.value()));
    }
    let (name, value) = SYSTEM_PRIORITIES.iter().find(|(system, _)| *system == name)?;
    Some(Class { name: (*name).to_owned(), value: *value, preemption: PREEMPTS.to_owned() })
}

/// The class of pods that name none. If several are marked as the default, the one with the lowest value counts.
fn default_class(txn: &WriteTxn<'_>) -> Option<Class> {
    let is_general = |class: &Value| class.get("globalDefault").and_then(Value::as_bool) == Some(true);
    let all = txn.view.objects(&CLASSES, None).filter(|found| is_general(found.value()));
    all.map(|found| class(found.key.name(), found.value())).min_by_key(|class| class.value)
}

fn class(name: &str, found: &Value) -> Class {
    Class {
        name: name.to_owned(),
        value: find_number(found, "value").unwrap_or(0),
        preemption: find_text(found, "preemptionPolicy").unwrap_or(PREEMPTS).to_owned(),
    }
}
