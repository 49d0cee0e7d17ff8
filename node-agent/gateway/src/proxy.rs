//! What all connections share: the table of routes, and what is counted.

use std::{fmt, io, sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use copepod_routes::GatewayUpdate;
use rustls::sign::CertifiedKey;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use crate::{
    access_log::{AccessLog, LogFiles},
    client_patience,
    metrics::{GatewayMetrics, RouteMetrics},
    pods,
    rate_limits::RateLimiter,
    spool::SpoolSpace,
    table::RoutingTable,
    tls,
};

/// So many copies of requests may be under way. More are not made: they are for trying things out, and clients come first.
const MIRRORS_MAX: usize = 1024;

pub struct Proxy {
    table: ArcSwap<RoutingTable>,
    /// Wakes those who wait for another table.
    pub table_changed: Notify,
    /// Wakes the report of demand: a request waits for a first pod.
    pub pod_wanted: Notify,
    /// For names without a certificate.
    pub self_signed: Arc<CertifiedKey>,
    pub rate_limiter: RateLimiter,
    pub spool_space: Arc<SpoolSpace>,
    pub client_pause_max: Duration,
    metrics: Arc<GatewayMetrics>,
    unrouted: Arc<RouteMetrics>,
    log: Option<AccessLog>,
    mirrors: Arc<Semaphore>,
}

impl fmt::Debug for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Proxy")
    }
}

impl Proxy {
    pub fn new(log: Option<LogFiles>, spool_space: SpoolSpace) -> io::Result<Proxy> {
        let metrics: Arc<GatewayMetrics> = Arc::default();
        Ok(Proxy {
            table: ArcSwap::from_pointee(RoutingTable::new(metrics.clone())),
            table_changed: Notify::new(),
            pod_wanted: Notify::new(),
            self_signed: Arc::new(tls::self_signed()?),
            rate_limiter: RateLimiter::default(),
            spool_space: Arc::new(spool_space),
            client_pause_max: client_patience::PAUSE_MAX,
            unrouted: metrics.of("", ""),
            log: log.map(|log| log.start(metrics.clone())).transpose()?,
            metrics,
            mirrors: Arc::new(Semaphore::new(MIRRORS_MAX)),
        })
    }

    /// Serves this from the next request on. Those under way end as they began.
    pub fn apply(&self, update: GatewayUpdate) {
        let mut table = RoutingTable::clone(&self.table.load());
        table.apply(update);
        self.table.store(Arc::new(table));
        self.table_changed.notify_waiters();
    }

    pub fn table(&self) -> Arc<RoutingTable> {
        self.table.load_full()
    }

    pub fn metrics(&self) -> &Arc<GatewayMetrics> {
        &self.metrics
    }

    /// For requests that no route is for.
    pub fn unrouted(&self) -> &Arc<RouteMetrics> {
        &self.unrouted
    }

    pub fn log(&self) -> Option<&AccessLog> {
        self.log.as_ref()
    }

    pub fn mirror_seat(&self) -> Option<OwnedSemaphorePermit> {
        self.mirrors.clone().try_acquire_owned().ok()
    }

    /// Closes connections to pods that nobody uses, for as long as it is awaited.
    pub async fn close_idle_connections(&self) {
        loop {
            tokio::time::sleep(pods::http1::IDLE_MAX).await;
            for backend in self.table().backends() {
                backend.endpoints.iter().for_each(|endpoint| endpoint.close_idle());
            }
        }
    }
}
