//! Settings of a server, as flags.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use clap::Args;
use copepod_api::{ClusterNetwork, Quantity, cidr::AddedRanges, cluster_network::NetworkSettings};
use copepod_base::addresses;
use copepod_checks::{CidrOrigin, ClusterCidrs, MachineRoles, ServerRole, ServersToReach};
use copepod_client::{
    connection::cluster_name,
    error::{CliError, CliResult},
    flags::{SERVER_PORT, duration, host_and_port, server_address},
    os::{host_name, paths::SERVER_DIR},
};
use copepod_control_plane::{
    EncryptionKeySource, Founder, HistoryLimits, JoinTarget, MemberSettings, OidcIssuers, RebalancingDelay,
    ServerConfig, last_start,
};
use copepod_identity::JoinTokens;
use copepod_node_agent::NetworkLayout;

use super::{ConfigFile, acme::AcmeArgs};
use crate::os::host;

const LISTEN: &str = "[::]:6443";

#[derive(Args)]
#[command(next_help_heading = "Settings")]
pub struct ServerRunArgs {
    #[command(flatten)]
    pub itself: ServerIdentityArgs,
    /// Cluster name shown in kubeconfig contexts, plans and prompts. Changing it renames the whole
    /// cluster [default: the name of the first server]
    #[arg(long, env = "COPEPOD_CLUSTER_NAME", value_name = "NAME", value_parser = cluster_name::parse)]
    cluster_name: Option<String>,
    /// Address and port to listen on for clients, nodes and other servers. Use [::] for all IPv4 and IPv6 addresses
    #[arg(long, env = "COPEPOD_LISTEN", default_value = LISTEN)]
    listen: SocketAddr,
    /// Additional hostname or IP address (SAN) for the server's TLS certificate; can be repeated
    #[arg(long = "tls-san", env = "COPEPOD_TLS_SAN", value_delimiter = ',', value_name = "NAME")]
    names: Vec<String>,
    /// SANs that `install --ssh` has saved. They are separate, so that they do not override `certSANs` in a file
    #[arg(long, hide = true, env = "COPEPOD_DETECTED_SAN", value_delimiter = ',')]
    detected_san: Vec<String>,
    /// Address of an existing server, as HOST[:PORT]. Use it to join a cluster, or to reconnect after server addresses
    /// have changed. Omit it to create a new cluster
    #[arg(long, env = "COPEPOD_JOIN", value_parser = server_address)]
    join: Option<String>,
    /// Server join token, from `copepod token create --role server`
    #[arg(long, env = "COPEPOD_TOKEN", hide_env_values = true)]
    token: Option<String>,
    /// How long to keep changes for `history`, `--at` and `undo`. Use 0 to disable history [default: 24h]
    #[arg(long, env = "COPEPOD_HISTORY_RETENTION", value_name = "TIME", value_parser = duration)]
    history_retention: Option<Duration>,
    /// Maximum disk space for history, divided among namespaces. Must be at least 1Mi [default: 256Mi]
    #[arg(long, env = "COPEPOD_HISTORY_SIZE", value_name = "BYTES", value_parser = history_size)]
    history_size: Option<u64>,
    /// How long a node must be Ready before pods are moved to it to spread replicas. Use `never` to disable
    /// rebalancing. Changing it on one server changes it for the whole cluster [default: 5m]
    #[arg(long, env = "COPEPOD_REBALANCE_AFTER", value_name = "TIME", value_parser = rebalancing_delay)]
    rebalance_after: Option<RebalancingDelay>,
    /// Kubernetes AuthenticationConfiguration file that lists the trusted OIDC issuers. Changes to the file take effect
    /// without a restart
    #[arg(long, env = "COPEPOD_AUTHENTICATION_CONFIG", value_name = "FILE")]
    authentication_config: Option<PathBuf>,
    /// File that configures the login flow, scopes, client secret and parameters for the OIDC issuers. Changes to the
    /// file take effect without a restart
    #[arg(long, env = "COPEPOD_LOGIN_CONFIG", value_name = "FILE")]
    login_config: Option<PathBuf>,
    #[command(flatten)]
    network: ClusterNetworkArgs,
    #[command(flatten)]
    acme: AcmeArgs,
    #[command(flatten)]
    audit: super::audit::AuditSettingsArgs,
    #[command(flatten)]
    pub upgrades: super::upgrades::UpgradeSettingsArgs,
}

fn rebalancing_delay(text: &str) -> Result<RebalancingDelay, String> {
    if text == "never" {
        return Ok(RebalancingDelay(None));
    }

    match duration(text) {
        Ok(delay) if delay >= Duration::from_secs(1) => Ok(RebalancingDelay(Some(delay))),
        Err(why) => Err(format!("{why}, or `never` to disable rebalancing")),
        Ok(_) => Err("use a time of at least 1s, such as 5m, or `never` to disable rebalancing".to_owned()),
    }
}

