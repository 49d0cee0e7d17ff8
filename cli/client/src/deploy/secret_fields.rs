//! Removes the values of variables from the changed fields that a dry run reports for a Compose project.
//!
//! The server hides the fields of Secrets. But a live object may still have values in its commands and files, and does
//! not record which of its text came from a variable. The old values of such fields are shown only for the objects that
//! the plan knows to have none. New values are shown, except for the probes and hooks that Kubernetes needs them in.
//! The literals under `environment` are in Secrets too, so the plan supplies their changes.

use std::collections::BTreeMap;

use copepod_api::{
    compose::COMMAND_VALUE_PREFIX,
    config_copies::COMPOSE_HASH,
    json::{self, text_at},
    transactions::ApplyResult,
    validation::names,
};
use copepod_project::plan::{
    DeployPlan,
    literals::{HIDDEN, LiteralChanges},
};
use serde_json::{Value, json};

/// Hides values in the server's response to the transaction of a plan.
pub fn hide_in_results(results: &mut [ApplyResult], plan: &DeployPlan) {
    let converted = converted(plan);
    for ApplyResult { place, fields, .. } in results.iter_mut() {
        if let Some(&may_have_values) = converted.get(&[&*place.plural, &*place.namespace, &*place.name]) {
            for field in fields.as_array_mut().into_iter().flatten() {
                hide_field(field, may_have_values, plan.is_portable);
            }
        }
    }
    add_literals(results, &plan.literal_changes);
}

/// Does the same for the changes of a forecast.
pub fn hide<'a>(changes: impl Iterator<Item = &'a mut Value>, plan: &DeployPlan) {
    let converted = converted(plan);
    for change in changes {
        let place = ["plural", "namespace", "name"].map(|field| text_at(change, field));
        let Some(&may_have_values) = converted.get(&place) else { continue };
        let literals = literal_fields(&plan.literal_changes, place[0], place[2]);

        json::each(change, "fields").for_each(|field| hide_field(field, may_have_values, plan.is_portable));
        if !literals.is_empty() {
            let fields = [json::list_at(change, "fields").to_vec(), literals].concat();
            json::set(change, "fields", fields);
        }
    }
}

/// Adds the changed literals to the workloads that a dry run would change.
pub fn add_literals(results: &mut [ApplyResult], changes: &LiteralChanges) {
    for ApplyResult { place, fields, .. } in results {
        if let Some(fields) = fields.as_array_mut() {
            fields.extend(literal_fields(changes, &place.plural, &place.name));
        }
    }
}

fn literal_fields(changes: &LiteralChanges, plural: &str, name: &str) -> Vec<Value> {
    changes.get(&(plural.to_owned(), name.to_owned())).into_iter().flatten().map(|change| json!(change)).collect()
}

/// Returns whether each object from a Compose file may have values inline, by its plural, namespace and name.
fn converted(plan: &DeployPlan) -> BTreeMap<[&str; 3], bool> {
    let mut converted = BTreeMap::new();
    for manifest in plan.manifests.iter().filter(|manifest| manifest.is_of_compose()) {
        let may_have_values = !plan.without_values.contains(&(manifest.kind.name.to_string(), manifest.name.clone()));
        converted.insert([&*manifest.kind.plural, &*manifest.namespace, &*manifest.name], may_have_values);
    }
    converted
}

fn hide_field(field: &mut Value, may_have_values: bool, is_portable: bool) {
    let path = text_at(field, "path").to_owned();

    // A variable has moved into a Secret if it stays in the list and loses its value.
    if path.contains(".env[") && path.ends_with(".value") && json::at(field, "after").is_null() {
        json::set(field, "before", HIDDEN);
    }

    // A word of a command may have moved into a Secret if the command has gained a reference.
    let n_references = |side| json::at(field, side).to_string().matches(COMMAND_VALUE_PREFIX).count();
    let gains_reference = n_references("after") > n_references("before");

    if let Some(before) = field.get_mut("before") {
        hide_matching(&path, before, is_hash);
        if may_have_values || gains_reference {
            hide_matching(&path, before, may_have_been_secret);
        }
    }
    if is_portable && let Some(after) = field.get_mut("after") {
        hide_matching(&path, after, is_exec_without_shell);
    }
}

