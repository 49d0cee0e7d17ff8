//! Copepod's commands and its console are one user with several field managers. What they changed never makes
//! `copepod apply` fail: the manifest wins, with a warning. Nor does a field of another manager that differs only by
//! defaults, as an atomic list such as `volumeClaimTemplates` does from the manifest that it came from.

use copepod_api::{
    Timestamp,
    apply::{self, ApplyError, Conflict, FieldManager},
    request::managers::{CLI_MANAGER, ROLLBACK_MANAGER},
};
use serde_json::{Value, json};

use crate::{
    KindEntry,
    json::{self, set_field},
};

const OWN_MANAGERS: [&str; 4] = [CLI_MANAGER, ROLLBACK_MANAGER, "copepod-console", "copepod-backup"];

/// Like `apply::apply`; also returns the fields that were taken back.
pub fn apply(
    entry: &KindEntry,
    live: Option<&Value>,
    stated: &Value,
    manager: &FieldManager,
    force: bool,
    now: Timestamp,
) -> Result<(Value, Vec<String>), ApplyError> {
    let is_own = manager.name == CLI_MANAGER;
    let adopted = live.filter(|_| is_own).and_then(with_rollback_as_applied);
    let base = adopted.as_ref().or(live);
    let run = |stated: &Value, force| apply::apply(entry.schema(), base, stated, manager, force, now);
    let (merged, mut taken) = match run(stated, force) {
        Err(ApplyError::Conflicts(mut conflicts)) if is_own => {
            let forced = run(stated, true)?;
            match run(&as_stored(entry, forced.clone()), false) {
                Ok(_) => conflicts.clear(),
                Err(ApplyError::Conflicts(left)) => conflicts.retain(|conflict| left.contains(conflict)),
                Err(ApplyError::Invalid(_)) => (),
            }
            let yields = |it: &Conflict| OWN_MANAGERS.contains(&it.manager_name.as_str());
            let (own, others): (Vec<_>, Vec<_>) = conflicts.into_iter().partition(yields);
            if !others.is_empty() {
                return Err(ApplyError::Conflicts(others));
            }
            (forced, own.into_iter().map(|conflict| conflict.field).collect())
        }
        merged => (merged?, Vec::new()),
    };
    if adopted.is_some_and(|live| live["spec"]["template"] != merged["spec"]["template"]) {
        taken.push(".spec.template".to_owned());
    }
    taken.sort();
    taken.dedup();
    Ok((merged, taken))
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

fn with_rollback_as_applied(live: &Value) -> Option<Value> {
    let entries = live["metadata"]["managedFields"].as_array()?;
    let rollback = entries.iter().position(|it| it["manager"] == ROLLBACK_MANAGER)?;
    let applied = entries.iter().position(|it| it["manager"] == CLI_MANAGER && it["operation"] == "Apply")?;
    let (mut live, mut changed) = (live.clone(), entries.clone());
    unite(crate::json::field_mut(&mut changed[applied], ["fieldsV1"])?, &entries[rollback]["fieldsV1"]);
    changed.remove(rollback);
    set_field(&mut live, ["metadata", "managedFields"], changed.into());
    Some(live)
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
        apply(entry(), live, stated, &manager(by), false, Timestamp::UNIX_EPOCH)
    }

    fn changed(by: &str, live: &Value, pointer: &str, value: Value) -> Value {
        let mut after = live.clone();
        *after.pointer_mut(pointer).unwrap() = value;
        apply::track(entry().schema(), Some(live), &mut after, &manager(by), Timestamp::UNIX_EPOCH);
        after
    }

    #[test]
    fn only_copepod_takes_fields_back_and_only_from_itself() {
        let manifest = deployment(2, json!({"tcpSocket": {"port": 80}}));
        let again = |applier: &str, scaler: &str| {
            let live = changed(scaler, &applied(applier, None, &manifest).unwrap().0, "/spec/replicas", json!(5));
            applied(applier, Some(&live), &manifest).map(|(merged, taken)| (merged["spec"]["replicas"].clone(), taken))
        };
        for own in ["copepod", "copepod-console"] {
            assert_eq!(again("copepod", own), Ok((json!(2), vec![".spec.replicas".to_owned()])));
        }
        for (applier, scaler) in [("copepod", "kubectl"), ("copepod", "copepod-2"), ("helm", "copepod")] {
            assert!(matches!(again(applier, scaler), Err(ApplyError::Conflicts(_))), "{applier} after {scaler}");
        }
    }

    #[test]
    fn a_manifest_that_kubectl_has_applied_conflicts_only_where_it_differs() {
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
        let created = cluster.create("statefulsets", manifest("1Gi")).unwrap();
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
