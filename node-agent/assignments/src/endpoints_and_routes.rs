//! Endpoint slices, and the routes to the pods of each node.
//!
//! These change with every pod of the cluster. So they come as differences, only the fields that the data path needs
//! are kept, and many changes are written to disk together, after they were applied. A restarted agent requests
//! everything since the last written revision.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{self, ErrorKind, Write},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    path::{Path, PathBuf},
};

use copepod_api::{
    cidr::{self, Ipv4Net},
    validation::endpoint_ip,
};
use copepod_base::remove_if_exists;
use copepod_interfaces::{EndpointSliceData, EndpointSlices, PodCidrRoutes, SliceEndpoint};
use copepod_proto::nodes::{self, Delta, Peer};
use prost::Message;
use serde::{Deserialize, Serialize};

use crate::{
    files::{is_safe, write},
    journal::Journal,
    mesh_nodes::MeshNodes,
};

const PEERS: &str = "peers";

/// A journal of their own: the agent's is rewritten whenever a secret has to be erased from it.
const SLICES: &str = "slices.journal";

/// Where former versions kept a file for each slice.
const SLICE_FILES: &str = "slices";

/// The numbers of slices and routes, written last. They show whether files were lost in a power failure.
const COUNTS: &str = "paths";

/// How many lines the file may have beyond the number of routes before it is rewritten.
const SLACK: usize = 64;

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Counts {
    slices: usize,
    /// The number of lines for other nodes in the file. The last line for a node counts.
    peers: usize,
    /// Agents of former versions did not keep the topology hints of slices.
    #[serde(default)]
    has_hints: bool,
    /// Missing in a file of version 0.1.0, which did not store what nodes publish for the mesh.
    mesh_nodes: Option<usize>,
}

/// Tracks the changes that are not on disk.
pub struct EndpointsAndRoutes {
    dir: PathBuf,
    slices: Journal,
    /// The node's own name.
    node: String,
    /// Changed slices, by namespace and name.
    changed: BTreeSet<String>,
    peers: ChangedPeers,
    mesh: MeshNodes,
    /// The number of lines in the file of routes; `None` if there is no file to append to.
    n_lines: Option<usize>,
}

/// The changes of routes that are not on disk.
enum ChangedPeers {
    All,
    These(BTreeSet<Ipv4Net>),
}

impl ChangedPeers {
    fn none() -> ChangedPeers {
        ChangedPeers::These(BTreeSet::new())
    }

    fn is_none(&self) -> bool {
        matches!(self, ChangedPeers::These(ranges) if ranges.is_empty())
    }

    fn add(&mut self, range: Ipv4Net) {
        if let ChangedPeers::These(ranges) = self {
            ranges.insert(range);
        }
    }
}

/// A slice came as a difference to a version that this node does not have.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the update of EndpointSlice {0} is based on a version that this node does not have")]
pub struct MissingSliceBase(String);

impl EndpointsAndRoutes {
    /// Loads everything from `dir`, the directory of assignments. The last value is false if something is missing.
    pub fn open(dir: &Path, node: &str) -> io::Result<(EndpointsAndRoutes, EndpointSlices, PodCidrRoutes, bool)> {
        let mut paths = EndpointsAndRoutes {
            dir: dir.to_owned(),
            slices: open_slices(dir)?,
            node: node.into(),
            changed: BTreeSet::new(),
            peers: ChangedPeers::none(),
            mesh: MeshNodes::open(dir)?,
            n_lines: None,
        };
        let (mut slices, mut peers) = (EndpointSlices::default(), PodCidrRoutes::default());
        for key in paths.slices.keys("") {
            if let Ok(slice) = nodes::Slice::decode(paths.slices.get(&key)?.unwrap_or_default().as_slice()) {
                drop(paths.slice(slice, &mut slices));
            }
        }
        let read = |name| match fs::read(dir.join(name)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            read => read,
        };
        if let Some((written, n_lines)) = unpack(&read(PEERS)?) {
            (peers, paths.n_lines) = (written, Some(n_lines));
        }
        peers.mesh = paths.mesh.load()?;
        paths.changed.clear();
        let empty = Counts { has_hints: true, mesh_nodes: Some(0), ..Counts::default() };
        let counts = serde_json::from_slice(&read(COUNTS)?).unwrap_or(empty);
        if !counts.has_hints || counts.mesh_nodes.is_none() {
            // So that the counts are written again, even if asking for everything changes nothing.
            paths.peers = ChangedPeers::All;
        }
        let is_whole = counts == paths.counts(&slices, &peers);
        Ok((paths, slices, peers, is_whole))
    }

