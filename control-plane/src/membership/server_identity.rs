//! How a server gets its identity: it founds a cluster, joins one, or comes back to its own.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use copepod_api::{ClusterLevel, ClusterNetwork, Timestamp};
use copepod_binaries::{from_this_build, running_build};
use copepod_identity::{CertificateAuthority, JoinTokens, MASTERS_GROUP};
use copepod_proto::peers::{PeerJoinReply, PeerJoinRequest, peers_client::PeersClient};
use copepod_replica::{Founder, RaftMember, RecoveredCluster, RecoveryError};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    ServerConfig, ServerError,
    config::JoinTarget,
    membership::{
        key_directory::{KeyDirectory, write_private_file},
        pinned_connection,
    },
};

/// How long a server tries to join while the cluster has no leader.
const JOIN_MAX: Duration = Duration::from_secs(60);

/// Ten years, for the operator's own kubeconfig. Whoever can read the server's disk could make a new one anyway.
const ADMIN_VALIDITY: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// The identity of this server in its cluster, stored as `server.json`.
#[derive(Serialize, Deserialize)]
pub struct ServerIdentity {
    pub id: u64,
    /// Whether it founded its cluster, and so may begin with an empty log.
    pub founds: bool,
    /// The members that it was told of when it joined. It contacts these until the log says who the members are.
    #[serde(default)]
    pub contacts: Vec<Contact>,
    /// The highest cluster level that it has seen. An older binary learns it here, before it touches the log.
    #[serde(default)]
    pub level: ClusterLevel,
}

#[derive(Clone, Serialize, Deserialize)]
pub struct Contact {
    id: u64,
    name: String,
    address: String,
}

impl From<&Contact> for RaftMember {
    fn from(contact: &Contact) -> RaftMember {
        let Contact { id, name, address } = contact.clone();
        RaftMember { id, name, address, learner: false }
    }
}

pub async fn load_or_create_identity(
    config: &ServerConfig,
    keys: &KeyDirectory,
) -> Result<ServerIdentity, ServerError> {
    let file = config.data_dir.join("server.json");
    if let Some(place) = read(&file)? {
        if place.level > running_build().newest_level {
            running_build().check_level(place.level).map_err(ServerError::Level)?;
        }
        return Ok(place);
    }
    let place = match &config.join {
        None => {
            keys.keep_network(&ClusterNetwork::of(&config.network).map_err(ServerError::Network)?)?;
            if keys.authority()?.is_none() {
                let authority = CertificateAuthority::create(Timestamp::now())
                    .map_err(|error| ServerError::Identity(error.to_string()))?;
                let (certificate, key) = authority.to_pem();
                keys.keep_authority(&certificate, &key)?;
            }
            ServerIdentity { id: 1, founds: true, contacts: Vec::new(), level: ClusterLevel::ONE }
        }
        Some(join) => {
            let reply = request_join(config, join).await?;
            keys.keep_shared(&reply.keys)?;
            let contacts =
                reply.members.into_iter().map(|peer| Contact { id: peer.id, name: peer.name, address: peer.address });
            ServerIdentity { id: reply.id, founds: false, contacts: contacts.collect(), level: ClusterLevel::ONE }
        }
    };
    keep(&file, &place)?;
    Ok(place)
}

/// Writes the identity of a server that goes on from what another cluster left.
pub fn write_identity(data_dir: &Path, id: u64) -> Result<(), ServerError> {
    let file = data_dir.join("server.json");
    let level = read(&file)?.map(|former| former.level).unwrap_or_default();
    keep(&file, &ServerIdentity { id, founds: false, contacts: Vec::new(), level })
}

impl ServerIdentity {
    pub fn record_level(&mut self, data_dir: &Path, level: ClusterLevel) -> Result<(), ServerError> {
        if level <= self.level {
            return Ok(());
        }
        keep(&data_dir.join("server.json"), &ServerIdentity { level, contacts: self.contacts.clone(), ..*self })?;
        self.level = level;
        Ok(())
    }
}

