//! The content of `membership.json`: what the cluster issued to this node, and what the node has learnt about it since.

use std::{
    collections::BTreeSet,
    fs, io,
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    sync::Arc,
};

use copepod_api::cidr::{self, Ipv4Net};
use copepod_base::addresses;
use copepod_identity::{JoinTokens, fingerprints};
use copepod_interfaces::NetworkLayout;
use copepod_proto::nodes::JoinReply;
use rustls::ClientConfig;
use serde::{Deserialize, Serialize};
use x509_parser::{parse_x509_certificate, pem::parse_x509_pem};

use super::{
    files::MEMBERSHIP,
    settings::{JOIN_ANEW, NodeJoinSettings, REPLACED_CA},
};

/// The index of the DNS service's address in the service range: the one that people know from other clusters.
const DNS_PLACE: u32 = 10;

/// What the cluster issued to this node. Stored beside the key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SavedIdentity {
    pub certificate: String,
    pub authority: String,
    pub servers: Vec<String>,
    /// The layout of the cluster's network. Files from before it could be configured have none, and get the default.
    #[serde(default)]
    pub network: Option<SavedNetwork>,
    /// The last `--server`. A new one is tried first.
    #[serde(default)]
    pub configured: Option<String>,
    /// The loopback address of a server on this machine, which changes its address when the node does.
    #[serde(default)]
    pub local_server: Option<String>,
    /// The fingerprints of earlier CAs. The token in the settings may be older than the present one.
    #[serde(default)]
    pub former_authorities: BTreeSet<String>,
    /// The machine that joined, as `this_machine` describes it.
    #[serde(default)]
    pub machine: Option<String>,
    /// False for nodes that joined with version 0.1.0: they keep the address of their default route.
    #[serde(default)]
    pub has_address_towards_servers: bool,
    /// The latest generation of the cluster that a server has named, as a `SealedGeneration`.
    #[serde(default)]
    pub generation: Option<String>,
    /// The level at which the cluster was created; zero if that was before level 3.
    #[serde(default)]
    pub founding_level: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SavedNetwork {
    pods: Vec<String>,
    services: String,
    domain: String,
}

impl SavedIdentity {
    /// `None` if the node has not joined. The error says how the file is damaged.
    pub fn read(dir: &Path) -> Result<Option<SavedIdentity>, String> {
        let content = match fs::read(dir.join(MEMBERSHIP)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.map_err(|error| error.to_string())?,
        };
        let saved: SavedIdentity = serde_json::from_slice(&content).map_err(|error| error.to_string())?;
        saved.name().ok_or("its certificate cannot be parsed")?;
        copepod_identity::node_client_config(&saved.authority, None).map_err(|error| format!("its CA: {error}"))?;
        Ok(Some(saved))
    }

    pub fn encode(&self) -> Vec<u8> {
        // Texts, lists and options always serialize.
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// What cannot be seen by parsing the file. A server replaces a damaged certificate, so this is no reason to stop.
    pub fn signature_damage(&self) -> Option<String> {
        let error = copepod_identity::verify_client_certificate(&self.authority, &self.certificate).err()?;
        Some(format!("its CA has not signed its certificate: {error}"))
    }

    /// The node's name in its certificate.
    pub fn name(&self) -> Option<String> {
        let (_, pem) = parse_x509_pem(self.certificate.as_bytes()).ok()?;
        let (_, certificate) = parse_x509_certificate(&pem.contents).ok()?;
        let user = certificate.subject().iter_common_name().next()?.as_str().ok()?;
        user.strip_prefix("system:node:").map(str::to_owned)
    }

    pub fn take_reply(&mut self, reply: JoinReply) {
        if reply.authority != self.authority {
            self.former_authorities.extend(fingerprints(&self.authority));
        }
        self.network = reply.network.map(|it| SavedNetwork { pods: it.pods, services: it.services, domain: it.domain });
        self.founding_level = self.founding_level.max(reply.founding_level);
        (self.certificate, self.authority) = (reply.certificate, reply.authority);
        self.set_servers(reply.servers);
    }

    pub fn set_servers(&mut self, servers: Vec<String>) {
        let mut sockets = servers.iter().filter_map(|server| server.parse::<SocketAddr>().ok());
        let local = sockets.find(|server| !server.ip().is_loopback() && addresses::is_own(server.ip()));
        let local = local.map(|server| SocketAddr::from((Ipv4Addr::LOCALHOST, server.port())).to_string());
        // For a moment after a change of address, the list has only the server's former one.
        self.local_server = local.or(self.local_server.take());
        self.servers = servers;
    }

    /// Fails if the settings mean another node or another cluster.
    pub fn check(&self, config: &NodeJoinSettings) -> Result<(), String> {
        if let Some(name) = self.name().filter(|name| *name != config.name) {
            return Err(format!(
                "this machine joined as node {name}, not {}; remove --name from its settings. To rename it, or if it \
                 is a clone of {name}, {JOIN_ANEW}",
                config.name
            ));
        }
        let is_own = |it: &String| self.former_authorities.contains(it) || fingerprints(&self.authority).contains(it);
        match config.token.as_deref().map(JoinTokens::parse) {
            Some(Ok(token)) if !is_own(&token.fingerprint) => {
                return Err(format!(
                    "this machine is a node of another cluster than the one that issued the token. To keep its \
                     cluster, remove --token from its settings. To move it, {JOIN_ANEW}. {REPLACED_CA}"
                ));
            }
            Some(Err(error)) => tracing::warn!(%error, "ignoring --token: this node has joined already"),
            _ => (),
        }
        Ok(())
    }

    /// The values are valid: servers check them when a cluster is created.
    pub fn layout(&self) -> NetworkLayout {
        let layout = || {
            let SavedNetwork { pods, services, domain } = self.network.as_ref()?;
            let pods: Option<Vec<Ipv4Net>> = pods.iter().map(|range| cidr::parse_ipv4(range)).collect();
            let services = cidr::parse_ipv4(services)?;
            let dns = (u32::from(services.network()) + DNS_PLACE).into();
            Some(NetworkLayout {
                pods: pods?,
                services,
                dns,
                domain: domain.to_lowercase(),
                ..NetworkLayout::default()
            })
        };
        layout().unwrap_or_default()
    }
}

pub(super) fn tls(saved: &SavedIdentity, key_pem: &str) -> Result<Arc<ClientConfig>, String> {
    let config = copepod_identity::node_client_config(&saved.authority, Some((&saved.certificate, key_pem)));
    config.map(Arc::new).map_err(|error| format!("the node's certificate: {error}"))
}

/// Whether a node with this data directory has joined a cluster, and so needs no token.
pub fn has_joined(data_dir: &Path) -> bool {
    data_dir.join("identity").join(MEMBERSHIP).exists()
}

/// The name under which it joined, which it keeps when its host is renamed.
pub fn joined_name(data_dir: &Path) -> Option<String> {
    SavedIdentity::read(&data_dir.join("identity")).ok()??.name()
}

/// The servers and the network of the cluster that a node with this data directory has joined.
pub fn joined_cluster(data_dir: &Path) -> Option<(Vec<String>, NetworkLayout)> {
    let saved = SavedIdentity::read(&data_dir.join("identity")).ok()??;
    Some((saved.servers.iter().chain(&saved.local_server).cloned().collect(), saved.layout()))
}
