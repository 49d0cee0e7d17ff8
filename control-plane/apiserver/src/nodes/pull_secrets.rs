//! Finds the registry logins with which a node looks up an image for pods that do not exist yet.

use std::collections::BTreeSet;

use copepod_api::{
    Key, Object, Resource,
    json::{find_text, list_at, text_at},
    registry_logins::is_registry_login,
    resource::{SECRETS, SERVICE_ACCOUNTS},
};
use copepod_store::View;
use k8s_openapi::ByteString;
use serde_json::{Value, json};

use super::image_offers::LOGIN_KEYS;

pub struct PullSecretLookup<'a> {
    pub view: &'a View,
    pub namespace: &'a str,
    /// The manifests that are about to be applied.
    pub applied: &'a [Value],
    /// Whether the pods are those of Compose services, which get all logins of the namespace.
    pub is_of_compose: bool,
}

impl PullSecretLookup<'_> {
    /// Returns the logins of the pods' own pull Secrets, or else of their ServiceAccount's, as admission will set them.
    pub fn of_pods(&self, pod_specs: &[&Value]) -> Vec<Value> {
        let mut names = BTreeSet::new();
        for spec in pod_specs {
            let account = find_text(spec, "serviceAccountName").or(find_text(spec, "serviceAccount"));
            let accounts = self.versions("ServiceAccount", SERVICE_ACCOUNTS, account.unwrap_or("default"));

            let mut lists = [*spec].into_iter().chain(accounts).map(|holder| list_at(holder, "imagePullSecrets"));
            let references = lists.find(|references| !references.is_empty()).unwrap_or_default();
            names.extend(references.iter().map(|reference| text_at(reference, "name")));
        }

        if self.is_of_compose {
            let stored = self.view.objects(&SECRETS, Some(self.namespace)).filter(|secret| is_registry_login(secret));
            names.extend(stored.map(|secret| secret.key.name()));

            let applied = self.applied.iter().filter(|object| text_at(object, "kind") == "Secret");
            names.extend(applied.map(|secret| text_at(secret, "metadata.name")));
        }
        names.into_iter().filter_map(|name| self.secret(name)).collect()
    }

    fn secret(&self, name: &str) -> Option<Value> {
        // Nodes grant access to stored images by this UID, so it must not come from a manifest.
        let stored = self.view.object(&Key::new(SECRETS, self.namespace, name));
        let uid = stored.map_or("", |stored| &*stored.meta.uid);
        self.versions("Secret", SECRETS, name).into_iter().find_map(|secret| logins(secret, uid))
    }

    /// Returns an object as it is about to be applied, and then as it is stored.
    fn versions(&self, kind: &str, resource: Resource, name: &str) -> Vec<&Value> {
        let applied =
            self.applied.iter().filter(|it| text_at(it, "kind") == kind && text_at(it, "metadata.name") == name);
        let stored = self.view.object(&Key::new(resource, self.namespace, name));
        applied.chain(stored.map(|stored| stored.value())).collect()
    }
}

/// Returns whether a node has a pod of the namespace. In one lookup, at most one other node gets the namespace's logins.
pub(super) fn runs_namespace(view: &View, node: &Object, namespace: &str) -> bool {
    view.pods_on(node.key.name()).any(|pod| pod.key.namespace() == namespace)
}

/// Returns a Secret with this UID that has only the name and the logins of this one.
fn logins(secret: &Value, uid: &str) -> Option<Value> {
    LOGIN_KEYS.into_iter().find_map(|key| {
        let encoded = match secret.get("stringData").and_then(|data| data.get(key)?.as_str()) {
            Some(text) => json!(ByteString(text.into())),
            None => secret.get("data")?.get(key)?.clone(),
        };
        let name = text_at(secret, "metadata.name");
        Some(json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name, "uid": uid}, "data": {key: encoded}}))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_gets_only_the_identity_and_the_logins() {
        let secret = json!({
            "metadata": {"name": "hub", "uid": "stated", "annotations": {"a": "b"}},
            "data": {".dockerconfigjson": "e30=", "other": "eA=="},
        });
        let sent = logins(&secret, "stored").unwrap();
        assert_eq!(sent["metadata"], json!({"name": "hub", "uid": "stored"}));
        assert_eq!(sent["data"], json!({".dockerconfigjson": "e30="}));
    }
}
