//! Settings of a node, as flags. Those that kubelets also have carry the kubelet's names.

use std::{path::PathBuf, time::Duration};

use clap::Args;
use copepod_api::{node::mesh::PodEncryption, pod::sysctl::SysctlAllowlist, validation::names::dns_label};
use copepod_node_agent::{ResourceSettings, RuntimeChoice, ShutdownGracePeriod, Taint, TunnelMode};

use super::{registries::RegistryArgs, resources::ResourceArgs};
use crate::flags::duration;

#[derive(Args)]
pub struct NodeArgs {
    /// Label of the node; may be given several times
    #[arg(long = "label", env = "COPEPOD_LABELS", value_delimiter = ' ', value_name = "KEY=VALUE", value_parser = pair)]
    pub labels: Vec<(String, String)>,
    /// Taint to register the node with; may be given several times. Use kubectl to change taints later
    #[arg(long, env = "COPEPOD_REGISTER_WITH_TAINTS", value_delimiter = ',', value_name = "KEY=VALUE:EFFECT")]
    pub register_with_taints: Vec<Taint>,
    /// Directory with manifests of static pods, which run even without a server
    #[arg(long, env = "COPEPOD_STATIC_POD_PATH", value_name = "PATH")]
    pub static_pod_path: Option<PathBuf>,
    #[command(flatten)]
    pub resources: ResourceArgs,
    /// Time for pods to terminate when the machine shuts down
    #[arg(long, env = "COPEPOD_SHUTDOWN_GRACE_PERIOD", value_name = "TIME", default_value = "30s", value_parser = duration)]
    shutdown_grace_period: Duration,
    /// Part of the shutdown grace period reserved for pods with priority system-cluster-critical or higher
    #[arg(long, env = "COPEPOD_SHUTDOWN_GRACE_PERIOD_CRITICAL_PODS", value_name = "TIME", default_value = "10s",
        value_parser = duration)]
    shutdown_grace_period_critical_pods: Duration,
    /// Socket of a CRI runtime to use instead of the embedded one, such as /run/containerd/containerd.sock
    #[arg(long, env = "COPEPOD_RUNTIME_SOCKET", value_name = "PATH", value_parser = socket)]
    runtime_socket: Option<PathBuf>,
    /// RuntimeClass handlers that the embedded runtime serves besides runc, such as nvidia; they add no isolation
    #[arg(long, env = "COPEPOD_RUNTIME_HANDLER_ALIASES", value_delimiter = ',', value_name = "NAMES", value_parser = handler)]
    runtime_handler_aliases: Vec<String>,
    /// Longest restart backoff of a container in CrashLoopBackOff, from 1s to 5m
    #[arg(long, env = "COPEPOD_MAX_CONTAINER_RESTART_PERIOD", value_name = "TIME", default_value = "1m",
        value_parser = restart_period)]
    pub max_container_restart_period: Duration,
    /// Mirror of a registry: docker.io=http://10.0.0.5:5000; may be given several times
    #[arg(
        long = "mirror", env = "COPEPOD_MIRRORS", value_delimiter = ' ', value_name = "REGISTRY=URL", value_parser = mirror
    )]
    pub mirrors: Vec<(String, String)>,
    #[command(flatten)]
    pub registries: RegistryArgs,
    /// Unsafe namespaced sysctls that pods may set, such as net.core.somaxconn,kernel.msg*
    #[arg(long, env = "COPEPOD_ALLOWED_UNSAFE_SYSCTLS", value_name = "PATTERNS", default_value = "", hide_default_value = true,
        value_parser = sysctls)]
    pub allowed_unsafe_sysctls: SysctlAllowlist,
    /// When to encapsulate pod traffic between nodes in VXLAN: auto (where the network needs it), always, or between-links
    /// (only across routers)
    #[arg(long, env = "COPEPOD_TUNNEL", value_name = "WHEN", default_value = "auto")]
    pub tunnel: TunnelMode,
    /// When to encrypt pod traffic to other nodes with WireGuard: between-links (unless both are in one subnet), always, or never;
    /// the stricter setting of two nodes applies [default: between-links; never on nodes upgraded from 0.1.0]
    #[arg(long, env = "COPEPOD_ENCRYPTION", value_name = "WHEN")]
    pub encryption: Option<PodEncryption>,
    /// Time for which the node keeps its pods after it has become unreachable, such as 5m on a home connection
    #[arg(long, env = "COPEPOD_OFFLINE_GRACE_PERIOD", value_name = "TIME", default_value = "0s", value_parser = duration)]
    pub offline_grace_period: Duration,
}

impl NodeArgs {
    /// Whether the settings are consistent.
    pub fn check(&self) -> Result<(), String> {
        if self.shutdown_grace_period < self.shutdown_grace_period_critical_pods {
            return Err("shutdownGracePeriodCriticalPods must not be longer than shutdownGracePeriod".to_owned());
        }
        if self.runtime_socket.is_some() && !self.handler_aliases().is_empty() {
            return Err("runtimeHandlerAliases is for the embedded runtime; with containerRuntimeEndpoint, configure the handlers in that runtime".to_owned());
        }
        self.resources.settings(ResourceSettings::default()).check()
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

pub fn mirror(text: &str) -> Result<(String, String), String> {
    let (registry, url) = pair(text)?;
    if registry.is_empty() || !(url.starts_with("http://") || url.starts_with("https://")) {
        return Err("a mirror is REGISTRY=http://HOST:PORT or REGISTRY=https://HOST:PORT".to_owned());
    }
    Ok((registry, url))
}

/// An empty value is no handler, so that a flag or variable can clear the list of the file.
fn handler(text: &str) -> Result<String, String> {
    let name = text.trim();
    if name.is_empty() { Ok(String::new()) } else { dns_label(name).map(|()| name.to_owned()) }
}

fn restart_period(text: &str) -> Result<Duration, String> {
    let period = duration(text)?;
    let is_allowed = (Duration::from_secs(1)..=Duration::from_secs(300)).contains(&period);
    is_allowed.then_some(period).ok_or_else(|| "must be from 1s to 5m".to_owned())
}

fn sysctls(text: &str) -> Result<SysctlAllowlist, String> {
    let mut patterns = text.split(',').map(str::trim).filter(|pattern| !pattern.is_empty());
    patterns.try_fold(SysctlAllowlist::default(), SysctlAllowlist::and)
}

fn pair(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or_else(|| format!("{text:?} is not of the form KEY=VALUE"))?;
    Ok((key.to_owned(), value.to_owned()))
}

/// Accepts a path, or the form that kubelets take: `unix:///run/containerd/containerd.sock`.
fn socket(text: &str) -> Result<PathBuf, String> {
    let path = PathBuf::from(text.strip_prefix("unix://").unwrap_or(text));
    if path.is_absolute() {
        Ok(path)
    } else {
        Err(format!("invalid socket path {text:?}: use an absolute path or unix:///PATH"))
    }
}
