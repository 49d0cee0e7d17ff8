//! The estimated cost of one Ingress or route, as it is cached with the object.

use std::{collections::BTreeMap, sync::Arc};

use copepod_routes::HostKey;

use crate::{limits::RouteCost, patterns::ObjectPatterns};

/// What an object costs that is within its own limits.
#[derive(Debug, Default)]
pub struct ObjectCost {
    pub total: RouteCost,
    pub hosts: BTreeMap<HostKey, RouteCost>,
    pub patterns: Arc<ObjectPatterns>,
}

/// What a route costs at each of its hosts.
#[derive(Clone, Debug)]
pub struct RuleCost {
    pub(crate) cost: RouteCost,
    pub(crate) patterns: Arc<ObjectPatterns>,
}