    pub fn journals(&self) -> [&Journal; 2] {
        [&self.slices, self.mesh.journal()]
    }

    fn counts(&self, slices: &EndpointSlices, peers: &PodCidrRoutes) -> Counts {
        Counts {
            slices: slices.len(),
            peers: self.n_lines.unwrap_or(0),
            has_hints: true,
            mesh_nodes: Some(peers.mesh.len()),
        }
    }

    /// Applies a delta. Returns whether anything has changed.
    pub fn apply(
        &mut self,
        delta: Delta,
        slices: &mut EndpointSlices,
        peers: &mut PodCidrRoutes,
    ) -> Result<bool, MissingSliceBase> {
        let mut changed = self.mesh.apply(&delta, &mut peers.mesh);
        if delta.reset {
            let named: BTreeSet<String> = delta.slices.iter().map(key).collect();
            let others: Vec<String> = slices.keys().filter(|key| !named.contains(*key)).cloned().collect();
            for other in others {
                slices.remove(&other);
                self.changed.insert(other);
                changed = true;
            }
            let named: BTreeSet<Ipv4Net> =
                delta.peers.iter().filter_map(|peer| cidr::parse_ipv4(&peer.range)).collect();
            let gone: Vec<Ipv4Net> = peers.others.keys().filter(|range| !named.contains(range)).copied().collect();
            for range in gone {
                peers.others.remove(&range);
                (self.peers, changed) = (ChangedPeers::All, true);
            }
        }
        for peer in &delta.peers {
            changed |= self.peer(peer, peers);
        }
        for slice in delta.slices {
            changed |= self.slice(slice, slices)?;
        }
        Ok(changed)
    }

    fn slice(&mut self, change: nodes::Slice, slices: &mut EndpointSlices) -> Result<bool, MissingSliceBase> {
        let key = key(&change);
        if !is_safe(&change.namespace) || !is_safe(&change.name) {
            tracing::warn!(key, "ignored an EndpointSlice with an invalid name");
            return Ok(false);
        }
        let held = slices.get(&key);
        if change.gone {
            let was_held = held.is_some() && slices.remove(&key).is_some();
            self.changed.extend(was_held.then_some(key));
            return Ok(was_held);
        }
        let mut slice = match change.base {
            0 => EndpointSliceData::default(),
            base => match held.filter(|held| held.revision == base) {
                Some(held) => EndpointSliceData::clone(held),
                None => return Err(MissingSliceBase(key)),
            },
        };
        slice.namespace = change.namespace;
        slice.service = change.service;
        slice.revision = change.revision;
        slice.ports = change.ports;
        slice.is_unproxied = change.is_unproxied;
        for left in change.left.iter().filter_map(|address| address.parse().ok()) {
            slice.endpoints.remove(&left);
        }
        let endpoints = change.endpoints.iter().filter_map(|endpoint| self.endpoint(endpoint));
        slice.endpoints.extend(endpoints);
        let is_same = slices.get(&key).is_some_and(|held| **held == slice);
        if !is_same {
            slices.insert(key.clone(), slice.into());
            self.changed.insert(key);
        }
        Ok(!is_same)
    }

