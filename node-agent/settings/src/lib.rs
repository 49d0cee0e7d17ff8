//! The settings of a node. Those that kubelets also have carry the kubelet's names.
//!
//! A setting is one field here. Its flag, its environment variable, its key in the configuration file, its default and
//! its row in the reference all follow from that field. The parts of the agent read it from `NodeInfo::settings`.

mod flags;
mod image_retention;
mod registries;
mod resources;
mod taint;
pub mod thresholds;

use std::{net::Ipv4Addr, path::PathBuf, time::Duration};

use clap::{Args, ValueEnum};
use copepod_api::{node::mesh::PodEncryption, pod::sysctl::SysctlAllowlist};
use copepod_interfaces::TunnelMode;
pub use flags::mirror;
use flags::{declared_defaults, duration, external_address, handler, pair, restart_period, socket, sysctls};
pub use image_retention::{ImageGcThresholds, ImageRetention};
pub use registries::{CredentialVerification, Registries};
pub use resources::{HUGE_PAGES, NodeDiskPolicies, ReservedResources, ResourceSettings};
pub use taint::Taint;

#[derive(Args, Clone, Debug)]
pub struct NodeSettings {
    /// Label to add to the node; can be repeated
    #[arg(long = "label", env = "COPEPOD_LABELS", value_delimiter = ' ', value_name = "KEY=VALUE", value_parser = pair)]
    pub labels: Vec<(String, String)>,
    /// Taint to add when the node registers; can be repeated. Use `copepod taint` to change taints later
    #[arg(long, env = "COPEPOD_REGISTER_WITH_TAINTS", value_delimiter = ',', value_name = "KEY=VALUE:EFFECT")]
    pub register_with_taints: Vec<Taint>,
    /// Public IPv4 address of a node behind 1:1 NAT. It is published as the node's ExternalIP and as an address of
    /// Ingresses, Gateways and LoadBalancer Services
    #[arg(long, env = "COPEPOD_EXTERNAL_ADDRESS", value_name = "ADDRESS", value_parser = external_address)]
    pub external_address: Option<Ipv4Addr>,
    /// Set to `external` to let a cloud controller manager manage node addresses and LoadBalancer Services. The node is
    /// tainted until that controller initialises it
    #[arg(long, env = "COPEPOD_CLOUD_PROVIDER", value_name = "KIND", hide_possible_values = true)]
    pub cloud_provider: Option<CloudProvider>,
    /// Apply the default AppArmor profile to containers that do not specify one, if AppArmor is enabled. Has no effect
    /// with --runtime-socket [default: true; false in local clusters and in clusters created before 0.3.0]
    #[arg(long, env = "COPEPOD_DEFAULT_APP_ARMOR_PROFILE", value_name = "BOOL")]
    pub default_app_armor_profile: Option<bool>,
    /// Directory of static pod manifests. Static pods run even when no server is reachable
    #[arg(long, env = "COPEPOD_STATIC_POD_PATH", value_name = "PATH")]
    pub static_pod_path: Option<PathBuf>,
    #[command(flatten)]
    pub resources: ResourceSettings,
    /// Total time allowed for pods to terminate when the machine shuts down
    #[arg(long, env = "COPEPOD_SHUTDOWN_GRACE_PERIOD", value_name = "TIME", default_value = "30s", value_parser = duration)]
    pub shutdown_grace_period: Duration,
    /// Part of the shutdown grace period reserved for pods with priority system-cluster-critical or higher
    #[arg(long, env = "COPEPOD_SHUTDOWN_GRACE_PERIOD_CRITICAL_PODS", value_name = "TIME", default_value = "10s",
        value_parser = duration)]
    pub shutdown_grace_period_critical_pods: Duration,
    /// Socket of a CRI runtime to use instead of the embedded one, such as /run/containerd/containerd.sock
    #[arg(long, env = "COPEPOD_RUNTIME_SOCKET", value_name = "PATH", value_parser = socket)]
    pub runtime_socket: Option<PathBuf>,
    /// Additional RuntimeClass handler names for the embedded runtime, such as nvidia. They are aliases of runc and add
    /// no isolation
    #[arg(long, env = "COPEPOD_RUNTIME_HANDLER_ALIASES", value_delimiter = ',', value_name = "NAMES", value_parser = handler)]
    pub runtime_handler_aliases: Vec<String>,
    /// Maximum delay between restarts of a container in CrashLoopBackOff, from 1s to 5m
    #[arg(long, env = "COPEPOD_MAX_CONTAINER_RESTART_PERIOD", value_name = "TIME", default_value = "1m",
        value_parser = restart_period)]
    pub max_container_restart_period: Duration,
    /// Registry mirror, such as docker.io=http://10.0.0.5:5000; can be repeated
    #[arg(
        long = "mirror", env = "COPEPOD_MIRRORS", value_delimiter = ' ', value_name = "REGISTRY=URL", value_parser = mirror
    )]
    pub mirrors: Vec<(String, String)>,
    #[command(flatten)]
    pub registries: Registries,
    /// Unsafe namespaced sysctls that pods may set, such as net.core.somaxconn,kernel.msg*
    #[arg(long, env = "COPEPOD_ALLOWED_UNSAFE_SYSCTLS", value_name = "PATTERNS", default_value = "", hide_default_value = true,
        value_parser = sysctls)]
    pub allowed_unsafe_sysctls: SysctlAllowlist,
    /// When to encapsulate unencrypted pod traffic between nodes in VXLAN: auto (across routers, or if the network drops packets
    /// with pod addresses), always, or between-links (only across routers)
    #[arg(long, env = "COPEPOD_TUNNEL", value_name = "WHEN", default_value = "auto")]
    pub tunnel: TunnelMode,
    /// When to encrypt pod traffic between nodes with WireGuard: pods (all traffic to pod addresses), always (to node
    /// addresses too), between-links (only between different subnets), or never. If two nodes have different settings,
    /// the stricter one applies [default: pods]
    #[arg(long, env = "COPEPOD_ENCRYPTION", value_name = "WHEN")]
    pub encryption: Option<PodEncryption>,
    /// Forward packets from other machines only if they are replies, are sent to a published port, or come from another
    /// node. Set to false to route external traffic to pod or Service addresses through this node [default: true; false
    /// in clusters created before 0.3.0, unless a node has `encryption: always`]
    #[arg(long, env = "COPEPOD_UPLINK_FILTER", value_name = "BOOL")]
    pub uplink_filter: Option<bool>,
    /// Whether pods may connect to link-local addresses, where providers serve the machine's cloud-init data and
    /// credentials. Set to allow for pods that use an instance role
    #[arg(long, env = "COPEPOD_LINK_LOCAL", value_name = "ACCESS", default_value = "deny")]
    pub link_local: LinkLocalAccess,
    /// Minimum time that this node must be unreachable before its pods are evicted. Use a value such as 5m on an
    /// unreliable connection
    #[arg(long, env = "COPEPOD_OFFLINE_GRACE_PERIOD", value_name = "TIME", default_value = "0s", value_parser = duration)]
    pub offline_grace_period: Duration,
}

