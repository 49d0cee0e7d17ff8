//! What changes build is what would be made from scratch, in memory and in a model of the kernel.

use std::{net::SocketAddr, time::Duration};

use copepod_primitives::cidr;
use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::*;
use crate::NetworkLayout;
use crate::dns::{ClusterZone, ZoneChange};
use crate::{
    AllowedTraffic, ExternalIp, PolicyPeers, PolicyPorts, Protocol, ServiceEndpoint, ServiceHost, ServicePort,
    netfilter::composed_ruleset::RulesetChange,
};
use copepod_primitives::cidr::IpFamily;

fn change(path: &mut DataPath, changes: &DataPathChanges, zone: &mut ClusterZone) {
    let mut names = ZoneChange::default();
    for (key, new) in &changes.services {
        names.replace(path.services.get(key).map(|old| &**old), new.as_deref(), crate::CLUSTER_DOMAIN);
    }
    zone.apply(names);
    path.change(changes);
}

fn pod(last: u8) -> IpAddr {
    IpAddr::from([10, 244, 0, last])
}

fn ready(last: u8) -> ServiceEndpoint {
    ServiceEndpoint { address: pod(last), port: 80, is_local: false, is_ready: true, is_terminating: false }
}

fn peer_set(dice: &mut StdRng) -> PeerSetName {
    PeerSetName(dice.random_range(0..3).to_string().into())
}

/// Addresses and ports are few, so that services ask for the same elements.
fn service(name: &str, dice: &mut StdRng) -> Service {
    let endpoint = |dice: &mut StdRng| ServiceEndpoint {
        address: pod(dice.random_range(1..6)),
        port: 8080,
        is_local: dice.random(),
        is_ready: dice.random_bool(0.7),
        is_terminating: dice.random(),
    };
    let endpoints: Vec<ServiceEndpoint> = (0..dice.random_range(0..4)).map(|_| endpoint(dice)).collect();
    let host = |own: &ServiceEndpoint| ServiceHost { address: own.address, hostname: own.is_local.then(|| "h".into()) };
    let sources = cidr::parse_range("192.0.2.0/24").filter(|_| dice.random()).into_iter().collect();
    Service {
        namespace: "d".into(),
        name: name.into(),
        address: dice.random_bool(0.7).then(|| IpAddr::from([10, 96, 1, dice.random_range(1..5)])),
        hosts: endpoints.iter().map(host).collect(),
        ports: vec![ServicePort {
            name: "web".into(),
            protocol: if dice.random() { Protocol::Tcp } else { Protocol::Udp },
            port: 80,
            node_port: dice.random_bool(0.3).then_some(30080),
            endpoints,
        }],
        aliases: Vec::new(),
        networks: Vec::new(),
        external_name: dice.random_bool(0.1).then(|| "example.org".into()),
        external_traffic_local: dice.random(),
        affinity: dice.random_bool(0.2).then_some(Duration::from_secs(60)),
        outer: dice
            .random_bool(0.4)
            .then(|| ExternalIp { address: [203, 0, 113, 1].into(), sources })
            .into_iter()
            .collect(),
        ..Service::default()
    }
}

fn policy(name: &str, peers: Vec<PolicyPeers>, n_ports: u16) -> Arc<PolicyRules> {
    let ports = (0..n_ports).map(|half| PolicyPorts { protocol: Protocol::Tcp, first: 2 * half, last: 2 * half });
    Arc::new(PolicyRules::new(name.into(), true, vec![AllowedTraffic { peers, ports: Some(ports.collect()) }]))
}

fn changes(dice: &mut StdRng) -> DataPathChanges {
    let mut changes = DataPathChanges::default();
    for _ in 0..dice.random_range(1..4) {
        let name = format!("s{}", dice.random_range(0..6));
        let service = dice.random_bool(0.7).then(|| Arc::new(service(&name, dice)));
        changes.services.insert(name.into(), service);
        let allowance = policy("d/p", vec![PolicyPeers::Pods(peer_set(dice))], dice.random_range(1..4));
        let isolation = PodIsolation {
            ingress: Some([allowance].into()),
            egress: dice.random::<bool>().then(BTreeSet::new),
            boundary: None,
        };
        changes.isolated.insert(pod(dice.random_range(1..4)), Some(isolation).filter(|_| dice.random()));
        changes.peers.entry(peer_set(dice)).or_default().insert(pod(dice.random_range(1..6)), dice.random());
    }
    changes
}

/// Applies a change, and fails where the kernel would: on removing what is not there, and on adding what is.
fn commit(kernel: &mut DynamicRuleset, RulesetChange { held, wanted }: RulesetChange) {
    for (map, elements) in held.elements {
        elements
            .into_iter()
            .for_each(|(key, value)| assert_eq!(kernel.elements.get_mut(map).unwrap().remove(&key), Some(value)));
    }
    for (map, elements) in wanted.elements {
        elements
            .into_iter()
            .for_each(|(key, value)| assert_eq!(kernel.elements.entry(map).or_default().insert(key, value), None));
    }
    kernel.elements.retain(|_, elements| !elements.is_empty());
    held.chains.keys().for_each(|name| assert!(kernel.chains.remove(name).is_some()));
    wanted.chains.into_iter().for_each(|(name, rules)| assert!(kernel.chains.insert(name, rules).is_none()));
    held.intervals.keys().for_each(|name| assert!(kernel.intervals.remove(name).is_some()));
    wanted.intervals.into_iter().for_each(|(name, set)| assert!(kernel.intervals.insert(name, set).is_none()));
    for (name, added) in &wanted.sets {
        assert_eq!(kernel.sets.contains_key(name), held.sets.contains_key(name));
        let members = kernel.sets.entry(name.clone()).or_default();
        held.sets.get(name).into_iter().flatten().for_each(|address| assert!(members.remove(address)));
        added.iter().for_each(|address| assert!(members.insert(*address)));
    }
    held.sets
        .keys()
        .filter(|name| !wanted.sets.contains_key(*name))
        .for_each(|name| assert!(kernel.sets.remove(name).is_some()));
}

