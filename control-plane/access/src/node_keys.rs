//! A node is its key: which of the keys that were certified for a node's name still speaks for it.
//!
//! The leader records the key in the Node. When the Node is deleted or gets another key, the same transaction creates a
//! Revocation of the former one, which outlasts the Node.

use copepod_api::{Key, node::restriction::NODE_KEY_ANNOTATION, resource::NODES};
use copepod_store::View;

pub use copepod_api::suspensions::REVOCATIONS;

/// An extra attribute of a node's user while the leader writes for its session. No certificate has it.
pub const SESSION_ATTRIBUTE: &str = "copepod.io/node-session";

/// A certified key: the SHA-256 of its SubjectPublicKeyInfo, and the start of the certificate in Unix seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeKey<'a> {
    pub hash: &'a str,
    pub issued: i64,
}

impl NodeKey<'_> {
    /// Reads the Node's annotation, which has the form `HASH/ISSUED`.
    pub fn parse(record: &str) -> Option<NodeKey<'_>> {
        let (hash, issued) = record.split_once('/')?;
        Some(NodeKey { hash, issued: issued.parse().ok()? })
    }

    pub fn recorded<'a>(view: &'a View, node: &str) -> Option<NodeKey<'a>> {
        NodeKey::parse(view.object(&Key::new(NODES, "", node))?.meta.annotations.get(NODE_KEY_ANNOTATION)?)
    }

    pub fn standing(self, view: &View, node: &str) -> NodeKeyStanding {
        let other = NodeKey::recorded(view, node).filter(|recorded| recorded.hash != self.hash);
        match (has_ended(view, self.hash), other) {
            (true, None) => NodeKeyStanding::Removed,
            (true, Some(_)) => NodeKeyStanding::Replaced,
            (false, Some(other)) if other.issued > self.issued => NodeKeyStanding::Replaced,
            (false, Some(_)) => NodeKeyStanding::Successor,
            (false, None) => NodeKeyStanding::Current,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeKeyStanding {
    /// It is the recorded key, or none is recorded yet.
    Current,
    /// It was certified after the recorded key, and a session would record it. Until then it may do nothing else.
    Successor,
    Replaced,
    Removed,
}

impl NodeKeyStanding {
    /// Why a key does not speak for the node; `None` if it does.
    pub fn refusal(self, node: &str) -> Option<String> {
        match self {
            NodeKeyStanding::Current => None,
            NodeKeyStanding::Successor => Some(format!("this key is not the one that the Node {node} records")),
            NodeKeyStanding::Replaced => {
                Some(format!("another machine has joined as node {node} and replaced this one"))
            }
            NodeKeyStanding::Removed => Some(format!("node {node} was deleted, which revoked this key")),
        }
    }
}

/// The name of the Revocation that ends a node's key.
pub fn revocation_name(hash: &str) -> String {
    format!("node-key-{hash}")
}

/// Whether the node that had this key was deleted or replaced.
pub fn has_ended(view: &View, hash: &str) -> bool {
    view.count(&REVOCATIONS) > 0 && view.object(&Key::new(REVOCATIONS, "", revocation_name(hash).as_str())).is_some()
}
