//! What becomes of a request, made ready: headers are checked, ranges are read, and numbers are counted.

use std::{
    net::IpAddr,
    sync::{Arc, OnceLock},
};

use copepod_primitives::cidr::ClientRange;
use copepod_request_logs::SiteLog;
use copepod_routes::{RouteAction, WeightedBackend};
use http::StatusCode;

use crate::{
    header_changes::CompiledChanges,
    metrics::{GatewayMetrics, RouteMetrics},
    refusal::{Refusal, refuse, unavailable},
};

#[derive(Debug)]
pub struct CompiledAction {
    pub source: RouteAction,
    pub backends: Vec<CompiledBackend>,
    pub request_headers: CompiledChanges,
    pub response_headers: CompiledChanges,
    allowed_clients: Vec<ClientRange>,
    denied_clients: Vec<ClientRange>,
    /// Those to whom the rate limit does not apply.
    pub exempt_clients: Vec<ClientRange>,
    /// Of what the gateway answers by itself.
    pub metrics: Arc<RouteMetrics>,
    /// Set by the first request.
    pub request_log: OnceLock<Arc<SiteLog>>,
}

#[derive(Debug)]
pub struct CompiledBackend {
    pub name: String,
    weight: u64,
    pub request_headers: CompiledChanges,
    pub response_headers: CompiledChanges,
    pub metrics: Arc<RouteMetrics>,
}

impl CompiledAction {
    pub fn new(source: RouteAction, metrics: &GatewayMetrics) -> CompiledAction {
        let route = &source.route;
        let range = |text: &String| {
            let range = ClientRange::parse(text);
            if range.is_none() {
                tracing::warn!(route, range = text, "invalid CIDR; it matches no client");
            }
            range
        };
        let backend = |backend: &WeightedBackend| CompiledBackend {
            name: backend.backend.clone(),
            weight: u64::from(backend.weight),
            request_headers: CompiledChanges::new(&backend.request_headers, route),
            response_headers: CompiledChanges::new(&backend.response_headers, route),
            metrics: metrics.of(route, &backend.backend),
        };
        CompiledAction {
            backends: source.backends.iter().map(backend).collect(),
            request_headers: CompiledChanges::new(&source.request_headers, route),
            response_headers: CompiledChanges::new(&source.response_headers, route),
            allowed_clients: source.allowed_clients.iter().filter_map(range).collect(),
            denied_clients: source.access.iter().flat_map(|it| &it.denied_clients).filter_map(range).collect(),
            exempt_clients: source.rate_limit.iter().flat_map(|it| &it.exempt_clients).filter_map(range).collect(),
            metrics: metrics.of(route, ""),
            request_log: OnceLock::new(),
            source,
        }
    }

    /// Applies the access rules that go by the address alone.
    pub fn admit(&self, client: IpAddr) -> Result<(), Refusal> {
        if let Some(reason) = &self.source.closed {
            return Err(unavailable(
                StatusCode::INTERNAL_SERVER_ERROR,
                format!("{} is closed: {reason}", self.source.route),
            ));
        }
        let may_log_in = || self.source.access.as_ref().is_some_and(|access| access.satisfies_any);
        let is_allowed = self.source.allowed_clients.is_empty() || self.allows(client) || may_log_in();
        match is_allowed && !self.denied_clients.iter().any(|range| range.contains(client)) {
            true => Ok(()),
            false => Err(refuse(StatusCode::FORBIDDEN, "access denied for this IP address")),
        }
    }

    fn allows(&self, client: IpAddr) -> bool {
        self.allowed_clients.iter().any(|range| range.contains(client))
    }

    pub fn needs_login(&self, client: IpAddr) -> bool {
        self.source
            .access
            .as_ref()
            .is_some_and(|access| access.has_login() && !(access.satisfies_any && self.allows(client)))
    }

    pub fn connect_seconds(&self) -> u32 {
        self.source.pod_timeouts.map_or(0, |timeouts| timeouts.connect)
    }

    /// One of the backends by their weights. `None` if there is none with a weight.
    pub fn choose_backend(&self) -> Option<&CompiledBackend> {
        choose_by_weight(&self.backends, |backend| backend.weight)
    }

    /// All that may get requests.
    pub fn weighted_backends(&self) -> impl Iterator<Item = &CompiledBackend> {
        self.backends.iter().filter(|backend| backend.weight > 0)
    }
}

pub fn choose_by_weight<T>(choices: &[T], weight: impl Fn(&T) -> u64) -> Option<&T> {
    if let [only] = choices {
        return (weight(only) > 0).then_some(only);
    }
    let sum: u64 = choices.iter().map(&weight).sum();
    if sum == 0 {
        return None;
    }
    let mut drawn = rand::random_range(0..sum);
    choices.iter().find(|choice| {
        let weight = weight(choice);
        let is_it = drawn < weight;
        drawn = drawn.saturating_sub(weight);
        is_it
    })
}

#[cfg(test)]
mod tests {
    use copepod_routes::HeaderChanges;
    use http::{HeaderMap, HeaderValue};

    use super::*;

    #[test]
    fn weights_are_shares_of_requests() {
        let count = |weights: &[u64]| {
            let mut counts = vec![0; weights.len()];
            let places: Vec<usize> = (0..weights.len()).collect();
            for _ in 0..10_000 {
                if let Some(place) = choose_by_weight(&places, |place| weights[*place]) {
                    counts[*place] += 1;
                }
            }
            counts
        };
        let counts = count(&[9, 0, 1]);
        assert!((8_800..9_200).contains(&counts[0]) && counts[1] == 0, "{counts:?}");
        assert_eq!((count(&[0]), count(&[5]), count(&[0, 0])), (vec![0], vec![10_000], vec![0, 0]));
    }

    #[test]
    fn headers_are_removed_set_and_added() {
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        let changes = HeaderChanges {
            set: [pair("a", "new"), pair("bad name", "x")].into(),
            add: [pair("b", "2")].into(),
            remove: vec!["c".to_owned()],
        };
        let mut headers = HeaderMap::new();
        for (name, value) in [("a", "1"), ("a", "2"), ("b", "1"), ("c", "1")] {
            headers.append(name, HeaderValue::from_static(value));
        }
        CompiledChanges::new(&changes, "").apply(&mut headers);
        let all: Vec<String> =
            headers.iter().map(|(name, value)| format!("{name}={}", value.to_str().unwrap())).collect();
        assert_eq!(all, ["a=new", "b=1", "b=2"]);
    }
}
