//! What Ingresses and routes cost servers and nodes, worked out before anything is multiplied, and the limits of it.
//!
//! The registry rejects a write beyond a limit. What is stored nevertheless is left out: of a sum, the largest objects go first.

use std::{collections::BTreeMap, fmt, io};

use copepod_api::Key;
use copepod_routes::RouteAction;
use serde::Serialize;

const MIB: usize = 1 << 20;

/// Of one Ingress.
pub const HOSTS_MAX: usize = 2_000;
pub const PATHS_MAX: usize = 10_000;
pub const CERTIFICATE_NAMES_MAX: usize = 10_000;

/// Of one Ingress or route.
pub const PATTERNS_MAX: usize = 2_000;
pub const OBJECT_LIMIT: CostLimit = CostLimit { bytes: 8 * MIB, pattern_bytes: 64 * MIB };

/// A host is one entry, and an entry has to fit into a message of 4 MiB.
pub const HOST_LIMIT: CostLimit = CostLimit { bytes: 3 * MIB, pattern_bytes: 64 * MIB };
pub const NAMESPACE_LIMIT: CostLimit = CostLimit { bytes: 32 * MIB, pattern_bytes: 128 * MIB };

/// No entry is larger, whatever the estimates were.
pub const ENTRY_BYTES_MAX: usize = 3_900_000;

/// The CA certificates of a port or a BackendTLSPolicy; the public bundles have half of it.
pub const AUTHORITY_BYTES_MAX: usize = MIB / 2;

/// An htpasswd file, or CAs that an Ingress names. Its cost counts this much for each, as a Secret can grow later.
pub const AUTH_FILE_BYTES_MAX: usize = 64 << 10;

/// All listeners of a Gateway, each with its CA certificates.
pub const GATEWAY_BYTES_MAX: usize = 3 * MIB;

#[derive(Clone, Copy, Debug)]
pub struct CostLimit {
    pub bytes: usize,
    pub pattern_bytes: usize,
}

/// A limit that is exceeded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Excess {
    pub field: String,
    pub message: String,
}

impl fmt::Display for Excess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.field, self.message)
    }
}

impl Excess {
    pub(crate) fn count(field: &str, what: &str, count: usize, max: usize) -> Result<(), Excess> {
        let excess = || Excess { field: field.to_owned(), message: format!("{count} {what}, and the limit is {max}") };
        if count > max { Err(excess()) } else { Ok(()) }
    }

    pub(crate) fn size(field: &str, what: impl fmt::Display, bytes: usize, max: usize) -> Result<(), Excess> {
        let message = || format!("{what} {} KiB, and the limit is {} KiB", bytes.div_ceil(1024), max / 1024);
        if bytes > max { Err(Excess { field: field.to_owned(), message: message() }) } else { Ok(()) }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RouteCost {
    /// As nodes are sent it.
    pub bytes: usize,
    pub pattern_bytes: usize,
    /// A path of a canary copies an action of another Ingress twice, at worst the largest.
    pub n_canary_paths: usize,
    pub action_bytes_max: usize,
}

impl RouteCost {
    pub fn plus(self, other: RouteCost) -> RouteCost {
        RouteCost {
            bytes: self.bytes + other.bytes,
            pattern_bytes: self.pattern_bytes + other.pattern_bytes,
            n_canary_paths: self.n_canary_paths + other.n_canary_paths,
            action_bytes_max: self.action_bytes_max.max(other.action_bytes_max),
        }
    }

    pub fn all_bytes(self) -> usize {
        self.bytes + 2 * self.n_canary_paths * self.action_bytes_max
    }

    pub(crate) fn fits(self, limit: CostLimit) -> bool {
        self.all_bytes() <= limit.bytes && self.pattern_bytes <= limit.pattern_bytes
    }

    pub(crate) fn check(self, whose: impl fmt::Display, limit: CostLimit) -> Result<(), Excess> {
        Excess::size("spec.rules", format_args!("the compiled routes of {whose} need"), self.all_bytes(), limit.bytes)?;
        let what = format_args!("the compiled regular expressions of {whose} need");
        Excess::size("spec.rules", what, self.pattern_bytes, limit.pattern_bytes)
    }

    /// The largest part of a limit that it takes, in millionths.
    fn share(self, limit: CostLimit) -> usize {
        (self.all_bytes() * 1_000_000 / limit.bytes).max(self.pattern_bytes * 1_000_000 / limit.pattern_bytes)
    }
}

pub(crate) fn json_bytes(value: &impl Serialize) -> usize {
    struct Counter(usize);
    impl io::Write for Counter {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0 += bytes.len();
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }
    let mut counter = Counter(0);
    serde_json::to_writer(&mut counter, value).map_or(0, |()| counter.0)
}

/// Its JSON, and for each item of a list what a short one takes more in memory.
pub(crate) fn action_bytes(action: &RouteAction) -> usize {
    let cors =
        action.cors.iter().flat_map(|it| [&it.allow_origins, &it.allow_methods, &it.allow_headers, &it.expose_headers]);
    let denied = action.access.iter().map(|access| &access.denied_clients);
    let ranges = denied.chain(action.rate_limit.iter().map(|limit| &limit.exempt_clients));
    json_bytes(action) + 16 * cors.chain(ranges).chain([&action.allowed_clients]).map(Vec::len).sum::<usize>()
}

/// The objects that have to be left out for a sum to fit: the largest, and of equal ones the last by name.
pub(crate) fn overflow<'k>(
    costs: impl Iterator<Item = (&'k Key, RouteCost)> + Clone,
    whose: impl fmt::Display,
    limit: CostLimit,
) -> BTreeMap<Key, Excess> {
    let sum = costs.clone().fold(RouteCost::default(), |sum, (_, cost)| sum.plus(cost));
    let Err(excess) = sum.check(whose, limit) else { return BTreeMap::new() };
    let mut costs: Vec<(&Key, RouteCost)> = costs.collect();
    costs.sort_by_key(|(key, cost)| (cost.n_canary_paths > 0, cost.share(limit), *key));
    let (mut kept, mut left_out) = (RouteCost::default(), BTreeMap::new());
    for (key, cost) in costs {
        match kept.plus(cost) {
            sum if sum.fits(limit) => kept = sum,
            _ => drop(left_out.insert(key.clone(), excess.clone())),
        }
    }
    left_out
}

pub(crate) fn host_subject(host: &str) -> String {
    match host.split_once(' ').map_or("", |(_, name)| name) {
        "" => "the default host".to_owned(),
        name => format!("the host {}", name.replace('+', "*")),
    }
}

pub(crate) fn namespace_subject(namespace: &str) -> String {
    format!("the namespace {namespace}")
}
