//! What a node leaves out, whatever is stored.

use copepod_api::{
    cidr,
    port_claims::{ClaimScope, PORTS_HELD, PortClaim},
};
use copepod_network::Withheld;
use copepod_proto::nodes::SlicePort;
use copepod_routes::{BackendTarget, PortListeners, RouteEntry, VirtualHost};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use serde_json::{Value, json};

use super::*;

const NODE: &str = "192.0.2.1";
const SERVER: &str = "192.0.2.9";
const POOL: &str = "192.0.2.240";

/// A node whose agent listens at port 11250, and a server at port 7443.
fn cluster() -> (DataPathCompiler, ClusterNetworkState) {
    let mut cluster = ClusterNetworkState::default();
    cluster.peers.own = Some((cidr::parse_ipv4("10.244.0.0/24").unwrap(), NODE.parse().unwrap()));
    let servers = EndpointSliceData {
        ports: vec![SlicePort { port: 7443, ..Default::default() }],
        endpoints: [(SERVER.parse().unwrap(), Default::default())].into(),
        ..Default::default()
    };
    cluster.slices.insert("default/kubernetes".into(), servers.into());
    (DataPathCompiler::new("here".into(), NetworkLayout::default(), Some(11250)), cluster)
}

fn put_service(cluster: &mut ClusterNetworkState, key: &str, mut service: Value) {
    let (namespace, name) = key.split_once('/').unwrap();
    service["metadata"] = json!({"namespace": namespace, "name": name});
    cluster.services.insert(key.into(), serde_json::from_value::<v1::Service>(service).unwrap().into());
}

fn ports(numbers: impl IntoIterator<Item = u16>) -> Value {
    numbers.into_iter().map(|port| json!({"port": port})).collect()
}

fn balanced(address: &str, scope: ClaimScope, held: u16, wanted: &[u16]) -> Value {
    let claim = PortClaim { scope, ports: [("TCP", held)].into(), since: Default::default() };
    json!({
        "spec": {"type": "LoadBalancer", "ports": ports(wanted.iter().copied())},
        "status": {"loadBalancer": {"ingress": [{"ip": address}]}, "conditions": [claim.condition(PORTS_HELD)]},
    })
}

fn withheld(compiler: &DataPathCompiler, key: &str, address: &str, how: Withheld) -> Vec<u16> {
    let all = compiler.services[key].withheld.iter();
    all.filter(|((own, ..), own_how)| own.to_string() == address && **own_how == how).map(|(key, _)| key.2).collect()
}

fn warnings(compiler: &DataPathCompiler) -> Vec<String> {
    compiler.warnings(&[]).iter().map(|it| format!("{} {}: {}", it.object.name, it.reason, it.message)).collect()
}

#[test]
fn external_ips_get_no_port_of_machines_ingresses_or_other_services() {
    let (mut compiler, mut cluster) = cluster();
    let (wanted, other) = ([22, 80, 7001, 7443, 9000, 11250, 30080], "198.51.100.7");
    let spec = json!({"externalIPs": [NODE, SERVER, POOL, other], "ports": ports(wanted)});
    put_service(&mut cluster, "z/greedy", json!({"spec": spec}));
    compiler.update(&cluster);
    assert_eq!(withheld(&compiler, "z/greedy", SERVER, Withheld::Always), [22, 7443, 11250]);
    let warning = "greedy PortConflict: 192.0.2.1:22/TCP is not forwarded to this Service: it is reserved for the nodes \
                   and servers themselves; use another address or port";
    assert_eq!(warnings(&compiler), [warning]);

    put_service(&mut cluster, "b/door", balanced(NODE, ClaimScope::Nodes, 7001, &[7001]));
    put_service(&mut cluster, "b/pooled", balanced(POOL, ClaimScope::Pool, 22, &[22]));
    put_service(&mut cluster, "b/node", json!({"spec": {"ports": [{"port": 1, "nodePort": 30080}]}}));
    let routes = cluster.routes.get_or_insert_default();
    routes.insert("port :80".into(), RouteEntry::Port(PortListeners::default().into()).into());
    routes.insert("host ingress a.test".into(), RouteEntry::Host(VirtualHost::default().into()).into());
    assert!(compiler.update(&cluster).services.contains_key("z/greedy"));
    let taken = [22, 80, 7001, 7443, 11250, 30080];
    assert_eq!(withheld(&compiler, "z/greedy", NODE, Withheld::Always), taken);
    assert_eq!(withheld(&compiler, "z/greedy", other, Withheld::IfLocal), taken);
    assert_eq!(withheld(&compiler, "z/greedy", POOL, Withheld::Always), wanted);
    assert!(compiler.services["b/pooled"].withheld.is_empty() && compiler.services["b/door"].withheld.is_empty());

    let taken_from = |namespace| wanted.map(|port| compiler.host_port_owner(namespace, "TCP", port).map(|_| port));
    assert_eq!(taken_from("z").into_iter().flatten().collect::<Vec<_>>(), [80, 7001, 30080]);
    assert_eq!(taken_from("b").into_iter().flatten().collect::<Vec<_>>(), [80]);
}

