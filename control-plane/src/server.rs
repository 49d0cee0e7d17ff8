//! Starts a server from its data directory, and runs it until it has to stop.

use std::{future::pending, path::Path, sync::Arc, time::Duration};

use copepod_api::{ClusterLevel, ClusterNetwork, Timestamp, cluster_network::NetworkSettings, resource::CONFIG_MAPS};
use copepod_apiserver::HistorySource;
use copepod_base::task::{self, EssentialTask};
use copepod_binaries::{BinaryStore, UpgradePolicy, running_build};
use copepod_membership::{
    MembershipError, encryption,
    key_directory::{KeyDirectory, create_private_directory},
    live_authority::{LiveAuthority, ServerNames},
    peers::PeerTransport,
    rejoin::rejoin,
    server_identity::{self, ServerIdentity},
};
use copepod_monitoring::alerting::LastQuorum;
use copepod_replica::{OpenError, RaftHalt, RaftMember, Replica, ReplicaConfig, ReplicaStart, TxnObserver};
use copepod_rpc::PeerConnections;
use copepod_store::{ClusterStore, WatchEvent};
use tokio_util::sync::CancellationToken;

use crate::{
    ServerError,
    assembly::{AssembledServer, ServerParts, assemble},
    audit::ServerAudit,
    config::ServerConfig,
    history::{self, HistoryRecorder},
};

/// How long a leader that stops waits for its successor.
const HANDOVER_MAX: Duration = Duration::from_secs(2);

/// The level is followed on the main thread, which would otherwise be woken for each write of a ConfigMap.
const OTHER_CONFIG_MAPS_PAUSE: Duration = Duration::from_millis(50);

/// How long relayed connections may take to end when the server stops.
const RELAY_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The host of `host:port` or `[host]:port`.
fn host(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']'])
}

/// The address and the name of the Service under which pods reach the API.
fn cluster_internal_names(network: &ClusterNetwork) -> [String; 2] {
    [network.api_address().to_string(), format!("kubernetes.default.svc.{}", network.domain)]
}

/// Runs a server until `stop`. It hands over leadership before it ends.
pub async fn run(config: ServerConfig, stop: CancellationToken) -> Result<(), ServerError> {
    let policy = UpgradePolicy { allows_remote_upgrades: false, keys: Vec::new() };
    let binaries = BinaryStore::open(&config.member.data_dir, policy, Vec::new());
    run_and_notify(config, binaries, || (), stop).await
}

/// The same for a server whose binary can be replaced. Calls `is_up` when the server takes connections.
pub async fn run_and_notify(
    config: ServerConfig,
    binaries: Arc<BinaryStore>,
    is_up: impl FnOnce(),
    stop: CancellationToken,
) -> Result<(), ServerError> {
    create_private_directory(&config.member.data_dir)?;
    let last_quorum = LastQuorum::new(&config.member.data_dir);
    persist_last_quorum(&last_quorum);
    let keys = encryption::unlock(&config.member)?;
    let mut identity = server_identity::load_or_create_identity(&config.member, &keys).await?;
    let network = stored_network(&config, &keys)?;
    check_network(&network, &config.member.network)?;
    let names =
        [&[host(&config.member.advertise).to_owned()][..], &config.names[..], &cluster_internal_names(&network)[..]]
            .concat();
    let (name, address, kubeconfig) =
        (config.member.name.clone(), config.member.advertise.clone(), config.member.data_dir.join("admin.kubeconfig"));
    let authority = LiveAuthority::open(&keys, ServerNames { name, address, names, kubeconfig })?;
    let is_founding = matches!(identity.replica_start(), ReplicaStart::Found);
    match authority.write_kubeconfig_at_start(is_founding, Timestamp::now()) {
        // A full disk must not keep the server from starting.
        Err(error @ MembershipError::Disk(_)) if authority.server.kubeconfig.exists() => {
            tracing::warn!(%error, "failed to replace admin.kubeconfig; the former one stays");
        }
        written => written?,
    }

    let links = PeerConnections::new(authority.credentials.client_config().map_err(MembershipError::from)?);
    let (listener, replica, history) = loop {
        // First, so that a server that cannot listen founds no cluster and casts no vote.
        let listener = copepod_apiserver::listen(config.listen).map_err(|error| listening(&config, error))?;
        let damage = match open_replica(&config, &identity, &keys, PeerTransport::new(links.clone())) {
            Ok((replica, history)) => break (listener, replica, history),
            Err(ServerError::Replica(error)) if error.is_damage() => error,
            Err(ServerError::Replica(OpenError::Halted(halt))) => {
                return Err(ServerError::Superseded { halt, path: config.member.data_dir });
            }
            Err(error) => return Err(error),
        };
        // Clients go to another server meanwhile.
        drop(listener);
        identity = tokio::select! {
            rejoined = rejoin(&config.member, identity, &keys, &links, damage) => rejoined?,
            () = stop.cancelled() => return Ok(()),
        };
    };
    identity.record_start(&config.member, &replica.members(), &authority.now().state.trusted())?;
    let audit = ServerAudit::open(&config, &replica)?;
    let parts = ServerParts {
        keys,
        network,
        authority: authority.clone(),
        replica: replica.clone(),
        links,
        history,
        audit: audit.source.clone(),
        binaries: binaries.clone(),
    };
    let AssembledServer { router, store, tasks, relays } = assemble(&config, parts)?;

    tracing::info!(name = config.member.name, address = config.member.advertise, "server started");
    is_up();
    let closing = CancellationToken::new();
    let serving = copepod_apiserver::serve(
        listener,
        authority.server_tls.clone(),
        authority.issuers.clone(),
        router,
        closing.clone(),
    );
    let ending = async {
        let ended = until_stopped(&replica, &*store, identity, &config.member.data_dir, &binaries, &stop).await;
        closing.cancel();
        ended
    };
    let ((), ended) = tokio::join!(serving, ending);
    EssentialTask::stop_all(tasks).await;
    replica.shutdown().await;
    let _ = task::blocking("last quorum", move || persist_last_quorum(&last_quorum)).await;

    // A relay may still carry the leader's response to the removal of this server.
    relays.close();
    let _ = tokio::time::timeout(RELAY_DRAIN_TIMEOUT, relays.wait()).await;
    ended
}