/// Hides a value, or the parts of it that match. A changed field can be as large as the list of all containers.
fn hide_matching(path: &str, value: &mut Value, matches: fn(&str, &Value) -> bool) {
    if !value.is_null() && matches(path, value) {
        *value = HIDDEN.into();
    } else if let Value::Object(fields) = value {
        for (name, child) in fields {
            hide_matching(&format!("{path}.{name}"), child, matches);
        }
    } else if let Value::Array(items) = value {
        for item in items {
            hide_matching(path, item, matches);
        }
    }
}

/// The old hash may have no salt in any template, and would then confirm a guess of a password.
fn is_hash(path: &str, _: &Value) -> bool {
    path.strip_suffix(COMPOSE_HASH).is_some_and(|parent| parent.ends_with('.'))
}

fn may_have_been_secret(path: &str, value: &Value) -> bool {
    // The server compares the items of lists that have only one.
    let path = path.trim_end_matches("[0]");
    let is_file = path.starts_with("data.") || path.starts_with("binaryData.");
    let is_command = path.ends_with(".command") || path.ends_with(".args");

    // A template may have a variable inline if its name is not a valid key of a Secret.
    let is_variable =
        path.ends_with(".env") && json::has(value, "value") && names::config_key(text_at(value, "name")).is_err();

    is_file || is_command || is_variable
}

/// A kubelet expands no references in a probe or hook, so one that runs without a shell contains its values.
fn is_exec_without_shell(path: &str, value: &Value) -> bool {
    let has_no_shell = path.ends_with(".exec.command") && value.get(0).is_some_and(|program| program != "/bin/sh");
    has_no_shell || path.ends_with(".exec.command[0]")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inline_values_are_hidden_at_any_depth_and_the_rest_is_shown() {
        let probe = json!({"exec": {"command": ["ping", "SECRET"]}, "x": "shown"});
        let env = json!([{"name": "a[0]", "value": "SECRET"}, {"name": "A", "value": "shown"}]);
        let container = json!({"image": "shown", "command": ["SECRET"], "readinessProbe": probe, "env": env});

        for (path, before, after) in [
            ("spec.containers[0].args", json!(["-p", "SECRET"]), json!(["shown"])),
            ("spec.containers[0].args[0]", json!("SECRET"), json!("shown")),
            ("spec.containers[0].readinessProbe", Value::Null, probe),
            ("spec.containers[0].readinessProbe.exec.command", json!(["SECRET"]), json!(["/bin/sh", "-c", "shown"])),
            ("spec.containers[0].lifecycle.preStop.exec.command[0]", json!("SECRET"), json!("SECRET")),
            ("spec.containers[0].env[1].value", json!("SECRET"), Value::Null),
            ("spec.containers[0].env[1].value", json!("shown"), json!("shown too")),
            ("spec.containers", json!([container]), json!([])),
            ("spec.template.metadata.annotations.compose.copepod.io/configuration", json!("SECRET"), json!("shown")),
            ("data.content", json!("password = SECRET"), json!("shown")),
            ("binaryData", json!({"content": "SECRET"}), Value::Null),
        ] {
            let mut field = json!({"path": path, "before": before, "after": after});
            let n_shown = field.to_string().matches("shown").count();

            hide_field(&mut field, true, true);
            let printed = field.to_string();
            assert!(!printed.contains("SECRET"), "{printed}");
            assert_eq!(printed.matches("shown").count(), n_shown, "{printed}");
        }
    }

    #[test]
    fn an_object_without_values_shows_both_sides_unless_a_value_moves_into_a_secret() {
        for (path, before, after, is_shown) in [
            ("spec.containers[0].args", json!(["serve", "alpha"]), json!(["serve", "omega"]), true),
            ("spec.containers[0].args", json!(["a", "$(COMPOSE_VALUE_P)"]), json!(["b", "$(COMPOSE_VALUE_P)"]), true),
            ("spec.containers[0].readinessProbe.exec.command", json!(["ping", "a"]), json!(["ping", "b"]), true),
            ("data.content", json!("a"), json!("b"), true),
            ("spec.containers[0].args", json!(["-p", "hunter2"]), json!(["-p", "$(COMPOSE_VALUE_P)"]), false),
            ("spec.containers[0].env[1].value", json!("hunter2"), Value::Null, false),
            ("spec.template.metadata.annotations.compose.copepod.io/configuration", json!("a"), json!("b"), false),
        ] {
            let mut field = json!({"path": path, "before": before, "after": after});
            hide_field(&mut field, false, false);

            let before = if is_shown { before } else { json!(HIDDEN) };
            assert_eq!(field, json!({"path": path, "before": before, "after": after}));
        }
    }
}
