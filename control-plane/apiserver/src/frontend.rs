//! The state that all handlers share. Modules that it is made of lie below it, and those that handle requests above it.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use copepod_access::{CLUSTER_ROLE_BINDINGS, CLUSTER_ROLES, ROLE_BINDINGS, ROLES};
use copepod_api::resource::{NAMESPACES, SECRETS, SERVICE_ACCOUNTS};
use copepod_store::ClusterStore;

use crate::{
    ApiServerConfig, Tunnels,
    auth::{
        authorization::RbacCache,
        open_streams::OpenStreams,
        revocations::REVOCATIONS,
        tokens::{AccountKeysCache, TokenKeys, user::USERS},
    },
    extensions::{aggregation::discovery_cache::DiscoveryCache, conversion::VersionConverter, webhooks::Webhooks},
    flow_control::{
        FlowControl,
        permits::{self, TxnTurns},
    },
    monitoring::{health::ServerHealth, metrics::Metrics},
    requests::body::BodyReader,
    watch_event_cache::WatchEventCaches,
};

/// What the handlers share: the cluster store, the tunnels to nodes, limits, caches and metrics.
pub struct ApiFrontend {
    pub store: Arc<dyn ClusterStore>,
    pub tunnels: Arc<dyn Tunnels>,
    pub config: ApiServerConfig,
    pub bodies: BodyReader,
    pub access: RbacCache,
    pub fairness: Arc<FlowControl>,
    pub stream_limiter: permits::StreamLimiter,
    /// Apart from the streams, so that watches cannot keep anybody from a shell.
    pub watch_sockets: permits::StreamLimiter,
    pub webhooks: Webhooks,
    pub versions: Arc<VersionConverter>,
    pub watch_event_caches: WatchEventCaches,
    pub discovery_cache: DiscoveryCache,
    pub keys: AccountKeysCache,
    pub open_streams: Arc<OpenStreams>,
    /// When this server last tried to record the use of a User's token, by its ID.
    pub recorded_uses: Mutex<BTreeMap<String, tokio::time::Instant>>,
    pub metrics: Arc<Metrics>,
    pub health: ServerHealth,
    pub large_transactions: TxnTurns,
    pub history_readers: TxnTurns,
    pub forecasts: TxnTurns,
    pub reviews: TxnTurns,
    pub project_changes: TxnTurns,
    /// Held while a preview is opened, because its limits depend on the other previews.
    pub preview_opening: tokio::sync::Mutex<()>,
    pub log_searches: permits::SearchLimiter,
}

impl ApiFrontend {
    pub fn token_keys(&self) -> TokenKeys<'_> {
        TokenKeys { accounts: &self.keys, oidc: &self.config.oidc }
    }

    pub fn new(store: Arc<dyn ClusterStore>, tunnels: Arc<dyn Tunnels>, config: ApiServerConfig) -> ApiFrontend {
        let webhooks = Webhooks::new(tunnels.clone());
        let credentials = [USERS, REVOCATIONS, SERVICE_ACCOUNTS, SECRETS];
        // The rights in a preview depend on its Namespace.
        let permissions = [ROLES, ROLE_BINDINGS, CLUSTER_ROLES, CLUSTER_ROLE_BINDINGS, NAMESPACES];
        ApiFrontend {
            open_streams: OpenStreams::start(store.clone(), [&credentials[..], &permissions[..]].concat()),
            recorded_uses: Mutex::default(),
            store,
            versions: Arc::new(VersionConverter::new(webhooks.clone())),
            webhooks,
            watch_event_caches: WatchEventCaches::default(),
            config,
            bodies: BodyReader::default(),
            access: RbacCache::default(),
            fairness: Arc::default(),
            discovery_cache: DiscoveryCache::new(tunnels.clone()),
            tunnels,
            keys: AccountKeysCache::default(),
            stream_limiter: permits::StreamLimiter::default(),
            watch_sockets: permits::StreamLimiter::default(),
            metrics: Arc::default(),
            health: ServerHealth::default(),
            large_transactions: TxnTurns::default(),
            history_readers: TxnTurns::default(),
            forecasts: TxnTurns::default(),
            reviews: TxnTurns::default(),
            project_changes: TxnTurns::default(),
            preview_opening: tokio::sync::Mutex::default(),
            log_searches: permits::SearchLimiter::default(),
        }
    }
}
