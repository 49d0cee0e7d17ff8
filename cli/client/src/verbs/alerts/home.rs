//! The namespace in which a receiver or a silence is stored: `kube-system` for the whole cluster, or the one it is for.

use copepod_api::percent_encoding::encode;
use copepod_problems::ALERTS_NAMESPACE;
use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::{Value, json};

use crate::{
    connection::Client,
    error::{CliResult, refused_by_endpoint},
};

/// The alerts of a namespace, or of all for an empty one, with receivers and silences.
pub async fn fetch(client: &Client, namespace: &str) -> CliResult<Value> {
    let answer = client.get(&format!("/copepod/v1/alerts?namespace={}", encode(namespace))).await?;
    answer.map_err(|status| refused_by_endpoint(&status))
}

/// `kube-system` if the user may do this there, and otherwise `own`.
pub async fn widest<'a>(client: &Client, verb: &str, plural: &str, name: &str, own: &'a str) -> CliResult<&'a str> {
    let attributes = json!({"verb": verb, "resource": plural, "namespace": ALERTS_NAMESPACE, "name": name});
    let review = json!({
        "apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectAccessReview",
        "spec": {"resourceAttributes": attributes},
    });
    let answer = client.post("/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", &review).await??;
    Ok(if answer["status"]["allowed"] == true { ALERTS_NAMESPACE } else { own })
}

/// The namespace and the name in what `copepod alerts` lists as `NAME` or `NAMESPACE/NAME`.
pub fn split<'a>(id: &'a str, namespace: Option<&'a str>) -> (Option<&'a str>, &'a str) {
    id.split_once('/').map_or((namespace, id), |(namespace, name)| (Some(namespace), name))
}

/// The inverse.
pub fn id(home: &str, name: &str) -> String {
    if home == ALERTS_NAMESPACE { name.to_owned() } else { format!("{home}/{name}") }
}

/// It is created if there is none.
pub async fn config_map(client: &Client, home: &str, name: &str) -> CliResult<Value> {
    let maps = client.api::<ConfigMap>(home);
    let empty = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}});
    Ok(match maps.create(&empty, false).await? {
        Err(status) if status.code() == 409 => maps.get(name).await??,
        created => created?,
    })
}
