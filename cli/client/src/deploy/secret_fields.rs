//! Removes the values of variables from the changed fields that a dry run reports for a Compose project.
//!
//! The server hides the fields of Secrets. But version 0.3.0 also stored values in commands and ConfigMaps, and an
//! object does not record which of its text came from a variable. So the old values of such fields are never shown.

use std::collections::BTreeSet;

use copepod_api::{
    config_copies::COMPOSE_HASH,
    json::{self, text_at},
    transactions::ApplyResult,
    validation::names,
};
use copepod_project::manifest::ObjectManifest;
use serde_json::Value;

const HIDDEN: &str = "(hidden)";

/// Hides values in the server's response to a transaction with these manifests.
pub fn hide_in_results(results: &mut [ApplyResult], manifests: &[ObjectManifest]) {
    let converted = converted(manifests);
    for ApplyResult { place, fields, .. } in results {
        if converted.contains(&[&*place.plural, &*place.namespace, &*place.name]) {
            fields.as_array_mut().into_iter().flatten().for_each(hide_field);
        }
    }
}

/// Does the same for the changes of a forecast.
pub fn hide<'a>(changes: impl Iterator<Item = &'a mut Value>, manifests: &[ObjectManifest]) {
    let converted = converted(manifests);
    for change in changes {
        if converted.contains(&["plural", "namespace", "name"].map(|field| text_at(change, field))) {
            json::each(change, "fields").for_each(hide_field);
        }
    }
}

/// Returns the plural, namespace and name of each object from a Compose file.
fn converted(manifests: &[ObjectManifest]) -> BTreeSet<[&str; 3]> {
    let converted = manifests.iter().filter(|manifest| manifest.is_of_compose());
    converted.map(|it| [&*it.kind.plural, &*it.namespace, &*it.name]).collect()
}

fn hide_field(field: &mut Value) {
    let path = text_at(field, "path").to_owned();

    // A variable has moved into a Secret if it stays in the list and loses its value.
    if path.contains(".env[") && path.ends_with(".value") && json::at(field, "after").is_null() {
        json::set(field, "before", HIDDEN);
    }
    if let Some(before) = field.get_mut("before") {
        hide_matching(&path, before, may_have_been_secret);
    }
    if let Some(after) = field.get_mut("after") {
        hide_matching(&path, after, may_be_secret);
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

fn may_have_been_secret(path: &str, value: &Value) -> bool {
    // The server compares the items of lists that have only one.
    let path = path.trim_end_matches("[0]");
    let is_file = path.starts_with("data.") || path.starts_with("binaryData.");
    let is_command = path.ends_with(".command") || path.ends_with(".args");
    let is_hash = path.strip_suffix(COMPOSE_HASH).is_some_and(|parent| parent.ends_with('.'));

    // Version 0.3.0 wrote a variable into the workload if its name was not a valid key of a Secret.
    let is_variable =
        path.ends_with(".env") && json::has(value, "value") && names::config_key(text_at(value, "name")).is_err();

    is_file || is_command || is_hash || is_variable
}

/// A probe or hook still contains values if it runs without a shell.
fn may_be_secret(path: &str, value: &Value) -> bool {
    let has_no_shell = path.ends_with(".exec.command") && value.get(0).is_some_and(|program| program != "/bin/sh");
    has_no_shell || path.ends_with(".exec.command[0]")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn values_are_hidden_at_any_depth_and_the_rest_is_shown() {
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

            hide_field(&mut field);
            let printed = field.to_string();
            assert!(!printed.contains("SECRET"), "{printed}");
            assert_eq!(printed.matches("shown").count(), n_shown, "{printed}");
        }
    }
}
