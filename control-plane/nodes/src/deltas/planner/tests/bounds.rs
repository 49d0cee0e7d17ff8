//! Tests that nodes get no more than they need, and all that they need.

use copepod_api::resource::{INGRESSES, SECRETS};

use super::*;

fn held(world: &World, node: &str, key: &str) -> Value {
    world.nodes[node].objects.get(key).map_or(Value::Null, |text| serde_json::from_str(text).unwrap())
}

fn labelled(labels: Value) -> Value {
    json!({"metadata": {"labels": labels}, "spec": {"nodeName": "n2", "containers": []},
        "status": {"podIPs": [{"ip": "10.244.2.2"}]}})
}

fn many_labels() -> Value {
    Value::Object((0..4_000).map(|number| (format!("{}/k{number}", "a".repeat(240)), json!("v"))).collect())
}

fn policy(spec: Value) -> Value {
    json!({"metadata": {}, "spec": spec})
}

#[test]
fn a_pod_with_many_labels_is_listed_with_those_that_policies_select_on() {
    let mut world = World::with(&["n1"]);
    let mut labels = many_labels();
    (labels["app"], labels["tier"]) = (json!("web"), json!("front"));
    world.put(PODS, "large", labelled(labels));
    world.put(NETWORK_POLICIES, "one", policy(json!({"podSelector": {"matchLabels": {"app": "db"}}})));
    world.flush();
    let listed = |world: &World| held(world, "n1", "neighbours/n2")["items"][0]["metadata"]["labels"].clone();
    assert_eq!(listed(&world), json!({"app": "web"}));

    let peer = json!({"podSelector": {"matchExpressions": [{"key": "tier", "operator": "DoesNotExist"}]}});
    world.put(NETWORK_POLICIES, "two", policy(json!({"podSelector": {}, "egress": [{"to": [peer]}]})));
    world.flush();
    assert_eq!(listed(&world), json!({"app": "web", "tier": "front"}));
    world.check("n1");
}

#[test]
fn a_list_that_is_still_too_long_loses_its_largest_pods() {
    let mut world = World::with(&["n1"]);
    ["a", "b", "c", "d", "e"].iter().for_each(|name| world.put(PODS, name, labelled(many_labels())));
    world.put(PODS, "small", labelled(json!({"app": "web"})));
    world.put(NETWORK_POLICIES, "all", policy(json!({"podSelector": {"matchLabels": many_labels()}})));
    world.flush();
    let list = held(&world, "n1", "neighbours/n2");
    let names = |field: &str| {
        json!(list[field].as_array().unwrap().iter().map(|pod| &pod["metadata"]["name"]).collect::<Vec<_>>())
    };
    assert_eq!((names("items"), names("leftOut")), (json!(["small", "a", "b"]), json!(["e", "d", "c"])));
    assert_eq!(list["leftOut"][0]["status"]["podIPs"][0]["ip"], "10.244.2.2");
}

#[test]
fn a_node_that_was_away_forgets_the_last_pod_of_another() {
    let mut world = World::with(&["n1"]);
    world.put(PODS, "far", labelled(json!({})));
    world.put(NETWORK_POLICIES, "deny", policy(json!({"podSelector": {}})));
    world.flush();
    world.board.leave(&"n1".into());
    world.delete(PODS, "far");
    world.flush();
    world.returns("n1");
    assert_eq!(held(&world, "n1", "neighbours/n2"), Value::Null);
}

#[test]
fn a_node_that_comes_between_two_policies_knows_the_pods_of_others() {
    let mut world = World::with(&["n1"]);
    world.put(PODS, "far", labelled(json!({})));
    world.put(NETWORK_POLICIES, "first", policy(json!({"podSelector": {}})));
    world.delete(NETWORK_POLICIES, "first");
    world.flush();
    world.comes("n3");
    world.put(NETWORK_POLICIES, "second", policy(json!({"podSelector": {}})));
    world.flush();
    world.check("n3");
}

#[test]
fn a_secret_is_sent_whole_only_while_a_pod_needs_it() {
    let mut world = World::with(&["n1", "n2"]);
    let (certificate, all) =
        (json!({"tls.crt": "YQ==", "tls.key": "Yg=="}), json!({"tls.crt": "YQ==", "tls.key": "Yg==", "other": "Yw=="}));
    world.put(
        SECRETS,
        "tls",
        json!({"metadata": {"annotations": {"a": "b"}}, "type": "kubernetes.io/tls", "data": all}),
    );
    world.put(INGRESS_CLASSES, "own", json!({"metadata": {}, "spec": {"controller": "copepod.io/gateway"}}));
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let paths = json!([{"path": "/", "pathType": "Prefix", "backend": backend}]);
    let spec = json!({"ingressClassName": "own", "tls": [{"hosts": ["a.test"], "secretName": "tls"}], "rules": [{"host": "a.test", "http": {"paths": paths}}]});
    world.put(INGRESSES, "shop", json!({"metadata": {"namespace": "d"}, "spec": spec}));
    world.flush();
    let data = |world: &World| ["n1", "n2"].map(|node| held(world, node, "secrets/tls")["data"].clone());
    assert_eq!(data(&world), [certificate.clone(), certificate.clone()]);
    assert_eq!(held(&world, "n1", "secrets/tls")["metadata"]["annotations"], Value::Null);

    let containers = json!([{"name": "c", "envFrom": [{"secretRef": {"name": "tls"}}]}]);
    world.put(PODS, "p", json!({"metadata": {}, "spec": {"nodeName": "n1", "containers": containers}}));
    world.flush();
    assert_eq!(data(&world), [all, certificate.clone()]);
    world.check("n1");
    world.delete(PODS, "p");
    world.flush();
    assert_eq!(data(&world), [certificate.clone(), certificate]);
    world.check("n1");
}

#[test]
fn without_policies_nodes_get_only_the_pods_that_an_isolated_project_may_admit() {
    let mut world = World::with(&["n1"]);
    world.put(PODS, "plain", labelled(json!({"app": "web"})));
    world.flush();
    assert_eq!(held(&world, "n1", "neighbours/n2"), Value::Null);

    world.put(PODS, "closed", labelled(json!({copepod_api::compose::isolation::ISOLATED: "true"})));
    world.flush();
    assert_eq!(held(&world, "n1", "neighbours/n2")["items"].as_array().map(Vec::len), Some(2));
    world.check("n1");

    let scope = NeighbourScope::of(&world.view);
    for (labels, is_listed) in [(json!({}), false), (json!({"network.compose.copepod.io/edge": "true"}), true)] {
        let pod = EncodedObject::encode(&labelled(labels));
        let pod = copepod_api::Object::store(Key::new(PODS, "other", "p"), &pod, Revision(1)).unwrap();
        assert_eq!(scope.contains(&pod), is_listed);
    }
}
