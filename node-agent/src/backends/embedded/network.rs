//! The pod network of this machine, configured from objects of the cluster.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr},
    path::Path,
};

use copepod_network::{
    AddressAnnouncer, DnsConfig, DnsPolicy, DnsSearchPath, HostPortForward, NetworkCondition, NetworkError,
    NetworkLayout, NodeNetwork as Node, NodeNetworkConfig, PodLink, PodNetworkSettings, RESOLV_CONF, Service,
    host_resolv_conf, resolv_conf,
};
use k8s_openapi::{
    api::core::v1::{self, Pod},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use tokio::sync::watch;

use super::{
    announcements::announced,
    gateway::GatewayManager,
    gateway_state::gateway_state,
    network_policies::policies,
    proxy_health::ProxyHealthServer,
    services::{health_checks, protocol, services},
};
use crate::{
    AgentConfig, AgentConnectionState, AgentError, RuntimeChoice,
    backends::interfaces::{BackendError, ClusterNetworkState, NetworkBackend, PodNetworkRequest, PodRef},
};

pub struct EmbeddedNetworkBackend {
    node: Node,
    name: String,
    layout: NetworkLayout,
    health: ProxyHealthServer,
    gateway: GatewayManager,
    announcer: AddressAnnouncer,
    connection_state: watch::Receiver<AgentConnectionState>,
    /// The last applied state, and the pods that were attached here. A pod is attached before the cluster knows its
    /// address, and its policies must apply from then on.
    known: tokio::sync::Mutex<Known>,
}

#[derive(Default)]
struct Known {
    cluster: Option<ClusterNetworkState>,
    pods: BTreeMap<String, Pod>,
}

impl EmbeddedNetworkBackend {
    /// `connection_state` says whether this node has a session with the leader.
    pub async fn open(
        config: &AgentConfig,
        connection_state: watch::Receiver<AgentConnectionState>,
    ) -> Result<EmbeddedNetworkBackend, AgentError> {
        let opened = Node::open(NodeNetworkConfig {
            state_dir: config.data_dir.join("network"),
            resolv_conf: RESOLV_CONF.into(),
            layout: config.layout.clone(),
            tunnel: config.tunnel,
            connects_pods: config.runtime == RuntimeChoice::Embedded,
        });
        let node = opened.await.map_err(|error| AgentError::Room { room: "network", reason: error.to_string() })?;
        Ok(EmbeddedNetworkBackend {
            node,
            name: config.name.clone(),
            layout: config.layout.clone(),
            health: ProxyHealthServer::open().await,
            gateway: GatewayManager::start(config)
                .map_err(|error| AgentError::Room { room: "gateway", reason: error.to_string() })?,
            announcer: AddressAnnouncer::default(),
            connection_state,
            known: tokio::sync::Mutex::default(),
        })
    }
}

impl EmbeddedNetworkBackend {
    /// Applies the policies that select a pod before anything runs in it.
    async fn isolate_pod(&self, pod: &PodNetworkRequest, address: Ipv4Addr) -> Result<(), BackendError> {
        let mut known = self.known.lock().await;
        known.pods.insert(pod.pod.uid.clone(), seen_by_policies(&pod.object, address));
        match &known.cluster {
            Some(cluster) if !cluster.policies.is_empty() => {
                self.apply_to_kernel(cluster, services(cluster), &known.pods).await
            }
            _ => Ok(()),
        }
    }

    async fn apply_to_kernel(
        &self,
        cluster: &ClusterNetworkState,
        services: Vec<Service>,
        pods: &BTreeMap<String, Pod>,
    ) -> Result<(), BackendError> {
        let policies = policies(cluster, &self.name, pods.values());
        self.node.set_services(services, policies).await.map_err(failure)
    }
}

/// The fields of a pod that policies refer to. Only these are kept while the pod is here.
fn seen_by_policies(pod: &Pod, address: Ipv4Addr) -> Pod {
    let (meta, spec) = (&pod.metadata, pod.spec.as_ref());
    let container =
        |own: &v1::Container| v1::Container { name: own.name.clone(), ports: own.ports.clone(), ..Default::default() };
    Pod {
        metadata: ObjectMeta {
            name: meta.name.clone(),
            namespace: meta.namespace.clone(),
            labels: meta.labels.clone(),
            ..ObjectMeta::default()
        },
        spec: spec.map(|spec| v1::PodSpec {
            host_network: spec.host_network,
            init_containers: spec.init_containers.as_ref().map(|own| own.iter().map(container).collect()),
            containers: spec.containers.iter().map(container).collect(),
            ..v1::PodSpec::default()
        }),
        status: Some(v1::PodStatus {
            pod_ips: Some(vec![v1::PodIP { ip: address.to_string() }]),
            ..v1::PodStatus::default()
        }),
    }
}

#[tonic::async_trait]
impl NetworkBackend for EmbeddedNetworkBackend {
    async fn attach(&self, pod: &PodNetworkRequest, netns: &Path) -> Result<Vec<IpAddr>, BackendError> {
        let address = self.node.attach(&link(pod), netns).await.map_err(failure)?;
        self.isolate_pod(pod, address).await?;
        Ok(vec![IpAddr::V4(address)])
    }

    async fn detach(&self, pod: &PodRef) -> Result<(), BackendError> {
        self.known.lock().await.pods.remove(&pod.uid);
        self.node.detach(&pod.uid).await.map_err(failure)
    }

    async fn adopt(&self, pod: &PodNetworkRequest, addresses: &[IpAddr]) -> Result<(), BackendError> {
        match addresses.first() {
            Some(IpAddr::V4(address)) => {
                self.node.adopt(&link(pod), *address).await.map_err(failure)?;
                self.isolate_pod(pod, *address).await
            }
            _ => Ok(()),
        }
    }

    async fn apply(&self, cluster: &ClusterNetworkState) -> Result<(), BackendError> {
        self.health.begins_to_change();
        // If one node cannot be reached, services must still be applied.
        let routed = self.node.set_nodes(cluster.peers.own, &cluster.peers.others).await;
        let mut known = self.known.lock().await;
        let services = services(cluster);
        let gateway = gateway_state(cluster, &services);
        self.apply_to_kernel(cluster, services, &known.pods).await?;
        known.cluster = Some(cluster.clone());
        drop(known);
        if let Some(gateway) = gateway {
            self.gateway.serve(gateway).await;
        }
        // Only now: who is told of an address comes at once.
        self.announcer.announce(announced(cluster, &self.name, |address| self.layout.has(address)));
        self.health.has_changed(cluster.peers.own.is_some(), health_checks(cluster)).await;
        // Services have been applied, so the change counts as such. A missing route is tried again with the next
        // change, and must not delay the termination of pods.
        if let Err(error) = routed {
            tracing::warn!(%error, "pods of another node cannot be reached");
        }
        Ok(())
    }

    fn resolv_conf(&self, pod: &Pod) -> String {
        let spec = pod.spec.as_ref();
        let on_host = spec.and_then(|spec| spec.host_network) == Some(true);
        let policy = match spec.and_then(|spec| spec.dns_policy.as_deref()) {
            Some("None") => DnsPolicy::None,
            Some("Default") => DnsPolicy::Default,
            Some("ClusterFirstWithHostNet") => DnsPolicy::ClusterFirst,
            _ if on_host => DnsPolicy::Default,
            _ => DnsPolicy::ClusterFirst,
        };
        let said = spec.and_then(|spec| spec.dns_config.as_ref());
        let config = DnsConfig {
            nameservers: said.and_then(|said| said.nameservers.clone()).unwrap_or_default(),
            searches: said.and_then(|said| said.searches.clone()).unwrap_or_default(),
            options: said
                .and_then(|said| said.options.as_ref())
                .into_iter()
                .flatten()
                .filter_map(|option| {
                    let name = option.name.clone()?;
                    Some(option.value.as_ref().map_or(name.clone(), |value| format!("{name}:{value}")))
                })
                .collect(),
        };
        let of_node = match on_host {
            true => std::fs::read_to_string(RESOLV_CONF).unwrap_or_default(),
            false => host_resolv_conf(&self.layout),
        };
        let namespace = pod.metadata.namespace.as_deref().unwrap_or("default");
        resolv_conf(policy, namespace, &of_node, &config, &self.layout)
    }

    async fn keep(&self) {
        let follow = async {
            let mut connection_state = self.connection_state.clone();
            loop {
                let is_led = matches!(*connection_state.borrow_and_update(), AgentConnectionState::Connected { .. });
                self.announcer.set_led(is_led);
                if connection_state.changed().await.is_err() {
                    return;
                }
            }
        };
        tokio::join!(self.node.keep(), self.announcer.run(), follow);
    }

    async fn gateway_demand(&self) -> Option<String> {
        self.gateway.demand().await
    }

    async fn gateway_metrics(&self) -> String {
        self.gateway.metrics().await
    }

    fn condition(&self) -> Option<watch::Receiver<NetworkCondition>> {
        Some(self.node.condition())
    }
}

fn link(pod: &PodNetworkRequest) -> PodLink {
    let host_ports = pod.host_ports.iter().filter_map(|port| {
        let host_ip = match port.host_ip {
            Some(IpAddr::V4(address)) => Some(address),
            // This network has no IPv6, so such a host port is ignored. Listening at all addresses would open more than
            // the pod asked for.
            Some(IpAddr::V6(_)) => return None,
            None => None,
        };
        let protocol = protocol(&port.protocol);
        Some(HostPortForward { protocol, host_ip, host_port: port.host_port, container_port: port.container_port })
    });
    let settings = PodNetworkSettings { host_ports: host_ports.collect(), search: DnsSearchPath::of(&pod.resolv_conf) };
    PodLink { uid: pod.pod.uid.clone(), settings }
}

fn failure(error: NetworkError) -> BackendError {
    BackendError(error.to_string())
}