fn persist_last_quorum(last_quorum: &LastQuorum) {
    if let Err(error) = last_quorum.persist() {
        tracing::warn!(%error, "failed to write the time of the last quorum");
    }
}

/// Returns when the server is to close its port. By then it has handed over leadership, so writes do not pause.
async fn until_stopped(
    replica: &Replica,
    store: &dyn ClusterStore,
    identity: ServerIdentity,
    data_dir: &Path,
    binaries: &BinaryStore,
    stop: &CancellationToken,
) -> Result<(), ServerError> {
    let id = identity.id;
    let ended = tokio::select! {
        () = stop.cancelled() => Ok(()),
        halt = until_halted(replica) => return after_halt(halt, data_dir, binaries),
        () = until_removed(replica, id) => Err(MembershipError::Removed { path: data_dir.to_owned() }.into()),
        original = replica.until_found_duplicate() => Err(server_identity::stand_down(data_dir, original).into()),
        why = follow_cluster(replica, store, identity, data_dir) => Err(MembershipError::Level(why).into()),
    };
    if replica.members().iter().any(|member| member.id != id && !member.learner) {
        replica.hand_over();
        let mut role = replica.role();
        let leads = role.borrow().leading;
        let successor = role.wait_for(|role| !leads || role.leader.as_ref().is_some_and(|leader| leader.id != id));
        let _ = tokio::time::timeout(HANDOVER_MAX, successor).await;
    }
    ended
}

async fn until_halted(replica: &Replica) -> RaftHalt {
    let halt = replica.halted().wait_for(Option::is_some).await.ok().and_then(|halt| halt.clone());
    match halt {
        Some(halt) => halt,
        // The replica has stopped for another reason.
        None => std::future::pending().await,
    }
}

fn after_halt(halt: RaftHalt, data_dir: &Path, binaries: &BinaryStore) -> Result<(), ServerError> {
    if !halt.can_rejoin() {
        return Err(ServerError::Superseded { halt, path: data_dir.to_owned() });
    }
    tracing::error!("{halt}; restarting to rejoin the cluster");
    binaries.restart();
    Ok(())
}

