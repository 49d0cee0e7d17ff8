//! A node is its key. The leader records the key in the Node at the start of a session, and from then on its holder gets
//! a new certificate without a token, however long ago the last one expired. Deleting the Node deletes the record.
//!
//! A machine that joins under the name of a silent node replaces it. Any server can admit it, but only the leader
//! writes, so the record follows at the first session: of two keys, the one that was certified later counts.

use copepod_api::{
    Key, Request, User,
    k8s_openapi::api::core::v1::Node,
    node::restriction::{NODE_KEY_ANNOTATION, NODE_SERVICE_USER},
    resource::NODES,
};
use copepod_identity::{CertifiedPublicKey, requested_key};
use copepod_store::View;
use serde_json::json;
use tonic::Status;

/// The record has the form `HASH/ISSUED`.
pub fn recorded(view: &View, node: &str) -> Option<CertifiedPublicKey> {
    let node = view.object(&Key::new(NODES, "", node))?;
    let (hash, issued) = node.meta.annotations.get(NODE_KEY_ANNOTATION)?.split_once('/')?;
    Some(CertifiedPublicKey { hash: hash.into(), issued: issued.parse().ok()? })
}

/// Whether a signing request is for the node's recorded key. Signing it checks that the sender holds that key.
pub fn is_requested(view: &View, node: &str, request: &str) -> bool {
    recorded(view, node).is_some_and(|recorded| requested_key(request).is_ok_and(|hash| *recorded.hash == hash))
}

/// Fails if another machine has taken the name since this key was certified.
pub fn check_not_replaced(view: &View, node: &str, key: &CertifiedPublicKey) -> Result<(), Status> {
    match recorded(view, node) {
        Some(recorded) if recorded.hash != key.hash && recorded.issued > key.issued => {
            Err(Status::already_exists(format!("another machine has joined as node {node} and replaced this one")))
        }
        _ => Ok(()),
    }
}

/// The request that records the key; `None` if it is recorded already.
pub fn record(view: &View, node: &str, key: &CertifiedPublicKey) -> Option<Request> {
    if recorded(view, node).is_some_and(|recorded| recorded.hash == key.hash) {
        return None;
    }
    let patch = json!({"metadata": {"annotations": {NODE_KEY_ANNOTATION: format!("{}/{}", key.hash, key.issued)}}});
    Some(Request::merge::<Node>(&User::system(NODE_SERVICE_USER), "", node, patch))
}
