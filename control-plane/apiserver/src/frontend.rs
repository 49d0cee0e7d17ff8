//! The state that all handlers share. Modules that it is made of lie below it, and those that handle requests above it.

use std::sync::Arc;

use copepod_store::ClusterStore;

use crate::{
    ApiServerConfig, Tunnels,
    auth::{authorization::RbacCache, tokens::AccountKeysCache},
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
    pub webhooks: Webhooks,
    pub versions: Arc<VersionConverter>,
    pub watch_event_caches: WatchEventCaches,
    pub discovery_cache: DiscoveryCache,
    pub keys: AccountKeysCache,
    pub metrics: Arc<Metrics>,
    pub health: ServerHealth,
    pub large_transactions: TxnTurns,
    pub history_readers: TxnTurns,
    pub forecasts: TxnTurns,
}

impl ApiFrontend {
    pub fn new(store: Arc<dyn ClusterStore>, tunnels: Arc<dyn Tunnels>, config: ApiServerConfig) -> ApiFrontend {
        let webhooks = Webhooks::new(tunnels.clone());
        ApiFrontend {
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
            metrics: Arc::default(),
            health: ServerHealth::default(),
            large_transactions: TxnTurns::default(),
            history_readers: TxnTurns::default(),
            forecasts: TxnTurns::default(),
        }
    }
}
