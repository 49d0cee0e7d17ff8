//! What one route or Ingress adds to what gateways serve.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use copepod_api::{CollectMap, Key, Object, Timestamp};
use copepod_routes::{
    AuthFile, BackendTarget, ClientCertificateRule, HostAlias, HostKey, PathMatch, RouteAction, RouteEntry,
    RouteEntryKey, RouteMatch, StreamRoute,
};

use crate::{claims::HostClaim, ingress_annotations::Canary, limits::RouteCost, patterns};

/// Sorts routes that want the same: the older one has it.
pub type RouteAge = (Option<Timestamp>, Key);

/// All that a route adds.
#[derive(Debug, Default)]
pub struct RouteParts {
    pub hosts: BTreeMap<HostKey, HostShare>,
    pub backends: BTreeMap<String, BackendTarget>,
    pub auth_files: BTreeMap<String, Arc<AuthFile>>,
    /// The objects that it depends on, beside the Services that it names, whether or not they are there.
    pub reads: BTreeSet<Key>,
}

impl RouteParts {
    /// The entries that other routes may have too.
    pub fn shared_entries(&self) -> BTreeMap<RouteEntryKey, RouteEntry> {
        let backend = |(name, target): (&String, &BackendTarget)| {
            (format!("backend {name}"), RouteEntry::Backend(target.clone().into()))
        };
        let files =
            self.auth_files.iter().map(|(name, file)| (format!("auth {name}"), RouteEntry::AuthFile(file.clone())));
        self.backends.iter().map(backend).chain(files).collect_map()
    }
}

/// A route's share of a host. The hosts of one route have the same content, so they share it.
#[derive(Debug)]
pub struct HostShare {
    pub content: HostContent,
    pub cost: RouteCost,
    /// Of a route at a listener that knows hosts. An Ingress has its claims by name.
    pub claim: Option<HostClaim>,
}

#[derive(Clone, Debug)]
pub enum HostContent {
    Requests(Arc<HostPart>),
    Connections(Arc<StreamRoute>),
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct HostPart {
    pub matches: Vec<RankedMatch>,
    pub actions: Vec<RouteAction>,
    pub certificate: Option<String>,
    /// It serves no path by itself, and takes a share of others' requests.
    pub canary: Option<Arc<Canary>>,
    /// An annotation names the host, so it counts only while no rule does.
    pub is_fallback: bool,
    pub alias: Option<HostAlias>,
    pub client_certificate: Option<ClientCertificateRule>,
    /// Where TLS connections go as they are.
    pub passthrough: Option<Arc<StreamRoute>>,
    /// It has `use-regex` or `rewrite-target`, so the other parts of the host count as their `beside_regex`, if they have one.
    pub uses_regex: bool,
    pub beside_regex: Option<Box<HostPart>>,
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
pub const PREFIX_FORM: u8 = 1;
const PATTERN_FORM: u8 = 2;
const EXACT_FORM: u8 = 3;
const CLOSED_FORM: u8 = 4;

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

    /// One match that comes before all others, for at least these paths.
    pub fn covering<'a>(paths: impl Iterator<Item = &'a PathMatch>) -> RankedMatch {
        let mut ranked = RankedMatch::of(RouteMatch { path: patterns::common_prefix(paths), ..RouteMatch::default() });
        ranked.rank.form = CLOSED_FORM;
        ranked
    }
}

/// Returns the name in a `HostKey`.
pub fn host_name(host: &str) -> &str {
    host.split_once(' ').map_or("", |(_, name)| name)
}

pub fn age(object: &Object) -> RouteAge {
    (object.meta.creation_timestamp, object.key.clone())
}

impl HostPart {
    pub fn at_host(&self, uses_regex: bool) -> &HostPart {
        self.beside_regex.as_deref().filter(|_| uses_regex).unwrap_or(self)
    }

    /// Adds an action for requests that match one of these.
    pub fn add(&mut self, action: RouteAction, matches: impl IntoIterator<Item = RankedMatch>) {
        let place = self.actions.len();
        self.actions.push(action);
        self.matches.extend(matches.into_iter().map(|mut ranked| {
            ranked.matches.action = place;
            ranked
        }));
    }

    /// Rejects the requests for some paths, and as few others as one match can.
    pub fn closed<'a>(route: &str, reason: &str, paths: impl Iterator<Item = &'a PathMatch>) -> HostPart {
        let mut part = HostPart::default();
        part.add(RouteAction::closed(route, reason), [RankedMatch::covering(paths)]);
        part
    }

    /// What stands in for a part that is left out, so that no other route serves the paths that it guards.
    pub fn left_out(&self, reason: &str) -> HostPart {
        let action = |ranked: &RankedMatch| &self.actions[ranked.matches.action];
        let is_for_host = self.client_certificate.is_some();
        let is_guarded = |ranked: &&RankedMatch| self.canary.is_none() && (is_for_host || action(ranked).is_guarded());
        let guarded = self.matches.iter().filter(is_guarded);
        let first = guarded.clone().next();
        let paths = guarded.map(|ranked| &ranked.matches.path).filter(|_| !is_for_host);
        let part = first.map(|first| HostPart::closed(&action(first).route, reason, paths)).unwrap_or_default();
        HostPart { certificate: self.certificate.clone(), ..part }
    }
}
