//! The way back for a server whose log is damaged, lost or outdated.
//!
//! It has forgotten what it acknowledged and whom it voted for, so it must never speak under its Raft id again. It asks the
//! leader to replace that member by a learner, which then gets the state like any server that joins. Its log is set aside only
//! after that: until a quorum has answered, it may be the best copy there is.

use std::{fs, io, path::Path, time::Duration};

use copepod_binaries::from_this_build;
use copepod_proto::peers::{RejoinReply, RejoinRequest, peers_client::PeersClient};
use copepod_replica::{OpenError, RaftHalt, RaftMember};
use copepod_rpc::PeerConnections;
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::{
    MemberSettings, MembershipError,
    join_service::ORIGINAL_METADATA_KEY,
    key_directory::KeyDirectory,
    server_identity::{self, ServerIdentity},
};

/// The former Raft directory. Only the last one is kept.
pub const SET_ASIDE: &str = "raft.set-aside";

const RETRY: Duration = Duration::from_millis(500);
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// Enough for two membership changes on slow disks.
const ANSWER_MAX: Duration = Duration::from_secs(20);

/// A member that still answers from another address after this time is not this server's earlier run.
const ORIGINAL_MAX: Duration = Duration::from_secs(10);

/// Waits until the other servers have taken this one as a new member, and returns its new identity.
pub async fn rejoin(
    config: &MemberSettings,
    mut identity: ServerIdentity,
    keys: &KeyDirectory,
    peers: &PeerConnections,
    damage: OpenError,
) -> Result<ServerIdentity, MembershipError> {
    let mut servers = other_servers(config, &identity);
    if let OpenError::Halted(RaftHalt::Outgrown { address }) = &damage
        && !servers.contains(address)
    {
        servers.push(address.clone());
    }
    let last_resort = last_resort(config, keys);
    if servers.is_empty() {
        // A stored `server.json` may lack the members.
        let others = if identity.contacts.is_empty() {
            " If the cluster has other servers, name one with --join HOST:PORT, and this one rejoins."
        } else {
            ""
        };
        return Err(MembershipError::Damaged {
            damage,
            cure: format!("No data was changed.{others} As the only server: {last_resort}"),
        });
    }
    tracing::error!("{damage}; asking the other servers for the cluster's state");
    let began = Instant::now();
    let mut warn_at = began + 10 * RETRY;
    let reply = loop {
        let refusal = match ask_leader(&servers, peers, request(config, &identity)).await {
            Ok(reply) if identity.is_rejoining => break reply,
            Ok(_) => {
                identity.is_rejoining = true;
                identity.write(&config.data_dir)?;
                continue;
            }
            Err(refusal) => refusal,
        };
        let original = refusal.metadata().get(ORIGINAL_METADATA_KEY).and_then(|address| address.to_str().ok());
        if let Some(original) = original.filter(|_| began.elapsed() > ORIGINAL_MAX) {
            return Err(server_identity::stand_down(&config.data_dir, original.to_owned()));
        }
        if refusal.code() == Code::NotFound {
            return Err(MembershipError::Removed { path: config.data_dir.clone() });
        }
        if Instant::now() >= warn_at {
            warn_at = Instant::now() + WARNING_INTERVAL;
            tracing::warn!(
                "{damage}. This server rejoins as soon as {} have quorum ({}). If they have it and still refuse, as after a CA rotation \
                 that this server has missed, move its data directory away and join it with a token. If they never will, stop it and run `copepod \
                 server recover` on an intact server. If there is none: {last_resort}",
                servers.join(", "),
                refusal.message(),
            );
        }
        tokio::time::sleep(RETRY).await;
    };
    set_aside(&config.data_dir).map_err(|error| MembershipError::disk(&config.data_dir.join("raft"), error))?;
    let identity = identity.rejoined(reply.id, reply.members);
    identity.write(&config.data_dir)?;
    tracing::warn!(
        id = identity.id,
        "rejoined the cluster as a new member; what was left of the log is in {SET_ASIDE}"
    );
    Ok(identity)
}

fn other_servers(config: &MemberSettings, identity: &ServerIdentity) -> Vec<String> {
    let contacts = identity.contacts.iter().map(RaftMember::from).filter(|member| member.id != identity.id);
    let mut servers: Vec<String> = contacts.map(|member| member.address).collect();
    let configured = config.join.as_ref().map(|join| join.server.clone());
    servers.extend(configured.filter(|server| !servers.contains(server) && *server != config.advertise));
    servers
}

/// What can be done without any other server.
fn last_resort(config: &MemberSettings, keys: &KeyDirectory) -> String {
    const RESTORE: &str = "restore a backup into a new data directory with `copepod restore`";
    match copepod_replica::inspect(&config.data_dir.join("raft"), &keys.data_keys) {
        Ok((view, Some(_))) if view.resources().all(|resource| view.count(resource) == 0) => {
            format!("no object can be recovered, so put the missing or damaged files back, or {RESTORE}")
        }
        Ok((_, None)) => "run `copepod server recover` here, which keeps every write in the log".to_owned(),
        Ok((_, Some(loss))) => {
            format!(
                "unless you have a newer backup, run `copepod server recover --accept-data-loss` here, which {loss}. \
                 Otherwise, {RESTORE}"
            )
        }
        Err(_) => format!("put the missing or damaged files back, or {RESTORE}"),
    }
}

fn request(config: &MemberSettings, identity: &ServerIdentity) -> RejoinRequest {
    RejoinRequest {
        name: config.name.clone(),
        address: config.advertise.clone(),
        former_id: identity.id,
        generation: identity.generation.as_ref().map(ToString::to_string).unwrap_or_default(),
        is_confirmed: identity.is_rejoining,
    }
}

/// Asks each server, and the leader that it names. An error is the most telling one.
async fn ask_leader(
    servers: &[String],
    peers: &PeerConnections,
    request: RejoinRequest,
) -> Result<RejoinReply, Status> {
    let mut refusal = Status::unavailable("no server was asked");
    for server in servers {
        let mut answer = ask(server, peers, request.clone()).await;
        let leader =
            answer.as_ref().err().and_then(|status| status.metadata().get(copepod_proto::LEADER)?.to_str().ok());
        if let Some(leader) = leader.map(str::to_owned) {
            answer = ask(&leader, peers, request.clone()).await;
        }
        match answer {
            Ok(reply) => return Ok(reply),
            Err(status) if refusal.code() == Code::Unavailable => refusal = status,
            Err(_) => (),
        }
    }
    Err(refusal)
}

async fn ask(server: &str, peers: &PeerConnections, request: RejoinRequest) -> Result<RejoinReply, Status> {
    let mut client = PeersClient::new(peers.channel(server));
    let answer = tokio::time::timeout(ANSWER_MAX, client.rejoin(from_this_build(request))).await;
    let status = match answer {
        Ok(Ok(reply)) => return Ok(reply.into_inner()),
        Ok(Err(status)) => status,
        Err(_) => Status::unavailable("no response"),
    };
    let message = format!("{server}: {}", status.message());
    Err(Status::with_metadata(status.code(), message, status.metadata().clone()))
}

fn set_aside(data_dir: &Path) -> io::Result<()> {
    let log = data_dir.join("raft");
    let former = data_dir.join(SET_ASIDE);
    // What is left of a lost log must not replace an earlier one.
    if !log.exists() || fs::read_dir(&log)?.flatten().all(|file| file.file_name() == "lock") {
        return Ok(());
    }
    if former.exists() {
        fs::remove_dir_all(&former)?;
    }
    fs::rename(&log, &former)?;
    copepod_base::sync_parent(&log)
}
