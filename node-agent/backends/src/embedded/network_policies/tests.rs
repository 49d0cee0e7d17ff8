//! What policies allow, as short texts and against a reading of the policies one by one.

use copepod_interfaces::SharedObject;
use copepod_network::{AllowedTraffic, PolicyPeers};
use k8s_openapi::{
    api::{
        core::v1::Pod,
        networking::v1::{NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort},
    },
    apimachinery::pkg::{apis::meta::v1, util::intstr::IntOrString},
};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use serde_json::{Value, json};

use super::{rules::selector, *};

fn policies(cluster: &ClusterNetworkState, attached: &[PolicyPod]) -> DataPathChanges {
    let (mut compiler, mut changes) =
        (PolicyCompiler::new("here".into(), NetworkLayout::default()), DataPathChanges::default());
    attached.iter().for_each(|pod| compiler.set_attached(pod.addresses[0], Some(pod.clone())));
    compiler.update(&ClusterNetworkState::default(), cluster, &mut changes);
    changes
}

fn put_pods(cluster: &mut ClusterNetworkState, node: &str, pods: &[Pod]) {
    let pods: BTreeSet<_> = pods.iter().map(|pod| Arc::new(PolicyPod::of(pod))).collect();
    cluster.pods_by_node.insert(node.into(), pods.into());
}

fn parsed<T: serde::de::DeserializeOwned>(object: Value) -> SharedObject<T> {
    serde_json::from_value::<T>(object).unwrap().into()
}

fn pod(namespace: &str, app: &str, last: u8, port: i32) -> Pod {
    let pod = json!({
        "metadata": {"namespace": namespace, "labels": {"app": app}},
        "spec": {"containers": [{"name": "c", "ports": [{"name": "http", "containerPort": port}]}]},
        "status": {"podIPs": [{"ip": format!("10.244.0.{last}")}]},
    });
    serde_json::from_value(pod).unwrap()
}

/// There are two namespaces with a `web` and a `db` each, and the first `web` runs on this node.
fn allowed(spec: Value) -> String {
    let mut cluster = ClusterNetworkState::default();
    let here = vec![pod("a", "web", 1, 8080)];
    let there = vec![pod("a", "db", 2, 5432), pod("b", "web", 3, 8081), pod("b", "db", 4, 5432)];
    put_pods(&mut cluster, "here", &here);
    put_pods(&mut cluster, "there", &there);
    for (name, team) in [("a", "red"), ("b", "blue")] {
        cluster.namespaces.insert(name.into(), parsed(json!({"metadata": {"name": name, "labels": {"team": team}}})));
    }
    cluster.policies.insert("a/p".into(), parsed(json!({"metadata": {"namespace": "a", "name": "p"}, "spec": spec})));
    let made = policies(&cluster, &[]);
    let text = |direction: fn(&PodIsolation) -> Option<&BTreeSet<Arc<PolicyRules>>>| {
        let allowances = made.isolated.iter().filter_map(|(pod, isolation)| {
            let allowed = direction(isolation.as_ref()?)?.iter().flat_map(|rules| &rules.allowed);
            let mut all: Vec<String> =
                allowed.flat_map(|it| it.peers.iter().map(|peers| said(peers, it, &made))).collect();
            all.sort();
            Some(format!("{}: {}", copepod_api::cidr::to_bits(*pod) & 0xff, all.join(", ")))
        });
        allowances.collect::<Vec<_>>().join("; ")
    };
    format!("in[{}] out[{}]", text(|pod| pod.ingress.as_ref()), text(|pod| pod.egress.as_ref()))
}

fn said(peers: &PolicyPeers, allowance: &AllowedTraffic, made: &DataPathChanges) -> String {
    let peers = match peers {
        PolicyPeers::Everybody => "all".to_owned(),
        PolicyPeers::ViaPublishedPort { .. } => "published".to_owned(),
        PolicyPeers::Pods(name) => {
            let pods = made.peers.get(name).into_iter().flat_map(BTreeMap::keys);
            pods.map(|pod| (copepod_api::cidr::to_bits(*pod) & 0xff).to_string()).collect::<Vec<_>>().join("+")
        }
        PolicyPeers::Block { range, except } => {
            except.iter().fold(range.to_string(), |text, range| format!("{text}-{range}"))
        }
    };
    let ports = allowance.ports.as_ref().map(|ports| {
        let ports = ports.iter().map(|ports| format!("{}{}-{}", ports.protocol.word(), ports.first, ports.last));
        ports.collect::<Vec<_>>().join("+")
    });
    ports.map_or(peers.clone(), |ports| format!("{peers}@{ports}"))
}