/// Keeps `server.json` up to date. Returns when this binary does not support the cluster level, with the reason.
async fn follow_cluster(
    replica: &Replica,
    store: &dyn ClusterStore,
    mut identity: ServerIdentity,
    data_dir: &Path,
) -> String {
    let mut members = replica.membership();
    loop {
        members.mark_unchanged();
        let view = store.view();
        let (level, revision) = (view.level(), view.revision());
        drop(view);
        let updated = identity.updated(replica);
        if updated != identity {
            let data_dir = data_dir.to_owned();
            match task::blocking("identity update", move || updated.write(&data_dir).map(|()| updated)).await {
                Ok(Ok(written)) => identity = written,
                Ok(Err(error)) => tracing::warn!(%error, "failed to record the cluster's level and members"),
                Err(_) => (),
            }
        }
        // The leader converts a level that is too low, and a server that is catching up sees the levels of the past.
        if let Err(why) = running_build().check_level(level.max(running_build().oldest_level)) {
            return why;
        }

        // Whether the events come or were compacted, the view is read again.
        let mut events = store.watch(Some(CONFIG_MAPS), revision);
        tokio::select! {
            events = events.next() => {
                let is_of_level = |event: &WatchEvent| event.object.key.namespace() == ClusterLevel::NAMESPACE;
                if events.is_ok_and(|events| !events.iter().any(is_of_level)) {
                    tokio::time::sleep(OTHER_CONFIG_MAPS_PAUSE).await;
                }
            }
            Ok(()) = members.changed() => (),
        }
    }
}

/// The network settings that the cluster was created with. The state has them too, in case their file is damaged or lost.
fn stored_network(config: &ServerConfig, keys: &KeyDirectory) -> Result<ClusterNetwork, ServerError> {
    if let (true, Ok(network)) = (keys.has_network(), keys.network()) {
        return Ok(network);
    }
    // A state that cannot be read is reported when the replica opens it.
    let Ok((view, None)) = copepod_replica::inspect(&config.member.data_dir.join("raft"), &keys.data_keys) else {
        return Ok(keys.network()?);
    };
    let network = view.network();
    if let Err(error) = keys.keep_network(&network) {
        tracing::warn!(%error, "failed to write the cluster's network settings");
    }
    Ok(network)
}

/// The network of an existing cluster does not change.
fn check_network(network: &ClusterNetwork, settings: &NetworkSettings) -> Result<(), ServerError> {
    let Some((name, current)) = network.first_difference(settings) else { return Ok(()) };
    if current.is_empty() {
        return Err(MembershipError::Network(format!(
            "{name} applies only when a cluster is created; remove the setting. A running cluster gets IPv6 through its \
             ServiceCIDR `kubernetes`"
        )).into());
    }
    let requested = settings.get(&name).cloned().unwrap_or_default();
    Err(ServerError::Settled { name, current, requested })
}

fn open_replica(
    config: &ServerConfig,
    identity: &ServerIdentity,
    keys: &KeyDirectory,
    transport: PeerTransport,
) -> Result<(Replica, Option<HistorySource>), ServerError> {
    let settings = replica_config(config, identity);
    let history = history::open(&config.member.data_dir.join("history"), &settings, config.history, &keys.data_keys)?;
    let observer = history.clone().map(|history| Arc::new(HistoryRecorder(history)) as Arc<dyn TxnObserver>);
    let replica = Replica::open_observed(settings, Arc::new(transport), observer, &keys.data_keys)?;
    if let Some(join) = &config.member.join {
        replica.add_seed(join.server.clone());
    }
    let (members, id) = (replica.membership(), identity.id);
    let peers =
        Arc::new(move || members.borrow().iter().filter(|it| it.id != id).map(|it| it.address.clone()).collect());
    Ok((replica, history.map(|changes| HistorySource { changes, peers })))
}

fn replica_config(config: &ServerConfig, identity: &ServerIdentity) -> ReplicaConfig {
    ReplicaConfig {
        id: identity.id,
        data_dir: config.member.data_dir.join("raft"),
        name: config.member.name.clone(),
        address: config.member.advertise.clone(),
        start: identity.replica_start(),
        contacts: identity.contacts.iter().map(RaftMember::from).collect(),
    }
}

/// Returns when the cluster has removed this server.
async fn until_removed(replica: &Replica, id: u64) {
    let mut members = replica.membership();
    // A server that joins knows no members yet, and the first ones that it hears of include it.
    let is_out = |members: &Arc<Vec<RaftMember>>| !members.is_empty() && members.iter().all(|member| member.id != id);
    let was_removed = members.wait_for(is_out).await.is_ok();
    if !was_removed {
        // The replica has stopped for another reason.
        pending::<()>().await;
    }
}

fn listening(config: &ServerConfig, error: std::io::Error) -> ServerError {
    ServerError::Listen { address: config.listen, cause: error.to_string() }
}
