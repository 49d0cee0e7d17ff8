//! The agent's side of the WireGuard mesh: which nodes are its peers, and the process that serves them.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, Ipv4Addr},
    path::PathBuf,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use copepod_api::{
    CollectMap,
    cidr::Ipv4Net,
    node::mesh::{MeshNode, NodeMeshInfo, PodEncryption, awaits_handshake, falls_back, is_encrypted},
};
use copepod_base::{lock, task};
use copepod_daemons::{ControlLink, MESH_SOCKET};
use copepod_interfaces::PodCidrRoutes;
use copepod_mesh::{MeshConfig, MeshNodeConfig, MeshPath, MeshPeer, MeshReport, MeshRequest};
use copepod_network::{
    standby_range,
    wireguard::{PORT, WireguardInterface},
};
use serde_json::{Value, json};
use tokio::{process::Command, sync::watch};

use super::{NetworkBackendSettings, path_faults::named};

/// How often the process is asked for its peers, and started again if that has failed.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// Services and the termination of pods do not wait longer for the process.
const SERVE_MAX: Duration = Duration::from_secs(1);

/// The other nodes, by how their pods are reached.
#[derive(Default)]
pub struct NodeSplit {
    /// With the standby range of each peer that has fallen back to WireGuard.
    pub plain: BTreeMap<Ipv4Net, Ipv4Addr>,
    /// Also those without a key, whose pods are not reached at all, and plain peers that await a handshake.
    pub encrypted: Vec<MeshPeer>,
}

pub struct MeshManager {
    node: String,
    data_dir: PathBuf,
    socket: PathBuf,
    /// Empty if the key cannot be read or created.
    public_key: String,
    encryption: Option<PodEncryption>,
    /// `None` until the agent knows the other nodes. So long a process that runs is left alone.
    wanted: watch::Sender<Option<Wanted>>,
    status: watch::Receiver<MeshStatus>,
    /// The peers that WireGuard has only for a handshake. Their pods are still reached in plain text.
    on_trial: Mutex<BTreeSet<String>>,
    /// Whether the pods of any node are reached through WireGuard.
    is_needed: AtomicBool,
}

/// `None` if no process is needed, and an error if the interface is missing.
type Wanted = Result<Option<Arc<MeshConfig>>, String>;

#[derive(Default)]
struct MeshStatus {
    served: Option<Wanted>,
    report: MeshReport,
    error: Option<String>,
}

struct MeshProcess {
    program: PathBuf,
    socket: PathBuf,
    cgroup: String,
    link: Option<ControlLink>,
    /// What the process behind `link` was told.
    told: Option<Arc<MeshConfig>>,
    report: MeshReport,
}

impl MeshManager {
    pub fn start(config: &NetworkBackendSettings) -> io::Result<MeshManager> {
        let public_key = copepod_mesh::public_key(&config.data_dir).unwrap_or_else(|error| {
            tracing::error!(%error, "cannot load or create the WireGuard key; pods cannot reach nodes that need encryption");
            String::new()
        });
        let (socket, cgroup) = (config.run_dir.join(MESH_SOCKET), format!("copepod/{}/mesh", config.cgroup));
        let (program, report) = (std::env::current_exe()?, MeshReport::default());
        let process = MeshProcess { program, socket: socket.clone(), cgroup, link: None, told: None, report };
        let ((wanted, receiver), (sender, status)) = (watch::channel(None), watch::channel(MeshStatus::default()));
        task::essential_until_done("mesh supervisor", process.keep(receiver, sender));
        let (node, data_dir, encryption) = (config.name.clone(), config.data_dir.clone(), config.settings.encryption);
        Ok(MeshManager {
            node,
            data_dir,
            socket,
            public_key,
            encryption,
            wanted,
            status,
            on_trial: Mutex::default(),
            is_needed: AtomicBool::new(false),
        })
    }

    /// What this node publishes.
    pub fn info(&self, address: IpAddr) -> NodeMeshInfo {
        NodeMeshInfo {
            key: self.public_key.clone(),
            encryption: self.encryption,
            tunnels_host: true,
            ..copepod_mesh::describe_node(address)
        }
    }