#[test]
fn who_is_selected_is_isolated() {
    assert_eq!(allowed(json!({"podSelector": {}})), "in[1: ] out[]");
    assert_eq!(allowed(json!({"podSelector": {"matchLabels": {"app": "db"}}})), "in[] out[]", "not of this node");
    assert_eq!(allowed(json!({"podSelector": {}, "policyTypes": ["Egress"]})), "in[] out[1: ]");
    assert_eq!(allowed(json!({"podSelector": {}, "ingress": [{}]})), "in[1: all] out[]");
    assert_eq!(allowed(json!({"podSelector": {}, "egress": []})), "in[1: ] out[1: ]");
}

#[test]
fn a_pod_is_isolated_before_the_cluster_knows_its_address() {
    let mut cluster = ClusterNetworkState::default();
    let policy =
        json!({"metadata": {"namespace": "a", "name": "p"}, "spec": {"podSelector": {"matchLabels": {"app": "web"}}}});
    cluster.policies.insert("a/p".into(), parsed(policy));
    let [new, relabelled, successor] = [1, 2, 3].map(|last| PolicyPod::of(&pod("a", "web", last, 80)));
    put_pods(&mut cluster, "here", &[pod("a", "other", 2, 80), pod("b", "other", 3, 80)]);
    let isolated = policies(&cluster, &[new, relabelled, successor]).isolated;
    assert_eq!(isolated.keys().map(|pod| copepod_api::cidr::to_bits(*pod) & 0xff).collect::<Vec<_>>(), [1, 3]);
}

#[test]
fn peers_are_pods_of_the_namespace_of_others_or_blocks() {
    let from = |peers: Value| allowed(json!({"podSelector": {}, "ingress": [{"from": peers}]}));
    assert_eq!(from(json!([{"podSelector": {"matchLabels": {"app": "db"}}}])), "in[1: 2] out[]");
    assert_eq!(from(json!([{"namespaceSelector": {"matchLabels": {"team": "blue"}}}])), "in[1: 3+4] out[]");
    assert_eq!(
        from(json!([{"namespaceSelector": {}, "podSelector": {"matchLabels": {"app": "db"}}}])),
        "in[1: 2+4] out[]"
    );
    assert_eq!(
        from(json!([{"ipBlock": {"cidr": "10.0.0.0/8", "except": ["10.1.0.0/16"]}}])),
        "in[1: 10.0.0.0/8-10.1.0.0/16] out[]"
    );
    assert_eq!(from(json!([{"podSelector": {"matchLabels": {"app": "none"}}}])), "in[1: ] out[]");
    let odd = json!([{"podSelector": {"matchExpressions": [{"key": "app", "operator": "Resembles"}]}}]);
    assert_eq!(from(odd), "in[1: ] out[]", "what is not understood allows nothing");
}

#[test]
fn ports_are_numbers_ranges_or_names_of_the_pod_that_is_reached() {
    let ingress = |ports: Value| allowed(json!({"podSelector": {}, "ingress": [{"ports": ports}]}));
    assert_eq!(
        ingress(json!([{"port": 80}, {"port": 90, "endPort": 95, "protocol": "UDP"}])),
        "in[1: all@tcp80-80+udp90-95] out[]"
    );
    assert_eq!(ingress(json!([{"protocol": "UDP"}])), "in[1: all@udp0-65535] out[]");
    assert_eq!(ingress(json!([{"port": "http"}])), "in[1: all@tcp8080-8080] out[]");
    assert_eq!(ingress(json!([{"port": "smtp"}])), "in[1: all@] out[]", "nobody has that");
    let to = json!([{"namespaceSelector": {"matchLabels": {"team": "blue"}}}]);
    let egress =
        json!({"podSelector": {}, "policyTypes": ["Egress"], "egress": [{"to": to, "ports": [{"port": "http"}]}]});
    assert_eq!(allowed(egress), "in[] out[1: 3+4@, 3@tcp8081-8081, 4@tcp5432-5432]");
}

