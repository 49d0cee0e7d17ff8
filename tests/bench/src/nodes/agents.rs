//! The nodes, which are agents in this process.

use std::{
    net::{IpAddr, Ipv4Addr},
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use copepod_base::DiskFreeThread;
use copepod_node_agent::{
    AgentConfig,
    backends::{hollow, interfaces::ClusterNetworkState},
    run_with,
};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::server::BenchServer;

/// Name prefix of the EndpointSlices whose changes are measured.
pub const SLICE: &str = "big";

/// How many nodes join at once. With more, some would time out, as the handshakes alone keep both processors busy for
/// seconds.
const JOINING_MAX: usize = 25;

/// Number of source addresses, each for an equal part of the nodes. A server accepts a few thousand connections from
/// one address, and the nodes of one address can be cut off together.
const ADDRESSES: usize = 10;

/// The nftables table that cuts nodes off.
const TABLE: &str = "copepod_bench";

/// Time limit for a node to join.
const JOIN_MAX: Duration = Duration::from_secs(120);

pub struct Agents {
    nodes: Vec<Node>,
    n_nodes: usize,
    /// As in a real agent, sessions do not wait for the work on pods. Behind that of 10,000 nodes, they would time out.
    sessions: DiskFreeThread,
    /// Data directories of the agents, removed with them.
    dir: tempfile::TempDir,
}

struct Node {
    stop: CancellationToken,
    heard: Arc<Heard>,
}

/// What one node has received from the server.
struct Heard {
    begin: Instant,
    joined: AtomicBool,
    /// Revision of the first EndpointSlice.
    revision: AtomicU64,
    /// When it arrived, in nanoseconds after `begin`.
    at: AtomicU64,
}

impl Heard {
    fn look(&self, cluster: &ClusterNetworkState) {
        self.joined.fetch_or(!cluster.services.is_empty(), Ordering::Relaxed);
        let slice = cluster.slices.get(&format!("default/{SLICE}-0"));
        let revision = slice.map_or(0, |slice| slice.revision);
        if revision > self.revision.load(Ordering::Relaxed) {
            self.at.store(self.begin.elapsed().as_nanos() as u64, Ordering::Relaxed);
            self.revision.store(revision, Ordering::Release);
        }
    }
}

impl Agents {
    /// Starts the nodes, and waits until all have joined and know the services.
    pub async fn start(n_nodes: usize, server: &BenchServer, token: &str) -> Result<Agents, String> {
        // An earlier run may have been killed.
        let _ = nft(&format!("delete table ip {TABLE}"));
        let dir = tempfile::tempdir().map_err(|error| error.to_string())?;
        let sessions = DiskFreeThread::start("sessions").map_err(|error| error.to_string())?;
        let mut agents = Agents { nodes: Vec::new(), n_nodes, sessions, dir };
        let joining = Arc::new(Semaphore::new(JOINING_MAX));
        for number in 0..n_nodes {
            let permit = joining.clone().acquire_owned().await.map_err(|error| error.to_string())?;
            let node = agents.start_one(number, server, token);
            let heard = node.heard.clone();
            agents.nodes.push(node);
            tokio::spawn(async move {
                let _permit = permit;
                let until = Instant::now() + JOIN_MAX;
                while !heard.joined.load(Ordering::Relaxed) && Instant::now() < until {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            });
        }
        let all = joining.acquire_many(JOINING_MAX as u32).await.map_err(|error| error.to_string());
        drop(all?);
        match agents.nodes.iter().filter(|node| !node.heard.joined.load(Ordering::Relaxed)).count() {
            0 => Ok(agents),
            missing => Err(format!("{missing} nodes did not join within {} s", JOIN_MAX.as_secs())),
        }
    }

    fn start_one(&self, number: usize, server: &BenchServer, token: &str) -> Node {
        let name = name(number);
        let data_dir = self.dir.path().join(&name);
        let address = address(part(number, self.n_nodes));
        let config = AgentConfig {
            server: Some(server.address().to_string()),
            token: Some(token.to_owned()),
            address: Some(IpAddr::V4(address)),
            ..AgentConfig::in_directory(&name, data_dir)
        };
        let begin = Instant::now();
        let heard = Arc::new(Heard { begin, joined: false.into(), revision: 0.into(), at: 0.into() });
        let told = heard.clone();
        // Pod addresses: a range of 256 for each node.
        let first = Ipv4Addr::from_bits(Ipv4Addr::new(10, 0, 0, 1).to_bits() + (number as u32) * 256);
        let backends = hollow::backends(first, Some(Arc::new(move |cluster: &ClusterNetworkState| told.look(cluster))));
        let stop = CancellationToken::new();
        let (sessions, ends) = (self.sessions.runtime().clone(), stop.clone());
        tokio::spawn(async move {
            if let Err(error) = run_with(config, backends, sessions, ends).await {
                eprintln!("error: a node: {error}");
            }
        });
        Node { stop, heard }
    }

    /// Waits until all nodes have received a revision of the first EndpointSlice. Returns for each how long after
    /// `begin` that was.
    pub async fn until_told(&self, revision: u64, begin: Instant, max: Duration) -> Result<Vec<Duration>, String> {
        let is_behind = |node: &Node| node.heard.revision.load(Ordering::Acquire) < revision;
        while self.nodes.iter().any(is_behind) {
            if begin.elapsed() > max {
                let n_behind = self.nodes.iter().filter(|node| is_behind(node)).count();
                return Err(format!("{n_behind} nodes were not told of a change"));
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let at = |node: &Node| node.heard.begin + Duration::from_nanos(node.heard.at.load(Ordering::Relaxed));
        Ok(self.nodes.iter().map(|node| at(node).saturating_duration_since(begin)).collect())
    }

    /// Simulates the death of a tenth of the machines: all their packets are dropped. Their agents are stopped, so that
    /// they take no processor time from the others. Returns their names.
    pub fn lose_a_tenth(&self) -> Result<Vec<String>, String> {
        let lost = address(ADDRESSES - 1);
        nft(&format!(
            "table ip {TABLE} {{ chain input {{ type filter hook input priority 0; ip saddr {lost} drop; ip daddr {lost} drop; }}; }}"
        ))?;
        let dead = (0..self.n_nodes).filter(|number| part(*number, self.n_nodes) == ADDRESSES - 1);
        Ok(dead.inspect(|number| self.nodes[*number].stop.cancel()).map(name).collect())
    }
}

fn name(number: usize) -> String {
    format!("hollow-{number}")
}

/// Index of the address that a node uses.
fn part(number: usize, n_nodes: usize) -> usize {
    number * ADDRESSES / n_nodes
}

fn address(part: usize) -> Ipv4Addr {
    Ipv4Addr::new(127, 0, 1, 1 + part as u8)
}

fn nft(command: &str) -> Result<(), String> {
    let output = Command::new("nft").arg(command).output().map_err(|error| format!("nft: {error}"))?;
    match output.status.success() {
        true => Ok(()),
        false => Err(format!("nft: {}", String::from_utf8_lossy(&output.stderr))),
    }
}

impl Drop for Agents {
    fn drop(&mut self) {
        self.nodes.iter().for_each(|node| node.stop.cancel());
        // The table exists only if nodes were cut off.
        let _ = nft(&format!("delete table ip {TABLE}"));
    }
}
