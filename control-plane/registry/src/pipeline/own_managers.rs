//! Merges a manifest for `copepod apply` and for releases: the file wins over edits of its fields.
//!
//! A field manager's name does not show whether a person or a program made an edit, so no manager blocks the apply of an
//! object that Copepod has applied before. Only taking an object from another deployment tool requires `force`.

use std::collections::BTreeSet;

use copepod_api::{
    Timestamp,
    apply::{self, ApplyError, Conflict, FieldManager},
    request::managers::{CLI_MANAGER, ROLLBACK_MANAGER},
    resource::PERSISTENT_VOLUME_CLAIMS,
};
use serde_json::{Value, json};

use super::{exclusive_fields, last_applied};
use crate::{
    KindEntry,
    json::{self, list_at, set_field, text_at},
};

/// The fields that chose a PVC's volume and its first data. They can never change.
const CLAIM_ORIGIN_FIELDS: [&str; 5] = ["dataSource", "dataSourceRef", "selector", "storageClassName", "volumeName"];

/// Returns the merged object, and the paths of the edited fields that the manifest overwrites.
pub fn apply(
    entry: &KindEntry,
    live: &Value,
    stated: &Value,
    manager: &FieldManager,
    force: bool,
    now: Timestamp,
) -> Result<(Value, Vec<String>), ApplyError> {
    let adopted = with_replaced_managers_as_applied(live, manager);
    let base = adopted.as_ref().unwrap_or(live);
    let (mut merged, conflicts) = merge(entry, base, stated, manager, now)?;
    if entry.kind.resource() == PERSISTENT_VOLUME_CLAIMS {
        keep_origin(live, &mut merged);
    }

    let entries = list_at(live, "metadata.managedFields");
    if !force && !entries.iter().any(is_own_apply) {
        let mut blocking = conflicts.clone();
        blocking.retain(|conflict| is_deployment_tool(entries, &conflict.manager_name));
        if !blocking.is_empty() {
            return Err(ApplyError::Conflicts(blocking));
        }
    }

    let mut overwritten: BTreeSet<String> = conflicts.into_iter().map(|conflict| conflict.field).collect();
    overwritten.extend(exclusive_fields::remove_alternatives(entry, stated, &mut merged, manager, now));
    if entries.iter().any(last_applied::is_client_side_apply) {
        overwritten.extend(last_applied::changed_fields(entry.schema(), live, &merged, manager, now));
    }
    if entries.iter().any(is_rollback) && live["spec"]["template"] != merged["spec"]["template"] {
        overwritten.insert(".spec.template".to_owned());
    }

    Ok((merged, outermost(&overwritten)))
}

/// Returns the fields of a reverted object to their previous managers. A restored edit is then an edit again, and the
/// next apply lists it.
pub fn restore(merged: &mut Value, previous: Vec<Value>) {
    let Some(Value::Array(entries)) = json::find_mut(merged, "metadata.managedFields") else { return };

    for mut entry in previous {
        let identity = ["manager", "operation", "subresource"];
        let Some(current) = entries.iter_mut().find(|it| identity.iter().all(|field| it[field] == entry[field])) else {
            entries.push(entry);
            continue;
        };

        // Another manager may have edited more fields since.
        if !is_own_apply(&entry)
            && let Some(fields) = entry.get_mut("fieldsV1")
        {
            unite(fields, &current["fieldsV1"]);
        }
        json::copy_field(current, "fieldsV1", &entry);
    }
}

/// Merges with force, and returns the conflicts. A field that differs only by defaults is no conflict; an atomic list
/// such as `volumeClaimTemplates` differs in this way from the manifest that it came from.
fn merge(
    entry: &KindEntry,
    live: &Value,
    stated: &Value,
    manager: &FieldManager,
    now: Timestamp,
) -> Result<(Value, Vec<Conflict>), ApplyError> {
    let run = |stated: &Value, force| apply::apply(entry.schema(), Some(live), stated, manager, force, now);
    let mut conflicts = match run(stated, false) {
        Err(ApplyError::Conflicts(conflicts)) => conflicts,
        merged => return Ok((merged?, Vec::new())),
    };

    let forced = run(stated, true)?;
    match run(&as_stored(entry, forced.clone()), false) {
        Ok(_) => conflicts.clear(),
        Err(ApplyError::Conflicts(left)) => conflicts.retain(|conflict| left.contains(conflict)),
        Err(ApplyError::Invalid(_)) => (),
    }
    Ok((forced, conflicts))
}

