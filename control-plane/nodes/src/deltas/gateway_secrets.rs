//! Secrets that a node needs only for its gateway. They are sent without their other keys, labels and annotations.

use bytes::Bytes;
use copepod_api::Object;
use serde::{Deserialize, Serialize};
use serde_json::json;

#[derive(Deserialize)]
struct Secret {
    data: Option<Certificate>,
}

#[derive(Default, Deserialize, Serialize)]
struct Certificate {
    #[serde(rename = "tls.crt", skip_serializing_if = "Option::is_none")]
    chain: Option<String>,
    #[serde(rename = "tls.key", skip_serializing_if = "Option::is_none")]
    key: Option<String>,
}

/// `gatewayOnly` is not a field of Secrets, so users cannot set it. Agents give such a Secret to no pod, and count it
/// towards its namespace's share for certificates.
pub fn certificate_only(secret: &Object) -> Option<Bytes> {
    let data = serde_json::from_slice::<Secret>(&secret.bytes()).ok()?.data.unwrap_or_default();
    let metadata = json!({"name": secret.key.name(), "namespace": secret.key.namespace(), "uid": secret.meta.uid});
    let sent = json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": data, "gatewayOnly": true});
    Some(sent.to_string().into())
}
