//! What gateways report of the services that autoscalers follow.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// By service, as `NAMESPACE/NAME`. Those that nobody asks for are left out.
pub type DemandReport = BTreeMap<String, ServiceDemand>;

/// Connections that are led on as they are count as requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceDemand {
    /// Requests that have begun since the last report.
    pub n_begun: u32,
    pub n_active: u32,
}