/// Keeps the origin of a PVC if the manifest omits it, for example because the PVC was recreated from a snapshot.
fn keep_origin(live: &Value, merged: &mut Value) {
    let Some(spec) = json::find_mut(merged, "spec") else { return };
    for field in CLAIM_ORIGIN_FIELDS {
        if spec.get(field).is_none() {
            json::copy_field(spec, field, &live["spec"]);
        }
    }
}

fn is_own_apply(entry: &Value) -> bool {
    entry["manager"] == CLI_MANAGER && entry["operation"] == "Apply"
}

fn is_rollback(entry: &Value) -> bool {
    entry["manager"] == ROLLBACK_MANAGER
}

/// Returns whether a manager has manifests of its own, as Helm, Flux and Terraform do.
fn is_deployment_tool(entries: &[Value], name: &str) -> bool {
    if name.starts_with("kubectl") || name.starts_with(CLI_MANAGER) {
        return false;
    }

    ["helm", "argocd"].iter().any(|tool| name.starts_with(tool))
        || entries.iter().any(|entry| text_at(entry, "manager") == name && entry["operation"] == "Apply")
}

/// Omits the paths that are below another one.
pub fn outermost(paths: &BTreeSet<String>) -> Vec<String> {
    let has_parent = |path: &str| path.match_indices(['.', '[']).any(|(end, _)| paths.contains(&path[..end]));
    paths.iter().filter(|path| !has_parent(path)).cloned().collect()
}

/// A merged object with its defaults, in a form that can be applied.
fn as_stored(entry: &KindEntry, mut object: Value) -> Value {
    entry.apply_defaults(&mut object);
    entry.schema().omit_empty(&mut object);
    if let Some(metadata) = object.get_mut("metadata") {
        json::remove(metadata, "managedFields");
    }
    object
}

/// Treats the fields of `rollout undo` and of kubectl's client-side apply as those of the previous manifest, so that the
/// apply removes the ones that the new manifest does not have. Returns `None` if there are no such fields.
fn with_replaced_managers_as_applied(live: &Value, manager: &FieldManager) -> Option<Value> {
    let entries = list_at(live, "metadata.managedFields");
    let previous = entries.iter().find(|entry| is_own_apply(entry));
    let (replaced, kept): (Vec<&Value>, Vec<&Value>) = entries
        .iter()
        .filter(|entry| Some(*entry) != previous)
        .partition(|entry| last_applied::is_client_side_apply(entry) || previous.is_some() && is_rollback(entry));

    let mut applied = previous.unwrap_or(replaced.first()?).clone();
    json::set(&mut applied, "manager", CLI_MANAGER);
    json::set(&mut applied, "operation", "Apply");
    json::set(&mut applied, "apiVersion", manager.api_version.as_str());
    for entry in replaced {
        unite(json::field_mut(&mut applied, ["fieldsV1"])?, &entry["fieldsV1"]);
    }

    let mut adopted = live.clone();
    set_field(&mut adopted, ["metadata", "managedFields"], kept.into_iter().cloned().chain([applied]).collect());
    Some(adopted)
}

/// In `FieldsV1`, a member of the set is `{}`, or has the key `.` beside the members below it.
fn unite(fields: &mut Value, more: &Value) {
    let (Some(fields), Some(more)) = (fields.as_object_mut(), more.as_object()) else { return };
    if fields.is_empty() != more.is_empty() {
        fields.insert(".".to_owned(), json!({}));
    }
    for (name, below) in more {
        fields.entry(name).and_modify(|own| unite(own, below)).or_insert_with(|| below.clone());
    }
}

#[cfg(test)]
mod tests {
    use copepod_api::{Patch, RequestAction};

    use super::*;
    use crate::tests::fixture::{self, Fixture};

    fn manager(name: &str) -> FieldManager {
        FieldManager { name: name.to_owned(), subresource: String::new(), api_version: "apps/v1".to_owned() }
    }

