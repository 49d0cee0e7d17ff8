//! Fields of pod templates that no release has set. A release removes only what an earlier one has set, so these stay.

use std::collections::BTreeSet;

use copepod_api::{
    Kind,
    request::managers::{CLI_MANAGER, ROLLBACK_MANAGER},
};
use serde_json::Value;

use crate::{
    client::{Client, rest_mapper::built_in},
    output::{list, text},
    targets::label,
};

/// Where `FieldsV1` has a pod's spec: in a CronJob, and in other workloads.
const POD_SPECS: [&str; 2] = ["/f:spec/f:jobTemplate/f:spec/f:template/f:spec", "/f:spec/f:template/f:spec"];

const WORKLOADS: [&str; 4] = ["cronjobs", "daemonsets", "deployments", "statefulsets"];

/// `results` are those of a transaction. A workload that cannot be read is passed over: the release has begun anyway.
pub async fn warn(client: &Client, namespace: &str, results: &[Value]) {
    for result in results {
        let is_it = |kind: &&Kind| result["plural"] == *kind.plural && result["group"] == *kind.group;
        let Some(kind) = built_in().find(is_it).filter(|kind| WORKLOADS.contains(&&*kind.plural)) else { continue };
        let name = text(&result["name"]);
        let Ok(Ok(workload)) = client.api_of(kind, namespace).get(name).await else { continue };
        let managers = Vec::from_iter(other_managers(&workload)).join(", ");
        if !managers.is_empty() {
            let label = label(kind, name);
            eprintln!(
                "warning: the pods of {label} keep fields that were set outside a release, by {managers}; find that \
                 change with `copepod history {label} -n {namespace}`, and revert it with `copepod undo`"
            );
        }
    }
}

/// The field managers that own a field of the pods' spec that the release does not own too.
fn other_managers(workload: &Value) -> BTreeSet<&str> {
    let pod_spec = |entry: &'_ Value| POD_SPECS.iter().find_map(|path| entry["fieldsV1"].pointer(path)).cloned();
    let entries = list(&workload["metadata"]["managedFields"]);
    let is_release = |entry: &&Value| entry["manager"] == CLI_MANAGER && entry["operation"] == "Apply";
    let released = entries.iter().find(is_release).and_then(pod_spec).unwrap_or_default();
    let others = entries.iter().filter(|entry| entry["manager"] != ROLLBACK_MANAGER);
    let others = others.filter(|entry| pod_spec(entry).is_some_and(|fields| exceeds(&fields, &released)));
    others.map(|entry| text(&entry["manager"])).collect()
}

/// Whether one set of fields has a member that the other lacks. The key `.` stands for the parent itself.
fn exceeds(fields: &Value, other: &Value) -> bool {
    let mut members = fields.as_object().into_iter().flatten().filter(|(name, _)| *name != ".");
    members.any(|(name, below)| other.get(name).is_none_or(|theirs| exceeds(below, theirs)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_field_of_the_pods_that_the_release_lacks_counts() {
        let entry = |manager: &str, operation: &str, template: Value| json!({"manager": manager, "operation": operation, "fieldsV1": {"f:spec": {"f:template": template}}});
        let container = |fields: Value| json!({"f:spec": {"f:containers": {r#"k:{"name":"web"}"#: fields}}});
        let entries = [
            entry("copepod", "Apply", container(json!({"f:image": {}}))),
            entry("helm", "Apply", container(json!({".": {}, "f:image": {}}))),
            entry("kubectl-rollout", "Update", json!({"f:metadata": {"f:annotations": {}}})),
            entry("kubectl-set", "Update", container(json!({"f:env": {}}))),
            entry("copepod", "Update", container(json!({"f:args": {}}))),
        ];
        let workload = json!({"metadata": {"managedFields": entries}});
        assert_eq!(other_managers(&workload), BTreeSet::from(["copepod", "kubectl-set"]));
    }
}