    /// Converts an endpoint. Its first address identifies it, and further ones are equivalent. Loopback addresses are
    /// ignored, because they would lead to this machine; stored slices may have them, although servers reject new ones.
    fn endpoint(&self, message: &nodes::Endpoint) -> Option<(IpAddr, SliceEndpoint)> {
        let endpoint = SliceEndpoint {
            is_ready: message.ready,
            is_terminating: message.leaving,
            is_local: message.node == self.node,
            hostname: Some(message.hostname.as_str()).filter(|name| !name.is_empty()).map(Into::into),
            pod: message.pod.as_str().into(),
            for_zones: message.for_zones.as_slice().into(),
        };
        let address = message.addresses.first().filter(|address| endpoint_ip::is_valid_endpoint_ip(address))?;
        Some((address.parse().ok()?, endpoint))
    }

    fn peer(&mut self, peer: &Peer, peers: &mut PodCidrRoutes) -> bool {
        let Some(range) = cidr::parse_ipv4(&peer.range) else {
            tracing::warn!(
                node = peer.node,
                range = peer.range,
                "ignored a pod CIDR that is not IPv4; its pods are unreachable from this node"
            );
            return false;
        };
        let address: Option<Ipv4Addr> = peer.address.parse().ok();
        if peer.node == self.node {
            let without_ipv4 = peer.address.parse().ok().map(|_: Ipv6Addr| range.network());
            let own = address.or(without_ipv4).map(|address| (range, address));
            let changed = std::mem::replace(&mut peers.own, own) != own;
            if changed {
                self.peers = ChangedPeers::All;
            }
            return changed;
        }
        if peers.others.get(&range).copied() == address {
            return false;
        }
        match address {
            Some(address) => peers.others.insert(range, address),
            None => peers.others.remove(&range),
        };
        self.peers.add(range);
        true
    }

    pub fn is_written(&self) -> bool {
        self.changed.is_empty() && self.peers.is_none() && self.mesh.is_written()
    }

    pub fn has_unwritten_slices(&self) -> bool {
        !self.changed.is_empty()
    }

    /// Writes the changes. Returns the number of bytes.
    pub fn write(&mut self, slices: &EndpointSlices, peers: &PodCidrRoutes) -> io::Result<usize> {
        if self.is_written() {
            return Ok(0);
        }
        let encode = |key: &String| slices.get(key).map(|slice| self.told_of(key, slice).encode_to_vec());
        let encoded: Vec<Option<Vec<u8>>> = self.changed.iter().map(encode).collect();
        let changes = self.changed.iter().map(String::as_str).zip(encoded.iter().map(Option::as_deref));
        self.slices.write(&changes.collect::<Vec<_>>())?;
        self.changed.clear();
        let mut n_bytes = encoded.iter().flatten().map(Vec::len).sum();
        // First: a route without its key would be used in plain text.
        n_bytes += self.mesh.write(&peers.mesh)?;
        n_bytes += self.write_peers(peers)?;
        write(&self.dir, COUNTS, &serde_json::to_vec(&self.counts(slices, peers)).map_err(io::Error::other)?)?;
        Ok(n_bytes)
    }

    /// Appends lines for changed routes, or rewrites the file.
    fn write_peers(&mut self, peers: &PodCidrRoutes) -> io::Result<usize> {
        if self.peers.is_none() {
            return Ok(0);
        }
        // If writing fails, the content of the file is unknown until it is rewritten.
        let changed = std::mem::replace(&mut self.peers, ChangedPeers::All);
        let n_bytes = match (changed, self.n_lines.take()) {
            (ChangedPeers::These(ranges), Some(n_lines))
                if n_lines + ranges.len() <= 2 * peers.others.len() + SLACK =>
            {
                let line = |range: &Ipv4Net| line(*range, peers.others.get(range).copied());
                let lines: Vec<u8> = ranges.iter().flat_map(line).collect();
                fs::OpenOptions::new().append(true).open(self.dir.join(PEERS))?.write_all(&lines)?;
                self.n_lines = Some(n_lines + ranges.len());
                lines.len()
            }
            _ => {
                let packed = pack(peers);
                write(&self.dir, PEERS, &packed)?;
                self.n_lines = Some(peers.others.len());
                packed.len()
            }
        };
        self.peers = ChangedPeers::none();
        Ok(n_bytes)
    }