    /// Decides from what all nodes have published. This node's own setting counts even before it is published. `hosts`
    /// are the addresses of machines that go through WireGuard too, with the names of their nodes.
    pub fn split(
        &self,
        (range, address): (Ipv4Net, Ipv4Addr),
        nodes: &PodCidrRoutes,
        hosts: &BTreeMap<IpAddr, &str>,
    ) -> NodeSplit {
        let unknown = |address: Ipv4Addr| MeshNode {
            name: address.to_string(),
            address: address.into(),
            info: NodeMeshInfo::parse(""),
        };
        let mut own = nodes.mesh.get(&range).map_or_else(|| unknown(address), |own| MeshNode::clone(own));
        if own.info.subnet.is_empty() {
            own.info.subnet = copepod_mesh::describe_node(own.address).subnet;
        }
        own.info.encryption = self.encryption.or(own.info.encryption);
        let mut split = NodeSplit::default();
        let mut on_trial = BTreeSet::new();
        let mut place = |range: Ipv4Net, node: &MeshNode| {
            if let IpAddr::V4(address) = node.address
                && !is_encrypted(&own, node)
            {
                if falls_back(&own, node) {
                    split.plain.insert(standby_range(range), address);
                } else {
                    split.plain.insert(range, address);
                    if own.info.plain_peers.is_none() || node.info.key.is_empty() || !awaits_handshake(&own, node) {
                        return;
                    }
                    on_trial.insert(node.name.clone());
                }
            }
            split.encrypted.push(MeshPeer {
                name: node.name.clone(),
                key: node.info.key.clone(),
                range: range.to_string(),
                addresses: [Some(node.address), node.info.public, node.info.ipv6.map(IpAddr::V6)]
                    .into_iter()
                    .flatten()
                    .collect(),
                hosts: node.addresses().filter(|address| hosts.get(address) == Some(&node.name.as_str())).collect(),
            });
        };
        nodes.mesh.iter().filter(|(other, _)| **other != range).for_each(|(range, node)| place(*range, node));
        let others = nodes.others.iter().filter(|(range, _)| !nodes.mesh.contains_key(*range));
        others.for_each(|(range, address)| place(*range, &unknown(*address)));
        self.is_needed.store(on_trial.is_empty() || split.encrypted.len() > on_trial.len(), Ordering::Relaxed);
        *lock(&self.on_trial) = on_trial;
        split
    }

    /// The peers whose direct path works in both directions.
    pub fn direct_peers(&self) -> Vec<String> {
        let status = self.status.borrow();
        let direct = status.report.peers.iter().filter(|peer| peer.is_two_way);
        direct.map(|peer| peer.name.clone()).collect()
    }

    /// Has the process serve these peers. Without an interface, it is stopped.
    pub async fn serve(
        &self,
        range: Ipv4Net,
        interface: Result<Option<WireguardInterface>, String>,
        peers: Vec<MeshPeer>,
    ) {
        let config = |interface| {
            let (name, data_dir, public_key) = (self.node.clone(), self.data_dir.clone(), self.public_key.clone());
            let node = MeshNodeConfig { name, data_dir, public_key, range: range.to_string(), interface };
            Arc::new(MeshConfig { node, peers, active: Vec::new() })
        };
        let wanted = Some(interface.map(|interface| interface.map(config)));
        if self.wanted.send_if_modified(|held| std::mem::replace(held, wanted.clone()) != wanted) {
            let mut status = self.status.clone();
            let _ = tokio::time::timeout(SERVE_MAX, status.wait_for(|status| status.served == wanted)).await;
        }
    }

    /// Why WireGuard cannot reach some peers whatever the network does, with the cure.
    pub fn fault(&self) -> Option<String> {
        let status = self.status.borrow();
        if let Some(error) = status.error.as_ref().filter(|_| self.is_needed.load(Ordering::Relaxed)) {
            return Some(format!("pods cannot reach nodes that need encryption: {error}"));
        }
        let Some(Ok(Some(config))) = &status.served else { return None };
        let keyless: Vec<&str> = config.peers.iter().filter(|it| it.key.is_empty()).map(|it| &*it.name).collect();
        let names = named(&keyless)?;
        Some(format!(
            "pods cannot reach {names}: the traffic must be encrypted, and no WireGuard key is known for them; upgrade \
             their agents, or set `encryption: never` on both sides"
        ))
    }

    /// The peers that do not answer WireGuard, except those that are known to be down.
    pub fn silence(&self, is_down: impl Fn(&str) -> bool) -> Option<String> {
        let status = self.status.borrow();
        let Some(Ok(Some(_))) = &status.served else { return None };
        describe_silence(&status.report, |peer| is_down(peer) || lock(&self.on_trial).contains(peer))
    }