fn keep(file: &Path, place: &ServerIdentity) -> Result<(), ServerError> {
    let mut value = serde_json::to_value(place).map_err(|error| ServerError::Identity(error.to_string()))?;
    if let Some(contacts) = value["contacts"].as_array_mut().filter(|_| place.level > ClusterLevel::ONE) {
        // Version 0.1.0 knows no levels. It refuses to start on a contact that is a text, and prints that text.
        let (level, version) = (place.level, &running_build().version);
        let why = format!("DO NOT DELETE THIS DIRECTORY: the cluster is at level {level}; install Copepod {version}");
        contacts.push(why.into());
    }
    write_private_file(file, value.to_string().as_bytes())
}

fn parse(bytes: &[u8]) -> serde_json::Result<ServerIdentity> {
    let mut value: Value = serde_json::from_slice(bytes)?;
    if let Some(contacts) = value.get_mut("contacts").and_then(Value::as_array_mut) {
        contacts.retain(|contact| !contact.is_string());
    }
    serde_json::from_value(value)
}

/// Turns a server whose cluster has lost its majority into a cluster of one.
pub fn recover(data_dir: &Path, founder: Founder) -> Result<RecoveredCluster, ServerRecoveryError> {
    if read(&data_dir.join("server.json"))?.is_none() {
        return Err(ServerRecoveryError::NoServer { path: data_dir.to_owned() });
    }
    let recovered = copepod_replica::recover(&data_dir.join("raft"), founder)?;
    write_identity(data_dir, recovered.id)?;
    Ok(recovered)
}

#[derive(Debug, thiserror::Error)]
pub enum ServerRecoveryError {
    #[error("{path} is not a server data directory", path = path.display())]
    NoServer { path: PathBuf },
    #[error("{0}")]
    Recovery(#[from] RecoveryError),
    #[error("{0}")]
    Server(#[from] ServerError),
}

fn read(file: &Path) -> Result<Option<ServerIdentity>, ServerError> {
    match fs::read(file) {
        Ok(bytes) => parse(&bytes)
            .map(Some)
            .map_err(|error| ServerError::keys(file.to_owned(), &format!("cannot be read ({error})"))),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(ServerError::disk(file, error)),
    }
}

/// Sends the request to any server, follows it to the leader, and tries again while there is none.
async fn request_join(config: &ServerConfig, join: &JoinTarget) -> Result<PeerJoinReply, ServerError> {
    let failed = |cause: String| ServerError::Join { server: join.server.clone(), cause };
    let token = JoinTokens::parse(&join.token).map_err(|error| failed(error.to_string()))?;
    let deadline = tokio::time::Instant::now() + JOIN_MAX;
    let mut server = join.server.clone();
    loop {
        let request =
            PeerJoinRequest { token: join.token.clone(), name: config.name.clone(), address: config.advertise.clone() };
        let channel = pinned_connection::connect_pinned(&server, &token.fingerprint).await;
        let outcome = match channel {
            Ok(channel) => PeersClient::new(channel).join(from_this_build(request)).await,
            Err(error) => Err(tonic::Status::unavailable(error)),
        };
        let status = match outcome {
            Ok(reply) => return Ok(reply.into_inner()),
            Err(status) => status,
        };
        match status
            .metadata()
            .get(crate::membership::join_service::LEADER_METADATA_KEY)
            .and_then(|leader| leader.to_str().ok())
        {
            Some(leader) if leader != server => server = leader.to_owned(),
            _ if status.code() != tonic::Code::Unavailable => return Err(failed(status.message().to_owned())),
            _ if tokio::time::Instant::now() > deadline => return Err(failed(status.message().to_owned())),
            _ => {
                server = join.server.clone();
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        }
    }
}

pub fn admin_kubeconfig(
    address: &str,
    authority: &CertificateAuthority,
    now: Timestamp,
) -> Result<String, ServerError> {
    let identity = |error: &dyn std::fmt::Display| ServerError::Identity(error.to_string());
    let issued =
        authority.issue_client("admin", MASTERS_GROUP, now, ADMIN_VALIDITY).map_err(|error| identity(&error))?;
    let url = format!("https://{address}");
    Ok(copepod_identity::kubeconfig(
        "copepod",
        &url,
        authority.certificate_pem(),
        &issued.certificate_pem,
        &issued.key_pem,
    ))
}