/// Whether a pod may be reached, asked of the policies one by one.
fn may_reach(cluster: &ClusterNetworkState, pod: &Pod, from: &Pod, port: i32) -> bool {
    let has = |own: Option<&v1::LabelSelector>, meta: &v1::ObjectMeta| {
        selector(own).unwrap().matches(meta.labels.as_ref().unwrap())
    };
    let selects = |policy: &&SharedObject<NetworkPolicy>| {
        let spec = policy.spec.as_ref().unwrap();
        policy.metadata.namespace == pod.metadata.namespace && has(spec.pod_selector.as_ref(), &pod.metadata)
    };
    let policies: Vec<_> = cluster.policies.values().filter(selects).collect();
    let mut rules = policies.iter().flat_map(|policy| policy.spec.as_ref().unwrap().ingress.iter().flatten());
    let is_peer = |peer: &NetworkPolicyPeer| {
        let in_namespace = match &peer.namespace_selector {
            None => from.metadata.namespace == pod.metadata.namespace,
            selector => {
                let namespace = &cluster.namespaces[from.metadata.namespace.as_ref().unwrap()];
                has(selector.as_ref(), &namespace.metadata)
            }
        };
        in_namespace && has(peer.pod_selector.as_ref(), &from.metadata)
    };
    policies.is_empty()
        || rules.any(|rule| {
            let is_from = rule.from.as_ref().is_none_or(|peers| peers.is_empty() || peers.iter().any(is_peer));
            let is_port = |own: &NetworkPolicyPort| own.port == Some(IntOrString::Int(port));
            is_from && rule.ports.as_ref().is_none_or(|ports| ports.is_empty() || ports.iter().any(is_port))
        })
}

#[test]
fn connections_are_allowed_as_the_policies_say_one_by_one() {
    let mut random = StdRng::seed_from_u64(1);
    let mut n_refused = 0;
    for _ in 0..200 {
        let mut cluster = ClusterNetworkState::default();
        let mut one = |words: &[&str]| words[random.random_range(0..words.len())].to_owned();
        let pods: Vec<Pod> = (1..=12).map(|last| pod(&one(&["a", "b", "c"]), &one(&["web", "db"]), last, 80)).collect();
        put_pods(&mut cluster, "here", &pods[..6]);
        put_pods(&mut cluster, "there", &pods[6..]);
        for name in ["a", "b", "c"] {
            let namespace = json!({"metadata": {"name": name, "labels": {"team": one(&["red", "blue"])}}});
            cluster.namespaces.insert(name.into(), parsed(namespace));
        }
        for number in 0..4 {
            let mut labels = |key: &str, words: &[&str]| match one(words).as_str() {
                "" => json!({}),
                word => json!({"matchLabels": {key: word}}),
            };
            let selector = labels("app", &["", "web", "db"]);
            let mut from = json!({"podSelector": labels("app", &["", "web", "db"])});
            let team = labels("team", &["", "red", "blue"]);
            if one(&["near", "far"]) == "far" {
                from["namespaceSelector"] = team;
            }
            let port: i32 = one(&["80", "81"]).parse().unwrap();
            let rule = json!({"from": [from], "ports": [{"port": port}]});
            let spec = json!({"podSelector": selector, "ingress": [rule]});
            let namespace = one(&["a", "b"]);
            let policy = json!({"metadata": {"namespace": namespace, "name": "p"}, "spec": spec});
            cluster.policies.insert(format!("{namespace}/p{number}"), parsed(policy));
        }
        let made = policies(&cluster, &[]);
        for (own, other) in pods[..6].iter().flat_map(|own| pods.iter().map(move |other| (own, other))) {
            let [own_address, other_address] = [own, other].map(|pod| PolicyPod::of(pod).addresses[0]);
            let has_other = |name| made.peers.get(name).is_some_and(|pods| pods.contains_key(&other_address));
            let is_allowed = made.isolated.get(&own_address).is_none_or(|isolation| {
                let policies = isolation.iter().flat_map(|isolation| &isolation.ingress).flatten();
                policies.flat_map(|rules| &rules.allowed).any(|allowance| {
                    let has_port =
                        allowance.ports.as_ref().is_none_or(|ports| ports.iter().any(|port| port.first == 80));
                    has_port && matches!(&allowance.peers[..], [PolicyPeers::Pods(name)] if has_other(name))
                })
            });
            assert_eq!(is_allowed, may_reach(&cluster, own, other, 80), "{own:?} {other:?} {:?}", cluster.policies);
            n_refused += usize::from(!is_allowed);
        }
    }
    assert!(n_refused > 1000, "{n_refused}");
}