    /// The peers after a probe, for `copepod why`.
    pub async fn probe(&self) -> (Vec<Value>, MeshReport) {
        let asked = async { MeshRequest::Probe.send(&mut ControlLink::connect(&self.socket).await?).await };
        let mut report = asked.await.unwrap_or_default();
        let on_trial = lock(&self.on_trial).clone();
        report.peers.retain(|peer| !on_trial.contains(&peer.name));

        let status = self.status.borrow();
        let Some(Ok(Some(config))) = &status.served else { return (Vec::new(), MeshReport::default()) };
        let encryption = if config.node.interface.is_kernel { "WireGuard" } else { "WireGuard (userspace)" };
        let reported: BTreeMap<&str, _> = report.peers.iter().map(|peer| (peer.name.as_str(), peer)).collect_map();
        let peers = config.peers.iter().filter(|wanted| !on_trial.contains(&wanted.name)).map(|wanted| {
            let peer = reported.get(wanted.name.as_str());
            let path = match peer.map(|peer| &peer.path) {
                Some(MeshPath::Idle) => "idle".to_owned(),
                Some(MeshPath::Direct(endpoint)) => format!("direct to {endpoint}"),
                Some(MeshPath::Relayed(server)) => format!("relayed by {server}"),
                Some(MeshPath::Broken) | None => "none".to_owned(),
            };
            let (handshake, mtu) = (peer.and_then(|peer| peer.handshake_seconds_ago), peer.map(|peer| peer.mtu));
            json!({"node": wanted.name, "path": path, "encryption": encryption, "handshakeSecondsAgo": handshake, "mtu": mtu})
        });
        let peers = peers.collect();
        (peers, report)
    }
}

pub fn describe_silence(report: &MeshReport, is_down: impl Fn(&str) -> bool) -> Option<String> {
    let broken = report.peers.iter().filter(|it| it.path == MeshPath::Broken && !is_down(&it.name));
    let names = named(&broken.map(|it| &*it.name).collect::<Vec<_>>())?;
    let relay = match &report.relay_error {
        Some(error) => format!("and this node has no connection to a server's relay ({error})"),
        None => "or through the relay on the servers' port".to_owned(),
    };
    Some(format!("no answer from {names} on UDP port {PORT} {relay}; if they are running, open these ports"))
}

impl MeshProcess {
    async fn keep(mut self, mut wanted: watch::Receiver<Option<Wanted>>, status: watch::Sender<MeshStatus>) {
        loop {
            let served = wanted.borrow_and_update().clone();
            let error = match &served {
                None => None,
                Some(Err(error)) => Some(error.clone()),
                Some(Ok(config)) => self.tell(config.as_ref()).await.err().map(|error| error.to_string()),
            };
            if let Some(error) = error.as_ref().filter(|_| status.borrow().error != error) {
                tracing::warn!(error, "WireGuard does not work; pods cannot reach nodes that need encryption");
            }
            let polls = self.link.is_some() || error.is_some();
            status.send_replace(MeshStatus { served, report: self.report.clone(), error });
            let ended = async {
                match &mut self.link {
                    Some(link) => link.closed().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                changed = wanted.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(REPORT_INTERVAL), if polls => (),
                () = ended => {
                    tracing::warn!("the WireGuard process exited; restarting it");
                    self.link = None;
                    tokio::time::sleep(REPORT_INTERVAL / 20).await;
                }
            }
        }
    }

    async fn tell(&mut self, config: Option<&Arc<MeshConfig>>) -> io::Result<()> {
        let mut link = self.link.take();
        if link.is_none() {
            // Of a former agent, perhaps of another version.
            (link, self.told) = (ControlLink::connect(&self.socket).await.ok(), None);
        }
        let mut fits = false;
        if let (Some(link), Some(config)) = (&mut link, config)
            && let Ok(report) = MeshRequest::Report.send(link).await
        {
            fits = link.is_same_program() && report.node.as_ref().is_none_or(|node| *node == config.node);
            self.report = report;
        }
        if let Some(former) = link.take_if(|_| !fits) {
            former.kill().await;
        }
        let Some(config) = config else { return Ok(()) };
        let (link, active) = match link {
            Some(link) => (self.link.insert(link), Vec::new()),
            None => {
                let mut command = Command::new(&self.program);
                command.arg("mesh").arg(&self.socket);
                let link =
                    copepod_daemons::start(command, &self.socket, &self.cgroup, || ControlLink::connect(&self.socket))
                        .await?;
                self.told = None;
                let active = self.report.peers.iter().filter(|peer| peer.path != MeshPath::Idle);
                (self.link.insert(link), active.map(|peer| peer.name.clone()).collect())
            }
        };
        if self.told.as_ref() != Some(config) {
            self.report = MeshRequest::Configure(MeshConfig { active, ..MeshConfig::clone(config) }).send(link).await?;
            self.told = Some(config.clone());
        }
        Ok(())
    }
}
