//! Services at addresses of nodes, and at addresses from pools.

use copepod_api::{address_pools::ANNOUNCED_BY, node::cloud_provider::PROVIDED_NODE_IP, resource};
use copepod_gateways::withdrawal::WITHDRAWAL_ANNOTATION;
use insta::assert_snapshot;
use serde_json::{Value, json};

use super::CONTROLLER;
use crate::{fixture::ControllerFixture, services::address_pools};

/// Nodes n1 and so on at 192.0.2.1 and so on, and services of type LoadBalancer with these ports.
pub fn world(n_nodes: u8, services: &[(&str, i32)]) -> ControllerFixture {
    let mut world = ControllerFixture::read("configmap c");
    for number in 1..=n_nodes {
        world.add(&format!("node n{number}"));
        world.edit(&format!("nodes n{number}"), |node| {
            node["status"]["addresses"] = json!([
                {"type": "Hostname", "address": "n"},
                {"type": "InternalIP", "address": format!("192.0.2.{number}")},
            ]);
            node["status"]["daemonEndpoints"] = json!({"kubeletEndpoint": {"Port": 10250}});
        });
    }
    for (name, port) in services {
        world.wait(1);
        let spec = json!({"type": "LoadBalancer", "ports": [{"port": port, "protocol": "TCP"}]});
        world.create("", "services", "Service", "default", name, json!({"spec": spec}));
    }
    world
}

fn look(world: &mut ControllerFixture, service: &str) -> String {
    let plan = world.plan(&CONTROLLER, &format!("services default/{service}"));
    world.apply(&plan);
    let status = world.value(&world.key(&format!("services default/{service}")))["status"].clone();
    let addresses = status["loadBalancer"]["ingress"].as_array().cloned().unwrap_or_default();
    let addresses: Vec<&str> = addresses.iter().filter_map(|ingress| ingress["ip"].as_str()).collect();
    let written = (!plan.requests.is_empty()).then(|| format!("[{}]", addresses.join(" ")));
    written.into_iter().chain(plan.reasons).collect::<Vec<_>>().join(" ")
}

#[test]
fn no_service_is_at_the_address_of_a_clouds_node() {
    let mut world = world(2, &[("web", 80)]);
    look(&mut world, "web");
    let mut hand_over = |node: &str| {
        let provide = |node: &mut Value| node["metadata"]["annotations"] = json!({PROVIDED_NODE_IP: "192.0.2.9"});
        assert!(!world.woken(&CONTROLLER, node, provide).is_empty());
        look(&mut world, "web")
    };
    assert_eq!(hand_over("nodes n1"), "[192.0.2.2]");
    assert!(hand_over("nodes n2").starts_with("[] the nodes have cloudProvider: external"));
}

#[test]
fn a_balanced_service_is_at_the_addresses_of_nodes() {
    let mut world = world(2, &[("web", 80)]);
    assert_snapshot!(look(&mut world, "web"), @"[192.0.2.1 192.0.2.2]");
    assert_eq!(look(&mut world, "web"), "", "it is listed");
    let woken = world.woken(&CONTROLLER, "nodes n1", |node| {
        node["status"]["conditions"][0]["status"] = json!("Unknown");
    });
    assert_eq!(woken.len(), 1);
    assert_snapshot!(look(&mut world, "web"), @"[192.0.2.2]");
    world.edit("services default/web", |service| service["spec"]["type"] = json!("ClusterIP"));
    assert_snapshot!(look(&mut world, "web"), @"[]");
}

#[test]
fn a_withdrawn_address_is_listed_only_if_it_is_the_last() {
    let mut world = world(2, &[("web", 80)]);
    look(&mut world, "web");
    let mut change = |node: &str, field: &str, key: &str, value: Value| {
        assert!(!world.woken(&CONTROLLER, node, |node| node[field][key] = value).is_empty());
        look(&mut world, "web")
    };

    let withdrawn = json!({WITHDRAWAL_ANNOTATION: ""});
    let ready = |status| json!([{"type": "Ready", "status": status}]);
    assert_eq!(change("nodes n1", "metadata", "annotations", withdrawn), "[192.0.2.2]");
    assert_eq!(change("nodes n2", "status", "conditions", ready("Unknown")), "[192.0.2.1]");
    assert_eq!(change("nodes n2", "status", "conditions", ready("True")), "[192.0.2.2]");
    assert_eq!(change("nodes n1", "metadata", "annotations", json!({})), "[192.0.2.1 192.0.2.2]");
}