fn history_size(text: &str) -> Result<u64, String> {
    let bytes = u64::try_from(Quantity::parse(text)?.value()).ok().filter(|bytes| *bytes >= 1 << 20);
    bytes.ok_or_else(|| format!("{text} is less than the minimum of 1Mi; to disable history, set its retention to 0"))
}

/// What the network of a new cluster is to be like. It never changes.
#[derive(Args)]
struct ClusterNetworkArgs {
    /// Comma-separated CIDR ranges for pods, including at most one IPv6 range. Cannot be changed after the cluster is
    /// created [default: 10.244.0.0/16,240.0.0.0/8]
    #[arg(long, env = "COPEPOD_CLUSTER_CIDR", value_name = "RANGES")]
    cluster_cidr: Option<String>,
    /// Prefix length of each node's pod subnet (24 allows 253 pods). Cannot be changed after the cluster is created
    /// [default: 24]
    #[arg(long, env = "COPEPOD_NODE_CIDR_MASK_SIZE", value_name = "BITS")]
    node_cidr_mask_size: Option<String>,
    /// CIDR range for Services in a new cluster. For a dual-stack cluster, add an IPv6 range after a comma
    /// [default: 10.96.0.0/16]
    #[arg(long, env = "COPEPOD_SERVICE_CIDR", value_name = "RANGES")]
    service_cidr: Option<String>,
    /// Port range for NodePort Services. Cannot be changed after the cluster is created [default: 30000-32767]
    #[arg(long, env = "COPEPOD_SERVICE_NODE_PORT_RANGE", value_name = "FIRST-LAST")]
    service_node_port_range: Option<String>,
    /// Cluster DNS domain. Cannot be changed after the cluster is created [default: cluster.local]
    #[arg(long, env = "COPEPOD_CLUSTER_DOMAIN", value_name = "DOMAIN")]
    cluster_domain: Option<String>,
}

