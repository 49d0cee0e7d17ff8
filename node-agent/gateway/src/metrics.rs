//! What is counted of requests, by route and backend, as Prometheus reads it.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use copepod_primitives::{MetricsPage, RESPONSE_SECONDS as BUCKETS, RequestCounts};

/// What nginx says of clients that have left before the answer.
pub const CLIENT_HAS_LEFT: u16 = 499;

/// A client that leaves sooner has changed its mind, as a search box does with each key.
const ABANDONED_MIN: Duration = Duration::from_secs(1);

/// Those of one route and backend. Both are empty for requests that no route is for.
#[derive(Debug, Default)]
pub struct RouteMetrics {
    /// 1xx to 5xx.
    by_class: [AtomicU64; 5],
    abandoned: AtomicU64,
    by_duration: [AtomicU64; BUCKETS.len() + 1],
    microseconds: AtomicU64,
    received_bytes: AtomicU64,
    sent_bytes: AtomicU64,
    n_active: AtomicU64,
    connections: AtomicU64,
}

impl RouteMetrics {
    pub fn begin(&self) {
        self.n_active.fetch_add(1, Ordering::Relaxed);
    }

    pub fn n_active(&self) -> u64 {
        self.n_active.load(Ordering::Relaxed)
    }

    /// Requests and led on connections that have ever begun.
    pub fn n_begun(&self) -> u64 {
        let counts = self.by_class.iter().chain([&self.connections, &self.n_active]);
        counts.map(|count| count.load(Ordering::Relaxed)).sum()
    }

    /// It is counted elsewhere.
    pub fn leave(&self) {
        self.n_active.fetch_sub(1, Ordering::Relaxed);
    }

    pub fn end(&self, status: u16, took: Duration, received_bytes: u64, sent_bytes: u64) {
        let class = usize::from(status / 100).clamp(1, 5) - 1;
        self.by_class[class].fetch_add(1, Ordering::Relaxed);
        if status == CLIENT_HAS_LEFT && took >= ABANDONED_MIN {
            self.abandoned.fetch_add(1, Ordering::Relaxed);
        }
        // How long a WebSocket stayed open is no response time.
        if status != 101 {
            let seconds = took.as_secs_f64();
            let bucket = BUCKETS.iter().position(|bound| seconds <= *bound).unwrap_or(BUCKETS.len());
            self.by_duration[bucket].fetch_add(1, Ordering::Relaxed);
            self.microseconds.fetch_add(took.as_micros() as u64, Ordering::Relaxed);
        }
        self.has_moved(received_bytes, sent_bytes);
        self.n_active.fetch_sub(1, Ordering::Relaxed);
    }

    /// A connection that is led on as it is.
    pub fn end_connection(&self, received_bytes: u64, sent_bytes: u64) {
        self.connections.fetch_add(1, Ordering::Relaxed);
        self.has_moved(received_bytes, sent_bytes);
        self.n_active.fetch_sub(1, Ordering::Relaxed);
    }

    fn has_moved(&self, received_bytes: u64, sent_bytes: u64) {
        if received_bytes > 0 {
            self.received_bytes.fetch_add(received_bytes, Ordering::Relaxed);
        }
        self.sent_bytes.fetch_add(sent_bytes, Ordering::Relaxed);
    }
}

/// All that is counted. Routes keep their numbers while they change, and lose them when they are gone.
#[derive(Debug, Default)]
pub struct GatewayMetrics {
    /// By route and backend.
    routes: Mutex<BTreeMap<(String, String), Arc<RouteMetrics>>>,
    pub n_connections: AtomicU64,
    pub n_lost_log_lines: Arc<AtomicU64>,
}

impl GatewayMetrics {
    pub fn of(&self, route: &str, backend: &str) -> Arc<RouteMetrics> {
        let mut routes = self.routes.lock().unwrap_or_else(PoisonError::into_inner);
        routes.entry((route.to_owned(), backend.to_owned())).or_default().clone()
    }

    /// Calls `visit` with the name of the backend, for each route and backend.
    pub fn for_each(&self, mut visit: impl FnMut(&str, &RouteMetrics)) {
        let routes = self.routes.lock().unwrap_or_else(PoisonError::into_inner);
        routes.iter().for_each(|((_, backend), metrics)| visit(backend, metrics));
    }

    /// By route, the requests and connections that have ended.
    pub fn totals(&self) -> BTreeMap<String, RequestCounts> {
        let mut totals = BTreeMap::<String, RequestCounts>::new();
        let routes = self.routes.lock().unwrap_or_else(PoisonError::into_inner);
        let get = |count: &AtomicU64| count.load(Ordering::Relaxed);
        for ((route, _), metrics) in routes.iter().filter(|((route, _), _)| !route.is_empty()) {
            let by_class = metrics.by_class.each_ref().map(get);
            totals.entry(route.clone()).or_default().add(&RequestCounts {
                requests: by_class.iter().sum::<u64>() + get(&metrics.connections),
                errors: by_class[4],
                abandoned: get(&metrics.abandoned),
                by_duration: metrics.by_duration.each_ref().map(get),
            });
        }
        totals
    }