#[test]
fn the_older_service_keeps_a_port_and_machines_keep_theirs() {
    let mut world = world(1, &[("web", 80), ("late", 80), ("ssh", 22), ("kubelet", 10250)]);
    let said: Vec<String> = ["web", "late", "ssh", "kubelet"].map(|name| look(&mut world, name)).to_vec();
    assert_snapshot!(said.join("\n"), @r"
        [192.0.2.1]
        [] port 80/TCP of the nodes is in use by Service default/web; use another port, an Ingress or an AddressPool
        [] port 22/TCP is reserved for the nodes and servers themselves; use another port, an Ingress or an AddressPool
        [] port 10250/TCP is reserved for the nodes and servers themselves; use another port, an Ingress or an AddressPool
    ");
    assert!(world.view.objects(&resource::EVENTS, None).any(|event| event.value()["reason"] == "PortConflict"));
    world.delete("services default/web");
    assert_snapshot!(look(&mut world, "late"), @"[192.0.2.1]");
}

#[test]
fn what_another_program_balances_is_left_to_it() {
    let mut world = world(1, &[("web", 80), ("class", 81)]);
    world.edit("services default/class", |service| service["spec"]["loadBalancerClass"] = json!("example.org/lb"));
    assert_eq!(look(&mut world, "class"), "");
    let address = "198.51.100.7";
    world.edit("services default/web", |service| {
        service["status"] = json!({"loadBalancer": {"ingress": [{"ip": address}]}});
        service["metadata"]["managedFields"] = json!([{
            "manager": "controller", "operation": "Update", "subresource": "status",
            "fieldsV1": {"f:status": {"f:loadBalancer": {"f:ingress": {}}}},
        }]);
    });
    assert_eq!(look(&mut world, "web"), "");
    assert!(world.value(&world.key("services default/web"))["status"].to_string().contains(address));
}

#[test]
fn where_traffic_stays_local_only_nodes_with_pods_are_listed() {
    let mut world = world(2, &[("web", 80)]);
    world.edit("services default/web", |service| {
        service["spec"]["externalTrafficPolicy"] = json!("Local");
        service["spec"]["selector"] = json!({"app": "web"});
    });
    assert_eq!(look(&mut world, "web"), "[] no ready node can be listed with its address");
    world.add("pod a - app=web ready on=n2 ip=10.0.0.1");
    let plan = world.plan(&crate::services::endpointslice::CONTROLLER, "services default/web");
    world.apply(&plan);
    assert_snapshot!(look(&mut world, "web"), @"[192.0.2.2]");
}

pub fn add_pool(world: &mut ControllerFixture, name: &str, spec: Value) {
    world.create("copepod.io", "addresspools", "AddressPool", "", name, json!({ "spec": spec }));
}

pub fn add_service(world: &mut ControllerFixture, name: &str, port: i32, annotations: Value) {
    let spec = json!({"type": "LoadBalancer", "ports": [{"port": port, "protocol": "TCP"}], "selector": {"app": name}});
    let service = json!({"metadata": {"annotations": annotations}, "spec": spec});
    world.create("", "services", "Service", "default", name, service);
}

/// Lets the controllers of pools and balanced services do all that they want to, and lists what services have.
pub fn settled(world: &mut ControllerFixture) -> String {
    for _ in 0..20 {
        let before = world.view.revision();
        for controller in [&address_pools::CONTROLLER, &CONTROLLER] {
            for key in (controller.all)(&world.view) {
                let plan = (controller.reconcile)(&world.view, &key, world.now);
                world.apply(&plan);
            }
        }
        if world.view.revision() == before {
            return listing(world);
        }
    }
    panic!("the controllers do not come to rest");
}

fn listing(world: &ControllerFixture) -> String {
    let services = world.view.objects(&resource::SERVICES, None).map(|service| {
        let value = service.value();
        let ingress = value["status"]["loadBalancer"]["ingress"].as_array().cloned().unwrap_or_default();
        let addresses: Vec<&str> = ingress.iter().filter_map(|ingress| ingress["ip"].as_str()).collect();
        let node = value["metadata"]["annotations"][ANNOUNCED_BY].as_str();
        format!("{} {} {}", service.key.name(), addresses.join(","), node.unwrap_or("-"))
    });
    services.collect::<Vec<_>>().join("\n")
}

pub fn why(world: &ControllerFixture, service: &str) -> String {
    world.plan(&CONTROLLER, &format!("services default/{service}")).reasons.join("\n")
}

#[test]
fn each_service_has_an_address_of_its_own_and_nodes_share_them() {
    let mut world = world(3, &[]);
    add_pool(&mut world, "home", json!({"addresses": ["192.0.2.240/28"]}));
    for (name, port) in [("a", 80), ("b", 80), ("c", 22)] {
        add_service(&mut world, name, port, json!({}));
    }
    assert_snapshot!(settled(&mut world), @r"
        a 192.0.2.240 n2
        b 192.0.2.241 n1
        c 192.0.2.242 n3
    ");
    assert_snapshot!(why(&world, "a"), @"node n2 announces 192.0.2.240");
    let status = world.value(&world.key("addresspools.copepod.io home"))["status"].clone();
    assert_eq!((&status["used"], &status["free"]), (&json!(3), &json!(12)));
}

#[test]
fn older_services_stay_at_nodes_unless_they_have_no_place_there() {
    let mut world = world(1, &[("old", 80), ("late", 80)]);
    settled(&mut world);
    world.wait(1);
    add_pool(&mut world, "home", json!({"addresses": ["192.0.2.240/28"]}));
    add_service(&mut world, "new", 80, json!({}));
    add_service(&mut world, "nodes", 81, json!({"copepod.io/address-pool": "nodes"}));
    assert_snapshot!(settled(&mut world), @r"
        late 192.0.2.240 n1
        new 192.0.2.241 n1
        nodes 192.0.2.1 -
        old 192.0.2.1 -
    ");
    world.edit("services default/old", |service| {
        service["metadata"]["annotations"] = json!({"copepod.io/address-pool": "home"});
    });
    world.edit("services default/new", |service| {
        service["metadata"]["annotations"]["copepod.io/address-pool"] = json!("nodes");
    });
    assert_snapshot!(settled(&mut world), @r"
        late 192.0.2.240 n1
        new 192.0.2.1 -
        nodes 192.0.2.1 -
        old 192.0.2.241 n1
    ");
}

#[test]
fn an_address_that_is_asked_for_is_given_or_refused_with_the_reason() {
    let mut world = world(1, &[]);
    add_pool(&mut world, "home", json!({"addresses": ["192.0.2.240/28"]}));
    add_pool(&mut world, "spare", json!({"addresses": ["198.51.100.7"], "autoAssign": false}));
    let asked = |addresses: &str| json!({"metallb.universe.tf/loadBalancerIPs": addresses});
    for (name, annotations) in [
        ("a", asked("192.0.2.245")),
        ("b", asked("192.0.2.245")),
        ("c", asked("192.0.2.250, 192.0.2.251")),
        ("d", asked("203.0.113.1")),
        ("e", asked("2001:db8::1")),
        ("f", json!({"copepod.io/address-pool": "spare"})),
        ("g", json!({"copepod.io/address-pool": "spare"})),
        ("h", json!({"copepod.io/address-pool": "none"})),
        ("i", json!({})),
    ] {
        add_service(&mut world, name, 80, annotations);
    }
    world.edit("services default/i", |service| service["spec"]["loadBalancerIP"] = json!("192.0.2.241"));
    assert_snapshot!(settled(&mut world), @r"
        a 192.0.2.245 n1
        b  -
        c 192.0.2.250,192.0.2.251 n1
        d  -
        e  -
        f 198.51.100.7 n1
        g  -
        h  -
        i 192.0.2.241 n1
    ");
    let reasons = ["b", "d", "e", "g", "h"].map(|name| why(&world, name));
    assert_snapshot!(reasons.join("\n"), @r#"
        requested address 192.0.2.245 belongs to Service default/a; to share it, give both the same value of the annotation copepod.io/shared-address
        requested address 203.0.113.1 is not in any AddressPool
        requested address 2001:db8::1 needs IPv6 in spec.ipFamilies
        AddressPool spare has no free IPv4 address; add addresses, or delete unused Services
        there is no AddressPool none
    "#);
    assert!(world.view.objects(&resource::EVENTS, None).any(|event| event.value()["reason"] == "NoAddress"));
}

#[test]
fn services_share_an_address_if_both_say_so_and_their_ports_differ() {
    let mut world = world(2, &[]);
    add_pool(&mut world, "home", json!({"addresses": ["192.0.2.240/28"]}));
    let shared = json!({"copepod.io/shared-address": "dns"});
    for (name, port, annotations) in
        [("a", 53, shared.clone()), ("b", 54, shared.clone()), ("c", 53, shared), ("d", 55, json!({}))]
    {
        add_service(&mut world, name, port, annotations);
    }
    assert_snapshot!(settled(&mut world), @r"
        a 192.0.2.240 n2
        b 192.0.2.240 n2
        c 192.0.2.241 n1
        d 192.0.2.242 n1
    ");
}

#[test]
fn an_address_moves_when_its_node_goes_and_not_when_another_comes() {
    let mut world = world(3, &[]);
    add_pool(&mut world, "home", json!({"addresses": ["192.0.2.240/28"]}));
    add_service(&mut world, "a", 80, json!({}));
    let node = |world: &mut ControllerFixture| settled(world).rsplit(' ').next().unwrap_or_default().to_owned();
    let health = |node: &mut Value, status: &str| node["status"]["conditions"][0]["status"] = json!(status);
    let first = node(&mut world);
    let woken = world.woken(&CONTROLLER, &format!("nodes {first}"), |node| health(node, "Unknown"));
    assert!(woken.iter().any(super::pooled::is_for_all));
    let second = node(&mut world);
    assert_ne!(first, second);
    world.edit(&format!("nodes {first}"), |node| health(node, "True"));
    assert_eq!(node(&mut world), second, "it stays");
    let drained = json!([{"key": "node.kubernetes.io/unschedulable", "effect": "NoSchedule"}]);
    let woken = world.woken(&CONTROLLER, &format!("nodes {second}"), |node| node["spec"]["taints"] = drained.clone());
    assert!(woken.iter().any(super::pooled::is_for_all));
    let third = node(&mut world);
    assert_ne!(second, third);
    // With nobody else left, a node that is drained serves, and one that is excluded does not.
    let excluded = json!({"node.kubernetes.io/exclude-from-external-load-balancers": ""});
    for name in ["n1", "n2", "n3"].iter().filter(|name| **name != second) {
        world.edit(&format!("nodes {name}"), |node| node["metadata"]["labels"] = excluded.clone());
    }
    assert_eq!(node(&mut world), second);
    world.edit(&format!("nodes {second}"), |node| health(node, "Unknown"));
    assert_eq!(node(&mut world), second, "it may still be there");
    assert_snapshot!(why(&world, "a"), @"node n3, which announces 192.0.2.240, is not ready, and no other node is");
    world.edit(&format!("nodes {second}"), |node| node["metadata"]["labels"] = excluded.clone());
    assert_eq!(node(&mut world), "");
}

#[test]
fn where_traffic_stays_local_a_node_with_pods_announces() {
    let mut world = world(3, &[]);
    add_pool(&mut world, "home", json!({"addresses": ["192.0.2.240/28"]}));
    add_service(&mut world, "a", 80, json!({}));
    world.edit("services default/a", |service| service["spec"]["externalTrafficPolicy"] = json!("Local"));
    assert_snapshot!(settled(&mut world), @"a 192.0.2.240");
    assert_snapshot!(why(&world, "a"), @"192.0.2.240 has no endpoints: no ready node has a ready pod of the Service (externalTrafficPolicy: Local)");
    // As somebody else writes it.
    for node in ["n2", "n3"] {
        let endpoint = json!({"addresses": ["192.0.2.9"], "nodeName": node, "conditions": {"ready": true}});
        let slice = json!({
            "metadata": {"labels": {"kubernetes.io/service-name": "a"}}, "addressType": "IPv4", "endpoints": [endpoint],
        });
        let plural = "endpointslices";
        world.create("discovery.k8s.io", plural, "EndpointSlice", "default", &format!("a-{node}"), slice);
    }
    let before = settled(&mut world);
    let node = before.rsplit(' ').next().unwrap_or_default().to_owned();
    assert!(["n2", "n3"].contains(&node.as_str()), "{before}");
    world.delete(&format!("endpointslices.discovery.k8s.io default/a-{node}"));
    assert_ne!(settled(&mut world), before);
}

#[test]
fn an_address_outlives_its_pool_and_is_not_given_twice() {
    let mut world = world(1, &[]);
    add_pool(&mut world, "home", json!({"addresses": ["192.0.2.240-192.0.2.241"]}));
    add_service(&mut world, "a", 80, json!({}));
    let before = settled(&mut world);
    world.delete("addresspools.copepod.io home");
    assert_eq!(settled(&mut world), before);
    add_pool(&mut world, "other", json!({"addresses": ["192.0.2.240-192.0.2.242"]}));
    add_service(&mut world, "b", 80, json!({}));
    // Another program's service that has an address of the pool keeps it.
    add_service(&mut world, "foreign", 80, json!({}));
    world.edit("services default/foreign", |service| {
        service["status"] = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.241"}]}});
        service["metadata"]["managedFields"] = json!([{
            "manager": "controller", "operation": "Update", "subresource": "status",
            "fieldsV1": {"f:status": {"f:loadBalancer": {"f:ingress": {}}}},
        }]);
    });
    assert_snapshot!(settled(&mut world), @r"
        a 192.0.2.240 n1
        b 192.0.2.242 n1
        foreign 192.0.2.241 -
    ");
    world.edit("services default/a", |service| service["spec"]["type"] = json!("ClusterIP"));
    add_service(&mut world, "c", 80, json!({}));
    assert_snapshot!(settled(&mut world), @r"
        a  -
        b 192.0.2.242 n1
        c 192.0.2.240 n1
        foreign 192.0.2.241 -
    ");
}