    fn told_of(&self, key: &str, slice: &EndpointSliceData) -> nodes::Slice {
        let endpoints = slice.endpoints.iter().map(|(address, endpoint)| nodes::Endpoint {
            addresses: vec![address.to_string()],
            ready: endpoint.is_ready,
            leaving: endpoint.is_terminating,
            node: if endpoint.is_local { self.node.clone() } else { String::new() },
            hostname: endpoint.hostname.as_deref().unwrap_or_default().to_owned(),
            pod: endpoint.pod.to_string(),
            for_zones: endpoint.for_zones.to_vec(),
        });
        nodes::Slice {
            namespace: slice.namespace.clone(),
            name: key.split_once('/').map_or(key, |(_, name)| name).to_owned(),
            revision: slice.revision,
            service: slice.service.clone(),
            ports: slice.ports.clone(),
            is_unproxied: slice.is_unproxied,
            endpoints: endpoints.collect(),
            ..nodes::Slice::default()
        }
    }
}

/// Opens the journal of slices, and moves the files of a former version into it. If that is interrupted, the counts
/// show what is missing.
fn open_slices(dir: &Path) -> io::Result<Journal> {
    let files = match fs::read_dir(dir.join(SLICE_FILES)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Journal::open(&dir.join(SLICES)),
        files => files?,
    };
    // The files are newer than any journal beside them.
    remove_if_exists(&dir.join(SLICES))?;
    let journal = Journal::open(&dir.join(SLICES))?;
    for file in files {
        let path = file?.path();
        let bytes = fs::read(&path)?;
        let is_finished = path.extension().is_none_or(|extension| extension != "tmp");
        if let (true, Ok(slice)) = (is_finished, nodes::Slice::decode(bytes.as_slice())) {
            journal.write(&[(&key(&slice), Some(&bytes))])?;
        }
    }
    fs::remove_dir_all(dir.join(SLICE_FILES))?;
    Ok(journal)
}

/// A pod CIDR and the address of its node, which is zero if the CIDR was released.
const LINE_BYTES: usize = 9;

fn line(range: Ipv4Net, address: Option<Ipv4Addr>) -> [u8; LINE_BYTES] {
    let [a, b, c, d] = range.network().octets();
    let [e, f, g, h] = address.unwrap_or(Ipv4Addr::UNSPECIFIED).octets();
    [a, b, c, d, range.prefix_len(), e, f, g, h]
}

/// Encodes the routes. The format is short, because each of ten thousand nodes gets the routes of all others, and
/// appends a line whenever one joins. The first byte says whether the node's own CIDR is known, which is then in the
/// first line.
fn pack(peers: &PodCidrRoutes) -> Vec<u8> {
    let others = peers.others.iter().map(|(range, address)| (*range, *address));
    let lines = peers.own.into_iter().chain(others).flat_map(|(range, address)| line(range, Some(address)));
    std::iter::once(u8::from(peers.own.is_some())).chain(lines).collect()
}

/// Also returns the number of lines for other nodes. `None` if the format is unknown.
fn unpack(packed: &[u8]) -> Option<(PodCidrRoutes, usize)> {
    let (has_own, packed) = packed.split_first()?;
    let (lines, []) = packed.as_chunks::<LINE_BYTES>() else { return None };
    if lines.iter().any(|line| line[4] > 32) {
        return None;
    }
    let mut lines = lines.iter().map(|[a, b, c, d, bits, address @ ..]| {
        let range = Ipv4Net::new_assert(Ipv4Addr::new(*a, *b, *c, *d), *bits);
        (range, Ipv4Addr::from(*address))
    });
    let own = match has_own {
        0 => None,
        1 => Some(lines.next()?),
        _ => return None,
    };
    let n_lines = lines.len();
    let last_lines: BTreeMap<Ipv4Net, Ipv4Addr> = lines.collect();
    let others = last_lines.into_iter().filter(|(_, address)| !address.is_unspecified()).collect();
    Some((PodCidrRoutes { own, others, ..PodCidrRoutes::default() }, n_lines))
}