/// Returns what pod 1 of the isolated project `shop` in the namespace `a` admits, with a policy that selects it.
fn admitted_by_project(policy: Option<Value>) -> String {
    use copepod_api::compose::{PROJECT_LABEL, isolation::*, networks::ENFORCED_LEVEL_LABEL};
    const EDGE: &str = "network.compose.copepod.io/edge";

    let pods = [
        (1, "a", json!({PROJECT_LABEL: "shop", ISOLATED: "true", EDGE: "true"})),
        (2, "a", json!({})),
        (3, "b", json!({PROJECT_LABEL: "wiki", EDGE: "true"})),
        (4, "b", json!({PROJECT_LABEL: "shop", EDGE: "true"})),
        (5, "b", json!({ONE_OFF_PROJECT_LABEL: "shop", EDGE: "true"})),
        (6, "b", json!({PROJECT_LABEL: "wiki"})),
        (7, "confined", json!({PROJECT_LABEL: "wiki", EDGE: "true"})),
    ];
    let pods = pods.map(|(last, namespace, labels)| {
        let mut pod = pod(namespace, "", last, 80);
        pod.metadata.labels = serde_json::from_value(labels).unwrap();
        pod
    });

    let mut cluster = ClusterNetworkState::default();
    put_pods(&mut cluster, "there", &pods[2..]);
    cluster.peers.others.insert("10.244.1.0/24".parse().unwrap(), [192, 0, 2, 2].into());
    for (name, level) in [("a", "privileged"), ("b", "privileged"), ("confined", "baseline")] {
        cluster.namespaces.insert(name.into(), parsed(json!({"metadata": {"labels": {ENFORCED_LEVEL_LABEL: level}}})));
    }
    if let Some(policy) = policy {
        cluster.policies.insert("a/p".into(), parsed(policy));
    }

    // The cluster does not know the addresses of this node's pods yet.
    let made = policies(&cluster, &[PolicyPod::of(&pods[0]), PolicyPod::of(&pods[1])]);
    let isolation = made.isolated[&IpAddr::from([10, 244, 0, 1])].as_ref().unwrap();
    let allowed = isolation.ingress.iter().flatten().flat_map(|rules| &rules.allowed);
    let peers = allowed.flat_map(|it| it.peers.iter().map(|peers| said(peers, it, &made)));
    let peers: BTreeSet<String> = peers.map(|text| text.replace("-240.0.0.0/8", "")).collect();
    Vec::from_iter(peers).join(" ")
}

#[test]
fn a_project_admits_its_namespace_and_networks_unless_the_user_has_a_policy() {
    assert_eq!(admitted_by_project(None), "0 0.0.0.0/0-10.244.0.0/16 1+2 3 published");

    let egress = json!({"spec": {"podSelector": {}, "policyTypes": ["Egress"]}});
    assert_eq!(admitted_by_project(Some(egress)), admitted_by_project(None));

    let mut open = json!({"spec": {"podSelector": {}, "ingress": [{"ports": [{"port": 80}]}]}});
    assert_eq!(admitted_by_project(Some(open.clone())), "all@tcp80-80");

    open["metadata"] = json!({"labels": {copepod_api::compose::PROJECT_LABEL: "shop"}});
    let narrowed = "0.0.0.0/0-10.244.0.0/16@tcp80-80 0@tcp80-80 1+2@tcp80-80 3 published@tcp80-80";
    assert_eq!(admitted_by_project(Some(open)), narrowed);
}

/// Describes the boundary of a preview's pod. The pods 1 and 2 are the preview's, 3 is the parent's and 4 production's.
fn boundary(changes: &DataPathChanges) -> String {
    let boundary = changes.isolated[&IpAddr::from([10, 244, 0, 1])].as_ref().unwrap().boundary.as_ref().unwrap();
    let text = |rules: &PolicyRules| {
        let all = rules.allowed.iter().flat_map(|it| it.peers.iter().map(|peers| said(peers, it, changes)));
        all.filter(|peers| !peers.is_empty()).collect::<Vec<_>>().join(", ")
    };
    format!("in[{}] out[{}] outside[{}]", text(&boundary.ingress), text(&boundary.egress), text(&boundary.outside))
}

