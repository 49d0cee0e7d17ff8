//! The identity of the node: joining the cluster, its certificate, and renewals.
//!
//! The private key is created here and never leaves the machine. The join token is used once, to get the first
//! certificate from a cluster whose certificate authority the token pins. From then on, the node renews its certificate
//! when two thirds of its lifetime have passed, and the token is not needed again, not even after a restart.

use std::{
    fs, io,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::{Arc, Mutex},
    time::Duration,
};

use copepod_api::{
    Timestamp,
    cidr::{self, Ipv4Net},
    error_chain,
};
use copepod_base::{Durability, create_directories, lock, replace_file};
use copepod_identity::{JoinTokens, SERVER_NAME};
use copepod_interfaces::AgentError;
use copepod_network::NetworkLayout;
use copepod_proto::{
    LEADER,
    nodes::{JoinReply, JoinRequest, RenewRequest, nodes_client::NodesClient},
};
use copepod_transport::grpc;
use rustls::{ClientConfig, pki_types::ServerName};
use serde::{Deserialize, Serialize};
use tokio::net::{TcpSocket, TcpStream};
use tokio_rustls::TlsConnector;
use tokio_util::sync::CancellationToken;
use tonic::{Code, transport::Channel};
use x509_parser::{parse_x509_certificate, pem::parse_x509_pem};

use crate::connection::{ServerDialer, ServerTlsStream, enable_keepalive, endpoint};

/// The pause before a join or a renewal is tried again.
const AGAIN: Duration = Duration::from_secs(1);

/// The time limit of one request.
const ANSWER_MAX: Duration = Duration::from_secs(10);

/// The interval for checking the certificate's age. Its lifetime is measured by the wall clock, which may jump.
const LOOK: Duration = Duration::from_secs(60);

const KEY: &str = "node.key";
const MEMBERSHIP: &str = "membership.json";

/// The index of the DNS service's address in the service range: the one that people know from other clusters.
const DNS_PLACE: u32 = 10;

/// What the cluster issued to this node. Stored beside the key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct SavedIdentity {
    certificate: String,
    authority: String,
    servers: Vec<String>,
    /// The layout of the cluster's network; `None` if the server is of a former version and did not send it.
    #[serde(default)]
    network: Option<SavedNetwork>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct SavedNetwork {
    pods: Vec<String>,
    services: String,
    domain: String,
}

impl SavedIdentity {
    /// The values are valid: servers check them when a cluster is created.
    fn layout(&self) -> NetworkLayout {
        let layout = || {
            let SavedNetwork { pods, services, domain } = self.network.as_ref()?;
            let pods: Option<Vec<Ipv4Net>> = pods.iter().map(|range| cidr::parse_ipv4(range)).collect();
            let services = cidr::parse_ipv4(services)?;
            let dns = (u32::from(services.network()) + DNS_PLACE).into();
            Some(NetworkLayout { pods: pods?, services, dns, domain: domain.to_lowercase() })
        };
        layout().unwrap_or_default()
    }
}

/// Whether a node with this data directory has joined a cluster, and so needs no token.
pub fn has_joined(data_dir: &std::path::Path) -> bool {
    data_dir.join("identity").join(MEMBERSHIP).exists()
}

/// Who the node is, and how it finds its cluster.
pub struct NodeJoinSettings {
    pub name: String,
    pub data_dir: PathBuf,
    pub server: Option<String>,
    pub token: Option<String>,
    pub address: Option<IpAddr>,
}

pub struct NodeIdentity {
    dir: PathBuf,
    name: String,
    key_pem: String,
    /// The server from the command line. It is tried last, in case that all others have moved.
    configured: Option<String>,
    /// The source address of connections, if one is configured.
    from: Option<IpAddr>,
    current: Mutex<CurrentIdentity>,
}

struct CurrentIdentity {
    saved: SavedIdentity,
    tls: Arc<ClientConfig>,
}

