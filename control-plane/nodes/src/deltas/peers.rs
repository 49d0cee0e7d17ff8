//! What nodes get to know of each other: the pod range, the address and the WireGuard key of each.
//!
//! A Node object holds much more, and it changes when the node falls silent, is cordoned or has pulled an image. If it
//! were sent as it is, all other nodes would read and write down each such change. So only these fields
//! are sent, and only when they have changed.

use bytes::Bytes;
use copepod_api::node::cloud_provider::provided_addresses;
use copepod_api::{NamespacedName, Object, Revision, node::mesh::MESH_ANNOTATION, resource::NODES};
use copepod_proto::nodes::{Delta, Peer};
use copepod_store::{View, WatchEvent, WatchEventKind};
use prost::Message;
use serde::Deserialize;

/// The peer entries of all nodes, encoded once for all full syncs. Each node that joins needs them, and where there are
/// many nodes, many join.
#[derive(Default)]
pub struct EncodedPeers {
    /// In the order of names.
    made: Vec<EncodedPeer>,
}

struct EncodedPeer {
    node: NamespacedName,
    revision: Revision,
    /// A field of a delta; empty while the node has no pod range or no address.
    encoded: Bytes,
}

#[derive(Deserialize)]
struct Node {
    status: Option<Status>,
}

#[derive(Deserialize)]
struct Status {
    addresses: Option<Vec<Address>>,
}

#[derive(Deserialize)]
struct Address {
    #[serde(rename = "type")]
    kind: String,
    address: String,
}

impl EncodedPeers {
    /// The entries as encoded fields of a delta, which may have any number of them before or after its other fields.
    pub fn all(&mut self, view: &View) -> Vec<Bytes> {
        let mut before = std::mem::take(&mut self.made).into_iter().peekable();
        for node in view.objects(&NODES, None) {
            while before.next_if(|made| made.node < node.key.name).is_some() {}
            let held = before.next_if(|made| made.node == node.key.name && made.revision == node.revision);
            self.made.push(held.unwrap_or_else(|| EncodedPeer {
                node: node.key.name.clone(),
                revision: node.revision,
                encoded: Delta { peers: make(node).into_iter().collect(), ..Delta::default() }.encode_to_vec().into(),
            }));
        }
        self.made.iter().map(|made| made.encoded.clone()).filter(|encoded| !encoded.is_empty()).collect()
    }
}

/// The changes of peers after an event of a node: none, a range that belongs to nobody any more, a range and its node,
/// or both for two ranges.
pub fn change(event: &WatchEvent) -> Vec<Peer> {
    let is_there = event.kind != WatchEventKind::Deleted;
    let now = is_there.then(|| make(&event.object)).flatten();
    let before = if is_there { event.previous.as_deref() } else { Some(&*event.object) }.and_then(make);
    if now == before {
        return Vec::new();
    }
    let left = before.filter(|before| now.as_ref().is_none_or(|now| now.range != before.range));
    let left = left.map(|before| Peer { address: String::new(), mesh: String::new(), ..before });
    left.into_iter().chain(now).collect()
}

/// `None` while the node has no pod range or no address.
fn make(node: &Object) -> Option<Peer> {
    let range = node.node_facts().range.as_deref()?.to_owned();
    let told: Node = serde_json::from_slice(&node.bytes()).ok()?;
    let addresses = told.status?.addresses?.into_iter();
    let internal = addresses.filter(|address| address.kind == "InternalIP").map(|address| address.address);
    let address = provided_addresses(&node.meta).map(str::to_owned).chain(internal).next()?;
    let mesh = node.meta.annotations.get(MESH_ANNOTATION).unwrap_or_default().to_owned();
    Some(Peer { node: node.key.name().to_owned(), range, address, mesh })
}
