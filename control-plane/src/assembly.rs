//! Connects the parts of a server. Each is given only what it uses.

use std::{
    future::pending,
    sync::{Arc, Mutex},
};

use axum::Router;
use copepod_api::{ClusterNetwork, Timestamp};
use copepod_apiserver::{
    ApiServerConfig, AuditSource, Forwarder, HistorySource, OidcIssuers, SelfConnection, ServerRoutes, Webhooks,
};
use copepod_base::{
    lock,
    task::{self, EssentialTask},
};
use copepod_binaries::BinaryStore;
use copepod_certificates::commands::CertificateCommands;
use copepod_loops::{
    plan,
    scheduling::{MemoryPeaks, SCHEDULING_SECONDS},
};
use copepod_membership::{
    MembershipError, admin_renewal,
    clocks::ServerClocks,
    encryption::ServerEncryption,
    join_service::JoinService,
    key_directory::{KeyDirectory, UPGRADE_BACKUP},
    key_management::{self, KeyManagement},
    live_authority::LiveAuthority,
    peers::PeerService,
    start_check::StartCheck,
    state_hashes::RecentHashes,
};
use copepod_monitoring::{
    alerting::{
        ClusterAlerts, DiskWatch, LossWatch, ServerDisk, ServerObservations, ServerPanics, StateComparison,
        WebhookRefusals,
    },
    log_level, machine_report,
    usage::{self, UsageSink},
};
use copepod_nodes::{NodeHub, NodeService};
use copepod_replica::Replica;
use copepod_rpc::{NodeTunnels, PeerConnections};
use copepod_storage::{
    backups::ClusterBackups, saved_volume_endpoint::SavedVolumeEndpoint, state_backup, volume_api,
    volume_service::VolumeService,
};
use copepod_store::{ClusterStore, View};
use copepod_upgrader::{ClusterUpgrades, UpgradeCommands, UpgradedServer};
use copepod_writes::{RaftClusterStore, packing};
use futures::FutureExt;
use tokio_util::task::TaskTracker;

use crate::{
    ServerConfig, ServerError,
    conversion::StateConverter,
    grpc,
    leader::{self, LeaderContext},
    lease_readers::LeaseReaders,
    readiness,
    server_flags::{ClusterFlags, FlagReports},
};

/// What a server has opened in its data directory.
pub struct ServerParts {
    pub keys: KeyDirectory,
    pub network: ClusterNetwork,
    pub authority: Arc<LiveAuthority>,
    pub replica: Replica,
    pub links: PeerConnections,
    pub history: Option<HistorySource>,
    pub audit: AuditSource,
    pub binaries: Arc<BinaryStore>,
}

pub struct AssembledServer {
    pub router: ServerRoutes,
    pub store: Arc<RaftClusterStore>,
    pub tasks: Vec<EssentialTask>,
    /// The connections of administrators that this server relays to other servers.
    pub relays: TaskTracker,
}

/// What several parts share.
struct Assembly<'a> {
    config: &'a ServerConfig,
    opened: ServerParts,
    hub: Arc<NodeHub>,
    tunnels: Arc<NodeTunnels>,
    store: Arc<RaftClusterStore>,
    admission: Arc<JoinService>,
    forwarder: Forwarder,
    relays: TaskTracker,
    hashes: Arc<RecentHashes>,
    clocks: Arc<ServerClocks>,
    oidc: Arc<OidcIssuers>,
    start_check: Arc<StartCheck>,
    encryption: Arc<ServerEncryption>,
    memory_peaks: Arc<MemoryPeaks>,
    webhook_refusals: Arc<Mutex<WebhookRefusals>>,
}

/// Builds all routes, and starts the background tasks.
pub fn assemble(config: &ServerConfig, opened: ServerParts) -> Result<AssembledServer, ServerError> {
    let assembly = Assembly::new(config, opened)?;
    let services = assembly.services();
    let router = assembly.router(&services);
    let tasks = assembly.start_tasks(services);
    Ok(AssembledServer { router, store: assembly.store, tasks, relays: assembly.relays })
}

