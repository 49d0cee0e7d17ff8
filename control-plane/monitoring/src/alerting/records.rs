//! Writes the ConfigMaps in which the leader records what it has observed. No admission webhook applies to them.

use std::collections::BTreeMap;

use copepod_alerts::ALERTS_NAMESPACE;
use copepod_api::{Request, RequestAction, StatusResult, User, k8s_openapi::api::core::v1::ConfigMap};
use copepod_store::ClusterStore;
use serde_json::json;

/// Replaces the data of a ConfigMap in `kube-system`, unless it is the same. A missing ConfigMap counts as empty.
pub async fn write(store: &dyn ClusterStore, name: &str, data: BTreeMap<String, String>) -> StatusResult<()> {
    let stored = store.view().get::<ConfigMap>(ALERTS_NAMESPACE, name);
    if stored.as_ref().and_then(|map| map.data.as_ref()).unwrap_or(&BTreeMap::new()) == &data {
        return Ok(());
    }

    let metadata = json!({"namespace": ALERTS_NAMESPACE, "name": name});
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data});
    let action = if stored.is_some() { RequestAction::Update { object } } else { RequestAction::Create { object } };
    let request = Request::of::<ConfigMap>(&User::system("system:alerts"), ALERTS_NAMESPACE, name, "", action);

    store.submit(vec![request]).await.map(drop)
}
