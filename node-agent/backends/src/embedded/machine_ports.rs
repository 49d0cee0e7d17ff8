//! Leaves to the machine's own programs the ports on which they listen, and reports which ports the node serves.
//!
//! A Service has no socket: NAT would take the clients of a program without any error. So the agent looks at the machine's
//! listeners before it forwards a port or has the gateway open it, and again every few seconds.

mod arbiter;
mod listeners;
pub mod loopback;
pub mod requests;

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Instant,
};

use copepod_api::{
    node::ports::{NodePortConflict, PORT_CONFLICTS_MAX},
    port_claims::{PortSet, format_ports, parse_ports, protocol},
};
use copepod_base::{Durability, lock, replace_file, task};
use copepod_interfaces::HostPort;
use serde::{Deserialize, Serialize};

use self::{
    arbiter::PortArbiter, listeners::ListenerScanner, loopback::LoopbackListeners, requests::ServicePortRequests,
};
pub use self::{arbiter::PortDecision, listeners::MachineListener};

const FILE: &str = "network/yielded-ports.json";
const VERSION: u32 = 1;

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct YieldedPortsFile {
    version: u32,
    yielded: Vec<NodePortConflict>,
    /// The ports that are left to programs at 127.0.0.1, as `format_ports` writes them.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    loopback: String,
}

impl Default for YieldedPortsFile {
    fn default() -> YieldedPortsFile {
        YieldedPortsFile { version: VERSION, yielded: Vec::new(), loopback: String::new() }
    }
}

pub struct MachinePorts {
    node: String,
    file: PathBuf,
    scanner: Arc<Mutex<ListenerScanner>>,
    /// Those of the last scan that worked.
    listeners: Vec<MachineListener>,
    arbiter: PortArbiter,
    loopback: LoopbackListeners,
    /// Those of the last decision.
    conflicts: Vec<NodePortConflict>,
    /// What the file has.
    saved: YieldedPortsFile,
}

impl MachinePorts {
    pub fn open(node: &str, data_dir: &Path) -> MachinePorts {
        let file = data_dir.join(FILE);
        let saved = read(&file).unwrap_or_else(|error| {
            tracing::warn!(%error, file = %file.display(), "cannot read which ports were left to programs of the machine; Services may take them");
            YieldedPortsFile::default()
        });
        MachinePorts {
            node: node.to_owned(),
            file,
            scanner: Arc::default(),
            listeners: Vec::new(),
            arbiter: PortArbiter::new(&saved.yielded, Instant::now()),
            loopback: LoopbackListeners::new(&parse_ports(&saved.loopback), Instant::now()),
            conflicts: Vec::new(),
            saved,
        }
    }

    pub async fn decide(&mut self, services: &ServicePortRequests, gateway: &PortSet) -> PortDecision {
        let of_services = services.values().flat_map(|request| request.ports.iter().chain(&request.node_ports));
        let on_loopback: PortSet = services.values().flat_map(|request| &request.loopback).copied().collect();
        let private: PortSet = services.values().flat_map(|request| &request.at_private_addresses).copied().collect();
        let wanted = of_services.chain(gateway).chain(&on_loopback).chain(&private).copied().collect();
        match scan(self.scanner.clone(), wanted).await {
            Ok(listeners) => self.listeners = listeners,
            Err(error) => {
                tracing::warn!(%error, "cannot list the listening sockets of the machine; using the last list")
            }
        }
        let mut decision = self.arbiter.decide(services, gateway, &self.listeners, Instant::now());
        decision.taken_on_loopback = self.loopback.observe(&on_loopback, &self.listeners, Instant::now());
        let programs = self.listeners.iter().filter(|it| private.contains(&it.port) && it.program().is_some());
        decision.private_listeners = programs.cloned().collect();
        for conflict in decision.report.conflicts.iter().filter(|conflict| !self.conflicts.contains(conflict)) {
            tracing::warn!(service = conflict.service.as_deref(), "{}", conflict.describe(&self.node));
        }
        self.conflicts.clone_from(&decision.report.conflicts);
        self.save(&decision.taken_on_loopback).await;
        decision.report.conflicts.truncate(PORT_CONFLICTS_MAX);
        decision
    }

    /// A failure is tried again with the next decision.
    async fn save(&mut self, taken_on_loopback: &PortSet) {
        let yielded: Vec<NodePortConflict> = self.conflicts.iter().filter(|it| !it.is_kept).cloned().collect();
        let current = YieldedPortsFile { version: VERSION, yielded, loopback: format_ports(taken_on_loopback) };
        if current == self.saved {
            return;
        }
        let file = self.file.clone();
        let content = current.clone();
        let write = move || replace_file(&file, &serde_json::to_vec(&content)?, Durability::PowerCuts);
        match task::blocking("yielded ports", write).await.map_err(io::Error::other).flatten() {
            Ok(()) => self.saved = current,
            Err(error) => tracing::debug!(%error, "cannot save which ports are left to programs of the machine"),
        }
    }
}

fn read(file: &Path) -> io::Result<YieldedPortsFile> {
    let bytes = match fs::read(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(YieldedPortsFile::default()),
        read => read?,
    };
    match serde_json::from_slice(&bytes)? {
        saved @ YieldedPortsFile { version: VERSION, .. } => Ok(saved),
        YieldedPortsFile { version, .. } => Err(io::Error::other(format!("unknown version {version}"))),
    }
}

async fn scan(scanner: Arc<Mutex<ListenerScanner>>, wanted: PortSet) -> io::Result<Vec<MachineListener>> {
    if wanted.is_empty() {
        return Ok(Vec::new());
    }
    task::blocking("listening sockets", move || lock(&scanner).scan(&wanted)).await.map_err(io::Error::other).flatten()
}

/// The first of these host ports that a program of the machine listens on, and its name.
pub async fn find_taken(ports: &[HostPort]) -> io::Result<Option<(&HostPort, String)>> {
    let number = |port: &HostPort| (protocol(Some(&port.protocol)), port.host_port);
    let listeners = scan(Arc::default(), ports.iter().map(number).collect()).await?;
    let program = |port: &HostPort| {
        let is_in_the_way = |listener: &&MachineListener| match port.host_ip.filter(|address| !address.is_unspecified())
        {
            Some(address) => listener.answers_at(address),
            None => listener.is_behind_node_port(),
        };
        let at_port = listeners.iter().filter(|listener| listener.port == number(port));
        at_port.filter(is_in_the_way).find_map(MachineListener::program).map(str::to_owned)
    };
    Ok(ports.iter().find_map(|port| Some((port, program(port)?))))
}
