//! How a server gets its identity: it founds a cluster, joins one, or comes back to its own.

use std::{collections::BTreeSet, fs, path::Path, time::Duration};

use copepod_api::{ClusterGeneration, ClusterLevel, ClusterNetwork, Revision, Timestamp, error_chain, json};
use copepod_binaries::{from_this_build, running_build};
use copepod_identity::{CaMismatch, CertificateAuthority, JoinTokens, fingerprints};
use copepod_proto::peers::{Member, PeerJoinReply, PeerJoinRequest, peers_client::PeersClient};
use copepod_replica::{RaftMember, RecoveredCluster, Replica, ReplicaStart};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tonic::metadata::AsciiMetadataValue;

use crate::{
    JoinTarget, MemberSettings, MembershipError,
    key_directory::{KeyDirectory, write_private_file},
    pinned_connection,
};

/// How long a server tries to join while the cluster has no leader.
const JOIN_MAX: Duration = Duration::from_secs(60);

/// How long a start waits to learn which cluster is at the address of `--join`.
const CHECK_MAX: Duration = Duration::from_secs(1);

pub const IDENTITY_FILE: &str = "server.json";

/// Has the random ID that a single-use token is bound to, while this server joins.
const JOIN_ID_FILE: &str = "join-id";

/// Exists once the other servers have said that this one is a clone, and has the address of the original.
const DUPLICATE: &str = "duplicate";

/// The identity of this server in its cluster, stored as `server.json`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerIdentity {
    pub id: u64,
    /// Whether it is to found its cluster. Up to version 0.2.0, this stayed set afterwards.
    founds: bool,
    /// Whether it has not stored the cluster's state yet, and so may begin with an empty log.
    #[serde(default)]
    is_new: bool,
    /// The members as it last knew them. It contacts these until the log says who the members are, or if that is lost.
    #[serde(default)]
    pub contacts: Vec<Contact>,
    #[serde(default)]
    pub generation: Option<ClusterGeneration>,
    /// Its log is unusable, and the leader has confirmed that it is a member. It may have been removed since, as a step of
    /// rejoining.
    #[serde(default)]
    pub is_rejoining: bool,
    /// The highest cluster level that it has seen. An older binary learns it here, before it touches the log.
    #[serde(default)]
    pub level: ClusterLevel,
    #[serde(default)]
    last: LastStart,
    /// The fingerprints of all CAs that it has had. The token in its settings may be older than the present one.
    #[serde(default)]
    authorities: BTreeSet<String>,
}

/// The settings with which a server last ran. Name and address are the defaults of its next start.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastStart {
    pub name: Option<String>,
    pub address: Option<String>,
    /// The value of `--join`.
    pub join: Option<String>,
}

