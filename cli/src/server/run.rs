//! `copepod server` without a verb: one server of the control plane.

use std::{net::SocketAddr, time::Duration};

use clap::Args;
use copepod_api::{ClusterNetwork, Quantity, cluster_network::NetworkSettings};
use copepod_control_plane::{HistoryLimits, JoinTarget, ServerConfig};
use tokio_util::sync::CancellationToken;

use super::{ServerIdentityArgs, acme::AcmeArgs};
use crate::{
    agent::resources::duration,
    error::{CliError, CliResult},
    os::{host, sd_notify},
};

const LISTEN: &str = "0.0.0.0:6443";

#[derive(Args)]
pub struct ServerRunArgs {
    #[command(flatten)]
    pub itself: ServerIdentityArgs,
    /// Address and port to listen on for clients, nodes and other servers
    #[arg(long, env = "COPEPOD_LISTEN", default_value = LISTEN)]
    listen: SocketAddr,
    /// Additional hostname or IP address (SAN) for the server's TLS certificate; can be repeated
    #[arg(long = "tls-san", env = "COPEPOD_TLS_SAN", value_delimiter = ',', value_name = "NAME")]
    names: Vec<String>,
    /// HOST:PORT of an existing server to join; omit it to create a new cluster
    #[arg(long, env = "COPEPOD_JOIN")]
    join: Option<String>,
    /// Server join token, from `copepod token create --role server`
    #[arg(long, env = "COPEPOD_TOKEN", hide_env_values = true)]
    token: Option<String>,
    /// How long to keep changes for `history`, `--at` and `undo`; 0 disables history [default: 24h]
    #[arg(long, env = "COPEPOD_HISTORY_RETENTION", value_name = "TIME", value_parser = duration)]
    history_retention: Option<Duration>,
    /// Maximum disk space for history; the oldest changes are deleted first [default: 256Mi]
    #[arg(long, env = "COPEPOD_HISTORY_SIZE", value_name = "BYTES", value_parser = history_size)]
    history_size: Option<u64>,
    #[command(flatten)]
    network: ClusterNetworkArgs,
    #[command(flatten)]
    acme: AcmeArgs,
}

fn history_size(text: &str) -> Result<u64, String> {
    let bytes = u64::try_from(Quantity::parse(text)?.value()).ok().filter(|bytes| *bytes >= 1 << 20);
    bytes.ok_or_else(|| format!("{text} is less than the minimum of 1Mi; to disable history, set its retention to 0"))
}

/// What the network of a new cluster is to be like. It never changes.
#[derive(Args)]
struct ClusterNetworkArgs {
    /// Pod CIDRs, comma-separated; fixed when the cluster is created [default: 10.244.0.0/16,240.0.0.0/8]
    #[arg(long, env = "COPEPOD_CLUSTER_CIDR", value_name = "RANGES")]
    cluster_cidr: Option<String>,
    /// Prefix length of each node's pod subnet (24 allows 253 pods); fixed when the cluster is created [default: 24]
    #[arg(long, env = "COPEPOD_NODE_CIDR_MASK_SIZE", value_name = "BITS")]
    node_cidr_mask_size: Option<String>,
    /// Service CIDR; fixed when the cluster is created [default: 10.96.0.0/16]
    #[arg(long, env = "COPEPOD_SERVICE_CIDR", value_name = "RANGE")]
    service_cidr: Option<String>,
    /// Port range for NodePort Services; fixed when the cluster is created [default: 30000-32767]
    #[arg(long, env = "COPEPOD_SERVICE_NODE_PORT_RANGE", value_name = "FIRST-LAST")]
    service_node_port_range: Option<String>,
    /// Cluster DNS domain; fixed when the cluster is created [default: cluster.local]
    #[arg(long, env = "COPEPOD_CLUSTER_DOMAIN", value_name = "DOMAIN")]
    cluster_domain: Option<String>,
}

impl ClusterNetworkArgs {
    fn settings(&self) -> NetworkSettings {
        let parts = [
            (ClusterNetwork::PODS, &self.cluster_cidr),
            (ClusterNetwork::NODE_BITS, &self.node_cidr_mask_size),
            (ClusterNetwork::SERVICES, &self.service_cidr),
            (ClusterNetwork::NODE_PORTS, &self.service_node_port_range),
            (ClusterNetwork::DOMAIN, &self.cluster_domain),
        ];
        parts.into_iter().filter_map(|(name, text)| Some((name.to_owned(), text.clone()?))).collect()
    }
}

impl ServerRunArgs {
    /// Whether the settings are consistent.
    pub fn check(&self) -> Result<(), String> {
        ClusterNetwork::of(&self.network.settings())?;
        self.acme.settings().map(drop)
    }

    /// Whether a server that is to join a cluster has all it needs.
    pub fn can_join(&self) -> Result<(), String> {
        let is_member = self.itself.data_dir.join("server.json").exists();
        match self.join.is_some() && self.token.is_none() && !is_member {
            true => Err("--join requires --token; create one on an existing server with `copepod token create --role \
                     server`"
                .to_owned()),
            false => Ok(()),
        }
    }
}

pub async fn run(server: ServerRunArgs, stop: CancellationToken) -> CliResult {
    server.check().and_then(|()| server.can_join()).map_err(CliError::new)?;
    let advertise = match &server.itself.advertise {
        Some(advertise) => advertise.clone(),
        None if !server.listen.ip().is_unspecified() => server.listen.to_string(),
        None => tokio::select! {
            address = host::await_own_address(server.listen.port()) => address,
            () = stop.cancelled() => return Ok(()),
        },
    };
    let usual = HistoryLimits::default();
    let config = ServerConfig {
        history: HistoryLimits {
            keep: server.history_retention.unwrap_or(usual.keep),
            bytes: server.history_size.unwrap_or(usual.bytes),
        },
        name: server.itself.name()?,
        data_dir: server.itself.data_dir,
        listen: server.listen,
        advertise,
        join: server.join.zip(server.token).map(|(server, token)| JoinTarget { server, token }),
        network: server.network.settings(),
        names: server.names,
        console: Some(copepod_console::answer),
        acme: server.acme.settings().map_err(CliError::new)?,
    };
    sd_notify::notify_when_stopping(&stop, "");
    copepod_control_plane::run_and_notify(config, || sd_notify::notify("READY=1"), stop)
        .await
        .map_err(|error| CliError::new(error.to_string()))
}