    /// In Prometheus' text format. It has no empty lines.
    pub fn text(&self) -> String {
        let routes = {
            let mut routes = self.routes.lock().unwrap_or_else(PoisonError::into_inner);
            let copy = routes.clone();
            // Nobody but this map and the copy has those that no route names any more.
            routes.retain(|_, metrics| Arc::strong_count(metrics) > 2);
            copy
        };
        let series = || {
            routes.iter().map(|((route, backend), metrics)| ([("route", &**route), ("backend", &**backend)], metrics))
        };
        let get = |number: &AtomicU64| number.load(Ordering::Relaxed);
        let mut page = MetricsPage::default();
        page.family("copepod_gateway_requests_total", "counter", "Requests by the class of their status.");
        for ([route, backend], metrics) in series() {
            for (class, number) in (1..).zip(&metrics.by_class).filter(|(_, number)| get(number) > 0) {
                page.sample(&[route, backend, ("code", &format!("{class}xx"))], get(number));
            }
        }
        let help = "Time from the request headers to the last byte of the response.";
        page.family("copepod_gateway_request_duration_seconds", "histogram", help);
        for (labels, metrics) in series() {
            let counts = metrics.by_duration.each_ref().map(get);
            page.histogram(&labels, &BUCKETS, &counts, get(&metrics.microseconds) as f64 / 1e6);
        }
        let mut by_route = |name: &str, kind: &str, help: &str, number: fn(&RouteMetrics) -> &AtomicU64| {
            page.family(&format!("copepod_gateway_{name}"), kind, help);
            series().for_each(|(labels, metrics)| page.sample(&labels, get(number(metrics))));
        };
        by_route("received_bytes_total", "counter", "Request body bytes received.", |metrics| &metrics.received_bytes);
        by_route("sent_bytes_total", "counter", "Response body bytes sent.", |metrics| &metrics.sent_bytes);
        by_route("active", "gauge", "Requests and proxied connections in progress.", |metrics| &metrics.n_active);
        by_route("abandoned_total", "counter", "Requests whose client gave up waiting.", |metrics| &metrics.abandoned);
        by_route("streams_total", "counter", "Proxied TCP and TLS connections.", |metrics| &metrics.connections);
        page.single("copepod_gateway_connections", "gauge", "Open client connections.", get(&self.n_connections));
        let n_lost = get(&self.n_lost_log_lines);
        page.single("copepod_gateway_lost_log_lines_total", "counter", "Request and access log lines dropped.", n_lost);
        page.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_counted_by_route_backend_and_class() {
        let metrics = GatewayMetrics::default();
        let shop = metrics.of("httproute/d/shop", "d/shop:80");
        for (status, milliseconds) in [(200, 2), (204, 40), (503, 60_000)] {
            shop.begin();
            shop.end(status, Duration::from_millis(milliseconds), 10, 100);
        }
        shop.begin();
        let totals = metrics.totals()["httproute/d/shop"];
        assert_eq!((totals.requests, totals.errors), (3, 1));
        let text = metrics.text();
        let labels = "route=\"httproute/d/shop\",backend=\"d/shop:80\"";
        for line in [
            format!("requests_total{{{labels},code=\"2xx\"}} 2"),
            format!("requests_total{{{labels},code=\"5xx\"}} 1"),
            format!("request_duration_seconds_bucket{{{labels},le=\"0.0025\"}} 1"),
            format!("request_duration_seconds_bucket{{{labels},le=\"30\"}} 2"),
            format!("request_duration_seconds_bucket{{{labels},le=\"+Inf\"}} 3"),
            format!("request_duration_seconds_count{{{labels}}} 3"),
            format!("sent_bytes_total{{{labels}}} 300"),
            format!("active{{{labels}}} 1"),
        ] {
            assert!(text.contains(&format!("\ncopepod_gateway_{line}\n")), "{line} in\n{text}");
        }
        assert!(!text.contains("\n\n"), "an empty line ends an answer");
    }

    #[test]
    fn a_request_is_abandoned_only_if_its_client_waited_and_a_websocket_is_not_timed() {
        let metrics = GatewayMetrics::default();
        let shop = metrics.of("ingress/d/shop", "d/shop:80");
        for (status, milliseconds) in [(CLIENT_HAS_LEFT, 200), (CLIENT_HAS_LEFT, 20_000), (101, 600_000)] {
            shop.begin();
            shop.end(status, Duration::from_millis(milliseconds), 0, 0);
        }
        let totals = metrics.totals()["ingress/d/shop"];
        assert_eq!((totals.requests, totals.abandoned, totals.by_duration.iter().sum::<u64>()), (3, 1, 2));
    }

    #[test]
    fn routes_that_are_gone_are_told_once_more() {
        let metrics = GatewayMetrics::default();
        drop(metrics.of("gone", ""));
        assert!(metrics.text().contains("gone"));
        assert!(!metrics.text().contains("gone"));
    }
}
