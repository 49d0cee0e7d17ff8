//! Lists the ConfigMaps and Secrets that a pod uses, and which of their keys a container reads only when it starts.

use copepod_api::{
    Resource,
    json::{at, find, find_text, list_at, text_at},
    resource::{CONFIG_MAPS, SECRETS},
};
use serde_json::Value;

/// One reference to a ConfigMap or Secret.
pub struct ConfigUse<'a> {
    pub resource: Resource,
    pub name: &'a str,
    pub is_optional: bool,
    read_once: Keys<'a>,
    reference: &'a Value,
}

enum Keys<'a> {
    All,
    Listed(Vec<&'a str>),
}

impl<'a> ConfigUse<'a> {
    fn new(resource: &Resource, reference: &'a Value, read_once: Keys<'a>) -> ConfigUse<'a> {
        let name = find_text(reference, "secretName").unwrap_or(text_at(reference, "name"));
        ConfigUse {
            resource: resource.clone(),
            name,
            is_optional: at(reference, "optional") == true,
            read_once,
            reference,
        }
    }

    /// Returns the keys without which a pod cannot start.
    pub fn required_keys(&self) -> impl Iterator<Item = &str> {
        let selectors = list_at(self.reference, "items").iter().chain([self.reference]);
        selectors.filter(|_| !self.is_optional).filter_map(|selector| find_text(selector, "key"))
    }

    /// Returns whether a running container keeps the old value of this key.
    pub fn is_read_once(&self, key: &str) -> bool {
        match &self.read_once {
            Keys::All => true,
            Keys::Listed(keys) => keys.contains(&key),
        }
    }
}

pub fn of_pod(spec: &Value) -> Vec<ConfigUse<'_>> {
    let mut uses = Vec::new();
    // An init container exits before the pod starts, unless it is a sidecar.
    let init = list_at(spec, "initContainers").iter().map(|it| (it, text_at(it, "restartPolicy") != "Always"));
    for (container, runs_once) in init.chain(list_at(spec, "containers").iter().map(|it| (it, false))) {
        for (resource, in_env_from, in_env, in_volume) in [
            (CONFIG_MAPS, "configMapRef", "valueFrom.configMapKeyRef", "configMap"),
            (SECRETS, "secretRef", "valueFrom.secretKeyRef", "secret"),
        ] {
            for reference in list_at(container, "envFrom").iter().filter_map(|it| find(it, in_env_from)) {
                uses.push(ConfigUse::new(&resource, reference, Keys::All));
            }

            for reference in list_at(container, "env").iter().filter_map(|it| find(it, in_env)) {
                uses.push(ConfigUse::new(&resource, reference, Keys::Listed(vec![text_at(reference, "key")])));
            }

            for mount in list_at(container, "volumeMounts") {
                let volumes = list_at(spec, "volumes").iter().filter(|it| at(it, "name") == at(mount, "name"));
                let sources = volumes.flat_map(|volume| list_at(volume, "projected.sources").iter().chain([volume]));
                for reference in sources.filter_map(|source| find(source, in_volume)) {
                    uses.push(ConfigUse::new(&resource, reference, keys_read_once(mount, reference, runs_once)));
                }
            }
        }
    }
    uses
}

/// Returns the keys that a mount shows through `subPath`, or to a container that runs once. Other containers see the
/// node's updates of the files.
fn keys_read_once<'a>(mount: &'a Value, reference: &'a Value, runs_once: bool) -> Keys<'a> {
    // An expression can select any file, and another one in each pod.
    let is_expression = !text_at(mount, "subPathExpr").is_empty();
    let sub_path = components(text_at(mount, "subPath"));
    if sub_path.is_empty() && !is_expression && !runs_once {
        return Keys::Listed(Vec::new());
    }

    let items = list_at(reference, "items");
    if items.is_empty() {
        return if is_expression || sub_path.is_empty() { Keys::All } else { Keys::Listed(sub_path) };
    }

    let shown = items.iter().filter(|item| components(text_at(item, "path")).starts_with(&sub_path));
    Keys::Listed(shown.map(|item| text_at(item, "key")).collect())
}

fn components(path: &str) -> Vec<&str> {
    path.split('/').filter(|name| !["", "."].contains(name)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_init_container_reads_its_mounts_once() {
        for (list, policy, items, expected) in [
            ("initContainers", "", json!([]), [true, true]),
            ("initContainers", "", json!([{"key": "a", "path": "file"}]), [true, false]),
            ("initContainers", "Always", json!([]), [false, false]),
            ("containers", "", json!([]), [false, false]),
        ] {
            let spec = json!({
                list: [{"restartPolicy": policy, "volumeMounts": [{"name": "config"}]}],
                "volumes": [{"name": "config", "configMap": {"name": "settings", "items": items}}],
            });
            assert_eq!(["a", "b"].map(|key| of_pod(&spec)[0].is_read_once(key)), expected, "{spec}");
        }
    }
}
