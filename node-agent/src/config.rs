//! The configuration of an agent.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use copepod_api::{node::mesh::PodEncryption, pod::sysctl};
use copepod_backends::embedded::NetworkBackendSettings;
use copepod_binaries::BinaryStore;
use copepod_cluster_client::NodeJoinSettings;
use copepod_host::{node_allocatable::ResourceSettings, taint::Taint};
use copepod_images::Registries;
use copepod_network::{NetworkLayout, TunnelMode};
use serde_json::{Value, json};

use crate::shutdown::ShutdownGracePeriod;

#[derive(Clone, Debug, Default)]
pub struct AgentConfig {
    /// The name of the node.
    pub name: String,
    /// The cgroup of its containers, below `copepod/`. Each node has its own, so that several nodes can run on one
    /// machine.
    pub cgroup: String,
    pub data_dir: PathBuf,
    pub run_dir: PathBuf,
    /// The image store. The nodes of one machine may share it.
    pub images_dir: PathBuf,
    /// The directory in which collectors look for container logs: `/var/log`, if this is the machine's only cluster.
    pub log_root: PathBuf,
    /// The directory in which device plugins look for the node; `None` for a hollow node.
    pub device_plugins: Option<PathBuf>,
    /// What pods and CSI drivers know as `/var/lib/kubelet`; `None` for a hollow node.
    pub kubelet_dir: Option<PathBuf>,
    /// The port of the kubelet API; `None` for a hollow node.
    pub api_port: Option<u16>,
    /// The directory with the manifests of static pods.
    pub static_pods: Option<PathBuf>,
    /// host:port of any server. Only needed to join.
    pub server: Option<String>,
    pub token: Option<String>,
    /// The node's address; detected if not given.
    pub address: Option<IpAddr>,
    pub labels: BTreeMap<String, String>,
    /// The taints with which the node registers.
    pub taints: Vec<Taint>,
    pub runtime: RuntimeChoice,
    /// RuntimeClass handlers that mean the embedded runtime.
    pub handler_aliases: Vec<String>,
    /// The upper limit of the restart back-off; `None` for the default.
    pub restart_wait_max: Option<Duration>,
    /// Registries, and the mirrors to use instead.
    pub mirrors: Vec<(String, String)>,
    pub registries: Registries,
    /// The unsafe sysctls that pods may set.
    pub allowed_sysctls: sysctl::SysctlAllowlist,
    /// When traffic between pods of different nodes is encapsulated.
    pub tunnel: TunnelMode,
    /// When that traffic is encrypted; `None` for the cluster's default.
    pub encryption: Option<PodEncryption>,
    /// How long the node may be unreachable before its pods are replaced.
    pub offline_grace_period: Duration,
    /// The address ranges of pods and services, and the cluster's domain.
    pub layout: NetworkLayout,
    /// The resources that are reserved, and the eviction thresholds.
    pub resources: ResourceSettings,
    /// The grace periods of pods when the machine shuts down.
    pub shutdown: ShutdownGracePeriod,
    /// Takes the orders of `copepod upgrade`; `None` for a hollow node.
    pub binaries: Option<Arc<BinaryStore>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum RuntimeChoice {
    #[default]
    Embedded,
    /// The CRI socket of a container runtime.
    Cri(PathBuf),
}

impl AgentConfig {
    /// A node that has all its files below one directory, and nothing that it can do without: for hollow nodes and
    /// tests.
    pub fn in_directory(name: &str, data_dir: PathBuf) -> AgentConfig {
        AgentConfig {
            name: name.to_owned(),
            cgroup: name.to_owned(),
            run_dir: data_dir.join("run"),
            images_dir: data_dir.join("images"),
            log_root: data_dir.join("var/log"),
            data_dir,
            ..AgentConfig::default()
        }
    }

    /// For what must not be on a disk. It survives the agent, but not a reboot.
    pub fn memory_dir(&self) -> PathBuf {
        self.run_dir.join("memory")
    }

    pub(crate) fn join_settings(&self) -> NodeJoinSettings {
        let AgentConfig { name, data_dir, server, token, address, .. } = self.clone();
        NodeJoinSettings { name, data_dir, server, token, address }
    }

    pub(crate) fn network_settings(&self) -> NetworkBackendSettings {
        let AgentConfig { name, cgroup, data_dir, run_dir, log_root, layout, tunnel, encryption, api_port, .. } =
            self.clone();
        let connects_pods = self.runtime == RuntimeChoice::Embedded;
        let binaries = self.binaries.clone();
        NetworkBackendSettings {
            restart: std::sync::Arc::new(move || binaries.iter().for_each(|binaries| binaries.restart())),
            name,
            cgroup,
            data_dir,
            run_dir,
            log_root,
            layout,
            tunnel,
            encryption,
            api_port,
            connects_pods,
        }
    }

    /// In the form of a KubeletConfiguration. It contains nothing about how the node joined.
    pub(crate) fn kubelet_configuration(&self) -> Value {
        let thresholds = self.resources.hard();
        let hard: serde_json::Map<String, Value> =
            thresholds.0.iter().map(|(signal, amount)| (signal.name().to_owned(), json!(amount.to_string()))).collect();
        json!({"kubeletconfig": {
            "kind": "KubeletConfiguration", "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "address": self.address.as_ref().map(IpAddr::to_string), "port": self.api_port, "readOnlyPort": 0,
            "authentication": {"anonymous": {"enabled": false}, "webhook": {"enabled": true, "cacheTTL": "2m0s"}},
            "authorization": {"mode": "Webhook", "webhook": {"cacheAuthorizedTTL": "5m0s", "cacheUnauthorizedTTL": "30s"}},
            "clusterDNS": [self.layout.dns.to_string()], "clusterDomain": self.layout.domain,
            "staticPodPath": self.static_pods, "maxPods": self.resources.max_pods, "evictionHard": hard, "enableDebuggingHandlers": true,
            "podPidsLimit": self.resources.effective_pod_pids_limit().map_or(json!(-1), |limit| json!(limit)),
            "podLogsDir": self.log_root.join("pods"), "containerLogMaxSize": "10Mi", "containerLogMaxFiles": 5,
        }})
    }
}

/// The directory that says which volumes CSI drivers have mounted since the machine started.
pub fn csi_markers(run_dir: &Path) -> PathBuf {
    run_dir.join("memory/csi")
}
