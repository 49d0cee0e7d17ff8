//! The search path of a pod: which names its resolver tries after one that does not exist.
//!
//! A resolver that looks up `example.com`, which has fewer dots than `ndots`, first tries
//! `example.com.apps.svc.cluster.local`, then each further suffix of the path, and the name as it is last. With the
//! path known, the first query tells what the others will be.
//!
//! The server sees one query at a time, and knows neither the resolver nor whether it asks for both IP families. So it
//! takes the shortcut only where all of them come to the same name. Otherwise it answers NXDOMAIN, and the resolver
//! searches for itself. There is one difference: musl gives up at a name without records, and here it gets what glibc
//! and Go get.

use hickory_proto::{
    op::ResponseCode,
    rr::{Name, RecordType},
};
use serde::{Deserialize, Serialize};

use super::{
    Reply,
    cluster_zone::{ClusterZone, ZoneLookup},
    lookup_key,
};

/// What the `/etc/resolv.conf` of a pod says about incomplete names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsSearchPath {
    suffixes: Vec<String>,
    dots: usize,
    /// The names of its namespace also resolve without a suffix, as with Docker's DNS server. nginx asks for them so.
    #[serde(default)]
    has_bare_names: bool,
    /// The Compose networks that the pod is in.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    networks: Vec<String>,
    /// Its Compose project.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    project: String,
}

impl DnsSearchPath {
    pub fn of(resolv_conf: &str) -> DnsSearchPath {
        let mut search = DnsSearchPath { dots: 1, ..DnsSearchPath::default() };
        for line in resolv_conf.lines() {
            let mut words = line.split_whitespace();
            match words.next() {
                // The last `search` line counts.
                Some("search") => {
                    search.suffixes = words.map(|word| word.trim_matches('.').to_lowercase()).collect();
                }
                Some("options") => {
                    let mut dots = words.filter_map(|word| word.strip_prefix("ndots:")?.parse().ok());
                    search.dots = dots.next_back().unwrap_or(search.dots);
                }
                _ => {}
            }
        }
        search
    }

    pub fn with_bare_names(self, has_bare_names: bool) -> DnsSearchPath {
        DnsSearchPath { has_bare_names, ..self }
    }

    pub fn with_networks(self, networks: Vec<String>, project: &str) -> DnsSearchPath {
        DnsSearchPath { networks, project: project.to_owned(), ..self }
    }

    /// Returns the service of another namespace that a name stands for in the pod's Compose networks, unless the pod's
    /// namespace has that name. The name may have the first suffix: musl would end its search at the second one if a
    /// namespace has the same name as the service.
    pub(super) fn network_member<'a>(&self, name: &Name, zone: &'a ClusterZone) -> Option<&'a str> {
        let home = self.suffixes.first().filter(|_| !self.networks.is_empty())?;
        let key = lookup_key(name);
        let (label, suffix) = key.split_once('.').unwrap_or((key.as_str(), home.as_str()));
        if suffix != home || zone.find(&format!("{label}.{home}"), RecordType::A) != ZoneLookup::Missing {
            return None;
        }

        zone.find_member(label, &self.networks, &self.project, home)
    }

    /// The name in the pod's namespace that a name without a suffix may stand for.
    pub fn completed(&self, name: &Name) -> Option<String> {
        self.suffixes.first().filter(|_| self.has_bare_names).map(|suffix| format!("{}.{suffix}", lookup_key(name)))
    }

    /// The names that the resolver would try after `name`, if `name` is the first that this path makes of a shorter
    /// one. All names are without a trailing dot. Nothing follows a single label: with the first suffix it is the full
    /// name of a Service, which must not lead to another host while the Service is missing.
    pub fn after(&self, name: &str) -> Vec<String> {
        let Some((first, others)) = self.suffixes.split_first() else { return Vec::new() };
        let Some(asked) = name.strip_suffix(first.as_str()).and_then(|asked| asked.strip_suffix('.')) else {
            return Vec::new();
        };
        let dots = asked.matches('.').count();
        if dots == 0 {
            return Vec::new();
        }
        // With enough dots, the resolver tried the name as it is first.
        let as_such = (dots < self.dots).then(|| asked.to_owned());
        others.iter().map(|suffix| format!("{asked}.{suffix}")).chain(as_such).collect()
    }
}

