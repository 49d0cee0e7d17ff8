//! What gateways report of the services that autoscalers follow, and of routes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Before the name of a route, in a report.
pub const ROUTE_PREFIX: &str = "route:";

/// By service, as `NAMESPACE/NAME`, and by route. Those that nobody asks for are left out.
pub type DemandReport = BTreeMap<String, ServiceDemand>;

/// Connections that are led on as they are count as requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceDemand {
    /// Requests that have begun since the last report; of a route, those that have ended.
    pub n_begun: u32,
    pub n_active: u32,
    /// Of a route: responses with a status of 500 or more.
    pub n_failed: u32,
    /// Of a route: requests whose client gave up waiting.
    pub n_abandoned: u32,
    /// Of a route: its requests by the buckets of `RESPONSE_SECONDS`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub by_duration: Vec<u32>,
}