#[test]
fn a_port_with_a_scope_follows_the_private_addresses_of_the_machine() {
    let vpn: IpAddr = "100.64.0.1".parse().unwrap();
    let answers_in_vpn = |listed: &str, scopes: &str| {
        let (mut compiler, mut cluster) = cluster();
        let mut service = balanced(listed, ClaimScope::Nodes, 5432, &[5432]);
        service["metadata"] = json!({
            "namespace": "d", "name": "db", "labels": {copepod_api::compose::PROJECT_LABEL: "shop"},
            "annotations": {copepod_api::compose::port_scopes::PORT_SCOPES_ANNOTATION: scopes},
        });
        cluster.services.insert("d/db".into(), serde_json::from_value::<v1::Service>(service).unwrap().into());
        let mut changes = compiler.update(&cluster);

        [BTreeSet::from([vpn]), BTreeSet::new()].map(|addresses| {
            compiler.set_private_addresses(&addresses, &mut changes);
            changes.services["d/db"].as_ref().unwrap().outer.iter().any(|outer| outer.address == vpn)
        })
    };

    assert_eq!(answers_in_vpn(NODE, "private: 5432/TCP"), [true, false]);
    assert_eq!(answers_in_vpn(SERVER, "private: 5432/TCP"), [true, false]);
    assert_eq!(answers_in_vpn(NODE, "public: 5432/TCP"), [true, false]);
    assert_eq!(answers_in_vpn(SERVER, "public: 5432/TCP"), [false, false]);
    assert_eq!(answers_in_vpn(NODE, ""), [false, false]);
}

#[test]
fn a_load_balancer_gets_only_the_ports_that_it_holds_and_none_of_machines() {
    let (mut compiler, mut cluster) = cluster();
    put_service(&mut cluster, "a/edited", balanced(NODE, ClaimScope::Nodes, 7000, &[7000, 7001]));
    let mut unrecorded = balanced(NODE, ClaimScope::Nodes, 1, &[22, 8000]);
    unrecorded["status"]["conditions"] = json!([]);
    unrecorded["spec"]["ports"][1]["nodePort"] = json!(11250);
    put_service(&mut cluster, "a/unrecorded", unrecorded);
    compiler.update(&cluster);
    assert_eq!(withheld(&compiler, "a/edited", NODE, Withheld::Always), [7001]);
    assert_eq!(withheld(&compiler, "a/unrecorded", NODE, Withheld::Always), [22]);
    assert_eq!(compiler.services["a/unrecorded"].ports[1].node_port, None);
}

#[test]
fn an_external_backend_is_kept_from_machines_and_load_balancers_but_not_from_gateways() {
    let (mut compiler, mut cluster) = cluster();
    let inside = |compiler: &DataPathCompiler| {
        let all = compiler.gateway().unwrap().inside.iter();
        all.map(|(port, addresses)| format!("{port} {addresses:?}")).collect::<Vec<_>>()
    };
    let target = BackendTarget { external: Some(Default::default()), ..BackendTarget::default() };
    cluster.routes.get_or_insert_default().insert("backend auth".into(), RouteEntry::Backend(target.into()).into());
    compiler.update(&cluster);
    assert_eq!(inside(&compiler), ["0 {192.0.2.1, 192.0.2.9}"]);
    put_service(&mut cluster, "b/pooled", balanced(POOL, ClaimScope::Pool, 443, &[443]));
    put_service(
        &mut cluster,
        "z/greedy",
        json!({"spec": {"externalIPs": [NODE, "198.51.100.7"], "ports": ports([80])}}),
    );
    compiler.update(&cluster);
    assert_eq!(inside(&compiler)[1..], ["80 {198.51.100.7}", "443 {192.0.2.240}"]);
    let labels = [("copepod.io/ingress-addresses".to_owned(), "true".to_owned())];
    let mut pooled = (*cluster.services["b/pooled"]).clone();
    pooled.metadata.labels = Some(labels.into());
    cluster.services.insert("b/pooled".into(), pooled.into());
    compiler.update(&cluster);
    assert_eq!(inside(&compiler)[1..], ["80 {198.51.100.7}"]);
    cluster.routes = Some(Default::default());
    compiler.update(&cluster);
    assert!(inside(&compiler).is_empty());
}

