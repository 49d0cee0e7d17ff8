//! What nodes have published for the WireGuard mesh. It has a journal of its own.

use std::{collections::BTreeSet, io, path::Path, sync::Arc};

use copepod_api::{
    cidr::{self, Ipv4Net},
    node::mesh::{MeshNode, NodeMeshInfo},
};
use copepod_proto::nodes::{Delta, Peer};
use imbl::OrdMap;
use prost::Message;

use crate::journal::Journal;

type Nodes = OrdMap<Ipv4Net, Arc<MeshNode>>;

pub struct MeshNodes {
    journal: Journal,
    /// The changes that are not on disk.
    changed: BTreeSet<Ipv4Net>,
}

fn node(peer: &Peer) -> Option<Arc<MeshNode>> {
    let address = peer.address.parse().ok().filter(|_| !peer.mesh.is_empty())?;
    Some(Arc::new(MeshNode { name: peer.node.clone(), address, info: NodeMeshInfo::parse(&peer.mesh) }))
}

impl MeshNodes {
    pub fn open(dir: &Path) -> io::Result<MeshNodes> {
        Ok(MeshNodes { journal: Journal::open(&dir.join("mesh.journal"))?, changed: BTreeSet::new() })
    }

    pub fn journal(&self) -> &Journal {
        &self.journal
    }

    pub fn load(&self) -> io::Result<Nodes> {
        let mut nodes = Nodes::new();
        for key in self.journal.keys("") {
            // The count of nodes then differs from the recorded one, and the agent asks for all again.
            let Some(Ok(peer)) = self.journal.get(&key)?.map(|bytes| Peer::decode(bytes.as_slice())) else { continue };
            nodes.extend(cidr::parse_ipv4(&key).zip(node(&peer)));
        }
        Ok(nodes)
    }

    /// Returns whether anything has changed.
    pub fn apply(&mut self, delta: &Delta, nodes: &mut Nodes) -> bool {
        let before = nodes.clone();
        if delta.reset {
            nodes.clear();
        }
        for peer in &delta.peers {
            match (cidr::parse_ipv4(&peer.range), node(peer)) {
                (Some(range), Some(node)) => drop(nodes.insert(range, node)),
                (Some(range), None) => drop(nodes.remove(&range)),
                (None, _) => (),
            }
        }
        let told = delta.peers.iter().filter_map(|peer| cidr::parse_ipv4(&peer.range));
        let touched = told.chain(before.keys().copied().take_while(|_| delta.reset));
        let changed: Vec<Ipv4Net> = touched.filter(|range| before.get(range) != nodes.get(range)).collect();
        self.changed.extend(&changed);
        !changed.is_empty()
    }

    pub fn is_written(&self) -> bool {
        self.changed.is_empty()
    }

    /// Returns the number of bytes.
    pub fn write(&mut self, nodes: &Nodes) -> io::Result<usize> {
        let encode = |node: &Arc<MeshNode>| {
            let (address, mesh) = (node.address.to_string(), node.info.to_annotation());
            Peer { node: node.name.clone(), address, mesh, ..Peer::default() }.encode_to_vec()
        };
        let encoded: Vec<_> =
            self.changed.iter().map(|range| (range.to_string(), nodes.get(range).map(encode))).collect();
        self.journal.write(&encoded.iter().map(|(key, value)| (key.as_str(), value.as_deref())).collect::<Vec<_>>())?;
        self.changed.clear();
        Ok(encoded.iter().filter_map(|(_, value)| value.as_ref()).map(Vec::len).sum())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_outlive_the_agent_and_go_with_their_nodes() {
        let dir = tempfile::tempdir().unwrap();
        let (mut stored, mut nodes) = (MeshNodes::open(dir.path()).unwrap(), Nodes::new());
        let mut apply = |reset, peers: &[(u8, &str)]| {
            let peer = |(number, key): &(u8, &str)| Peer {
                node: format!("n{number}"),
                range: format!("10.1.{number}.0/24"),
                address: if key.is_empty() { "" } else { "2001:db8::1" }.into(),
                mesh: format!(r#"{{"key":"{key}"}}"#),
            };
            let delta = Delta { reset, peers: peers.iter().map(peer).collect(), ..Delta::default() };
            let has_changed = stored.apply(&delta, &mut nodes);
            stored.write(&nodes).unwrap();
            let loaded = MeshNodes::open(dir.path()).unwrap().load().unwrap();
            (has_changed, loaded.values().map(|node| node.info.key.as_str()).collect::<String>())
        };
        assert_eq!(apply(true, &[(1, "a"), (2, "b"), (3, "c")]), (true, "abc".into()));
        assert_eq!(apply(false, &[(1, "x"), (2, "")]), (true, "xc".into()));
        assert_eq!(apply(true, &[(1, "x"), (3, "c")]), (false, "xc".into()));
        assert_eq!(apply(true, &[(3, "c")]), (true, "c".into()));
    }
}
