//! What the gateways of all nodes are asked of the services that autoscalers follow, and of routes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Mutex,
};

use copepod_api::{RequestCounts, Timestamp};
use copepod_base::lock;
use copepod_gateways::autoscaled::GatewayMetric;
use copepod_routes::{DemandReport, ROUTE_PREFIX, ServiceDemand};
use tokio::sync::Notify;

/// Over how many seconds requests are averaged.
const WINDOW: i64 = 10;

/// Nodes report every second while they have requests, and say nothing when they have none. In seconds.
const REPORT_LIFETIME: i64 = 3;

/// The routes that are counted between two samples, and the length of their names: a node cannot fill the leader's memory.
const ROUTES_MAX: usize = 10_000;
const ROUTE_BYTES_MAX: usize = 400;

/// Who takes the requests of routes. Each gets all of them.
#[derive(Clone, Copy)]
pub enum TrafficReader {
    UsageHistory,
    Alerts,
}

#[derive(Default)]
pub struct GatewayDemand {
    state: Mutex<FollowedServices>,
    has_risen: Notify,
}

#[derive(Default)]
struct FollowedServices {
    /// Those that autoscalers have asked for, so that a node cannot fill the leader's memory.
    services: BTreeMap<String, ServiceRequests>,
    /// Those that had no requests and have some now.
    risen: BTreeSet<String>,
    /// For each `TrafficReader`, the requests by route that it has not taken yet.
    traffic: [BTreeMap<String, RequestCounts>; 2],
}

#[derive(Default)]
struct ServiceRequests {
    /// By second.
    begun: BTreeMap<i64, u64>,
    /// By node, with the second of its report.
    active: BTreeMap<String, (i64, u32)>,
}

impl ServiceRequests {
    fn expire(&mut self, now: i64) {
        self.begun.retain(|second, _| now - second < WINDOW);
        self.active.retain(|_, (second, _)| now - *second < REPORT_LIFETIME);
    }
}

impl GatewayDemand {
    pub(crate) fn add(&self, node: &str, report: &[u8], now: Timestamp) {
        let report: DemandReport = match serde_json::from_slice(report) {
            Ok(report) => report,
            Err(error) => return tracing::debug!(node, %error, "ignored an invalid report of a gateway's demand"),
        };
        let (state, now) = (&mut *lock(&self.state), now.as_second());
        for (service, demand) in report {
            if let Some(route) = service.strip_prefix(ROUTE_PREFIX).filter(|route| route.len() <= ROUTE_BYTES_MAX) {
                for traffic in state.traffic.iter_mut().filter(|it| it.len() < ROUTES_MAX || it.contains_key(route)) {
                    traffic.entry(route.to_owned()).or_default().add(&counts_of(&demand));
                }
            }
            let Some(requests) = state.services.get_mut(&service) else { continue };
            requests.begun.retain(|second, _| now - second < WINDOW);
            if requests.begun.is_empty() {
                state.risen.insert(service);
                self.has_risen.notify_one();
            }
            *requests.begun.entry(now).or_default() += u64::from(demand.n_begun);
            requests.active.insert(node.to_owned(), (now, demand.n_active));
        }
    }

    /// A metric of the service `NAMESPACE/NAME` in thousandths, which is followed from now on. It is zero only if no request was
    /// under way of late: neither a long one, which begins once, nor short ones between two reports.
    pub fn read(&self, service: &str, metric: GatewayMetric, now: Timestamp) -> u64 {
        let mut state = lock(&self.state);
        let requests = state.services.entry(service.to_owned()).or_default();
        requests.expire(now.as_second());
        let thousandths = match metric {
            GatewayMetric::RequestsPerSecond => {
                requests.begun.values().sum::<u64>().saturating_mul(1000) / WINDOW.unsigned_abs()
            }
            GatewayMetric::ActiveRequests => requests.active.values().map(|(_, count)| u64::from(*count) * 1000).sum(),
        };
        thousandths.max(u64::from(!requests.begun.is_empty()))
    }

    pub(crate) fn take_traffic(&self, reader: TrafficReader) -> BTreeMap<String, RequestCounts> {
        std::mem::take(&mut lock(&self.state).traffic[reader as usize])
    }

    /// Follows only these services any more.
    pub fn retain(&self, is_followed: impl Fn(&str) -> bool) {
        lock(&self.state).services.retain(|service, _| is_followed(service));
    }

    /// Waits for services that get requests after a time without.
    pub async fn risen(&self) -> BTreeSet<String> {
        self.has_risen.notified().await;
        std::mem::take(&mut lock(&self.state).risen)
    }
}

fn counts_of(route: &ServiceDemand) -> RequestCounts {
    RequestCounts {
        requests: route.n_begun.into(),
        errors: route.n_failed.into(),
        abandoned: route.n_abandoned.into(),
        by_duration: std::array::from_fn(|bucket| route.by_duration.get(bucket).copied().unwrap_or(0).into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_of_nodes_add_up_and_fade() {
        let demand = GatewayDemand::default();
        let at = |second| Timestamp::from_second(second).unwrap();
        let read = |second| {
            [GatewayMetric::RequestsPerSecond, GatewayMetric::ActiveRequests]
                .map(|metric| demand.read("d/web", metric, at(second)))
        };
        assert_eq!(read(0), [0, 0]);
        for node in ["n1", "n2", "n1"] {
            demand.add(node, br#"{"d/web": {"n_begun": 10, "n_active": 2}, "d/unasked": {"n_begun": 1}}"#, at(1));
        }
        assert_eq!(lock(&demand.state).risen, ["d/web".to_owned()].into());
        assert_eq!([read(2), read(5), read(11)], [[3000, 4000], [3000, 1], [0, 0]]);
        demand.add("n1", br#"{"d/web": {"n_active": 1}}"#, at(12));
        assert_eq!(read(12), [1, 1000], "a WebSocket keeps its pod");
        demand.add("n3", br#"{"route:ingress/d/web": {"n_begun": 10, "n_failed": 1}}"#, at(12));
        let newer =
            br#"{"route:ingress/d/web": {"n_begun": 10, "n_failed": 1, "n_abandoned": 3, "by_duration": [4, 6]}}"#;
        demand.add("n2", newer, at(12));
        for reader in [TrafficReader::UsageHistory, TrafficReader::Alerts] {
            let counts = demand.take_traffic(reader)["ingress/d/web"];
            assert_eq!([counts.requests, counts.errors, counts.abandoned, counts.by_duration[1]], [20, 2, 3, 6]);
            assert!(demand.take_traffic(reader).is_empty());
        }
    }
}
