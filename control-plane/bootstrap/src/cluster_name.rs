//! The cluster's name: `name` in the ConfigMap `kube-public/cluster-name`, which every authenticated user may read.
//!
//! Administrators rename a cluster by editing the ConfigMap, or by changing a server's setting. If every start
//! enforced the setting, it would revert edits, and servers that disagree would keep renaming the cluster.
//! So each value of a setting is applied only once, and an annotation records what each server has applied.

use std::collections::BTreeMap;

use copepod_access::{ROLE_BINDINGS, ROLES};
use copepod_api::{
    CollectMap, Key, Request, RequestAction, User,
    json::set_field,
    k8s_openapi::api::{
        core::v1::ConfigMap,
        rbac::v1::{Role, RoleBinding},
    },
    resource::CONFIG_MAPS,
    validation::names,
};
use copepod_store::View;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

const NAMESPACE: &str = "kube-public";
const CONFIG_MAP: &str = "cluster-name";

/// The Role that allows reading the ConfigMap, and its RoleBinding.
const READER: &str = "system:cluster-name-reader";

/// The annotation with the last applied setting of each server, as a JSON object.
const APPLIED_SETTINGS: &str = "copepod.io/applied-settings";

/// The default for a cluster whose oldest server has a name that is not valid for a cluster.
const FALLBACK_NAME: &str = "copepod";

/// What a server says about how its cluster should be named.
#[derive(Clone, Serialize, Deserialize)]
pub struct ClusterNaming {
    /// The name of this server.
    pub server: String,
    /// The value of this server's `--cluster-name`.
    pub setting: Option<String>,
}

impl ClusterNaming {
    /// Returns the request that applies this server's setting to a cluster that has a name, unless that has been done.
    pub fn request(&self, view: &View) -> Option<Request> {
        let stored = view.object(&Key::new(CONFIG_MAPS, NAMESPACE, CONFIG_MAP))?;
        let mut patch = patch(stored.meta.annotations.get(APPLIED_SETTINGS), self)?;
        set_field(&mut patch, ["metadata", "resourceVersion"], stored.revision.to_string().into());
        Some(Request::merge::<ConfigMap>(&User::system("system:bootstrap"), NAMESPACE, CONFIG_MAP, patch))
    }
}

/// Returns the requests that give the cluster its first name. Without a setting, it is named after `oldest_server`.
pub(crate) fn requests(view: &View, user: &User, naming: &ClusterNaming, oldest_server: &str) -> Vec<Request> {
    let mut requests = Vec::new();

    if view.object(&Key::new(CONFIG_MAPS, NAMESPACE, CONFIG_MAP)).is_none() {
        let action = RequestAction::Create { object: config_map(naming, oldest_server) };
        requests.push(Request::of::<ConfigMap>(user, NAMESPACE, CONFIG_MAP, "", action));
    }

    if view.object(&Key::new(ROLES, NAMESPACE, READER)).is_none() {
        let object = json!({
            "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role",
            "metadata": {"namespace": NAMESPACE, "name": READER},
            "rules": [{"apiGroups": [""], "resources": ["configmaps"], "resourceNames": [CONFIG_MAP], "verbs": ["get"]}],
        });
        requests.push(Request::of::<Role>(user, NAMESPACE, READER, "", RequestAction::Create { object }));
    }

    if view.object(&Key::new(ROLE_BINDINGS, NAMESPACE, READER)).is_none() {
        let object = json!({
            "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "RoleBinding",
            "metadata": {"namespace": NAMESPACE, "name": READER},
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": READER},
            "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "Group", "name": "system:authenticated"}],
        });
        requests.push(Request::of::<RoleBinding>(user, NAMESPACE, READER, "", RequestAction::Create { object }));
    }

    requests
}

/// Returns the ConfigMap for a cluster that has no name yet.
fn config_map(naming: &ClusterNaming, oldest_server: &str) -> Value {
    let is_usable = !oldest_server.is_empty() && names::label_value(oldest_server).is_ok();
    let default = if is_usable { oldest_server } else { FALLBACK_NAME };
    let applied: BTreeMap<_, _> = naming.setting.iter().map(|setting| (&naming.server, setting)).collect_map();

    json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {
            "namespace": NAMESPACE, "name": CONFIG_MAP,
            "annotations": {APPLIED_SETTINGS: json!(applied).to_string()},
        },
        "data": {"name": naming.setting.as_deref().unwrap_or(default)},
    })
}

/// Returns the merge patch that applies this server's setting, unless the annotation shows that it was applied before.
fn patch(annotation: Option<&str>, naming: &ClusterNaming) -> Option<Value> {
    let setting = naming.setting.as_ref()?;
    let mut applied: BTreeMap<String, String> = match annotation.map(serde_json::from_str) {
        Some(Ok(applied)) => applied,
        // Somebody has replaced the ConfigMap, so the setting counts as new.
        Some(Err(_)) | None => BTreeMap::new(),
    };

    // A server that reports for the first time often has the setting that another server has already applied.
    let is_known = applied.values().any(|other| other == setting);
    let renames = match applied.insert(naming.server.clone(), setting.clone()) {
        Some(previous) if previous == *setting => return None,
        Some(_) => true,
        None => !is_known,
    };

    let data = if renames { json!({"name": setting}) } else { json!({}) };
    Some(json!({"metadata": {"annotations": {APPLIED_SETTINGS: json!(applied).to_string()}}, "data": data}))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn naming(server: &str, setting: Option<&str>) -> ClusterNaming {
        ClusterNaming { server: server.to_owned(), setting: setting.map(str::to_owned) }
    }

    #[test]
    fn the_default_is_the_name_of_the_oldest_server() {
        assert_eq!(config_map(&naming("s2", None), "web-1.example.org")["data"]["name"], "web-1.example.org");
        assert_eq!(config_map(&naming("s2", None), "not valid")["data"]["name"], "copepod");
        assert_eq!(config_map(&naming("s2", Some("prod")), "s1")["data"]["name"], "prod");
    }

    #[test]
    fn each_value_of_a_setting_renames_the_cluster_once() {
        let created = config_map(&naming("s1", Some("old")), "s1");
        let mut annotation = created["metadata"]["annotations"][APPLIED_SETTINGS].clone();

        // Each row is a server that starts, its setting, and the name that it gives the cluster.
        for (leader, setting, expected) in [
            ("s1", Some("old"), None),
            ("s3", None, None),
            ("s2", Some("old"), None),
            ("s1", Some("new"), Some("new")),
            ("s2", Some("old"), None),
            ("s1", Some("old"), Some("old")),
            ("s3", Some("other"), Some("other")),
        ] {
            let patch = patch(annotation.as_str(), &naming(leader, setting));
            assert_eq!(patch.as_ref().and_then(|it| it["data"]["name"].as_str()), expected, "{leader} {setting:?}");

            if let Some(patch) = patch {
                annotation = patch["metadata"]["annotations"][APPLIED_SETTINGS].clone();
            }
        }
    }
}
