//! Proofs that hosts are the cluster's: what nodes answer an authority that asks for
//! `http://HOST/.well-known/acme-challenge/TOKEN`, or for the protocol `acme-tls/1`.

use std::{collections::BTreeMap, time::Duration};

use copepod_api::{
    CollectMap, Key, Request, RequestAction, User, k8s_openapi::api::core::v1::ConfigMap, resource::CONFIG_MAPS,
};
use copepod_store::View;
use serde_json::{Value, json};

use super::AcmeClient;

/// The ConfigMap with the answers: by token for HTTP, by host for TLS. All nodes are told of it.
const NAMESPACE: &str = "kube-system";
const NAME: &str = "acme-challenges";

/// A node that does not answer for so long is not waited for: the authority may ask another one.
const NODES_WAIT_MAX: Duration = Duration::from_secs(10);

/// Has all nodes answer with these, and returns when they do.
pub async fn publish(client: &AcmeClient, answers: &BTreeMap<String, String>) -> Result<(), String> {
    let exists = client.store.view().object(&Key::new(CONFIG_MAPS, NAMESPACE, NAME)).is_some();
    let request = if exists { merge(json!(answers)) } else { create(answers) };
    let written = match client.store.submit(vec![request]).await {
        // Another order was faster to make it.
        Err(status) if !exists && status.code() == 409 => client.store.submit(vec![merge(json!(answers))]).await,
        written => written,
    };
    let written = written.map_err(|status| format!("failed to write the ConfigMap {NAME}: {status}"))?;
    if let Some(response) = written.first() {
        let told = tokio::time::timeout(NODES_WAIT_MAX, client.nodes.until_programmed(response.revision)).await;
        if told.is_err() {
            tracing::debug!("not all nodes acknowledged the ACME challenges; continuing");
        }
    }
    Ok(())
}

/// The request that takes the answers back.
pub fn withdrawal<'a>(tokens: impl Iterator<Item = &'a String>) -> Request {
    merge(tokens.map(|token| (token.clone(), Value::Null)).collect_map::<serde_json::Map<_, _>>().into())
}

/// The request that takes back what an earlier leader has left.
pub fn clearance(view: &View) -> Option<Request> {
    let answers = view.get::<ConfigMap>(NAMESPACE, NAME)?.data.clone().filter(|answers| !answers.is_empty())?;
    Some(withdrawal(answers.keys()))
}

fn merge(data: Value) -> Request {
    Request::merge::<ConfigMap>(&User::system("system:leader"), NAMESPACE, NAME, json!({ "data": data }))
}

fn create(answers: &BTreeMap<String, String>) -> Request {
    let object = json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": NAME, "namespace": NAMESPACE}, "data": answers,
    });
    let action = RequestAction::Create { object };
    Request::of::<ConfigMap>(&User::system("system:leader"), NAMESPACE, NAME, "", action)
}
