//! The network of one node: the interface for the agent.

mod connectivity_check;
pub(crate) mod monitor;
mod reachability;

use std::{
    net::Ipv4Addr,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use copepod_base::lock;
use copepod_primitives::cidr::Ipv4Net;
use monitor::NetworkCondition;
use reachability::PeerReachability;
use rtnetlink::Handle;
use tokio::sync::{Notify, watch};

use crate::{
    DataPathPart, NetworkLayout, TunnelMode,
    data_path::{DataPath, DataPathChanges},
    dns::{ClusterZone, DnsServer},
    error::NetworkError,
    netfilter::{base_chains::BaseChainParams, table::NftTable},
    pod_state::{
        ipam::Ipam,
        settings::{PodNetworkSettings, PodSettingsStore},
    },
    routing::{WIREGUARD_NAME, links, probe, routes, vxlan},
    wireguard::{self, WireguardInterface},
};

pub struct NodeNetworkConfig {
    /// The directory in which the addresses and settings of pods are stored.
    pub state_dir: PathBuf,
    /// The `resolv.conf` that names the servers for names outside the cluster.
    pub resolv_conf: PathBuf,
    pub layout: NetworkLayout,
    pub tunnel: TunnelMode,
    /// Pods are attached by this crate, and not by another program that assigns their addresses.
    pub connects_pods: bool,
}

/// A pod that is attached to the network.
#[derive(Clone, Debug)]
pub struct PodLink {
    pub uid: String,
    pub settings: PodNetworkSettings,
}

pub struct NodeNetwork {
    pub(crate) handle: Handle,
    pub(crate) layout: NetworkLayout,
    pub(crate) tunnel: TunnelMode,
    pub(crate) connects_pods: bool,
    dns: Arc<DnsServer>,
    names_port: u16,
    addresses: Mutex<Ipam>,
    pub(crate) range: Mutex<Option<Ipv4Net>>,
    /// The desired state, and what the kernel has of it.
    pub(crate) desired: tokio::sync::Mutex<DesiredNetwork>,
    /// Notified when a node on one of our links was added, and it is not known yet how its pods are reached.
    pub(crate) new_neighbours: Notify,
    pub(crate) condition: watch::Sender<NetworkCondition>,
}

pub(crate) struct DesiredNetwork {
    pub(crate) path: DataPath,
    /// Until the first `change`, the kernel keeps the rules that it has.
    has_services: bool,
    pods: PodSettingsStore,
    table: NftTable,
    pub(crate) reach: PeerReachability,
    has_wireguard: bool,
}

impl NodeNetwork {
    /// Takes over the network as it is. Attached pods stay attached, and services are served as before until
    /// `change` is called.
    pub async fn open(config: NodeNetworkConfig) -> Result<NodeNetwork, NetworkError> {
        let NodeNetworkConfig { state_dir, resolv_conf, layout, tunnel, connects_pods } = config;
        links::sysctl("ip_forward", "1")?;
        let handle = links::connect()?;
        links::add_loopback_address(&handle, layout.dns).await?;
        let (dns, names_port) = DnsServer::start(&layout, resolv_conf).await?;
        let directory = state_dir.join("addresses");
        let addresses = Ipam::open(&directory).map_err(|error| NetworkError::io(directory.display(), error))?;
        let directory = state_dir.join("pods");
        let pods = PodSettingsStore::open(&directory).map_err(|error| NetworkError::io(directory.display(), error))?;
        let mut path = DataPath::new(layout.clone());
        for (pod, settings) in pods.all() {
            let Some(address) = addresses.of(pod) else { continue };
            dns.set_search(address, Some(settings.search.clone()));
            path.set_host_ports(pod, Some((address, settings.host_ports.clone())));
        }
        let reach = PeerReachability::found(&handle, tunnel).await?;
        let has_wireguard = links::index_of(&handle, WIREGUARD_NAME).await?.is_some();
        let table = NftTable::new(BaseChainParams {
            layout: layout.clone(),
            names_port,
            has_tunnel: reach.has_tunnel(),
            has_wireguard,
        });
        let desired = DesiredNetwork { path, has_services: false, pods, table, reach, has_wireguard };
        Ok(NodeNetwork {
            handle,
            layout,
            tunnel,
            connects_pods,
            dns,
            names_port,
            addresses: Mutex::new(addresses),
            range: Mutex::default(),
            desired: tokio::sync::Mutex::new(desired),
            new_neighbours: Notify::new(),
            condition: watch::Sender::default(),
        })
    }

    /// Gives a pod its link and address. A repeated call returns the same address.
    pub async fn attach(&self, pod: &PodLink, netns: &Path) -> Result<Ipv4Addr, NetworkError> {
        let range = self.range().ok_or(NetworkError::NoRange)?;
        let taken = lock(&self.addresses).take(&pod.uid, range);
        let address = taken
            .map_err(|error| NetworkError::io("storing the pod's IP address", error))?
            .ok_or_else(|| NetworkError::Full(range.to_string()))?;
        let around = match &*self.desired.lock().await {
            desired if desired.has_wireguard => wireguard::OVERHEAD,
            desired if desired.reach.uses_tunnel() => vxlan::VXLAN_OVERHEAD,
            _ => 0,
        };
        let mtu = self.mtu().await.map(|mtu| mtu.saturating_sub(around));
        links::attach(&self.handle, &pod.uid, netns, address, mtu).await?;
        self.remember_pod(pod, address).await?;
        Ok(address)
    }

    async fn remember_pod(&self, pod: &PodLink, address: Ipv4Addr) -> Result<(), NetworkError> {
        self.dns.set_search(address, Some(pod.settings.search.clone()));
        let mut desired = self.desired.lock().await;
        let kept = desired.pods.keep(&pod.uid, &pod.settings);
        kept.map_err(|error| NetworkError::io("storing the pod's network settings", error))?;
        match desired.path.set_host_ports(&pod.uid, Some((address, pod.settings.host_ports.clone()))) {
            true => desired.apply_to_kernel(),
            false => Ok(()),
        }
    }

    pub async fn detach(&self, uid: &str) -> Result<(), NetworkError> {
        links::detach(&self.handle, uid).await?;
        {
            let mut desired = self.desired.lock().await;
            if desired.path.set_host_ports(uid, None) {
                desired.apply_to_kernel()?;
            }
            desired.pods.forget(uid).map_err(|error| NetworkError::io("removing the pod's network settings", error))?;
        }
        let released = lock(&self.addresses).release(uid);
        if let Some(address) = released.map_err(|error| NetworkError::io("releasing the pod's IP address", error))? {
            self.dns.set_search(address, None);
        }
        Ok(())
    }

    /// Takes over a pod that was attached before this process started.
    pub async fn adopt(&self, pod: &PodLink, address: Ipv4Addr) -> Result<(), NetworkError> {
        {
            let mut addresses = lock(&self.addresses);
            if addresses.of(&pod.uid) != Some(address) {
                let kept = addresses.keep(&pod.uid, address);
                kept.map_err(|error| NetworkError::io("storing the pod's IP address", error))?;
            }
        }
        self.remember_pod(pod, address).await
    }

    pub(crate) fn range(&self) -> Option<Ipv4Net> {
        *lock(&self.range)
    }

    /// The port at which our DNS server listens, at the address of the DNS service.
    pub(crate) fn names_port(&self) -> u16 {
        self.names_port
    }

    /// The MTU of the uplink.
    pub(crate) async fn mtu(&self) -> Option<u32> {
        let uplink = routes::uplink(&self.handle).await?;
        links::mtu(&self.handle, uplink).await
    }

    /// Sends pod traffic through WireGuard, except to the nodes of `set_nodes`. `own` is this node's pod range.
    pub async fn open_wireguard(&self, own: Ipv4Net) -> Result<WireguardInterface, NetworkError> {
        let mtu = self.mtu().await.unwrap_or(probe::DEFAULT_MTU).saturating_sub(wireguard::OVERHEAD);
        let mut desired = self.desired.lock().await;
        if !std::mem::replace(&mut desired.has_wireguard, true) {
            desired.apply_to_kernel()?;
        }
        wireguard::open(&self.handle, own, &self.layout.pods, mtu).await
    }

    pub async fn close_wireguard(&self) -> Result<(), NetworkError> {
        let mut desired = self.desired.lock().await;
        if !desired.has_wireguard {
            return Ok(());
        }
        wireguard::remove(&self.handle).await?;
        desired.has_wireguard = false;
        desired.apply_to_kernel()
    }

    /// The pod ranges that are reached in plain text: whether through VXLAN, and with which MTU.
    pub async fn plain_routes(&self) -> Vec<(Ipv4Net, bool, u32)> {
        let mtu = self.mtu().await.unwrap_or(probe::DEFAULT_MTU);
        let all = routes::installed(&self.handle).await.unwrap_or_default().into_iter();
        all.map(|it| (it.range, it.is_tunnel(), if it.is_tunnel() { mtu - vxlan::VXLAN_OVERHEAD } else { mtu }))
            .collect()
    }

    /// Changes services and network policies; the first call brings all of them. When it returns, they apply to every
    /// new connection on this node. After an error the changes are kept, and the next call applies them.
    pub async fn change(&self, changes: DataPathChanges) -> Result<(), NetworkError> {
        let mut desired = self.desired.lock().await;
        if !changes.is_empty() || !desired.table.is_known() {
            desired.path.change(changes, &mut self.dns.zone());
            desired.has_services = true;
            desired.apply_to_kernel()?;
        }
        desired.enable_route_localnet(&self.handle).await
    }

    /// Makes the rules again if another program has removed some.
    pub async fn repair(&self) -> Result<(), NetworkError> {
        self.desired.lock().await.apply_to_kernel()
    }

    /// Compares what all changes so far have built with `whole`, the same state as one change. Returns false if they
    /// differ; `whole` counts from then on.
    pub async fn verify(&self, whole: DataPathChanges) -> Result<bool, NetworkError> {
        let mut desired = self.desired.lock().await;
        let (mut path, mut zone) = (desired.path.without_objects(), ClusterZone::new(&self.layout));
        path.change(whole, &mut zone);
        path.untried.clear();
        // What the kernel has rejected is tried again: it may have been short of memory.
        let is_retry = !desired.path.rejected.is_empty();
        if path == desired.path && zone == *self.dns.zone() {
            return Ok(true);
        }
        (desired.path, *self.dns.zone()) = (path, zone);
        desired.table.forget();
        desired.apply_to_kernel().map(|()| is_retry)
    }

    /// What is left out because the kernel rejects its rules, with the error.
    pub async fn rejected(&self) -> Vec<(DataPathPart, String)> {
        self.desired.lock().await.path.rejected.clone().into_iter().collect()
    }

    /// The condition of the network, and its changes.
    pub fn condition(&self) -> watch::Receiver<NetworkCondition> {
        self.condition.subscribe()
    }

    /// Removes everything that this crate has created, by whatever process.
    pub async fn tear_down() -> Result<(), NetworkError> {
        let handle = links::connect()?;
        for route in routes::installed(&handle).await? {
            routes::remove(&handle, route).await;
        }
        vxlan::remove(&handle).await?;
        wireguard::remove(&handle).await?;
        links::remove_all(&handle).await?;
        links::remove_loopback_addresses(&handle, &[]).await?;
        monitor::remove_accept_rules().await;
        NftTable::remove()
    }
}

impl DesiredNetwork {
    /// The generation of nftables after our last change.
    pub(crate) fn generation(&self) -> Option<u32> {
        self.table.generation()
    }

    pub(crate) fn has_seen(&mut self, generation: Option<u32>) {
        self.table.has_seen(generation);
    }

    pub(crate) fn apply_to_kernel(&mut self) -> Result<(), NetworkError> {
        let tunnels = (self.reach.has_tunnel(), self.has_wireguard);
        self.table.change_params(|params| (params.has_tunnel, params.has_wireguard) = tunnels);
        if !self.has_services {
            return Ok(());
        }
        if let Err(error) = self.table.apply(&mut self.path.rules) {
            tracing::warn!(%error, "the kernel rejected the ruleset; looking for Services and NetworkPolicies to leave out");
            self.path.leave_out_rejected(|rules| self.table.check(rules)).map_err(|_| error)?;
            self.table.forget();
            self.table.apply(&mut self.path.rules)?;
        }
        self.path.untried.clear();
        Ok(())
    }

    /// Lets node ports at 127.0.0.1 lead to other nodes, once the rules exist that keep others out of the loopback.
    pub(crate) async fn enable_route_localnet(&mut self, handle: &Handle) -> Result<(), NetworkError> {
        if !self.has_services {
            return Ok(());
        }
        self.reach.enable_route_localnet(handle).await
    }
}
