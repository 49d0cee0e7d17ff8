//! The identity of the pods of a set: `web-0`, `web-1`, and the fields that make each of them that one.

use copepod_api::{
    Object, TypedObject,
    json::{field_mut, set_field},
    k8s_openapi::api::apps::v1::StatefulSet,
};
use copepod_store::writers;
use serde_json::{Value, json};

use super::volume_claims;
use crate::workloads::pod_creation;

/// The labels with the identity of a pod, and with its revision. Services select a single pod by the first.
const POD_NAME: &str = "statefulset.kubernetes.io/pod-name";
const POD_INDEX: &str = "apps.kubernetes.io/pod-index";
pub const REVISION: &str = "controller-revision-hash";

pub fn name(set: &str, ordinal: i64) -> String {
    format!("{set}-{ordinal}")
}

/// The ordinal of a pod with this name in a set. `web-01` has none: the set never creates that name.
pub fn ordinal(set: &str, pod: &str) -> Option<i64> {
    let digits = pod.strip_prefix(set)?.strip_prefix('-')?;
    let ordinal = digits.parse::<u32>().ok()?;
    (ordinal.to_string() == digits).then(|| ordinal.into())
}

/// The set to which a pod with this name would belong.
pub fn set_name(pod: &str) -> Option<&str> {
    let (set, _) = pod.rsplit_once('-')?;
    ordinal(set, pod).map(|_| set)
}

pub fn revision(pod: &Object) -> Option<&str> {
    pod.meta.labels.get(REVISION)
}

/// A pod with this ordinal, made from the template of this revision.
pub fn pod(set: &TypedObject<StatefulSet>, ordinal: i64, template: &Value, revision: &str) -> Value {
    let name = name(set.key().name(), ordinal);
    let mut pod = pod_creation::pod_from_template(set, template);
    writers::mark_pod(set.object(), &mut pod);
    for (label, value) in labels(&name, ordinal) {
        set_field(&mut pod, ["metadata", "labels", label], json!(value));
    }
    set_field(&mut pod, ["metadata", "labels", REVISION], json!(revision));
    set_field(&mut pod, ["metadata", "name"], json!(name));
    set_field(&mut pod, ["spec", "hostname"], json!(name));
    if let Some(service) = set.spec.as_ref().and_then(|spec| spec.service_name.as_deref()) {
        set_field(&mut pod, ["spec", "subdomain"], json!(service));
    }
    let volumes = field_mut(&mut pod, ["spec", "volumes"]).map(Value::take).unwrap_or_default();
    let volumes = volume_claims::volumes(set, ordinal, volumes.as_array().map_or(&[], Vec::as_slice));
    if !volumes.is_empty() {
        set_field(&mut pod, ["spec", "volumes"], json!(volumes));
    } else if let Some(spec) = pod.get_mut("spec").and_then(Value::as_object_mut) {
        spec.remove("volumes");
    }
    pod
}

/// The identity labels that an adopted pod lacks, as a merge patch. The rest of a pod cannot be changed any more.
pub fn label_patch(pod: &Object, ordinal: i64) -> Option<Value> {
    let mut patch = json!({});
    for (label, value) in labels(pod.key.name(), ordinal) {
        if pod.meta.labels.get(label) != Some(value.as_str()) {
            set_field(&mut patch, ["metadata", "labels", label], json!(value));
        }
    }
    (patch != json!({})).then_some(patch)
}

fn labels(name: &str, ordinal: i64) -> [(&'static str, String); 2] {
    [(POD_NAME, name.to_owned()), (POD_INDEX, ordinal.to_string())]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_number_makes_a_member() {
        assert_eq!(ordinal("web", "web-0"), Some(0));
        assert_eq!(ordinal("web", "web-17"), Some(17));
        for stranger in ["web", "web-", "web-01", "web-x", "web-+1", "web--1", "web-db-0", "web-99999999999", "other-0"]
        {
            assert_eq!(ordinal("web", stranger), None, "{stranger}");
        }
        assert_eq!(set_name("web-db-3"), Some("web-db"));
        assert_eq!(set_name("web-3f"), None);
    }
}
