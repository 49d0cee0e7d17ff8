//! The configuration of an agent.

use std::{
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
};

use copepod_api::CollectMap;
use copepod_backends::embedded::NetworkBackendSettings;
use copepod_binaries::BinaryStore;
use copepod_cluster_client::NodeJoinSettings;
use copepod_host::signals::process_ids;
use copepod_interfaces::NetworkLayout;
use copepod_settings::{ImageRetention, NodeDiskPolicies, NodeSettings};
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::data_path::NetworkVerdict;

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
    /// host:port of any server. Only needed to join.
    pub server: Option<String>,
    pub token: Option<String>,
    /// The node's address; detected if not given.
    pub address: Option<IpAddr>,
    pub settings: Arc<NodeSettings>,
    /// The address ranges of pods and services, and the cluster's domain.
    pub layout: NetworkLayout,
    /// Whether the agent runs a trial container. False for a hollow node, and with a CRI runtime, which needs an image.
    pub tries_machine: bool,
    /// Takes the orders of `copepod upgrade`; `None` for a hollow node.
    pub binaries: Option<Arc<BinaryStore>>,
    /// Whether this is a hollow node of `copepod up --simulated`, which must accept any pod without privileges.
    pub is_simulated: bool,
    /// Receives the result of each check of the node's network.
    pub network_verdict: watch::Sender<NetworkVerdict>,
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

    pub(crate) fn disk_policies(&self) -> NodeDiskPolicies {
        self.settings.resources.disk_policies(&self.data_dir, &self.images_dir)
    }

    pub(crate) fn image_retention(&self) -> ImageRetention {
        self.settings.resources.image_retention(self.disk_policies().images)
    }

    pub(crate) fn pod_pids_limit(&self) -> Option<u64> {
        self.settings.resources.pod_pids_limit(process_ids().map(|ids| ids.capacity))
    }

    pub(crate) fn join_settings(&self) -> NodeJoinSettings {
        let AgentConfig { name, data_dir, server, token, address, .. } = self.clone();
        NodeJoinSettings { name, data_dir, server, token, address }
    }

    pub(crate) fn network_settings(&self) -> NetworkBackendSettings {
        let AgentConfig { name, cgroup, data_dir, run_dir, log_root, layout, settings, api_port, .. } = self.clone();
        let binaries = self.binaries.clone();
        NetworkBackendSettings {
            restart: std::sync::Arc::new(move || binaries.iter().for_each(|binaries| binaries.restart())),
            disk_policy: self.disk_policies().data,
            name,
            cgroup,
            data_dir,
            run_dir,
            log_root,
            layout,
            settings,
            api_port,
        }
    }

    /// In the form of a KubeletConfiguration. It contains nothing about how the node joined.
    pub(crate) fn kubelet_configuration(&self) -> Value {
        let thresholds = self.settings.resources.hard();
        let hard: serde_json::Map<String, Value> = thresholds
            .0
            .iter()
            .map(|(signal, amount)| (signal.name().to_owned(), json!(amount.to_string())))
            .collect_map();
        json!({"kubeletconfig": {
            "kind": "KubeletConfiguration", "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "address": self.address.as_ref().map(IpAddr::to_string), "port": self.api_port, "readOnlyPort": 0,
            "authentication": {"anonymous": {"enabled": false}, "webhook": {"enabled": true, "cacheTTL": "2m0s"}},
            "authorization": {"mode": "Webhook", "webhook": {"cacheAuthorizedTTL": "5m0s", "cacheUnauthorizedTTL": "30s"}},
            "clusterDNS": [self.layout.dns.to_string()], "clusterDomain": self.layout.domain,
            "staticPodPath": self.settings.static_pod_path, "maxPods": self.settings.resources.max_pods, "evictionHard": hard, "enableDebuggingHandlers": true,
            "podPidsLimit": self.pod_pids_limit().map_or(json!(-1), |limit| json!(limit)),
            "podLogsDir": self.log_root.join("pods"), "containerLogMaxSize": "10Mi", "containerLogMaxFiles": 5,
        }})
    }
}

/// The directory that says which volumes CSI drivers have mounted since the machine started.
pub fn csi_markers(run_dir: &Path) -> PathBuf {
    run_dir.join("memory/csi")
}
