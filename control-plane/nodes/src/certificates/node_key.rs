//! The record of a node's key (`copepod_access::node_keys`). Its holder gets a new certificate without a token, however
//! long ago the last one expired.
//!
//! The leader records the key at the start of a node's first session, or when a machine joins in the place of another.
//! Of two keys for one node, the one that was certified later counts.

use copepod_access::node_keys::{self, NodeKey, NodeKeyStanding};
use copepod_api::{
    Request, User,
    k8s_openapi::api::core::v1::Node,
    node::restriction::{NODE_KEY_ANNOTATION, NODE_SERVICE_USER},
};
use copepod_identity::{CertifiedPublicKey, requested_key};
use copepod_proto::NODE_KEY_ENDED;
use copepod_store::View;
use serde_json::json;
use tonic::{Status, metadata::MetadataValue};

pub fn recorded(view: &View, node: &str) -> Option<CertifiedPublicKey> {
    NodeKey::recorded(view, node).map(|key| CertifiedPublicKey { hash: key.hash.into(), issued: key.issued })
}

/// Whether a signing request is for the node's recorded key. Signing it checks that the sender holds that key.
fn is_requested(view: &View, node: &str, request: &str) -> bool {
    recorded(view, node).is_some_and(|recorded| requested_key(request).is_ok_and(|hash| *recorded.hash == hash))
}

/// Whether a signing request is for another key than the one that the node has.
pub fn is_replacement(view: &View, node: &str, request: &str) -> bool {
    recorded(view, node).is_some() && !is_requested(view, node, request)
}

/// Fails unless a signing request is for the node's recorded key.
pub fn check_recorded(view: &View, node: &str, request: &str) -> Result<(), Status> {
    if is_requested(view, node, request) {
        return Ok(());
    }
    let refusal = Status::unauthenticated(format!(
        "the cluster has no record of this machine's key: the Node {node:?} was deleted or replaced, or has not \
         connected since the upgrade from 0.1.0. Restart the agent with --token (`copepod token create`)"
    ));
    // With a certificate that has expired, or is of a former CA, an agent learns only here that its pods must stop.
    Err(if has_ended(view, request) { marked_as_ended(refusal) } else { refusal })
}

fn has_ended(view: &View, request: &str) -> bool {
    requested_key(request).is_ok_and(|hash| node_keys::has_ended(view, &hash))
}

/// Fails if a signing request is for the key of a deleted or replaced node.
pub fn check_not_ended(view: &View, request: &str) -> Result<(), Status> {
    if !has_ended(view, request) {
        return Ok(());
    }
    let why = "this machine's key was revoked when its Node was deleted or replaced";
    Err(marked_as_ended(Status::permission_denied(why)))
}

pub fn standing(view: &View, node: &str, key: &CertifiedPublicKey) -> NodeKeyStanding {
    NodeKey { hash: &key.hash, issued: key.issued }.standing(view, node)
}

/// Fails unless the key speaks for the node. At `AlreadyExists`, agents stop their pods.
pub fn check(standing: NodeKeyStanding, node: &str) -> Result<(), Status> {
    let Some(why) = standing.refusal(node) else { return Ok(()) };
    Err(match standing {
        NodeKeyStanding::Removed => marked_as_ended(Status::already_exists(why)),
        NodeKeyStanding::Replaced => Status::already_exists(why),
        NodeKeyStanding::Current | NodeKeyStanding::Successor => Status::unauthenticated(why),
    })
}

fn marked_as_ended(mut refusal: Status) -> Status {
    refusal.metadata_mut().insert(NODE_KEY_ENDED, MetadataValue::from_static("true"));
    refusal
}

/// The request that records the key; `None` if it is recorded already.
pub fn record(view: &View, node: &str, key: &CertifiedPublicKey) -> Option<Request> {
    if recorded(view, node).is_some_and(|recorded| recorded.hash == key.hash) {
        return None;
    }
    let patch = json!({"metadata": {"annotations": {NODE_KEY_ANNOTATION: format!("{}/{}", key.hash, key.issued)}}});
    Some(Request::merge::<Node>(&User::system(NODE_SERVICE_USER), "", node, patch))
}