impl NodeIdentity {
    /// Loads the saved identity, or joins the cluster. Waits while no server answers, and fails only if one refuses the
    /// node.
    pub async fn establish(config: &NodeJoinSettings) -> Result<NodeIdentity, AgentError> {
        let dir = config.data_dir.join("identity");
        let io = |error| AgentError::io(format!("the node's identity in {}", dir.display()))(error);
        create_directories(&dir, 0o700).map_err(io)?;
        let key_pem = key(&dir).map_err(io)?;
        let saved =
            fs::read(dir.join(MEMBERSHIP)).ok().and_then(|bytes| serde_json::from_slice::<SavedIdentity>(&bytes).ok());
        let saved = match saved {
            Some(saved) => saved,
            None => {
                let saved = join(config, &key_pem).await?;
                save(&dir, &saved).map_err(io)?;
                saved
            }
        };
        let tls = tls(&saved, &key_pem).map_err(AgentError::Join)?;
        let configured = config.server.clone();
        Ok(NodeIdentity {
            dir,
            name: config.name.clone(),
            key_pem,
            configured,
            from: source(config),
            current: Mutex::new(CurrentIdentity { saved, tls }),
        })
    }

    pub fn authority(&self) -> String {
        lock(&self.current).saved.authority.clone()
    }

    pub fn layout(&self) -> NetworkLayout {
        lock(&self.current).saved.layout()
    }

    /// Renews the certificate at two thirds of its lifetime. Runs for as long as the agent does.
    pub async fn keep_renewed(&self, stop: CancellationToken) {
        let work = async {
            loop {
                let certificate = lock(&self.current).saved.certificate.clone();
                if is_renewal_due(&certificate, Timestamp::now()) {
                    match self.renew().await {
                        Ok(()) => tracing::info!("renewed the node certificate"),
                        Err(error) => tracing::warn!(error, "failed to renew the node certificate; will retry"),
                    }
                }
                tokio::time::sleep(LOOK).await;
            }
        };
        tokio::select! {
            () = stop.cancelled() => (),
            () = work => (),
        }
    }

    async fn renew(&self) -> Result<(), String> {
        let certificate_request = request(&self.key_pem, &self.name)?;
        let mut last = "no server is known".to_owned();
        for server in self.servers() {
            let renewal = async {
                let mut client = NodesClient::new(self.dial(&server).await?);
                let request =
                    RenewRequest { certificate_request: certificate_request.clone(), ..RenewRequest::default() };
                client.renew(request).await.map_err(|status| status.message().to_owned())
            };
            match tokio::time::timeout(ANSWER_MAX, renewal).await {
                Ok(Ok(reply)) => {
                    let mut saved = saved(reply.into_inner());
                    // The layout never changes, and servers of former versions do not send it.
                    saved.network = saved.network.or_else(|| lock(&self.current).saved.network.clone());
                    let tls = tls(&saved, &self.key_pem)?;
                    save(&self.dir, &saved).map_err(|error| error.to_string())?;
                    *lock(&self.current) = CurrentIdentity { saved, tls };
                    return Ok(());
                }
                Ok(Err(error)) => last = format!("{server}: {error}"),
                Err(_) => last = format!("{server}: no response"),
            }
        }
        Err(last)
    }
}

#[tonic::async_trait]
impl ServerDialer for NodeIdentity {
    fn servers(&self) -> Vec<String> {
        let mut servers = lock(&self.current).saved.servers.clone();
        servers.extend(self.configured.clone().filter(|server| !servers.contains(server)));
        servers
    }

    fn learn(&self, servers: &[String]) {
        let mut current = lock(&self.current);
        if servers.is_empty() || current.saved.servers == servers {
            return;
        }
        current.saved.servers = servers.to_vec();
        if let Err(error) = save(&self.dir, &current.saved) {
            tracing::warn!(%error, "failed to save the list of servers");
        }
    }

    async fn dial(&self, server: &str) -> Result<Channel, String> {
        let tls = lock(&self.current).tls.clone();
        connect(server, self.from, tls).await
    }

    async fn open(&self, server: &str) -> Result<ServerTlsStream, String> {
        let tls = lock(&self.current).tls.clone();
        connect_tls(server, self.from, tls, b"http/1.1").await.map_err(|error| error.to_string())
    }
}

