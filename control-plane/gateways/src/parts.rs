//! What one route or Ingress adds to what gateways serve.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{Key, Object, Timestamp};
use copepod_routes::{BackendTarget, HostKey, PathMatch, RouteAction, RouteMatch, StreamRoute};

use crate::canaries::Canary;

/// Sorts routes that want the same: the older one has it.
pub type RouteAge = (Option<Timestamp>, Key);

/// All that a route adds.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RouteParts {
    pub age: Option<RouteAge>,
    pub hosts: BTreeMap<HostKey, HostPart>,
    pub streams: BTreeMap<HostKey, StreamRoute>,
    pub backends: BTreeMap<String, BackendTarget>,
    pub secrets: BTreeSet<Key>,
}

/// A route's share of a host.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct HostPart {
    /// The host is for one namespace only, the one that named it first.
    pub is_exclusive: bool,
    pub matches: Vec<RankedMatch>,
    pub actions: Vec<RouteAction>,
    pub certificate: Option<String>,
    /// It serves no path by itself, and takes a share of others' requests.
    pub canary: Option<Canary>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct RankedMatch {
    pub rank: MatchRank,
    pub matches: RouteMatch,
}

/// How specific a match is. The most specific match decides about a request: by the form of its path, the path's length, whether it
/// names a method, and how many headers and query parameters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct MatchRank {
    pub form: u8,
    pub path_bytes: usize,
    pub has_method: bool,
    pub n_headers: usize,
    pub n_query: usize,
}

pub const DEFAULT_FORM: u8 = 0;
const PREFIX_FORM: u8 = 1;
const PATTERN_FORM: u8 = 2;
const EXACT_FORM: u8 = 3;

impl RankedMatch {
    pub fn of(matches: RouteMatch) -> RankedMatch {
        let (form, path) = match &matches.path {
            PathMatch::Prefix(path) => (PREFIX_FORM, path),
            PathMatch::Pattern(path) => (PATTERN_FORM, path),
            PathMatch::Exact(path) => (EXACT_FORM, path),
        };
        let rank = MatchRank {
            form,
            path_bytes: path.len(),
            has_method: matches.method.is_some(),
            n_headers: matches.headers.len(),
            n_query: matches.query.len(),
        };
        RankedMatch { rank, matches }
    }
}

pub fn age(object: &Object) -> RouteAge {
    (object.meta.creation_timestamp, object.key.clone())
}

impl HostPart {
    /// Adds an action for requests that match one of these.
    pub fn add(&mut self, action: RouteAction, matches: impl IntoIterator<Item = RankedMatch>) {
        let place = self.actions.len();
        self.actions.push(action);
        self.matches.extend(matches.into_iter().map(|mut ranked| {
            ranked.matches.action = place;
            ranked
        }));
    }
}

impl RouteParts {
    pub fn is_empty(&self) -> bool {
        self.hosts.is_empty() && self.streams.is_empty() && self.secrets.is_empty()
    }
}