pub fn last_start(data_dir: &Path) -> LastStart {
    read(&data_dir.join(IDENTITY_FILE)).ok().flatten().map(|identity| identity.last).unwrap_or_default()
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contact {
    id: u64,
    name: String,
    address: String,
}

impl From<Member> for Contact {
    fn from(Member { id, name, address, .. }: Member) -> Contact {
        Contact { id, name, address }
    }
}

impl From<RaftMember> for Contact {
    fn from(RaftMember { id, name, address, .. }: RaftMember) -> Contact {
        Contact { id, name, address }
    }
}

impl From<&Contact> for RaftMember {
    fn from(contact: &Contact) -> RaftMember {
        let Contact { id, name, address } = contact.clone();
        RaftMember { id, name, address, learner: false }
    }
}

pub async fn load_or_create_identity(
    config: &MemberSettings,
    keys: &KeyDirectory,
) -> Result<ServerIdentity, MembershipError> {
    if let Ok(original) = fs::read_to_string(config.data_dir.join(DUPLICATE)) {
        return Err(MembershipError::Duplicate { original, path: config.data_dir.clone() });
    }
    let file = config.data_dir.join(IDENTITY_FILE);
    if let Some(place) = read(&file)? {
        if place.level > running_build().newest_level {
            running_build().check_level(place.level).map_err(MembershipError::Level)?;
        }
        check_cluster(config, &place, keys).await?;
        return Ok(place);
    }
    if has_been_member(config) {
        return Err(MembershipError::LostIdentity { path: file, what: "is missing".to_owned() });
    }
    let place = match &config.join {
        None => {
            let mut settings = config.network.clone();
            if config.advertise.parse::<std::net::SocketAddr>().is_ok_and(|it| it.is_ipv6() && !it.ip().is_loopback()) {
                settings.insert(ClusterNetwork::SERVER_FAMILY.to_owned(), "IPv6".to_owned());
            }
            keys.keep_network(&ClusterNetwork::of(&settings).map_err(MembershipError::Network)?)?;
            if keys.authority()?.is_none() {
                let authority = CertificateAuthority::create(Timestamp::now())
                    .map_err(|error| MembershipError::Identity(error.to_string()))?;
                let (certificate, key) = authority.to_pem();
                keys.keep_authority(&certificate, &key)?;
            }
            ServerIdentity { id: 1, founds: true, is_new: true, ..ServerIdentity::default() }
        }
        Some(join) => {
            let reply = request_join(config, join).await?;
            keys.keep_shared(&reply.keys)?;
            let contacts = reply.members.into_iter().map(Contact::from).collect();
            // The token may pin a former CA.
            let token = join.token.as_deref().and_then(|token| JoinTokens::parse(token).ok());
            let authorities = token.into_iter().map(|token| token.fingerprint).collect();
            ServerIdentity { id: reply.id, is_new: true, contacts, authorities, ..ServerIdentity::default() }
        }
    };
    keep(&file, &place)?;
    let _ = fs::remove_file(config.data_dir.join(JOIN_ID_FILE));
    Ok(place)
}

/// Whether a directory without an identity has been that of a server. Without its log it may join, but not found a cluster:
/// that would have the CA of the former one.
fn has_been_member(config: &MemberSettings) -> bool {
    let has_log = fs::read_dir(config.data_dir.join("raft")).is_ok_and(|mut files| files.next().is_some());
    has_log
        || config.join.is_none()
            && config.data_dir.join("admin.kubeconfig").exists()
            && config.data_dir.join("keys").exists()
}

/// Fails if `--join` or `--token` means another cluster than the one on the disk.
async fn check_cluster(
    config: &MemberSettings,
    identity: &ServerIdentity,
    keys: &KeyDirectory,
) -> Result<(), MembershipError> {
    let (Some(join), Some((authority, _))) = (&config.join, keys.authority()?) else { return Ok(()) };
    let own = fingerprints(&authority);
    let other = |what: String| Err(MembershipError::OtherCluster { what, path: config.data_dir.clone() });
    match join.token.as_deref().map(JoinTokens::parse) {
        Some(Ok(token)) if own.contains(&token.fingerprint) || identity.authorities.contains(&token.fingerprint) => (),
        Some(Ok(_)) => return other("the one that issued the token".to_owned()),
        Some(Err(error)) => tracing::warn!(%error, "ignoring --token: this server is a member already"),
        None => (),
    }
    // Whoever has joined through this address keeps starting when it passes to another cluster. Version 0.1.0 did not
    // record the address.
    let is_as_before = match &identity.last.name {
        Some(_) => identity.last.join.as_ref() == Some(&join.server),
        None => !identity.contacts.is_empty(),
    };
    if let Some(fingerprint) = own.first().filter(|_| identity.id == 1 || !is_as_before) {
        let answer =
            tokio::time::timeout(CHECK_MAX, pinned_connection::connect_pinned(&join.server, fingerprint)).await;
        if matches!(answer, Ok(Err(why)) if CaMismatch::of(&*why) == Some(CaMismatch::OtherCluster)) {
            return other(format!("the server at {}", join.server));
        }
    }
    Ok(())
}

/// Records that this server is a clone. Otherwise it would take the original's place as soon as that restarts, without
/// its votes and its log.
pub fn stand_down(data_dir: &Path, original: String) -> MembershipError {
    if let Err(error) = write_private_file(&data_dir.join(DUPLICATE), original.as_bytes()) {
        tracing::warn!(%error, "failed to record that this server is a clone");
    }
    MembershipError::Duplicate { original, path: data_dir.to_owned() }
}

/// Writes the identity of a server that goes on from what another cluster left.
pub fn write_identity(data_dir: &Path, recovered: &RecoveredCluster) -> Result<(), MembershipError> {
    let file = data_dir.join(IDENTITY_FILE);
    // A damaged identity is one reason for a recovery.
    let ServerIdentity { level, authorities, .. } = read(&file).ok().flatten().unwrap_or_default();
    // With its new id, a clone is nobody's duplicate any more.
    let _ = fs::remove_file(data_dir.join(DUPLICATE));
    let generation = Some(recovered.generation.clone());
    keep(&file, &ServerIdentity { id: recovered.id, generation, level, authorities, ..ServerIdentity::default() })
}

impl ServerIdentity {
    pub fn replica_start(&self) -> ReplicaStart {
        match (self.is_new, self.founds) {
            (true, true) => ReplicaStart::Found,
            (true, false) => ReplicaStart::Join,
            (false, _) => ReplicaStart::Resume,
        }
    }

    /// The identity of the same server as a new member.
    pub fn rejoined(&self, id: u64, members: Vec<Member>) -> ServerIdentity {
        let contacts = members.into_iter().map(Contact::from).collect();
        ServerIdentity { id, founds: false, is_new: true, is_rejoining: false, contacts, ..self.clone() }
    }

    /// The same with what a running replica knows, and a later start needs to know without the log.
    pub fn updated(&self, replica: &Replica) -> ServerIdentity {
        let view = replica.view();
        let members = replica.members();
        if view.revision() == Revision::ZERO || members.is_empty() {
            return self.clone();
        }
        ServerIdentity {
            founds: false,
            is_new: false,
            is_rejoining: false,
            contacts: members.into_iter().map(Contact::from).collect(),
            generation: replica.generation(),
            level: self.level.max(view.level()),
            ..self.clone()
        }
    }

    /// Blocks.
    pub fn write(&self, data_dir: &Path) -> Result<(), MembershipError> {
        keep(&data_dir.join(IDENTITY_FILE), self)
    }

    /// Records this start, and fails if the cluster knows this server by another name. `members` may be empty.
    pub fn record_start(
        &mut self,
        config: &MemberSettings,
        members: &[RaftMember],
        authority: &str,
    ) -> Result<(), MembershipError> {
        let member = members.iter().find(|member| member.id == self.id).map(|member| member.name.clone());
        let name = member.or_else(|| self.last.name.clone()).unwrap_or_else(|| config.name.clone());
        let join = config.join.as_ref().map(|join| join.server.clone());
        let last = LastStart { name: Some(name.clone()), address: Some(config.advertise.clone()), join };
        let n_authorities = self.authorities.len();
        self.authorities.extend(fingerprints(authority));
        if last != self.last || n_authorities != self.authorities.len() {
            self.last = last;
            // A full disk must not keep the server from starting.
            if let Err(error) = keep(&config.data_dir.join(IDENTITY_FILE), self) {
                tracing::warn!(%error, "failed to record the settings of this start");
            }
        }
        match name == config.name {
            true => Ok(()),
            false => Err(MembershipError::Renamed { stored: name, given: config.name.clone() }),
        }
    }
}

fn keep(file: &Path, place: &ServerIdentity) -> Result<(), MembershipError> {
    let mut value = serde_json::to_value(place).map_err(|error| MembershipError::Identity(error.to_string()))?;
    if let Some(contacts) = json::find_mut(&mut value, "contacts")
        .and_then(Value::as_array_mut)
        .filter(|_| place.level > ClusterLevel::default())
    {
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

fn read(file: &Path) -> Result<Option<ServerIdentity>, MembershipError> {
    match fs::read(file) {
        Ok(bytes) => parse(&bytes).map(Some).map_err(|error| MembershipError::LostIdentity {
            path: file.to_owned(),
            what: format!("is damaged ({error})"),
        }),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(MembershipError::disk(file, error)),
    }
}

/// Returns the ID of an earlier attempt to join, or stores a new one. A name and an address would not do, because
/// whoever has the token could claim them.
fn join_id(data_dir: &Path) -> Result<String, MembershipError> {
    let file = data_dir.join(JOIN_ID_FILE);
    if let Ok(id) = fs::read_to_string(&file) {
        return Ok(id);
    }

    let id = format!("{:032x}", rand::random::<u128>());
    write_private_file(&file, id.as_bytes())?;
    Ok(id)
}

/// Sends the request to any server, follows it to the leader, and tries again while there is none.
async fn request_join(config: &MemberSettings, join: &JoinTarget) -> Result<PeerJoinReply, MembershipError> {
    let failed = |cause: String| MembershipError::Join { server: join.server.clone(), cause };
    let text = join.token.clone().unwrap_or_default();
    let token = JoinTokens::parse(&text).map_err(|error| failed(error.to_string()))?;
    let id: AsciiMetadataValue = join_id(&config.data_dir)?
        .parse()
        .map_err(|_| failed(format!("{} is damaged; delete it", config.data_dir.join(JOIN_ID_FILE).display())))?;
    let deadline = tokio::time::Instant::now() + JOIN_MAX;
    let mut server = join.server.clone();
    loop {
        let request =
            PeerJoinRequest { token: text.clone(), name: config.name.clone(), address: config.advertise.clone() };
        let mut request = from_this_build(request);
        request.metadata_mut().insert(crate::join_service::JOIN_ID_METADATA_KEY, id.clone());
        let channel = pinned_connection::connect_pinned(&server, &token.fingerprint).await;
        let outcome = match channel {
            Ok(channel) => PeersClient::new(channel).join(request).await,
            Err(error) if CaMismatch::of(&*error) == Some(CaMismatch::OtherCluster) => {
                return Err(failed(error_chain(&*error)));
            }
            Err(error) => Err(tonic::Status::unavailable(error_chain(&*error))),
        };
        let status = match outcome {
            Ok(reply) => return Ok(reply.into_inner()),
            Err(status) => status,
        };
        match status.metadata().get(crate::join_service::LEADER_METADATA_KEY).and_then(|leader| leader.to_str().ok()) {
            Some(leader) if leader != server => server = leader.to_owned(),
            _ if status.code() != tonic::Code::Unavailable => {
                return Err(failed(status.message().to_owned()));
            }
            _ if tokio::time::Instant::now() > deadline => return Err(failed(status.message().to_owned())),
            _ => {
                server = join.server.clone();
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        }
    }
}
