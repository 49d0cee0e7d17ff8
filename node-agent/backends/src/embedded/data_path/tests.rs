//! Seeded histories of a cluster: the sum of the changes is what would be made from scratch.

use std::net::Ipv4Addr;

use copepod_api::address_pools::ANNOUNCED_BY;
use copepod_interfaces::{SharedObjects, SliceEndpoint};
use copepod_routes::{BackendTarget, RouteEntry, VirtualHost};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use serde_json::{Value, json};

use super::*;

struct History {
    dice: StdRng,
    cluster: ClusterNetworkState,
}

impl History {
    fn one(&mut self, words: &[&'static str]) -> &'static str {
        words[self.dice.random_range(0..words.len())]
    }

    fn address(&mut self) -> Ipv4Addr {
        Ipv4Addr::new(10, 244, 0, self.dice.random_range(1..8))
    }

    fn pod(&mut self, address: Ipv4Addr) -> PolicyPod {
        PolicyPod {
            namespace: self.one(&["a", "b"]).into(),
            name: self.one(&["p", "q"]).into(),
            labels: [("app".into(), self.one(&["web", "db"]).into())].into(),
            addresses: vec![address.into()],
            ports: vec![("http".into(), "TCP".into(), self.dice.random_range(80..83))],
        }
    }

    fn selector(&mut self, key: &str, words: &[&'static str]) -> Value {
        if self.dice.random() { json!({}) } else { json!({"matchLabels": {key: self.one(words)}}) }
    }

    fn policy(&mut self) -> Value {
        let mut peer = json!({"podSelector": self.selector("app", &["web", "db"])});
        if self.dice.random() {
            peer["namespaceSelector"] = self.selector("team", &["red", "blue"]);
        }
        let ports = if self.dice.random() { json!([{"port": "http"}]) } else { json!([{"port": 80}]) };
        let (direction, peers) = if self.dice.random() { ("ingress", "from") } else { ("egress", "to") };
        json!({"spec": {"podSelector": self.selector("app", &["web", "db"]), direction: [{peers: [peer], "ports": ports}]}})
    }

    fn service(&mut self, namespace: &str, name: &str) -> Value {
        json!({
            "metadata": {"namespace": namespace, "name": name, "annotations": {ANNOUNCED_BY: self.one(&["here", "there"])}},
            "spec": {
                "type": "LoadBalancer", "clusterIP": self.one(&["10.96.0.5", "None"]), "ports": [{"port": 80}],
                "externalTrafficPolicy": self.one(&["Local", "Cluster"]), "healthCheckNodePort": 30100,
                "externalIPs": [self.one(&["192.0.2.1", "192.0.2.3", "::1"])],
            },
            "status": {"loadBalancer": {"ingress": [{"ip": self.one(&["192.0.2.1", "192.0.2.2"])}]}},
        })
    }

    fn slice(&mut self, namespace: &str) -> EndpointSliceData {
        let [is_ready, is_terminating, is_local] = self.dice.random();
        let for_zones = [self.one(&["east", "west"]).to_owned()].into();
        let endpoint = SliceEndpoint { is_ready, is_terminating, is_local, for_zones, ..SliceEndpoint::default() };
        EndpointSliceData {
            namespace: namespace.into(),
            service: self.one(&["x", "y"]).into(),
            ports: vec![copepod_proto::nodes::SlicePort { protocol: "TCP".into(), port: 8080, ..Default::default() }],
            endpoints: [(self.address().into(), endpoint)].into(),
            ..EndpointSliceData::default()
        }
    }

    /// Creates, changes or deletes one object.
    fn step(&mut self) {
        fn put<T>(map: &mut SharedObjects<T>, key: String, object: T, is_there: bool) {
            match is_there {
                true => drop(map.insert(key, object.into())),
                false => drop(map.remove(&key)),
            }
        }
        fn parsed<T: serde::de::DeserializeOwned>(object: Value) -> T {
            serde_json::from_value(object).unwrap()
        }
        let (namespace, name, is_there) = (self.one(&["a", "b"]), self.one(&["x", "y"]), self.dice.random_bool(0.8));
        let (key, mut cluster) = (format!("{namespace}/{name}"), self.cluster.clone());
        match self.dice.random_range(0..9) {
            0 => put(&mut cluster.services, key, parsed(self.service(namespace, name)), is_there),
            1 => put(&mut cluster.slices, key, self.slice(namespace), is_there),
            2 => put(&mut cluster.policies, key, parsed(self.policy()), is_there),
            3 => {
                let object = json!({"metadata": {"labels": {"team": self.one(&["red", "blue"])}}});
                put(&mut cluster.namespaces, namespace.into(), parsed(object), is_there);
            }
            4 => {
                let target =
                    BackendTarget { namespace: namespace.into(), service: name.into(), port: 80, ..Default::default() };
                let routes = cluster.routes.get_or_insert_default();
                put(routes, format!("backend {key}:80"), RouteEntry::Backend(target.into()), is_there);
                put(routes, format!("host {name}"), RouteEntry::Host(VirtualHost::default().into()), is_there);
            }
            5 => cluster.zone = is_there.then(|| self.one(&["east", "west"]).into()),
            _ => {
                let node = self.one(&["here", "there", "yonder"]);
                let old = cluster.pods_by_node.get(node).into_iter().flat_map(|pods| pods.iter().cloned());
                let mut pods: BTreeSet<_> = old.filter(|_| self.dice.random_bool(0.7)).collect();
                let address = self.address();
                pods.insert(Arc::new(self.pod(address)));
                put(&mut cluster.pods_by_node, node.into(), pods, is_there);
            }
        }
        self.cluster = cluster;
    }
}

/// Adds changes to a state that has only what is there.
fn add(state: &mut DataPathChanges, changes: DataPathChanges) {
    state.services.extend(changes.services);
    state.services.retain(|_, service| service.is_some());
    state.isolated.extend(changes.isolated);
    state.isolated.retain(|_, isolation| isolation.is_some());
    changes.peers.into_iter().for_each(|(set, members)| state.peers.entry(set).or_default().extend(members));
    state.peers.values_mut().for_each(|members| members.retain(|_, is_member| *is_member));
    state.peers.retain(|_, members| !members.is_empty());
}

#[test]
fn the_changes_of_any_history_add_up_to_the_state_that_is_made_from_scratch() {
    let mut n_with_everything = 0;
    for seed in 0..60 {
        let mut history = History { dice: StdRng::seed_from_u64(seed), cluster: ClusterNetworkState::default() };
        let mut compiler = DataPathCompiler::new("here".into(), NetworkLayout::default(), None);
        let mut sum = DataPathChanges::default();
        for step in 0..80 {
            (0..history.dice.random_range(1..4)).for_each(|_| history.step());
            add(&mut sum, compiler.update(&history.cluster));
            if history.dice.random_bool(0.2) {
                let address = history.address();
                let pod = Some(history.pod(address)).filter(|_| history.dice.random());
                add(&mut sum, compiler.set_attached(&[address.into()], pod));
            }
            let (fresh, whole) = compiler.rebuilt();
            assert_eq!(sum, whole, "seed {seed}, step {step}");
            assert!(compiler.agrees_with(&fresh), "seed {seed}, step {step}");
            let mut backends = fresh.gateway().into_iter().flat_map(|state| state.backends.values());
            n_with_everything += usize::from(!sum.peers.is_empty() && backends.any(|it| !it.endpoints.is_empty()));
        }
    }
    assert!(n_with_everything > 500, "{n_with_everything}");
}

#[test]
fn among_thousands_a_change_concerns_what_it_names() {
    let mut history = History { dice: StdRng::seed_from_u64(1), cluster: ClusterNetworkState::default() };
    let pods = |number: u32, app: &str| {
        let labels = [("app".to_owned(), app.to_owned())].into();
        let pod = PolicyPod {
            namespace: "a".into(),
            labels,
            addresses: vec![u32::to_be_bytes(number).into()],
            ..PolicyPod::default()
        };
        BTreeSet::from([Arc::new(pod)]).into()
    };
    let service = |history: &mut History, name: &str| {
        let mut service: v1::Service = serde_json::from_value(history.service("a", name)).unwrap();
        service.spec.as_mut().unwrap().external_ips = None;
        history.cluster.services.insert(format!("a/{name}"), service.into());
    };
    for number in 0..2000 {
        service(&mut history, &number.to_string());
        history.cluster.pods_by_node.insert(number.to_string(), pods(number, "web"));
    }
    let spec = json!({"podSelector": {}, "ingress": [{"from": [{"podSelector": {"matchLabels": {"app": "web"}}}]}]});
    let policy: k8s_openapi::api::networking::v1::NetworkPolicy =
        serde_json::from_value(json!({"spec": spec})).unwrap();
    history.cluster.policies.insert("a/p".into(), policy.into());
    let mut compiler = DataPathCompiler::new("0".into(), NetworkLayout::default(), None);
    let sizes = |changes: DataPathChanges| {
        [changes.services.len(), changes.isolated.len(), changes.peers.values().map(BTreeMap::len).sum()]
    };
    assert_eq!(sizes(compiler.update(&history.cluster)), [2000, 1, 2000]);
    assert_eq!(sizes(compiler.update(&history.cluster)), [0, 0, 0]);
    service(&mut history, "new");
    history.cluster.services.remove("a/1234");
    history.cluster.pods_by_node.insert("777".into(), pods(777, "db"));
    assert_eq!(sizes(compiler.update(&history.cluster)), [2, 0, 1]);
    let attached =
        PolicyPod { namespace: "a".into(), addresses: vec![5000_u32.to_be_bytes().into()], ..PolicyPod::default() };
    assert_eq!(sizes(compiler.set_attached(&[Ipv4Addr::from(5000).into()], Some(attached))), [0, 1, 0]);
}
