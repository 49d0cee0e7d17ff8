//! All names in the cluster's domain, changed service by service.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    net::IpAddr,
};

use copepod_primitives::CollectMap;
use hickory_proto::rr::{
    Name, RData, RecordType,
    rdata::{A, AAAA, PTR, SRV, TXT},
};
use serde::{Deserialize, Serialize};

use super::fqdn;
use crate::{NetworkLayout, Service};

/// The version of the specification, which the record `dns-version` contains.
const SCHEMA: &str = "1.1.0";

/// All hosts have the same priority and weight (RFC 2782).
const PRIORITY: u16 = 0;
const WEIGHT: u16 = 100;

#[derive(Debug, PartialEq)]
pub struct ClusterZone {
    /// The cluster's domain.
    domain: String,
    /// Names and their records, each with the number of times that services have it.
    records: BTreeMap<(String, ZoneRecord), i32>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum ZoneRecord {
    /// The name exists without a record of its own: it has others below it, or is a service without hosts.
    Empty,
    Address(IpAddr),
    Service(u16, String),
    Alias(String),
    /// For a host of several services, a hostname that was set explicitly comes first.
    Pointer {
        is_generated: bool,
        target: String,
    },
    /// A service that has a name in a Compose network. The oldest comes first.
    Member {
        created: i64,
        target: String,
        is_explicit: bool,
        #[serde(default)]
        project: String,
        #[serde(default)]
        is_isolated: bool,
    },
}

type Records = Vec<(String, ZoneRecord)>;

/// The result of a look-up.
#[derive(Debug, PartialEq)]
pub enum ZoneLookup {
    /// The name is in another domain.
    Elsewhere,
    /// The name is in our domain and does not exist.
    Missing,
    /// The name is an alias (CNAME).
    Alias(Name),
    /// The name exists, but may have no records of the requested type.
    Records(Vec<RData>),
}

/// The records that come and go, each with the number of times.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ZoneChange(Vec<((String, ZoneRecord), i32)>);

impl ZoneChange {
    /// Adds the replacement of a service's records. `old` must be what it was last.
    pub fn replace(&mut self, old: Option<&Service>, new: Option<&Service>, domain: &str) {
        let [old, new] =
            [old, new].map(|it| it.map(|it| (records(it, domain), aliases(it, domain))).unwrap_or_default());
        if old == new {
            return;
        }
        let mut counts: BTreeMap<(String, ZoneRecord), i32> = BTreeMap::new();
        for ((records, aliases), step) in [(old, -1), (new, 1)] {
            for record in with_parents(records, domain).into_iter().chain(aliases) {
                *counts.entry(record).or_default() += step;
            }
        }
        self.0.extend(counts.into_iter().filter(|(_, count)| *count != 0));
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

fn with_parents(mut records: Records, domain: &str) -> Records {
    let names = records.iter().flat_map(|(name, _)| name.match_indices('.').map(|(at, _)| &name[at + 1..]));
    let mut parents: Vec<&str> = names.filter(|parent| parent.ends_with(domain)).collect();
    parents.sort_unstable();
    parents.dedup();
    let parents: Records = parents.into_iter().map(|parent| (parent.to_owned(), ZoneRecord::Empty)).collect();
    records.extend(parents);
    records
}

impl ClusterZone {
    pub fn new(layout: &NetworkLayout) -> ClusterZone {
        let server = vec![(format!("ns.dns.{}", layout.domain), ZoneRecord::Address(layout.dns.into()))];
        let records = with_parents(server, &layout.domain).into_iter().map(|record| (record, 1)).collect_map();
        ClusterZone { domain: layout.domain.clone(), records }
    }

    #[cfg(test)]
    pub fn of(services: &[Service], layout: &NetworkLayout) -> ClusterZone {
        let mut change = ZoneChange::default();
        services.iter().for_each(|service| change.replace(None, Some(service), &layout.domain));
        let mut zone = ClusterZone::new(layout);
        zone.apply(change);
        zone
    }

    pub fn apply(&mut self, change: ZoneChange) {
        for (record, step) in change.0 {
            match self.records.entry(record) {
                Entry::Occupied(count) if count.get() + step <= 0 => drop(count.remove()),
                entry => *entry.or_default() += step,
            }
        }
    }

    /// Returns the full name of the service that has this single label in one of a pod's Compose networks. `home` is the
    /// domain of the pod's namespace.
    ///
    /// One side must have named the network explicitly. Otherwise a project's staging copy would find production.
    /// A copy of the pod's own project is no member once either is isolated.
    pub fn find_member(&self, label: &str, networks: &[String], own_project: &str, home: &str) -> Option<&str> {
        let is_isolated_here = self.records.contains_key(&(isolated_key(own_project, home), ZoneRecord::Empty));

        let mut members = Vec::new();
        for network in networks {
            let is_named_here = self.records.contains_key(&(explicit_key(network, home), ZoneRecord::Empty));
            let key = member_key(label, network);
            let from = self.records.range((key.clone(), ZoneRecord::Empty)..).map(|(record, _)| record);

            members.extend(from.take_while(|(own, _)| *own == key).find_map(|(_, record)| match record {
                ZoneRecord::Member { project, is_isolated, .. }
                    if project == own_project && (*is_isolated || is_isolated_here) =>
                {
                    None
                }
                ZoneRecord::Member { created, target, is_explicit, .. } if *is_explicit || is_named_here => {
                    Some((*created, target.as_str()))
                }
                _ => None,
            }));
        }
        members.into_iter().min().map(|(_, target)| target)
    }

    /// `name` is in lower case, without a trailing dot.
    pub fn find(&self, name: &str, kind: RecordType) -> ZoneLookup {
        let from = self.records.range((name.to_owned(), ZoneRecord::Empty)..).map(|(record, _)| record);
        let found = from.take_while(|(own, _)| own == name).map(|(_, record)| record);
        let first = found.clone().find(|record| **record != ZoneRecord::Empty);
        if let Some(ZoneRecord::Pointer { target, .. }) = first {
            let pointer = fqdn(target).filter(|_| kind == RecordType::PTR).map(|name| RData::PTR(PTR(name)));
            return ZoneLookup::Records(pointer.into_iter().collect());
        }
        let Some(rest) = name.strip_suffix(self.domain.as_str()).filter(|rest| rest.is_empty() || rest.ends_with('.'))
        else {
            return ZoneLookup::Elsewhere;
        };
        if rest == "dns-version." {
            let version = (kind == RecordType::TXT).then(|| RData::TXT(TXT::new(vec![SCHEMA.to_owned()])));
            return ZoneLookup::Records(version.into_iter().collect());
        }
        if let Some(pod) = rest.strip_suffix("pod.").filter(|pod| pod.is_empty() || pod.ends_with('.')) {
            return of_pod(pod, kind);
        }
        if let Some(ZoneRecord::Alias(target)) = first {
            return fqdn(target).map_or(ZoneLookup::Records(Vec::new()), ZoneLookup::Alias);
        }
        if found.clone().next().is_none() && !rest.is_empty() {
            return ZoneLookup::Missing;
        }
        if kind == RecordType::SOA && rest.is_empty() {
            return ZoneLookup::Records(super::soa_record(&self.domain).map(|zone| zone.data).into_iter().collect());
        }
        let data = found.filter_map(|record| match (kind, record) {
            (_, ZoneRecord::Address(address)) => address_record(*address, kind),
            (RecordType::SRV, ZoneRecord::Service(port, host)) => {
                Some(RData::SRV(SRV::new(PRIORITY, WEIGHT, *port, fqdn(host)?)))
            }
            _ => None,
        });
        ZoneLookup::Records(data.collect())
    }
}

fn records(service: &Service, domain: &str) -> Records {
    let name = format!("{}.{}.svc.{domain}", service.name, service.namespace).to_lowercase();
    if let Some(elsewhere) = &service.external_name {
        return vec![(name, ZoneRecord::Alias(elsewhere.trim_end_matches('.').to_lowercase()))];
    }
    let ports = service.ports.iter().filter(|port| !port.name.is_empty());
    let ports = ports.map(|port| (format!("_{}._{}.{name}", port.name, port.protocol.word()).to_lowercase(), port));
    if service.address.is_some() {
        let pointer = ZoneRecord::Pointer { is_generated: false, target: name.clone() };
        let ports = ports.map(|(record, port)| (record, ZoneRecord::Service(port.port, name.clone())));
        let both_ways = |address| [(name.clone(), ZoneRecord::Address(address)), (reversed(address), pointer.clone())];
        return ports.chain(service.addresses().flat_map(both_ways)).collect();
    }
    // The name of a headless service has the addresses of its hosts, and each host has a name below it.
    let mut records = vec![(name.clone(), ZoneRecord::Empty)];
    let mut hosts: BTreeMap<IpAddr, String> = BTreeMap::new();
    for host in &service.hosts {
        let named = host.hostname.clone().unwrap_or_else(|| host.address.to_string().replace(['.', ':'], "-"));
        let named = format!("{named}.{name}").to_lowercase();
        records.extend([name.clone(), named.clone()].map(|name| (name, ZoneRecord::Address(host.address))));
        let pointer = ZoneRecord::Pointer { is_generated: host.hostname.is_none(), target: named.clone() };
        records.push((reversed(host.address), pointer));
        hosts.insert(host.address, named);
    }
    for (record, port) in ports {
        for endpoint in port.endpoints.iter().filter(|endpoint| endpoint.is_ready) {
            let host = hosts.get(&endpoint.address);
            records.extend(host.map(|host| (record.clone(), ZoneRecord::Service(endpoint.port, host.clone()))));
        }
    }
    records
}

/// The further names of a service. Their parents do not exist: some resolvers would end their search for `example.org`
/// in this namespace, only because `mail.example.org` is an alias here.
fn aliases(service: &Service, domain: &str) -> Records {
    let hosts = || service.hosts.iter().map(|host| host.address).chain(service.addresses());
    let of_alias = |alias: &String| {
        let name = format!("{alias}.{}.svc.{domain}", service.namespace).to_lowercase();
        hosts().map(ZoneRecord::Address).chain([ZoneRecord::Empty]).map(move |record| (name.clone(), record))
    };
    service.aliases.iter().flat_map(of_alias).chain(memberships(service, domain)).collect()
}

/// Returns the names of a service in its Compose networks. Only single labels count, so no member can answer for a
/// public name.
fn memberships(service: &Service, domain: &str) -> Records {
    let mut records = Records::new();
    for network in &service.networks {
        let home = format!("{}.svc.{domain}", service.namespace).to_lowercase();
        if network.is_explicit {
            records.push((explicit_key(&network.name, &home), ZoneRecord::Empty));
        }
        if network.is_isolated {
            records.push((isolated_key(&network.project, &home), ZoneRecord::Empty));
        }

        let member = ZoneRecord::Member {
            created: network.created,
            target: format!("{}.{home}", service.name),
            is_explicit: network.is_explicit,
            project: network.project.clone(),
            is_isolated: network.is_isolated,
        };
        for name in service.aliases.iter().chain([&service.name]).map(|name| name.to_lowercase()) {
            if !name.contains('.') && name != "localhost" {
                records.push((member_key(&name, &network.name), member.clone()));
            }
        }
    }
    records
}

/// Returns the key of a name in a network. No query matches it, because `lookup_key` escapes the `@`.
fn member_key(label: &str, network: &str) -> String {
    format!("{label}@{network}@member")
}

/// Returns the key which records that a namespace names a network explicitly.
fn explicit_key(network: &str, home: &str) -> String {
    format!("{home}@{network}@explicit")
}

/// Returns the key which records that a project of a namespace is isolated.
fn isolated_key(project: &str, home: &str) -> String {
    format!("{home}@{project}@isolated")
}

/// Names that contain their address: `10-244-0-2.default.pod.cluster.local`. It is not checked whether such a pod
/// exists.
fn of_pod(name: &str, kind: RecordType) -> ZoneLookup {
    let Some((host, namespace)) = name.trim_end_matches('.').split_once('.') else {
        return ZoneLookup::Records(Vec::new());
    };
    match host.replace('-', ".").parse().or_else(|_| host.replace('-', ":").parse()) {
        Ok(address) if !namespace.contains('.') => {
            ZoneLookup::Records(address_record(address, kind).into_iter().collect())
        }
        _ => ZoneLookup::Missing,
    }
}

fn address_record(address: IpAddr, kind: RecordType) -> Option<RData> {
    match (kind, address) {
        (RecordType::A, IpAddr::V4(address)) => Some(RData::A(A(address))),
        (RecordType::AAAA, IpAddr::V6(address)) => Some(RData::AAAA(AAAA(address))),
        _ => None,
    }
}

fn reversed(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => format!("{}.in-addr.arpa", std::net::Ipv4Addr::from(address.to_bits().swap_bytes())),
        IpAddr::V6(address) => {
            let digits = format!("{:032x}", address.to_bits());
            digits.chars().rev().flat_map(|digit| [digit, '.']).chain("ip6.arpa".chars()).collect()
        }
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::{ServiceEndpoint, ServiceHost, ServicePort};

    fn named(name: &str) -> Service {
        Service { namespace: "d".into(), name: name.into(), ..Service::default() }
    }

    fn port(endpoints: Vec<ServiceEndpoint>) -> ServicePort {
        ServicePort { name: "http".into(), port: 80, endpoints, ..ServicePort::default() }
    }

    fn pod(last: u8) -> IpAddr {
        IpAddr::from([10, 244, 0, last])
    }

    pub fn names() -> ClusterZone {
        let ready =
            ServiceEndpoint { address: pod(3), port: 8080, is_local: true, is_ready: true, is_terminating: false };
        let unready = ServiceEndpoint { is_ready: false, ..ready.clone() };
        let web = Service { address: Some(IpAddr::from([10, 96, 0, 7])), ports: vec![port(vec![])], ..named("web") };
        let db = Service {
            ports: vec![port(vec![ready, unready])],
            hosts: vec![ServiceHost { address: pod(3), hostname: Some("db-0".into()) }],
            ..named("db")
        };
        let hosts = vec![ServiceHost { address: pod(4), hostname: None }];
        let bare = Service { hosts, aliases: vec!["shop_db".into(), "mail.example.org".into()], ..named("bare") };
        let out = Service { external_name: Some("Example.org".into()), ..named("out") };
        let inside = Service { external_name: Some("web.d.svc.cluster.local".into()), ..named("inside") };
        ClusterZone::of(&[web, db, bare, named("idle"), out, inside], &NetworkLayout::default())
    }

    fn ask(name: &str, kind: RecordType) -> String {
        match names().find(name, kind) {
            ZoneLookup::Records(records) => records.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "),
            ZoneLookup::Alias(name) => format!("→ {name}"),
            other => format!("{other:?}"),
        }
    }

    #[test]
    fn services_have_names() {
        assert_eq!(ask("web.d.svc.cluster.local", RecordType::A), "10.96.0.7");
        assert_eq!(ask("web.d.svc.cluster.local", RecordType::AAAA), "");
        assert_eq!(ask("_http._tcp.web.d.svc.cluster.local", RecordType::SRV), "0 100 80 web.d.svc.cluster.local.");
        assert_eq!(ask("7.0.96.10.in-addr.arpa", RecordType::PTR), "web.d.svc.cluster.local.");
        assert_eq!(ask("out.d.svc.cluster.local", RecordType::A), "→ example.org.");
    }

    #[test]
    fn headless_services_stand_for_their_hosts_with_or_without_ports() {
        assert_eq!(ask("db.d.svc.cluster.local", RecordType::A), "10.244.0.3");
        assert_eq!(ask("db-0.db.d.svc.cluster.local", RecordType::A), "10.244.0.3");
        assert_eq!(
            ask("_http._tcp.db.d.svc.cluster.local", RecordType::SRV),
            "0 100 8080 db-0.db.d.svc.cluster.local."
        );
        assert_eq!(ask("3.0.244.10.in-addr.arpa", RecordType::PTR), "db-0.db.d.svc.cluster.local.");
        assert_eq!(ask("bare.d.svc.cluster.local", RecordType::A), "10.244.0.4");
        assert_eq!(ask("10-244-0-4.bare.d.svc.cluster.local", RecordType::A), "10.244.0.4");
        assert_eq!(ask("idle.d.svc.cluster.local", RecordType::A), "", "it exists, and nobody serves it");
    }

    #[test]
    fn an_alias_hides_no_other_name() {
        let asked = ["shop_db", "mail.example.org", "example.org"];
        let found = asked.map(|name| ask(&format!("{name}.d.svc.cluster.local"), RecordType::A));
        assert_eq!(found, ["10.244.0.4", "10.244.0.4", "Missing"]);
    }

    #[test]
    fn pods_have_names_that_say_their_addresses() {
        let pod = "10-244-0-2.default.pod.cluster.local";
        assert_eq!([ask(pod, RecordType::A), ask(pod, RecordType::AAAA)], ["10.244.0.2", ""]);
        for name in ["x.default.pod.cluster.local", "10-244-0.d.pod.cluster.local", "10-244-0-2.a.b.pod.cluster.local"]
        {
            assert_eq!(ask(name, RecordType::A), "Missing", "{name}");
        }
        assert_eq!(
            [ask("default.pod.cluster.local", RecordType::A), ask("pod.cluster.local", RecordType::A)],
            ["", ""]
        );
    }

    #[test]
    fn a_cluster_may_have_another_domain() {
        let web = Service { address: Some(IpAddr::from([10, 43, 0, 7])), ..named("web") };
        let layout = NetworkLayout { domain: "corp.test".into(), ..NetworkLayout::default() };
        let names = ClusterZone::of(&[web], &layout);
        let found = |name: &str| format!("{:?}", names.find(name, RecordType::A));
        assert!(found("web.d.svc.corp.test").contains("10.43.0.7"));
        assert_eq!([found("web.d.svc.cluster.local"), found("web.d.corp.test")], ["Elsewhere", "Missing"]);
    }

    #[test]
    fn what_is_not_there_is_said_and_what_is_not_ours_is_passed_on() {
        assert_eq!(ask("none.d.svc.cluster.local", RecordType::A), "Missing");
        assert_eq!(ask("d.svc.cluster.local", RecordType::A), "");
        for name in ["example.org", "xcluster.local", "8.8.8.8.in-addr.arpa"] {
            assert_eq!(ask(name, RecordType::A), "Elsewhere");
        }
    }

    #[test]
    fn the_zone_speaks_of_itself() {
        assert_eq!(ask("dns-version.cluster.local", RecordType::TXT), "1.1.0");
        assert_eq!(ask("ns.dns.cluster.local", RecordType::A), "10.96.0.10");
        assert!(ask("cluster.local", RecordType::SOA).starts_with("ns.dns.cluster.local."));
    }

    #[test]
    fn ipv6_addresses_have_names_too() {
        let [address, second_address] = ["fd00::7", "10.96.0.7"].map(|text| text.parse().ok());
        let zone = ClusterZone::of(&[Service { address, second_address, ..named("web") }], &NetworkLayout::default());
        let pointer = format!("7.{}d.f.ip6.arpa", "0.".repeat(29));
        for (name, kind, expected) in [
            ("web.d.svc.cluster.local", RecordType::AAAA, "fd00::7"),
            ("web.d.svc.cluster.local", RecordType::A, "10.96.0.7"),
            (&pointer, RecordType::PTR, "web.d.svc.cluster.local."),
            ("fd00--af4-2.d.pod.cluster.local", RecordType::AAAA, "fd00::af4:2"),
        ] {
            let ZoneLookup::Records(records) = zone.find(name, kind) else { panic!("{name} has no records") };
            assert_eq!(records.iter().map(ToString::to_string).collect::<Vec<_>>(), [expected]);
        }
    }
}