    fn entry() -> &'static KindEntry {
        crate::entries().iter().find(|entry| entry.kind.name == "Deployment").unwrap()
    }

    fn deployment(replicas: u32, probe: Value) -> Value {
        let pod = json!({"containers": [{"name": "web", "readinessProbe": probe}]});
        json!({"metadata": {"name": "web"}, "spec": {"replicas": replicas, "template": {"spec": pod}}})
    }

    fn applied(by: &str, live: Option<&Value>, stated: &Value) -> Result<(Value, Vec<String>), ApplyError> {
        apply(entry(), live.unwrap_or(&json!({})), stated, &manager(by), false, Timestamp::UNIX_EPOCH)
    }

    fn changed(by: &str, live: &Value, pointer: &str, value: Value) -> Value {
        let mut after = live.clone();
        *after.pointer_mut(pointer).unwrap() = value;
        apply::track(entry().schema(), Some(live), &mut after, &manager(by), Timestamp::UNIX_EPOCH);
        after
    }

    #[test]
    fn a_manifest_that_helm_has_installed_conflicts_only_where_it_differs() {
        let manifest = |size: &str| {
            let labels = json!({"app": "db"});
            let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}});
            let variable = json!({"name": "POD", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}});
            let pod = json!({"containers": [{"name": "db", "image": "db:1", "env": [variable]}]});
            json!({
                "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "db"},
                "spec": {
                    "selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod},
                    "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": spec}],
                },
            })
        };
        let mut cluster = Fixture::new();
        let mut install = fixture::request("statefulsets", RequestAction::Create { object: manifest("1Gi") });
        install.options.field_manager = "helm".to_owned();
        let created = fixture::body(&cluster.one(install).unwrap());
        let mut apply = |size: &str| {
            let patch = Patch::Apply(manifest(size));
            let mut request = fixture::request("statefulsets/db", RequestAction::Patch { patch });
            request.options.field_manager = CLI_MANAGER.to_owned();
            cluster.one(request).map(|reply| fixture::body(&reply))
        };
        let refusal = fixture::refusal(apply("2Gi"));
        assert!(refusal.contains("volumeClaimTemplates") && !refusal.contains("fieldRef"), "{refusal}");
        assert_eq!(apply("1Gi").unwrap()["spec"], created["spec"]);
    }

    #[test]
    fn a_manifest_that_omits_the_origin_of_a_claim_keeps_it() {
        let claim = |more: Value| {
            let mut spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
            spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
            json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"}, "spec": spec})
        };
        let apply = |manifest: Value| {
            let patch = Patch::Apply(manifest);
            let mut request = fixture::request("persistentvolumeclaims/data", RequestAction::Patch { patch });
            request.options.field_manager = CLI_MANAGER.to_owned();
            request
        };
        let snapshot = json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "before"});
        let recreated = claim(json!({"dataSource": snapshot, "storageClassName": "fast", "volumeName": "pv"}));

        let mut by_kubectl =
            fixture::request("persistentvolumeclaims", RequestAction::Create { object: recreated.clone() });
        by_kubectl.options.field_manager = "kubectl-client-side-apply".to_owned();

        for creation in [by_kubectl, apply(recreated)] {
            let mut cluster = Fixture::new();
            let created = fixture::body(&cluster.one(creation).unwrap());

            let applied = fixture::body(&cluster.one(apply(claim(json!({})))).unwrap());
            assert_eq!(applied["spec"], created["spec"]);

            let changed = cluster.one(apply(claim(json!({"storageClassName": "slow"}))));
            assert!(fixture::refusal(changed.map(|reply| fixture::body(&reply))).contains("immutable"));
        }
    }

    #[test]
    fn a_manifest_replaces_a_template_that_was_rolled_back() {
        let (old, new) = (deployment(2, json!({"httpGet": {"port": 80}})), deployment(2, json!({"grpc": {"port": 1}})));
        let live = applied("copepod", None, &new).unwrap().0;
        let live = changed(ROLLBACK_MANAGER, &live, "/spec/template", old["spec"]["template"].clone());
        let (merged, taken) = applied("copepod", Some(&live), &new).unwrap();
        assert_eq!((&merged["spec"], taken), (&new["spec"], vec![".spec.template".to_owned()]));
        let (merged, taken) = applied("copepod", Some(&live), &old).unwrap();
        assert_eq!((&merged["spec"], taken), (&old["spec"], Vec::new()));
    }
}
