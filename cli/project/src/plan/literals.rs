//! Finds the changes of the values that a Compose file spells out under `environment`.
//!
//! Those values are in Secrets, whose contents a server hides in a dry run. So the client compares them itself.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    compose::{PROJECT_LABEL, SERVICE_LABEL, pod_template},
    json::{find_text, list_at, text_at},
};
use copepod_compose::{ContainerValue, container_values};
use serde::Serialize;
use serde_json::Value;

use super::conversion::built_in_kind;

/// What a plan shows instead of a value that may be secret.
pub const HIDDEN: &str = "(hidden)";

/// A changed value, in the form in which a server reports a changed field.
#[derive(Debug, PartialEq, Serialize)]
pub struct LiteralChange {
    path: String,
    before: Option<String>,
    after: Option<String>,
}

/// The changes of each workload, by its plural and name.
pub type LiteralChanges = BTreeMap<(String, String), Vec<LiteralChange>>;

/// Compares the workloads of Compose services among `objects` with those that are `live`.
pub(super) fn changes(objects: &[Value], live: &[Value]) -> LiteralChanges {
    let mut all = BTreeMap::new();
    for workload in objects.iter().filter(|it| pod_template(it)["metadata"]["labels"][SERVICE_LABEL].is_string()) {
        let (Some(previous), Some(kind)) = (predecessor(workload, live), built_in_kind(workload)) else { continue };

        let mut changes = Vec::new();
        for container in list_at(pod_template(workload), "spec.containers") {
            let running = list_at(pod_template(previous), "spec.containers");
            if let Some(running) = running.iter().find(|it| it["name"] == container["name"]) {
                changes.extend(of_container(running, live, container, objects));
            }
        }
        if !changes.is_empty() {
            all.insert((kind.plural.to_string(), text_at(workload, "metadata.name").to_owned()), changes);
        }
    }
    all
}

/// Returns the live workload of the same service. A changed Job has another name.
fn predecessor<'a>(workload: &Value, live: &'a [Value]) -> Option<&'a Value> {
    let labels = &workload["metadata"]["labels"];
    let is_of_service = |it: &&Value| {
        it["kind"] == workload["kind"]
            && [PROJECT_LABEL, SERVICE_LABEL].iter().all(|label| it["metadata"]["labels"][label] == labels[label])
    };
    live.iter().filter(is_of_service).max_by_key(|it| it["metadata"]["name"] == workload["metadata"]["name"])
}

/// Returns the data of the Secrets in a container's `envFrom`, which is quicker to compare than to decode.
fn env_data<'a>(container: &Value, objects: &'a [Value]) -> Vec<&'a Value> {
    let secret = |name: &str| objects.iter().find(|it| it["kind"] == "Secret" && it["metadata"]["name"] == name);
    let secrets = list_at(container, "envFrom").iter().filter_map(|it| secret(find_text(it, "secretRef.name")?));
    secrets.map(|secret| &secret["data"]).collect()
}

fn of_container(running: &Value, live: &[Value], container: &Value, objects: &[Value]) -> Vec<LiteralChange> {
    if running["env"].is_null() && container["env"].is_null() && env_data(running, live) == env_data(container, objects)
    {
        return Vec::new();
    }

    let mut old = container_values(running, live);
    let new = container_values(container, objects);

    // The server reports the removal of a value from the spec, and an apply keeps those that others have added.
    for variable in list_at(running, "env").iter().filter(|variable| variable["valueFrom"].is_null()) {
        if !new.contains_key(text_at(variable, "name")) {
            old.remove(text_at(variable, "name"));
        }
    }

    let literals = old.iter().chain(&new).filter(|(_, value)| value.is_literal);
    let names: BTreeSet<&String> = literals.map(|(name, _)| name).collect();

    let mut changes = Vec::new();
    for name in names {
        let (before, after) = (old.get(name), new.get(name));
        if before.map(|it| &it.text) == after.map(|it| &it.text) {
            continue;
        }

        // A literal that is replaced by a variable may have become a part of that variable's value.
        let may_show = after.is_none_or(|it| it.is_literal);
        let shown = |it: &ContainerValue| if it.is_literal && may_show { it.text.clone() } else { HIDDEN.to_owned() };
        let path = format!("services.{}.environment.{name}", text_at(container, "name"));
        changes.push(LiteralChange { path, before: before.map(shown), after: after.map(shown) });
    }
    changes
}

#[cfg(test)]
mod tests {
    use copepod_compose::ComposeProject;
    use serde_json::json;

    use super::*;
    use crate::compose::recording::ProjectRecording;

    fn objects(keys: &str, environment: &str, password: &str) -> Vec<Value> {
        let file = format!("services: {{web: {{image: web, {keys} environment: {{{environment}}}}}}}");
        let files = vec![("compose.yaml", file.as_str())];
        let project = ComposeProject { files, directory: "/shop".into(), ..ComposeProject::default() };
        let host = ProjectRecording { environment: [("P".into(), password.into())].into(), ..Default::default() };
        copepod_compose::convert(&project, &host).unwrap().objects.into_iter().map(|made| made.object).collect()
    }

    #[test]
    fn literals_are_shown_but_variables_are_not() {
        for (old, new, expected) in [
            ("A: a, B: $P", "A: a, B: $P", json!([])),
            ("A: a, B: $P", "A: b, B: $P", json!([["a", "b"]])),
            ("'a[0]': a", "'a[0]': ''", json!([["a", ""]])),
            ("A: a", "B: b", json!([["a", null], [null, "b"]])),
            ("A: $P", "A: a", json!([[HIDDEN, "a"]])),
            ("A: new", "A: x$P", json!([[HIDDEN, HIDDEN]])),
        ] {
            for keys in ["", "restart: 'no',"] {
                let all = changes(&objects(keys, new, "new"), &objects(keys, old, "old"));
                let sides: Value = all.values().flatten().map(|it| json!([it.before, it.after])).collect();
                assert_eq!(sides, expected, "{keys} {old} to {new}");
            }
        }
    }
}