fn empty() -> (DataPath, ClusterZone) {
    (DataPath::new(NetworkLayout::default().of(IpFamily::V4)), ClusterZone::new(&NetworkLayout::default()))
}

#[test]
fn any_history_of_changes_leads_to_the_state_that_is_made_from_scratch() {
    for seed in 0..40 {
        let mut dice = StdRng::seed_from_u64(seed);
        let ((mut path, mut zone), mut kernel) = (empty(), DynamicRuleset::default());
        let mut all = DataPathChanges::default();
        for step in 0..40 {
            let changes = changes(&mut dice);
            all.services.extend(changes.services.clone());
            all.isolated.extend(changes.isolated.clone());
            changes.peers.iter().for_each(|(set, members)| all.peers.entry(set.clone()).or_default().extend(members));
            change(&mut path, &changes, &mut zone);
            // Some changes reach the kernel together.
            if dice.random_bool(0.7) {
                commit(&mut kernel, path.rules.take_changes());
                let (mut fresh, mut fresh_zone) = empty();
                change(&mut fresh, &all, &mut fresh_zone);
                fresh.untried = path.untried.clone();
                assert!(path == fresh && zone == fresh_zone, "seed {seed}, step {step}");
                assert_eq!(kernel, fresh.rules.whole(), "seed {seed}, step {step}");
            }
        }
    }
}

#[test]
fn a_rejected_policy_allows_nothing_and_its_pods_stay_isolated() {
    let [good, bad] = [("d/good", 1), ("d/bad", 2)].map(|(name, n)| policy(name, vec![PolicyPeers::Everybody], n));
    let isolated = |first: &[Arc<PolicyRules>]| {
        let pods = [(1, first), (2, std::slice::from_ref(&good))].map(|(last, policies)| {
            (
                pod(last),
                Some(PodIsolation { ingress: Some(policies.iter().cloned().collect()), ..PodIsolation::default() }),
            )
        });
        DataPathChanges { isolated: pods.into(), ..Default::default() }
    };
    let ((mut path, mut zone), (mut closed, _)) = (empty(), empty());
    change(&mut path, &isolated(std::slice::from_ref(&bad)), &mut zone);
    change(&mut closed, &isolated(&[]), &mut zone);
    assert!(path.leave_out_rejected(|_| Err(io::Error::other("no nftables"))).is_err() && path.rejected.is_empty());
    let no_sets = |rules: &ComposedRuleset| match rules.whole().intervals.is_empty() {
        true => Ok(()),
        false => Err(io::Error::other("no sets")),
    };
    path.leave_out_rejected(no_sets).unwrap();
    assert_eq!(path.rejected, [(DataPathPart::Policy(bad), "no sets".to_owned())].into());
    assert_eq!(path.rules, closed.rules);
    change(&mut path, &isolated(&[]), &mut zone);
    assert!(path.rejected.is_empty() && path.rules == closed.rules);
}

#[test]
fn one_more_endpoint_touches_the_elements_of_its_service_only() {
    let with = |number: u8, n_endpoints: u8| {
        let ports =
            vec![ServicePort { port: 80, endpoints: (0..n_endpoints).map(ready).collect(), ..ServicePort::default() }];
        let service = Service { address: Some(IpAddr::from([10, 96, 1, number])), ports, ..Service::default() };
        (number.to_string().into(), Some(Arc::new(service)))
    };
    let (mut path, mut zone) = empty();
    let all = DataPathChanges { services: (0..200).map(|number| with(number, 2)).collect(), ..Default::default() };
    change(&mut path, &all, &mut zone);
    assert_eq!(path.rules.take_changes().elements().count(), 600);
    change(&mut path, &DataPathChanges { services: [with(7, 3)].into(), ..Default::default() }, &mut zone);
    let changed = path.rules.take_changes();
    assert_eq!(changed.elements().map(|(map, ..)| map).collect::<Vec<_>>(), ["endpoints"]);
}

#[test]
fn of_two_services_at_one_external_address_one_gets_all_connections() {
    let front = IpAddr::from([203, 0, 113, 1]);
    let with = |name: &str, pods: &[u8]| {
        let ports = vec![ServicePort {
            port: 80,
            endpoints: pods.iter().copied().map(ready).collect(),
            ..ServicePort::default()
        }];
        let outer = vec![ExternalIp { address: front, sources: Vec::new() }];
        (name.into(), Some(Arc::new(Service { ports, outer, ..Service::default() })))
    };
    let (mut path, mut zone) = empty();
    let mut reached = |services| {
        change(&mut path, &DataPathChanges { services, ..Default::default() }, &mut zone);
        let leads = |last| path.rules.leads(SocketAddr::new(front, 80), Protocol::Tcp, SocketAddr::new(pod(last), 80));
        (1..=4).filter(|last| leads(*last) == Some(true)).collect::<Vec<_>>()
    };
    assert_eq!(reached([with("a", &[1, 2, 3]), with("b", &[4])].into()), [4]);
    assert_eq!(reached([("b".into(), None)].into()), [1, 2, 3]);
}