impl NodeSettings {
    /// Whether the settings are consistent.
    pub fn check(&self) -> Result<(), String> {
        if self.shutdown_grace_period < self.shutdown_grace_period_critical_pods {
            return Err("shutdownGracePeriodCriticalPods must not be longer than shutdownGracePeriod".to_owned());
        }
        if self.runtime_socket.is_some() && !self.handler_aliases().is_empty() {
            return Err("runtimeHandlerAliases is for the embedded runtime; with containerRuntimeEndpoint, configure the handlers in that runtime".to_owned());
        }
        if self.cloud_provider.is_some() && self.external_address.is_some() {
            return Err("with cloudProvider, the cloud's controller sets the node's addresses; remove externalAddress"
                .to_owned());
        }
        self.resources.check()
    }

    pub fn shutdown(&self) -> ShutdownGracePeriod {
        ShutdownGracePeriod { all: self.shutdown_grace_period, critical: self.shutdown_grace_period_critical_pods }
    }

    pub fn handler_aliases(&self) -> Vec<String> {
        self.runtime_handler_aliases.iter().filter(|name| !name.is_empty()).cloned().collect()
    }

    pub fn runtime(&self) -> RuntimeChoice {
        self.runtime_socket.clone().map_or(RuntimeChoice::Embedded, RuntimeChoice::Cri)
    }
}

impl Default for NodeSettings {
    fn default() -> NodeSettings {
        declared_defaults()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum CloudProvider {
    External,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum LinkLocalAccess {
    Deny,
    Allow,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RuntimeChoice {
    Embedded,
    /// The CRI socket of a container runtime.
    Cri(PathBuf),
}

/// The grace periods of pods: kubelets' `shutdownGracePeriod` and `shutdownGracePeriodCriticalPods`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShutdownGracePeriod {
    pub all: Duration,
    /// The last part of it, for critical pods.
    pub critical: Duration,
}
