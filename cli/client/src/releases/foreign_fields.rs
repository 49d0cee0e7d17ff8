//! Fields of pod templates that no release has set. A release removes only what an earlier one has set, so these stay.

use std::collections::BTreeSet;

use copepod_api::{
    Kind,
    json::set_field,
    releases::Release,
    request::managers::{CLI_MANAGER, ROLLBACK_MANAGER},
    shell_word,
};
use serde_json::{Map, Value, json};

use crate::{
    client::{Client, rest_mapper::built_in},
    output::{list, text},
    targets::label,
};

/// Where a pod's spec is: in a CronJob, and in other workloads.
const POD_SPECS: [&[&str]; 2] = [&["spec", "jobTemplate", "spec", "template", "spec"], &["spec", "template", "spec"]];

const WORKLOADS: [&str; 4] = ["cronjobs", "daemonsets", "deployments", "statefulsets"];

pub struct ForeignFields {
    /// The workload, as commands name it.
    pub label: String,
    pub managers: String,
    /// The command that removes them.
    pub removal: String,
}

impl ForeignFields {
    /// Of the workloads of a release, or of the one with this `ReleasedObject::label`.
    ///
    /// A workload that cannot be read is passed over, as this only adds to a message.
    pub async fn of(client: &Client, release: &Release, only: Option<&str>) -> Vec<ForeignFields> {
        let namespace = release.metadata.namespace.as_str();
        let mut found = Vec::new();
        for object in release.spec.objects.iter().filter(|object| only.is_none_or(|only| only == object.label())) {
            let is_it = |kind: &&Kind| *object.plural == *kind.plural && *object.group == *kind.group;
            let Some(kind) = built_in().find(is_it).filter(|kind| WORKLOADS.contains(&&*kind.plural)) else { continue };
            let Ok(Ok(workload)) = client.api_of(kind, namespace).get(&object.name).await else { continue };
            let Some((managers, patch)) = set_by_others(&workload) else { continue };
            let (label, patch) = (label(kind, &object.name), shell_word(&patch.to_string()));
            found.push(ForeignFields {
                removal: format!("copepod patch {label} -n {namespace} -p {patch}"),
                managers: Vec::from_iter(managers).join(", "),
                label,
            });
        }
        found
    }
}

/// The field managers that own fields of the pods' spec that the release does not own too, and the patch that removes those.
fn set_by_others(workload: &Value) -> Option<(BTreeSet<&str>, Value)> {
    let path = POD_SPECS[usize::from(workload["spec"]["jobTemplate"].is_null())];
    let pod_spec =
        |entry: &Value| path.iter().fold(&entry["fieldsV1"], |fields, name| &fields[format!("f:{name}")]).clone();
    let entries = list(&workload["metadata"]["managedFields"]);
    let is_release = |entry: &&Value| entry["manager"] == CLI_MANAGER && entry["operation"] == "Apply";
    let released = entries.iter().find(is_release).map(pod_spec).unwrap_or_default();
    let (mut managers, mut foreign) = (BTreeSet::new(), Value::Null);
    for entry in entries.iter().filter(|entry| entry["manager"] != ROLLBACK_MANAGER) {
        let fields = pod_spec(entry);
        if removal(&fields, &released).is_some() {
            managers.insert(text(&entry["manager"]));
            unite(&mut foreign, &fields);
        }
    }
    let patch = path.iter().rev().fold(removal(&foreign, &released)?, |patch, name| json!({*name: patch}));
    Some((managers, patch))
}

/// Both are sets of fields in the format `FieldsV1`.
fn unite(fields: &mut Value, more: &Value) {
    let mut united = fields.as_object().cloned().unwrap_or_default();
    for (name, below) in more.as_object().into_iter().flatten() {
        unite(united.entry(name).or_insert(Value::Null), below);
    }
    *fields = united.into();
}

/// The strategic merge patch that removes the members of a set of fields that `kept` lacks, if there are any.
fn removal(fields: &Value, kept: &Value) -> Option<Value> {
    let (mut members, mut items) = (Map::new(), Vec::new());
    for (name, below) in fields.as_object()? {
        // `None` removes the whole member.
        let patch = match kept.get(name).map(|kept| removal(below, kept)) {
            Some(None) => continue,
            patch => patch.flatten(),
        };
        if let Some(field) = name.strip_prefix("f:") {
            members.insert(field.to_owned(), patch.unwrap_or_default());
        } else if let Some(Ok(keys)) = name.strip_prefix("k:").map(serde_json::from_str::<Map<String, Value>>) {
            let mut item = patch.unwrap_or_else(|| json!({"$patch": "delete"}));
            keys.into_iter().for_each(|(key, value)| set_field(&mut item, [key.as_str()], value));
            items.push(item);
        }
    }
    if items.is_empty() { (!members.is_empty()).then(|| members.into()) } else { Some(items.into()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_field_of_the_pods_that_the_release_lacks_is_named_and_removed() {
        let entry = |manager: &str, operation: &str, template: Value| json!({"manager": manager, "operation": operation, "fieldsV1": {"f:spec": {"f:template": template}}});
        let container = |fields: Value| json!({"f:spec": {"f:containers": {r#"k:{"name":"web"}"#: fields}}});
        let variable = |name: &str| json!({format!(r#"k:{{"name":"{name}"}}"#): {".": {}, "f:value": {}}});
        let mut entries = vec![
            entry("copepod", "Apply", container(json!({"f:image": {}, "f:env": variable("KEPT")}))),
            entry("helm", "Apply", container(json!({".": {}, "f:image": {}}))),
            entry("kubectl-rollout", "Update", json!({"f:metadata": {"f:annotations": {}}})),
        ];
        assert_eq!(set_by_others(&json!({"metadata": {"managedFields": entries}})), None);

        entries.push(entry("kubectl-set", "Update", container(json!({"f:env": variable("CRASH")}))));
        entries.push(entry("copepod", "Update", container(json!({"f:args": {}}))));
        let web = json!({"name": "web", "args": null, "env": [{"name": "CRASH", "$patch": "delete"}]});
        let patch = json!({"spec": {"template": {"spec": {"containers": [web]}}}});
        let workload = json!({"metadata": {"managedFields": entries}});
        assert_eq!(set_by_others(&workload), Some((BTreeSet::from(["copepod", "kubectl-set"]), patch)));
    }
}