#[test]
fn services_beyond_a_limit_are_left_out_until_they_fit() {
    let (mut compiler, mut cluster) = cluster();
    for (key, n_ports) in [("a/huge", 900), ("a/x", 240), ("a/y", 230), ("a/z", 220), ("b/x", 240)] {
        let addresses: Vec<String> = (1..100).map(|last| format!("198.51.100.{last}")).collect();
        put_service(&mut cluster, key, json!({"spec": {"externalIPs": addresses, "ports": ports(1..=n_ports)}}));
    }
    let served = |compiler: &DataPathCompiler| compiler.services.keys().cloned().collect::<Vec<_>>().join(" ");
    compiler.update(&cluster);
    assert_eq!(served(&compiler), "a/y a/z b/x");
    let warning = "huge LimitExceeded: the Service gets no traffic: it needs 360000 forwarding entries (addresses x ports \
                   x endpoints), and the limit for one object is 100000";
    assert_eq!(warnings(&compiler)[0], warning);
    cluster.services.remove("a/z");
    compiler.update(&cluster);
    assert_eq!(served(&compiler), "a/x a/y b/x");
}

#[test]
fn pods_share_a_policy_and_one_beyond_a_limit_closes_them() {
    let (mut compiler, mut cluster) = cluster();
    for (key, n_rules) in [("a/huge", 3000), ("b/usual", 3)] {
        let policy = json!({"metadata": {"name": &key[2..]}, "spec": {"ingress": vec![json!({}); n_rules]}});
        cluster.policies.insert(key.into(), serde_json::from_value::<NetworkPolicy>(policy).unwrap().into());
    }
    compiler.update(&cluster);
    assert!(warnings(&compiler).is_empty(), "no pod of this node is selected");
    let [closed, one, other] = [("a", 1), ("b", 2), ("b", 3)].map(|(namespace, number): (&str, u32)| {
        let pod = PolicyPod {
            namespace: namespace.into(),
            addresses: vec![u32::to_be_bytes(number).into()],
            ..PolicyPod::default()
        };
        let isolation =
            compiler.set_attached(&pod.addresses.clone(), Some(pod)).isolated.pop_first().unwrap().1.unwrap();
        isolation.ingress.unwrap().pop_first().unwrap()
    });
    assert!(closed.allowed.is_empty() && one.allowed.len() == 3 && Arc::ptr_eq(&one, &other));
    assert!(warnings(&compiler)[0].starts_with("huge LimitExceeded: the NetworkPolicy isolates its pods"));
}

/// Returns the ports of the Service `a/web` that answer at 127.0.0.1.
fn on_loopback(compiler: &DataPathCompiler) -> Vec<u16> {
    let service = &compiler.services["a/web"];
    if !service.outer.iter().any(|outer| outer.address.is_loopback()) {
        return Vec::new();
    }

    let closed = withheld(compiler, "a/web", "127.0.0.1", Withheld::Always);
    service.ports.iter().map(|port| port.port).filter(|port| !closed.contains(port)).collect()
}

fn put_namespace(cluster: &mut ClusterNetworkState, level: &str) {
    let namespace = json!({"metadata": {"name": "a", "labels": {"pod-security.kubernetes.io/enforce": level}}});
    cluster.namespaces.insert("a".into(), serde_json::from_value::<v1::Namespace>(namespace).unwrap().into());
}

#[test]
fn the_loopback_serves_only_held_and_free_ports_of_trusted_projects() {
    let (mut compiler, mut cluster) = cluster();
    let mut service = balanced(NODE, ClaimScope::Nodes, 8080, &[8080, 9000]);
    put_namespace(&mut cluster, "privileged");
    put_service(&mut cluster, "a/web", service.clone());
    compiler.update(&cluster);
    assert!(on_loopback(&compiler).is_empty(), "it is not from a Compose file");

    service["metadata"] = json!({"namespace": "a", "name": "web", "labels": {"compose.copepod.io/project": "shop"}});
    cluster.services.insert("a/web".into(), serde_json::from_value::<v1::Service>(service).unwrap().into());
    compiler.update(&cluster);
    assert_eq!(on_loopback(&compiler), [8080]);

    compiler.set_taken_on_loopback([("TCP", 8080)].into(), &mut DataPathChanges::default());
    assert!(on_loopback(&compiler).is_empty());
    assert!(warnings(&compiler)[0].starts_with("web LoopbackPortInUse: "));
    compiler.set_taken_on_loopback(PortSet::new(), &mut DataPathChanges::default());
    assert_eq!(on_loopback(&compiler), [8080]);

    put_namespace(&mut cluster, "baseline");
    compiler.update(&cluster);
    assert!(on_loopback(&compiler).is_empty());

    for (kept, expected) in [("8080/TCP", &[8080][..]), ("8080/UDP, 9000/TCP", &[])] {
        let mut namespace = v1::Namespace::clone(&cluster.namespaces["a"]);
        namespace.metadata.annotations = Some([("copepod.io/loopback-ports".to_owned(), kept.to_owned())].into());
        cluster.namespaces.insert("a".into(), namespace.into());
        compiler.update(&cluster);
        assert_eq!(on_loopback(&compiler), expected, "{kept}");
    }
}