impl<'a> Assembly<'a> {
    fn new(config: &'a ServerConfig, opened: ServerParts) -> Result<Assembly<'a>, ServerError> {
        let ServerParts { keys, authority, replica, history, .. } = &opened;
        let oidc = OidcIssuers::open(config.authentication_config.as_deref(), config.login_config.as_deref());
        let oidc = Arc::new(oidc.map_err(ServerError::Authentication)?);
        let hub = NodeHub::new();
        let tunnels = Arc::new(NodeTunnels::new(hub.clone()));
        let webhook_refusals = Arc::new(Mutex::new(WebhookRefusals::default()));
        let webhooks = Webhooks::new(tunnels.clone()).observed_by({
            let refusals = webhook_refusals.clone();
            move |review| lock(&refusals).record(review, Timestamp::now())
        });
        let backup_path = config.member.data_dir.join(UPGRADE_BACKUP);
        let converter = StateConverter { replica: replica.clone(), keys: keys.clone(), backup_path };
        let store = RaftClusterStore::open_prepared(replica.clone(), webhooks, Some(converter.into_preparation()));
        Ok(Assembly {
            admission: Arc::new(JoinService::new(authority.clone(), keys.clone(), store.clone(), replica.clone())),
            forwarder: Forwarder::new(authority.credentials.client_config().map_err(MembershipError::from)?),
            relays: TaskTracker::new(),
            hashes: Arc::default(),
            clocks: Arc::default(),
            memory_peaks: Arc::default(),
            start_check: StartCheck::new(keys.clone(), oidc.clone()),
            encryption: Arc::new(ServerEncryption {
                data_dir: config.member.data_dir.clone(),
                keys: keys.clone(),
                replica: replica.clone(),
                history: history.as_ref().map(|history| history.changes.clone()),
            }),
            config,
            opened,
            hub,
            tunnels,
            store,
            oidc,
            webhook_refusals,
        })
    }

    /// The parts that answer requests, and that have tasks while this server leads.
    fn services(&self) -> LeaderContext {
        let backups = Arc::new(ClusterBackups {
            replica: self.opened.replica.clone(),
            store: self.store.clone(),
            keys: self.opened.keys.clone(),
            tunnels: self.tunnels.clone(),
            reads: Default::default(),
            cache_dir: self.config.member.data_dir.join("backup-cache"),
            repositories: Default::default(),
        });
        LeaderContext {
            replica: self.opened.replica.clone(),
            store: self.store.clone(),
            tunnels: self.tunnels.clone(),
            authority: self.opened.authority.clone(),
            nodes: NodeService::new(self.store.clone(), self.hub.clone(), self.admission.clone()),
            alerts: self.alerts(),
            upgrades: self.upgrades(backups.clone()),
            volumes: VolumeService::new(backups.clone()),
            backups,
            memory_peaks: self.memory_peaks.clone(),
            flags: ClusterFlags::of(self.config),
            network: self.opened.network.clone(),
        }
    }

    fn alerts(&self) -> Arc<ClusterAlerts> {
        let name = &self.config.member.name;
        let disk = ServerDisk::new(name, &self.config.member.data_dir, self.forwarder.clone());
        let memory_peaks = self.memory_peaks.clone();
        let measured_memory = Box::new(move || memory_peaks.current());
        let rebalancing = ClusterFlags::of(self.config).rebalancing;
        let rebalances = Box::new(move |view: &View| rebalancing.delay(view).is_some());
        let losses = Arc::new(LossWatch::new(self.opened.replica.clone(), measured_memory, rebalances));
        Arc::new(ClusterAlerts {
            name: name.clone(),
            replica: self.opened.replica.clone(),
            store: self.store.clone(),
            tunnels: self.tunnels.clone(),
            outages: copepod_monitoring::alerting::OutageWatch::new(&self.config.member.data_dir),
            states: StateComparison::new(self.hashes.clone(), self.opened.links.clone()),
            audit: self.opened.audit.log.clone(),
            hub: self.hub.clone(),
            clocks: self.clocks.clone(),
            start_check: self.start_check.clone(),
            panics: ServerPanics::new(name, self.forwarder.clone()),
            disks: DiskWatch::new(disk, self.opened.replica.clone(), self.hub.clone(), self.tunnels.clone()),
            webhook_refusals: self.webhook_refusals.clone(),
            losses: losses.clone(),
            scheduling_seconds: &SCHEDULING_SECONDS,
            observations: ServerObservations::new(name, self.forwarder.clone(), losses),
            trials: Default::default(),
        })
    }

    fn upgrades(&self, backups: Arc<ClusterBackups>) -> Arc<ClusterUpgrades> {
        let memory_peaks = self.memory_peaks.clone();
        ClusterUpgrades::new(UpgradedServer {
            measured_memory: Arc::new(move || memory_peaks.current()),
            name: self.config.member.name.clone(),
            backup_path: self.config.member.data_dir.join(UPGRADE_BACKUP),
            back_up: Arc::new(move |view, path| {
                state_backup::write_upgrade_backup(&backups.replica, &backups.keys, view, path)
            }),
            binaries: self.opened.binaries.clone(),
            store: self.store.clone(),
            replica: self.opened.replica.clone(),
            hub: self.hub.clone(),
            servers: self.forwarder.clone(),
        })
    }

    /// Usage samples go to the history, and give the scheduler its measurements.
    fn usage_sink(&self) -> Option<UsageSink> {
        let history = self.opened.history.clone()?;
        let store: Arc<dyn ClusterStore> = self.store.clone();
        let memory_peaks = self.memory_peaks.clone();

        Some(UsageSink { history, observe: Arc::new(move |sample| memory_peaks.record(&store.view(), sample)) })
    }

    fn lease_readers(&self, services: &LeaderContext) -> LeaseReaders {
        LeaseReaders { store: self.store.clone(), leases: services.nodes.leases(), servers: self.forwarder.clone() }
    }

    fn flag_reports(&self) -> FlagReports {
        FlagReports { store: self.store.clone(), replica: self.opened.replica.clone(), servers: self.forwarder.clone() }
    }

    fn router(&self, services: &LeaderContext) -> ServerRoutes {
        let of_machines =
            copepod_apiserver::deny_revoked_certificates(self.machine_routes(services), self.store.clone());
        copepod_apiserver::audited(self.api_routes(services).merge(of_machines), self.opened.audit.log.clone())
    }

    fn key_management(&self) -> Arc<KeyManagement> {
        Arc::new(KeyManagement {
            name: self.config.member.name.clone(),
            encryption: self.encryption.clone(),
            start_check: self.start_check.clone(),
            authority: self.opened.authority.clone(),
            servers: self.forwarder.clone(),
        })
    }

    /// For agents and other servers.
    fn machine_routes(&self, services: &LeaderContext) -> Router {
        let peers = PeerService {
            replica: self.opened.replica.clone(),
            admission: self.admission.clone(),
            clocks: self.clocks.clone(),
            hashes: self.hashes.clone(),
        };
        grpc::router(services.nodes.clone(), peers, self.opened.authority.clone())
            .merge(self.lease_readers(services).router())
            .merge(key_management::order_router(self.key_management()))
            .merge(self.flag_reports().router())
            .merge(usage::router(self.usage_sink()))
            .merge(services.alerts.panics.clone().router())
            .merge(services.alerts.observations.clone().router())
            .merge(services.alerts.disks.this_server.clone().router())
            .merge(copepod_upgrader::router(services.upgrades.clone()))
    }

    /// For administrators. The API server authorizes their requests.
    fn admin_routes(&self, services: &LeaderContext) -> Router {
        let ServerParts { replica, authority, .. } = &self.opened;
        copepod_membership::admin_api::router(replica.clone(), authority.clone(), self.relays.clone())
            .merge(key_management::router(self.key_management()))
            .merge(copepod_storage::admin_api::router(services.backups.clone()))
            .merge(plan::router(self.store.clone()))
            .merge(machine_report::router())
            .merge(log_level::router())
    }

    /// The Kubernetes API, and what every user may ask beside it.
    fn api_routes(&self, services: &LeaderContext) -> ServerRoutes {
        let memory_peaks = self.memory_peaks.clone();
        let replica = self.opened.replica.clone();
        let authority = self.opened.authority.clone();
        let config = ApiServerConfig {
            oidc: self.oidc.clone(),
            plan: Some(Arc::new(move |view, requests, may_read, is_awaited| {
                plan::plan(view, requests, &memory_peaks.current(), replica.members(), may_read, is_awaited)
            })),
            forwarder: Some(self.forwarder.clone()),
            lease_readers: Some(self.lease_readers(services).hook()),
            console: self.config.console,
            self_connection: Some(SelfConnection {
                listen: self.config.listen,
                authority_pem: Arc::new(move || authority.now().state.trusted()),
            }),
            history: self.opened.history.clone(),
            audit: Some(self.opened.audit.clone()),
            review: Some(plan::review_changes),
            diagnostics: Some(services.alerts.clone()),
            certificates: Some(Arc::new(CertificateCommands {
                store: self.store.clone(),
                flags: services.flags.acme.clone(),
            })),
            upgrades: Some(Arc::new(UpgradeCommands(services.upgrades.clone()))),
            volume_backups: Some(Arc::new(SavedVolumeEndpoint::new(
                services.backups.clone(),
                services.volumes.clone(),
            ))),
            volume_commands: Some(volume_api::router(services.volumes.clone())),
            admin_routes: Some(self.admin_routes(services)),
        };
        copepod_apiserver::router(self.store.clone(), self.tunnels.clone(), config)
    }

    /// The tasks of every server, one of which starts those of the leader.
    fn start_tasks(&self, services: LeaderContext) -> Vec<EssentialTask> {
        let ServerParts { authority, replica, .. } = &self.opened;
        let mut tasks = vec![
            task::essential("state hashes", self.hashes.clone().run(replica.clone())),
            task::essential("admin renewal", admin_renewal::run(self.store.clone(), authority.clone())),
            task::essential("server alerts", services.alerts.clone().watch_this_server()),
            task::essential("data keys", self.encryption.clone().run()),
            task::essential("start check", self.start_check.clone().run()),
            task::essential("object packing", packing::run(self.store.clone())),
            task::essential("binary trial", services.upgrades.clone().confirm_binary().then(|()| pending())),
            task::essential("readiness", readiness::run(replica.clone())),
            task::essential("server flags", self.flag_reports().report(services.flags.clone()).then(|()| pending())),
            task::essential("leadership", leader::while_leading(services)),
        ];
        if let Some(sink) = self.usage_sink() {
            let sampling = usage::run(self.store.clone(), self.hub.clone(), sink, self.forwarder.clone());
            tasks.push(task::essential("usage history", sampling));
        }
        tasks
    }
}