async fn connect(server: &str, from: Option<IpAddr>, tls: Arc<ClientConfig>) -> Result<Channel, String> {
    let address = server.to_owned();
    let dial = move || {
        let (tls, address) = (tls.clone(), address.clone());
        async move { connect_tls(&address, from, tls, b"h2").await }
    };
    grpc::connect(endpoint(server)?, dial).await.map_err(|error| error_chain(&error))
}

/// A TLS connection with this ALPN protocol. The server has proved its identity.
async fn connect_tls(
    server: &str,
    from: Option<IpAddr>,
    mut tls: Arc<ClientConfig>,
    protocol: &[u8],
) -> io::Result<ServerTlsStream> {
    Arc::make_mut(&mut tls).alpn_protocols = vec![protocol.to_vec()];
    let stream = open(server, from).await?;
    stream.set_nodelay(true)?;
    enable_keepalive(&stream)?;
    let name = ServerName::try_from(SERVER_NAME).map_err(io::Error::other)?;
    TlsConnector::from(tls).connect(name, stream).await
}

/// Nodes with a loopback address connect from that address, so that a server can tell them apart.
fn source(config: &NodeJoinSettings) -> Option<IpAddr> {
    config.address.filter(IpAddr::is_loopback)
}

async fn open(server: &str, from: Option<IpAddr>) -> io::Result<TcpStream> {
    let Some(from) = from else { return TcpStream::connect(server).await };
    let address = tokio::net::lookup_host(server).await?.find(|address| address.is_ipv4() == from.is_ipv4());
    let address = address.ok_or_else(|| io::Error::other("the server has no address in this node's IP family"))?;
    let socket = if from.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.bind(SocketAddr::new(from, 0))?;
    socket.connect(address).await
}

async fn join(config: &NodeJoinSettings, key_pem: &str) -> Result<SavedIdentity, AgentError> {
    let hint = "set --server and --token (create a token with `copepod token create`)";
    let configured = config
        .server
        .as_deref()
        .ok_or_else(|| AgentError::Join(format!("this node has not joined a cluster: {hint}")))?;
    let text = config.token.as_deref().ok_or_else(|| AgentError::Join(format!("this node has no token: {hint}")))?;
    let token = JoinTokens::parse(text).map_err(|error| AgentError::Join(error.to_string()))?;
    let tls = copepod_identity::pinned_client_config(&token.fingerprint)
        .map_err(|error| AgentError::Join(error.to_string()))?;
    let tls = Arc::new(tls);
    let certificate_request = request(key_pem, &config.name).map_err(AgentError::Join)?;
    let mut server = configured.to_owned();
    loop {
        let asked = async {
            let channel = connect(&server, source(config), tls.clone()).await.map_err(tonic::Status::unavailable)?;
            let request = JoinRequest {
                token: text.to_owned(),
                node_name: config.name.clone(),
                certificate_request: certificate_request.clone(),
                knows_networks: true,
            };
            NodesClient::new(channel).join(copepod_binaries::from_this_build(request)).await
        };
        let asked = tokio::time::timeout(ANSWER_MAX, asked).await;
        let status = match asked {
            Ok(Ok(reply)) => return Ok(saved(reply.into_inner())),
            Ok(Err(status)) => status,
            Err(_) => tonic::Status::unavailable("no response"),
        };
        if matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied | Code::InvalidArgument) {
            return Err(AgentError::Join(format!("server {server} refused the node: {}", status.message())));
        }
        // Only the leader accepts some tokens.
        let leader = status.metadata().get(LEADER).and_then(|leader| leader.to_str().ok());
        if let Some(leader) = leader.filter(|leader| server == configured && *leader != server) {
            server = leader.to_owned();
            continue;
        }
        tracing::warn!(server, reason = status.message(), "failed to join the cluster; will retry");
        server = configured.to_owned();
        tokio::time::sleep(AGAIN).await;
    }
}

