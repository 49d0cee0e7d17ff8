//! Assembles a server and runs it.

use std::sync::Arc;

use arc_swap::ArcSwap;
use copepod_api::{ClusterNetwork, Timestamp, cluster_network::NetworkSettings};
use copepod_apiserver::{Forwarder, HistorySource, Webhooks};
use copepod_identity::CertificateAuthority;
use copepod_nodes::{NodeHub, NodeService};
use copepod_replica::{RaftMember, Replica, ReplicaConfig, TxnObserver};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::{
    ServerError,
    admin_api::{self, AdminApi},
    backups::ClusterBackups,
    config::ServerConfig,
    grpc::{
        self,
        node_tunnels::NodeTunnels,
        peer_connections::PeerConnections,
        peers::{PeerService, PeerTransport},
    },
    history::{self, HistoryRecorder},
    leader::{self, LeaderContext},
    membership::{
        join_service::JoinService,
        key_directory::{KeyDirectory, create_private_directory, write_private_file},
        server_identity::{self, ServerIdentity},
    },
    packing,
    raft_cluster_store::RaftClusterStore,
};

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
    run_and_notify(config, || (), stop).await
}

/// The same. Calls `is_up` when the server takes connections.
pub async fn run_and_notify(
    config: ServerConfig,
    is_up: impl FnOnce(),
    stop: CancellationToken,
) -> Result<(), ServerError> {
    create_private_directory(&config.data_dir)?;
    let keys = KeyDirectory::in_directory(config.data_dir.join("keys"))?;
    let identity = server_identity::load_or_create_identity(&config, &keys).await?;
    let network = keys.network()?;
    check_network(&network, &config.network)?;
    let (certificate, key) = keys.authority()?.ok_or_else(|| {
        ServerError::keys(
            config.data_dir.join("keys/authority.crt"),
            "is missing, although this server has stored state",
        )
    })?;
    let authority = Arc::new(CertificateAuthority::from_pem(&certificate, &key).map_err(identity_error)?);
    // Issued at each start and in memory only: a server holds the authority's key anyway, so its own certificate needs
    // no life beyond the process.
    let names =
        [&[host(&config.advertise).to_owned()][..], &config.names[..], &cluster_internal_names(&network)[..]].concat();
    let issued = authority.issue_server_with_names(&config.name, &names, Timestamp::now()).map_err(identity_error)?;
    let admin = server_identity::admin_kubeconfig(&config, &authority)?;
    write_private_file(&config.data_dir.join("admin.kubeconfig"), admin.as_bytes())?;

    let listener = TcpListener::bind(config.listen).await.map_err(|error| listening(&config, error))?;
    let links = PeerConnections::new(&certificate, &issued.certificate_pem, &issued.key_pem);
    let (replica, history) = open_replica(&config, &identity, PeerTransport::new(links))?;
    let hub = NodeHub::new();
    let tunnels = Arc::new(NodeTunnels::new(hub.clone()));
    let store = RaftClusterStore::open(replica.clone(), Webhooks::new(tunnels.clone()));
    let admission = JoinService::new(authority.clone(), keys.clone(), store.clone(), replica.clone());
    let admission = Arc::new(admission.with_names(names));

    let nodes = NodeService::new(store.clone(), hub, admission.clone());
    let peers = PeerService { replica: replica.clone(), admission };
    let grpc = grpc::router(nodes.clone(), peers);
    let tls = copepod_identity::server_config(&certificate, &issued).map_err(identity_error)?;
    let certificate_and_key = Some((issued.certificate_pem.as_str(), issued.key_pem.as_str()));
    let forwarder =
        Forwarder::new(copepod_identity::client_config(&certificate, certificate_and_key).map_err(identity_error)?);
    let front = copepod_apiserver::ApiServerConfig {
        forwarder: Some(forwarder),
        console: config.console,
        history,
        deleted_volumes: Some(crate::volume_forecast::answer),
    };
    let rest = copepod_apiserver::router(store.clone(), tunnels.clone(), front);
    let backups = Arc::new(ClusterBackups {
        replica: replica.clone(),
        store: store.clone(),
        keys: keys.clone(),
        tunnels: tunnels.clone(),
    });
    let admin_api = AdminApi {
        name: config.name.clone(),
        replica: replica.clone(),
        store: store.clone(),
        keys,
        authority: authority.clone(),
        backups: backups.clone(),
    };
    let router = grpc.merge(admin_api::router(admin_api)).merge(rest);

    let packing = tokio::spawn(packing::run(store.clone()));
    let context = LeaderContext {
        replica: replica.clone(),
        store,
        nodes,
        tunnels,
        authority,
        backups,
        acme: config.acme.clone(),
        network,
    };
    let loops = tokio::spawn(leader::while_leading(context));
    tracing::info!(name = config.name, address = config.advertise, "server started");
    is_up();
    let removed = tokio::spawn(stop_when_removed(replica.clone(), identity.id, stop.clone()));
    copepod_apiserver::serve(listener, Arc::new(ArcSwap::from_pointee(tls)), router, stop).await;

    loops.abort();
    packing.abort();
    replica.transfer_leadership(None).await;
    replica.shutdown().await;
    match removed.is_finished() {
        true => Err(ServerError::Removed { path: config.data_dir }),
        false => Ok(()),
    }
}

/// The network of an existing cluster does not change.
fn check_network(network: &ClusterNetwork, settings: &NetworkSettings) -> Result<(), ServerError> {
    let Some((name, current)) = network.first_difference(settings) else { return Ok(()) };
    let requested = settings.get(&name).cloned().unwrap_or_default();
    Err(ServerError::Settled { name, current, requested })
}

fn open_replica(
    config: &ServerConfig,
    identity: &ServerIdentity,
    transport: PeerTransport,
) -> Result<(Replica, Option<HistorySource>), ServerError> {
    let settings = replica_config(config, identity);
    let history = history::open(&config.data_dir.join("history"), &settings.data_dir, config.history)?;
    let observer = history.clone().map(|history| Arc::new(HistoryRecorder(history)) as Arc<dyn TxnObserver>);
    let replica = Replica::open_observed(settings, Arc::new(transport), observer)?;
    let (members, id) = (replica.membership(), identity.id);
    let peers =
        Arc::new(move || members.borrow().iter().filter(|it| it.id != id).map(|it| it.address.clone()).collect());
    Ok((replica, history.map(|changes| HistorySource { changes, peers })))
}

fn replica_config(config: &ServerConfig, identity: &ServerIdentity) -> ReplicaConfig {
    ReplicaConfig {
        id: identity.id,
        data_dir: config.data_dir.join("raft"),
        name: config.name.clone(),
        address: config.advertise.clone(),
        bootstrap: identity.founds,
        contacts: identity.contacts.iter().map(RaftMember::from).collect(),
    }
}

/// Cancels `stop` when the cluster has removed this server.
async fn stop_when_removed(replica: Replica, id: u64, stop: CancellationToken) {
    let mut members = replica.membership();
    // A server that joins knows no members yet, and the first ones that it hears of include it.
    let is_out = |members: &Arc<Vec<RaftMember>>| !members.is_empty() && members.iter().all(|member| member.id != id);
    let was_removed = members.wait_for(is_out).await.is_ok();
    if !was_removed {
        // The replica has stopped for another reason.
        std::future::pending::<()>().await;
    }
    stop.cancel();
}

fn identity_error(error: impl std::fmt::Display) -> ServerError {
    ServerError::Identity(error.to_string())
}

fn listening(config: &ServerConfig, error: std::io::Error) -> ServerError {
    ServerError::Listen { address: config.listen, cause: error.to_string() }
}