fn with_preview(policy: &str, egress: Value) -> ClusterNetworkState {
    let mut cluster = ClusterNetworkState::default();
    put_pods(&mut cluster, "here", &[pod("pr", "web", 1, 80)]);
    put_pods(&mut cluster, "there", &[pod("pr", "db", 2, 80), pod("staging", "mail", 3, 80), pod("prod", "db", 4, 80)]);
    let labels = json!({copepod_api::previews::PARENT_LABEL: "staging"});
    cluster.namespaces.insert("pr".into(), parsed(json!({"metadata": {"labels": labels}})));
    let spec = json!({"podSelector": {}, "ingress": [{}], "egress": egress});
    cluster.policies.insert(policy.into(), parsed(json!({"metadata": {}, "spec": spec})));
    cluster
}

#[test]
fn only_the_policy_of_the_parent_widens_the_boundary_of_a_preview() {
    let of = |policy, egress| boundary(&policies(&with_preview(policy, egress), &[]));
    for policy in ["pr/previews", "staging/other", "prod/previews"] {
        assert_eq!(of(policy, json!([{}])), "in[1+2] out[1+2] outside[]", "{policy}");
    }

    let to = |peer: Value| of("staging/previews", json!([{"to": [peer]}]));
    let block = |cidr: &str| to(json!({"ipBlock": {"cidr": cidr}}));
    assert_eq!(to(json!({"podSelector": {}})), "in[1+2] out[1+2, 3] outside[]");
    assert_eq!(block("192.0.2.0/24"), "in[1+2] out[1+2] outside[192.0.2.0/24]");
    assert_eq!(block("192.0.2.1/32"), "in[1+2] out[1+2, 192.0.2.1/32] outside[]");
    assert_eq!(block("10.244.0.0/24"), "in[1+2] out[1+2] outside[]");
    assert_eq!(block("0.0.0.0/0"), "in[1+2] out[1+2] outside[0.0.0.0/0-10.244.0.0/16-240.0.0.0/8-10.96.0.0/16]");
}

#[test]
fn the_boundary_of_a_preview_follows_the_policy_of_its_parent() {
    let open = with_preview("staging/previews", json!([{}]));
    let closed = ClusterNetworkState { policies: Default::default(), ..open.clone() };

    let mut compiler = PolicyCompiler::new("here".into(), NetworkLayout::default());
    let mut before = &ClusterNetworkState::default();
    for (now, is_open) in [(&closed, false), (&open, true), (&closed, false)] {
        let mut changes = DataPathChanges::default();
        compiler.update(before, now, &mut changes);
        before = now;

        assert_eq!(boundary(&changes).ends_with("outside[]"), !is_open);
        assert!(changes.isolated.values().flatten().all(|pod| pod.resolves_outside_names() == is_open));
    }
}

#[test]
fn a_pod_of_a_preview_is_bounded_before_its_node_knows_the_namespace() {
    let mut pod = PolicyPod::of(&pod("pr", "web", 1, 80));
    pod.labels.insert(copepod_api::previews::PARENT_LABEL.into(), "staging".into());
    assert_eq!(boundary(&policies(&ClusterNetworkState::default(), &[pod])), "in[1] out[1] outside[]");
}

#[test]
fn a_range_does_not_open_the_api_servers_to_a_preview() {
    let mut cluster = with_preview("staging/previews", json!([{"to": [{"ipBlock": {"cidr": "192.0.2.0/24"}}]}]));
    let endpoints = [(IpAddr::from([192, 0, 2, 9]), Default::default())].into();
    let (namespace, service) = ("default".to_owned(), "kubernetes".to_owned());
    let slice = copepod_interfaces::EndpointSliceData { namespace, service, endpoints, ..Default::default() };
    cluster.slices.insert("default/kubernetes".into(), slice.into());
    assert_eq!(boundary(&policies(&cluster, &[])), "in[1+2] out[1+2] outside[192.0.2.0/24-192.0.2.9/32]");
}
