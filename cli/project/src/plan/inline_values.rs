//! Finds the live objects whose old text a plan may show.
//!
//! A pod template with the `level` annotation reads the values of variables from Secrets. A template without it, and the
//! ConfigMaps that it mounts, may have those values inline, and nothing records which text came from a variable.

use std::collections::BTreeSet;

use copepod_api::{
    compose::{LEVEL_ANNOTATION, pod_template},
    json::{at, find_text, list_at, text_at},
};
use serde_json::Value;

/// Returns the kinds and names of the objects that are known to contain no value of a variable.
pub(super) fn objects_without(live: &[Value]) -> BTreeSet<(String, String)> {
    let mut without = BTreeSet::new();
    let mut doubtful = BTreeSet::new();
    for workload in live.iter().filter(|object| !pod_template(object).is_null()) {
        let template = pod_template(workload);
        let is_marked = at(template, "metadata.annotations").get(LEVEL_ANNOTATION).is_some();
        let objects = if is_marked { &mut without } else { &mut doubtful };

        objects.insert((text_at(workload, "kind"), text_at(workload, "metadata.name")));
        let sources = list_at(template, "spec.volumes").iter().flat_map(|volume| list_at(volume, "projected.sources"));
        objects.extend(sources.filter_map(|it| find_text(it, "configMap.name")).map(|name| ("ConfigMap", name)));
    }
    without.difference(&doubtful).map(|(kind, name)| (kind.to_string(), name.to_string())).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn deployment(name: &str, annotations: Value, config_maps: &[&str]) -> Value {
        let sources: Value = config_maps.iter().map(|name| json!({"configMap": {"name": name}})).collect();
        let spec = json!({"volumes": [{"projected": {"sources": sources}}]});
        let template = json!({"metadata": {"annotations": annotations}, "spec": spec});
        json!({"kind": "Deployment", "metadata": {"name": name}, "spec": {"template": template}})
    }

    #[test]
    fn only_marked_templates_and_their_own_config_maps_are_known_to_have_no_values() {
        let mut live = vec![
            deployment("new", json!({LEVEL_ANNOTATION: "4"}), &["own", "shared"]),
            deployment("old", json!({}), &["shared"]),
        ];
        live.extend(["own", "shared", "unused"].map(|name| json!({"kind": "ConfigMap", "metadata": {"name": name}})));

        let expected = [("ConfigMap", "own"), ("Deployment", "new")];
        assert_eq!(objects_without(&live), expected.map(|(kind, name)| (kind.to_owned(), name.to_owned())).into());
    }
}