/// The answer to the first query of a search.
pub(super) enum SearchResult {
    /// The search ends at this name, with this reply.
    Alias(Name, Reply),
    /// It ends at a name with addresses of the other family only. An alias to that would stop a glibc that asks for one
    /// family, and NXDOMAIN would send musl on.
    NoRecords,
}

/// What a name has of one type of address.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Holding {
    Address,
    Empty,
    Missing,
    /// An alias to a name without such an address. It ends the search of glibc, but not that of Go.
    BareAlias,
    Unknown,
}

fn holding(reply: &Reply, kind: RecordType) -> Holding {
    match reply.code {
        ResponseCode::NXDomain => Holding::Missing,
        ResponseCode::NoError if reply.answers.iter().any(|record| record.record_type() == kind) => Holding::Address,
        ResponseCode::NoError if reply.truncated => Holding::Unknown,
        ResponseCode::NoError if reply.answers.is_empty() => Holding::Empty,
        ResponseCode::NoError => Holding::BareAlias,
        _ => Holding::Unknown,
    }
}

/// Tries these names for a query of type A or AAAA. `None` if none has an address, or if resolvers would differ.
pub(super) async fn follow<F: Future<Output = Reply>>(
    names: Vec<Name>,
    kind: RecordType,
    resolve: impl Fn(Name, RecordType) -> F,
) -> Option<SearchResult> {
    let other_kind = if kind == RecordType::A { RecordType::AAAA } else { RecordType::A };
    let n_names = names.len();
    for (place, name) in names.into_iter().enumerate() {
        let reply = resolve(name.clone(), kind).await;
        let own = holding(&reply, kind);
        match own {
            Holding::Address => return Some(SearchResult::Alias(name, reply)),
            Holding::Unknown => return None,
            Holding::Missing if place + 1 == n_names => return None,
            _ => {}
        }
        // Also after NXDOMAIN, which some servers say for a type that they lack.
        match (own, holding(&resolve(name.clone(), other_kind).await, other_kind)) {
            (Holding::Missing | Holding::Empty, Holding::Missing | Holding::Empty) => {}
            (Holding::Empty, Holding::Address) => return Some(SearchResult::NoRecords),
            (Holding::BareAlias, Holding::Address) => return Some(SearchResult::Alias(name, reply)),
            _ => return None,
        }
    }
    None
}

#[cfg(test)]
mod resolver_tests;

#[cfg(test)]
mod tests {
    use super::*;

    fn after(name: &str) -> String {
        let conf =
            "nameserver 10.96.0.10\nsearch a.svc.cluster.local svc.cluster.local Example.org.\noptions ndots:3\n";
        DnsSearchPath::of(conf).after(name).join(" ")
    }

    #[test]
    fn a_name_with_the_first_suffix_is_followed_by_those_with_the_others() {
        assert_eq!(after("web.b.a.svc.cluster.local"), "web.b.svc.cluster.local web.b.example.org web.b");
    }

    #[test]
    fn a_name_with_enough_dots_was_asked_for_as_such_before() {
        assert_eq!(after("a.b.c.d.a.svc.cluster.local"), "a.b.c.d.svc.cluster.local a.b.c.d.example.org");
    }

    #[test]
    fn other_names_are_followed_by_nothing() {
        for name in [
            "web.a.svc.cluster.local",
            "web.svc.cluster.local",
            "example.com",
            "a.svc.cluster.local",
            "",
            "xa.svc.cluster.local",
        ] {
            assert_eq!(after(name), "", "{name}");
        }
        assert!(DnsSearchPath::of("nameserver 192.0.2.1\n").after("web.example.org").is_empty());
    }
}