fn saved(reply: JoinReply) -> SavedIdentity {
    let network = reply.network.map(|it| SavedNetwork { pods: it.pods, services: it.services, domain: it.domain });
    SavedIdentity { certificate: reply.certificate, authority: reply.authority, servers: reply.servers, network }
}

fn save(dir: &std::path::Path, saved: &SavedIdentity) -> io::Result<()> {
    replace_file(&dir.join(MEMBERSHIP), &serde_json::to_vec(saved).map_err(io::Error::other)?, Durability::PowerCuts)
}

fn key(dir: &std::path::Path) -> io::Result<String> {
    match fs::read_to_string(dir.join(KEY)) {
        Ok(pem) if rcgen::KeyPair::from_pem(&pem).is_ok() => Ok(pem),
        Ok(_) => Err(io::Error::other(format!(
            "{} is not a PEM private key. Remove the directory, delete the Node object, and join again with a new token",
            dir.join(KEY).display()
        ))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let pem = rcgen::KeyPair::generate().map_err(io::Error::other)?.serialize_pem();
            replace_file(&dir.join(KEY), pem.as_bytes(), Durability::PowerCuts)?;
            Ok(pem)
        }
        Err(error) => Err(error),
    }
}

/// A certificate signing request. The server decides about the content of the certificate; the subject is only for
/// people who read the request.
fn request(key_pem: &str, name: &str) -> Result<String, String> {
    let key = rcgen::KeyPair::from_pem(key_pem).map_err(|error| format!("the node's key: {error}"))?;
    let mut params = rcgen::CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(rcgen::DnType::CommonName, format!("system:node:{name}"));
    let request = params.serialize_request(&key).map_err(|error| error.to_string())?;
    request.pem().map_err(|error| error.to_string())
}

fn tls(saved: &SavedIdentity, key_pem: &str) -> Result<Arc<ClientConfig>, String> {
    let config = copepod_identity::client_config(&saved.authority, Some((&saved.certificate, key_pem)));
    config.map(Arc::new).map_err(|error| format!("the node's certificate: {error}"))
}

/// Whether two thirds of the certificate's lifetime have passed. One that cannot be parsed is due, too.
pub fn is_renewal_due(certificate_pem: &str, now: Timestamp) -> bool {
    let due = || -> Option<i64> {
        let (_, pem) = parse_x509_pem(certificate_pem.as_bytes()).ok()?;
        let (_, certificate) = parse_x509_certificate(&pem.contents).ok()?;
        let (from, to) = (certificate.validity().not_before.timestamp(), certificate.validity().not_after.timestamp());
        Some(from + (to - from) / 3 * 2)
    };
    due().is_none_or(|due| now.as_second() >= due)
}

#[cfg(test)]
mod tests {
    use super::*;
    use copepod_identity::CertificateAuthority;

    const DAY: u64 = 86_400;

    #[test]
    fn a_certificate_is_renewed_at_two_thirds_of_its_life() {
        let authority = CertificateAuthority::create(Timestamp::now()).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let key_pem = key(dir.path()).unwrap();
        assert_eq!(key(dir.path()).unwrap(), key_pem, "the key is kept");
        use std::os::unix::fs::PermissionsExt;
        assert_eq!(fs::metadata(dir.path().join(KEY)).unwrap().permissions().mode() & 0o777, 0o600);

        let request = request(&key_pem, "n").unwrap();
        let now = Timestamp::now();
        let month = Duration::from_secs(30 * DAY);
        let certificate = authority.sign_request(&request, "system:node:n", "system:nodes", now, month).unwrap();
        let later = |seconds: u64| now + Duration::from_secs(seconds);
        assert!(!is_renewal_due(&certificate, later(19 * DAY)));
        assert!(is_renewal_due(&certificate, later(21 * DAY)));
        assert!(is_renewal_due("nonsense", now));
        let saved = SavedIdentity {
            certificate,
            authority: authority.certificate_pem().into(),
            servers: vec![],
            network: None,
        };
        assert!(tls(&saved, &key_pem).is_ok());
    }
}