impl ClusterNetworkArgs {
    fn settings(&self) -> NetworkSettings {
        let of_family = |list: &Option<String>, is_ipv6: bool| {
            let ranges: Vec<&str> = list.as_deref()?.split(',').filter(|it| it.contains(':') == is_ipv6).collect();
            (!ranges.is_empty()).then(|| ranges.join(","))
        };
        let parts = [
            (ClusterNetwork::PODS, &of_family(&self.cluster_cidr, false)),
            (ClusterNetwork::IPV6_PODS, &of_family(&self.cluster_cidr, true)),
            (ClusterNetwork::NODE_BITS, &self.node_cidr_mask_size),
            (ClusterNetwork::SERVICES, &of_family(&self.service_cidr, false)),
            (ClusterNetwork::IPV6_SERVICES, &of_family(&self.service_cidr, true)),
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
        OidcIssuers::open(self.authentication_config.as_deref(), self.login_config.as_deref())?;
        self.itself.advertise(self.listen.port())?;
        self.audit.settings()?;
        self.acme.settings().map(drop)
    }

    /// The address of this server for others. It waits for the machine's network if no setting names one.
    pub async fn advertise(&self) -> String {
        let port = self.listen.port();
        if let Ok(Some(advertise)) = self.itself.advertise(port) {
            return advertise;
        }
        if !self.detects_address() {
            return self.listen.to_string();
        }
        // Another default route, such as that of a VPN, is no reason to move.
        let last = last_start(&self.itself.data_dir).address.and_then(|last| last.parse::<SocketAddr>().ok());
        match last.map(|last| last.ip()).filter(|last| !last.is_loopback() && addresses::is_own(*last)) {
            Some(last) => SocketAddr::new(last, port).to_string(),
            None => host::await_own_address(port, last.is_some_and(|last| last.is_ipv4())).await,
        }
    }

    /// Whether no setting names the address, so that the server follows its machine.
    pub fn detects_address(&self) -> bool {
        self.itself.advertise.is_none() && self.listen.ip().is_unspecified()
    }

    pub fn config(self, advertise: String) -> CliResult<ServerConfig> {
        let usual = HistoryLimits::default();
        Ok(ServerConfig {
            history: HistoryLimits {
                keep: self.history_retention.unwrap_or(usual.keep),
                bytes: self.history_size.unwrap_or(usual.bytes),
            },
            member: MemberSettings {
                name: self.itself.name()?,
                data_dir: self.itself.data_dir,
                encryption_keys: self.itself.encryption_key,
                advertise,
                join: self.join.filter(|join| !join.is_empty()).map(|server| JoinTarget { server, token: self.token }),
                network: self.network.settings(),
            },
            rebalancing_delay: self.rebalance_after,
            cluster_name: self.cluster_name,
            listen: self.listen,
            names: [self.names, self.detected_san].concat(),
            authentication_config: self.authentication_config,
            login_config: self.login_config,
            audit: self.audit.settings().map_err(CliError::new)?,
            console: Some(copepod_console::answer),
            acme: self.acme.settings().map_err(CliError::new)?,
        })
    }

    /// What `copepod check` examines for this server.
    pub fn machine_roles(&self) -> Result<MachineRoles, String> {
        let server = ServerRole { data_dir: self.itself.data_dir.clone(), listen: self.listen };
        let mut roles = MachineRoles { server: Some(server), ..MachineRoles::default() };
        if self.itself.data_dir.join("server.json").exists() {
            return Ok(roles);
        }
        if let Some(address) = self.join.clone().filter(|join| !join.is_empty()) {
            let fingerprint = self.token.as_deref().and_then(|token| Some(JoinTokens::parse(token).ok()?.fingerprint));
            roles.servers = Some(ServersToReach { addresses: vec![address], fingerprint });
            return Ok(roles);
        }
        let ClusterNetwork { pods, services, ipv6_pods, ipv6_services, .. } =
            ClusterNetwork::of(&self.network.settings())?;
        let added = AddedRanges { services: ipv6_services.into_iter().collect(), ipv6_pods };
        let layout = NetworkLayout { pods, services, added, ..NetworkLayout::default() };
        Ok(MachineRoles { cidrs: Some(ClusterCidrs { layout, origin: CidrOrigin::NewCluster }), ..roles })
    }

    /// Whether a server that is to join a cluster has all it needs.
    pub fn can_join(&self) -> Result<(), String> {
        let is_member = self.itself.data_dir.join("server.json").exists();
        let is_set = |setting: &Option<String>| setting.as_ref().is_some_and(|text| !text.is_empty());
        match (is_set(&self.join), is_set(&self.token)) {
            (true, false) if !is_member => Err("--join requires --token; create one on an existing server with \
                                                `copepod token create --role server`"
                .to_owned()),
            (false, true) if !is_member => {
                Err("--token requires --join HOST:PORT; to create a new cluster, remove the token".to_owned())
            }
            _ => Ok(()),
        }
    }
}

/// Which server it is, and where it keeps what is its own.
#[derive(Args)]
pub struct ServerIdentityArgs {
    #[command(flatten)]
    config: ConfigFile,
    /// Directory for the Raft log, snapshots and keys
    #[arg(long, env = "COPEPOD_DATA_DIR", default_value = SERVER_DIR)]
    pub data_dir: PathBuf,
    /// Unique name of this server. Cannot be changed after the first start [default: the hostname]
    #[arg(long, env = "COPEPOD_NAME")]
    name: Option<String>,
    /// Address that nodes and other servers use to reach this server, as HOST[:PORT] [default: the listen address and
    /// port, with a wildcard address replaced by the source address of the default route]
    #[arg(long, env = "COPEPOD_ADVERTISE")]
    advertise: Option<String>,
    /// Source of the key that encrypts the data keys and the CA key on disk: file:/PATH, credential:NAME, kms:/SOCKET
    /// or none. To change the key, specify NEW,OLD [default: the source used at the previous start, otherwise none]
    #[arg(long, env = "COPEPOD_ENCRYPTION_KEY", value_delimiter = ',', value_name = "SOURCE")]
    pub encryption_key: Vec<EncryptionKeySource>,
}

impl ServerIdentityArgs {
    pub fn config(&self) -> &ConfigFile {
        &self.config
    }

    pub fn name(&self) -> CliResult<String> {
        self.name.clone().or_else(|| last_start(&self.data_dir).name).map_or_else(host_name, Ok)
    }

    fn advertise(&self, default_port: u16) -> Result<Option<String>, String> {
        let given = self.advertise.as_deref().map(|text| host_and_port(text, default_port));
        given.transpose().map_err(|why| format!("--advertise: {why}"))
    }

    /// The only member of a recovered or restored cluster. It has to be started with the same name.
    pub fn founder(&self) -> CliResult<Founder> {
        let address =
            self.advertise(SERVER_PORT).map_err(CliError::new)?.map_or_else(|| host::own_address(SERVER_PORT), Ok)?;
        Ok(Founder { name: self.name()?, address })
    }

    /// The command that starts this server from now on.
    pub fn command(&self, founder: &str) -> String {
        let data_dir = match self.data_dir.as_os_str() == SERVER_DIR {
            true => String::new(),
            false => format!(" --data-dir {}", self.data_dir.display()),
        };
        let advertise = self.advertise.as_ref().map(|address| format!(" --advertise {address}")).unwrap_or_default();
        format!("copepod server --name {founder}{advertise}{data_dir}")
    }
}