fn key(slice: &nodes::Slice) -> String {
    format!("{}/{}", slice.namespace, slice.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoint(address: &str, ready: bool) -> nodes::Endpoint {
        nodes::Endpoint { addresses: vec![address.into()], ready, node: "n1".into(), ..nodes::Endpoint::default() }
    }

    fn slice(revision: u64, base: u64, endpoints: &[(&str, bool)], left: &[&str]) -> nodes::Slice {
        nodes::Slice {
            namespace: "d".into(),
            name: "web-1".into(),
            revision,
            base,
            service: "web".into(),
            endpoints: endpoints.iter().map(|(address, ready)| endpoint(address, *ready)).collect(),
            left: left.iter().map(|address| (*address).to_owned()).collect(),
            ..nodes::Slice::default()
        }
    }

    fn peer(node: &str, range: &str, address: &str) -> Peer {
        Peer { node: node.into(), range: range.into(), address: address.into(), ..Peer::default() }
    }

    fn told(slices: &EndpointSlices, peers: &PodCidrRoutes) -> String {
        let slices = slices.iter().flat_map(|(key, slice)| {
            let one = |(address, endpoint): (&IpAddr, &SliceEndpoint)| format!("{address}={}", endpoint.is_ready);
            std::iter::once(format!("{key}@{}", slice.revision)).chain(slice.endpoints.iter().map(one))
        });
        let own = peers.own.iter().map(|(range, _)| format!("own {range}"));
        let others = peers.others.iter().map(|(range, address)| format!("{range}>{address}"));
        slices.chain(own).chain(others).collect::<Vec<_>>().join(" ")
    }

    struct World {
        dir: tempfile::TempDir,
        paths: EndpointsAndRoutes,
        slices: EndpointSlices,
        peers: PodCidrRoutes,
    }

    impl World {
        fn new() -> World {
            let dir = tempfile::tempdir().unwrap();
            let (paths, slices, peers, _) = EndpointsAndRoutes::open(dir.path(), "n1").unwrap();
            World { dir, paths, slices, peers }
        }

        fn apply(
            &mut self,
            slices: Vec<nodes::Slice>,
            peers: Vec<Peer>,
            reset: bool,
        ) -> Result<bool, MissingSliceBase> {
            let delta = Delta { reset, slices, peers, ..Delta::default() };
            self.paths.apply(delta, &mut self.slices, &mut self.peers)
        }

        fn told(&self) -> String {
            told(&self.slices, &self.peers)
        }

        fn written(&self) -> String {
            let (_, slices, peers, _) = EndpointsAndRoutes::open(self.dir.path(), "n1").unwrap();
            told(&slices, &peers)
        }
    }

    #[test]
    fn differences_add_up_and_outlive_the_agent_once_written() {
        let mut world = World::new();
        let nodes = vec![peer("n1", "10.1.1.0/24", "10.0.0.1"), peer("n2", "10.1.2.0/24", "10.0.0.2")];
        assert_eq!(world.apply(vec![slice(5, 0, &[("10.1.2.2", true)], &[])], nodes, true), Ok(true));
        let changed = slice(7, 5, &[("10.1.2.2", false), ("10.1.2.3", true), ("fe80::1", true)], &[]);
        assert_eq!(world.apply(vec![changed], vec![], false), Ok(true));
        assert_eq!(
            world.told(),
            "d/web-1@7 10.1.2.2=false 10.1.2.3=true own 10.1.1.0/24 10.1.2.0/24>10.0.0.2",
            "what is no address of this network is left out"
        );
        assert_eq!((world.written().as_str(), world.paths.is_written()), ("", false));
        assert!(world.paths.write(&world.slices, &world.peers).unwrap() > 50);
        assert_eq!((world.written(), world.paths.is_written()), (world.told(), true));

        assert_eq!(world.apply(vec![slice(9, 7, &[], &["10.1.2.2"])], vec![], false), Ok(true));
        assert_eq!(world.apply(vec![], vec![peer("n2", "10.1.2.0/24", "")], false), Ok(true));
        world.paths.write(&world.slices, &world.peers).unwrap();
        assert_eq!(world.written(), "d/web-1@9 10.1.2.3=true own 10.1.1.0/24");
        assert_eq!(world.apply(vec![], vec![], true), Ok(true), "what a reset does not name is gone");
        world.paths.write(&world.slices, &world.peers).unwrap();
        assert_eq!(world.written(), "own 10.1.1.0/24");
    }

    #[test]
    fn hints_outlive_the_agent() {
        let mut world = World::new();
        let mut hinted = slice(5, 0, &[("10.1.2.2", true)], &[]);
        hinted.endpoints[0].for_zones = vec!["a".into()];
        world.apply(vec![hinted], vec![], true).unwrap();
        world.paths.write(&world.slices, &world.peers).unwrap();
        let (_, slices, ..) = EndpointsAndRoutes::open(world.dir.path(), "n1").unwrap();
        assert_eq!(*slices["d/web-1"].endpoints[&IpAddr::from([10, 1, 2, 2])].for_zones, ["a"]);
    }

    #[test]
    fn what_was_written_without_hints_or_keys_is_used_and_asked_for_once_more() {
        let mut world = World::new();
        world.apply(vec![slice(5, 0, &[("10.1.2.2", true)], &[])], vec![], true).unwrap();
        world.paths.write(&world.slices, &world.peers).unwrap();
        for former in [r#"{"slices":1,"peers":0}"#, r#"{"slices":1,"peers":0,"has_hints":true}"#] {
            fs::write(world.dir.path().join(COUNTS), former).unwrap();
            let (mut paths, slices, peers, is_whole) = EndpointsAndRoutes::open(world.dir.path(), "n1").unwrap();
            assert_eq!((told(&slices, &peers), is_whole), (world.told(), false));
            paths.write(&slices, &peers).unwrap();
            assert!(EndpointsAndRoutes::open(world.dir.path(), "n1").unwrap().3);
        }
    }

    #[test]
    fn what_is_this_machines_alone_is_no_endpoint() {
        let mut world = World::new();
        let told = [("127.0.0.1", true), ("169.254.169.254", true), ("0.0.0.0", true), ("10.1.2.2", true)];
        world.apply(vec![slice(5, 0, &told, &[])], vec![], true).unwrap();
        assert_eq!(world.told(), "d/web-1@5 10.1.2.2=true");
        world.paths.slices.write(&[("d/web-1", Some(&slice(5, 0, &told, &[]).encode_to_vec()))]).unwrap();
        assert_eq!(world.written(), "d/web-1@5 10.1.2.2=true", "as a former version wrote it");
    }

    #[test]
    fn the_files_of_a_former_version_are_taken_over_once() {
        let mut world = World::new();
        let stale = nodes::Slice { name: "stale".into(), ..slice(3, 0, &[], &[]) };
        world.apply(vec![stale], vec![], true).unwrap();
        world.paths.write(&world.slices, &world.peers).unwrap();
        let files = world.dir.path().join(SLICE_FILES);
        fs::create_dir(&files).unwrap();
        fs::write(files.join("d_web-1"), slice(5, 0, &[("10.1.2.2", true)], &[]).encode_to_vec()).unwrap();
        fs::write(files.join("d_web-1.tmp"), slice(6, 0, &[], &[]).encode_to_vec()).unwrap();
        for _ in 0..2 {
            let (_, slices, peers, is_whole) = EndpointsAndRoutes::open(world.dir.path(), "n1").unwrap();
            assert_eq!((told(&slices, &peers).as_str(), is_whole), ("d/web-1@5 10.1.2.2=true", true));
            assert!(!files.exists());
        }
    }

    #[test]
    fn where_pods_are_is_read_as_it_was_packed_and_nothing_else_is() {
        let range = |text| cidr::parse_ipv4(text).unwrap();
        let (one, two) = (Ipv4Addr::new(10, 0, 0, 1), Ipv4Addr::new(192, 0, 2, 1));
        let others = imbl::ordmap! {range("10.1.2.0/24") => one, range("240.0.0.0/20") => two};
        for own in [None, Some((range("10.1.1.0/24"), two))] {
            let packed = pack(&PodCidrRoutes { own, others: others.clone(), ..PodCidrRoutes::default() });
            let (read, n_lines) = unpack(&packed).unwrap();
            assert_eq!((read.own, read.others, n_lines), (own, others.clone(), 2));
            let torn = &packed[..packed.len() - 1];
            assert!(unpack(torn).is_none() && unpack(&[&[2], &packed[1..]].concat()).is_none());
            let wide = [&packed[..5], &[33], &packed[6..]].concat();
            assert!(unpack(&wide).is_none());
        }
        assert!(unpack(&[]).is_none() && unpack(&[1]).is_none());
    }

    #[test]
    fn a_node_more_is_a_line_more_until_most_lines_say_what_is_over() {
        let mut world = World::new();
        let node = |number: u8| peer(&format!("n{number}"), &format!("10.1.{number}.0/24"), "10.0.0.9");
        world.apply(vec![], (1..=200).map(node).collect(), true).unwrap();
        world.paths.write(&world.slices, &world.peers).unwrap();
        let (mut n_bytes, mut longest) = (Vec::new(), 0);
        for turn in 0..600 {
            let told = Peer { address: ["", "10.0.0.7"][turn % 2].into(), ..node(201) };
            world.apply(vec![], vec![told], false).unwrap();
            n_bytes.push(world.paths.write(&world.slices, &world.peers).unwrap());
            longest = longest.max(fs::metadata(world.dir.path().join(PEERS)).unwrap().len());
            assert_eq!(world.written(), world.told());
        }
        let n_whole = n_bytes.iter().filter(|n_bytes| **n_bytes > LINE_BYTES).count();
        assert!((1..=3).contains(&n_whole), "{n_whole}");
        assert!(longest < 5_000, "{longest}");
    }

    #[test]
    fn a_line_that_a_power_cut_has_lost_is_missed() {
        let mut world = World::new();
        world.apply(vec![], vec![peer("n2", "10.1.2.0/24", "10.0.0.2")], true).unwrap();
        world.paths.write(&world.slices, &world.peers).unwrap();
        let before = fs::read(world.dir.path().join(PEERS)).unwrap();
        // The number of nodes stays the same, so the counts alone would not show the loss.
        let news = vec![peer("n2", "10.1.2.0/24", ""), peer("n3", "10.1.3.0/24", "10.0.0.3")];
        world.apply(vec![], news, false).unwrap();
        world.paths.write(&world.slices, &world.peers).unwrap();
        assert!(EndpointsAndRoutes::open(world.dir.path(), "n1").unwrap().3);
        fs::write(world.dir.path().join(PEERS), before).unwrap();
        assert!(!EndpointsAndRoutes::open(world.dir.path(), "n1").unwrap().3);
    }

    #[test]
    fn a_difference_to_something_else_is_refused_and_the_same_changes_nothing() {
        let mut world = World::new();
        world.apply(vec![slice(5, 0, &[("10.1.2.2", true)], &[])], vec![], true).unwrap();
        assert_eq!(world.apply(vec![slice(5, 0, &[("10.1.2.2", true)], &[])], vec![], false), Ok(false));
        assert_eq!(world.apply(vec![slice(9, 6, &[], &[])], vec![], false), Err(MissingSliceBase("d/web-1".into())));
        let mut bad = slice(9, 0, &[], &[]);
        bad.name = "../../x".into();
        assert_eq!(world.apply(vec![bad], vec![], false), Ok(false));
    }
}
