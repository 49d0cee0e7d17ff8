//! Asks for a failure, a drain and a reboot of the same machine, and expects the same results of the checks.

use copepod_api::{
    Patch, Request, RequestAction, TypedResource, User,
    address_pools::ANNOUNCED_BY,
    drain::DrainRequest,
    k8s_openapi::api::core::v1::{Node, PersistentVolume, Service},
    persistent_volumes,
    reboots::RebootRequest,
    resource::DEPLOYMENTS,
};
use copepod_problems::QuorumAfterLoss;
use copepod_scheduler::MeasuredMemory;
use serde_json::{Value, json};

use super::*;
use crate::{
    Forecast, LossRehearsal,
    drains::tests::{
        cluster::{Cluster, drain_requests},
        workloads::create,
    },
    forecast, plan_reboot,
    tests::roll,
};

/// A cluster whose node `nN` has the address `10.0.0.N`.
struct Machines {
    cluster: Cluster,
    servers: Vec<KnownServer>,
    measured: MeasuredMemory,
}

#[test]
fn a_failure_a_drain_and_a_reboot_report_the_same_checks() {
    let mut machines = Machines::of("node n1 | deployment web 1 | deployment db 1 local=n1 | node n2", 3);
    machines.cluster.add("deployment search 1 pinned=n2");
    machines.measure(&["web", "search"], 4_000);
    machines.add_service(json!({"type": "LoadBalancer"}));

    let checks = machines.lose("n1").checks;
    let expected = [
        "node n2 runs out of memory: its pods need 8000Mi at their peaks, and it has 7836Mi for them",
        "while n1 is off:",
        "  quorum remains: 2 of 3 voting servers are left",
        "  pvc/db in db is down; it has no standby, and no scheduled backup outside the cluster",
        "  requests to the published address 10.0.0.1 fail, so visitors get errors while DNS or a load balancer sends them there",
    ];
    assert_eq!(checks.planned_lines(&["n1".to_owned()], machines.cluster.now), expected);

    let drain = machines.drain("n1", &[]);
    assert_eq!(drain.checks, checks);
    assert!(drain.drains["n1"].workloads.iter().any(|entry| entry.message == "moves to n2, which runs out of memory"));

    let reboot = machines.reboot(&["n1"]);
    assert!(reboot.ends_with(&expected.join("\n")) && !reboot.contains("without downtime"), "{reboot}");

    machines.measure(&["web", "search"], 3_900);
    assert_eq!(machines.drain("n1", &[]).checks.shortages, []);
    assert!(machines.reboot(&["n1"]).contains("moves to n2 without downtime"));
}

#[test]
fn a_later_reboot_counts_the_memory_of_pods_that_an_earlier_one_has_moved() {
    let mut machines = Machines::of("node n1 | deployment web 1 | node n2 | deployment search 1", 0);
    assert_eq!([machines.cluster.places("web"), machines.cluster.places("search")], ["n1", "n2"]);
    machines.measure(&["web", "search"], 4_000);

    let plan = machines.reboot(&["n1", "n2"]);
    assert!(plan.contains("node n2 runs out of memory") && plan.contains("node n1 runs out of memory"), "{plan}");
}

#[test]
fn learners_and_servers_that_are_down_do_not_count() {
    let mut machines = Machines::of("node n1 | node n2 | node n3 | node n4", 4);
    machines.servers[3].is_voter = false;
    machines.cluster.submit(&[create(json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {"namespace": "default", "name": "kubernetes"},
        "addressType": "IPv4",
        "endpoints": [{"addresses": ["10.0.0.3"], "conditions": {"ready": false}}],
    }))]);

    for (nodes, remaining) in [("n1", Some(1)), ("n3", Some(2)), ("n1 n2", Some(0)), ("n4", None)] {
        let expected = remaining.map(|remaining| QuorumAfterLoss { voters: 3, remaining });
        assert_eq!(machines.drain(nodes, &[]).checks.quorum, expected, "{nodes}");
    }
}

#[test]
fn nothing_restarts_without_a_quorum_and_some_requests_fail_at_first() {
    for (n_servers, summary, n_replacements) in [(3, "ok", 1), (2, "no-quorum", 0), (1, "no-quorum", 0)] {
        let machines = Machines::of("node n1 | node n2 | deployment web 2", n_servers);
        let loss = machines.lose("n1");
        assert_eq!((loss.summary().as_str(), loss.workloads[0].replacements.len()), (summary, n_replacements));

        let admits_failures = loss.lines(machines.cluster.now).concat().contains("some requests to Services and sites");
        assert_eq!(admits_failures, n_servers < 3);
    }
}

#[test]
fn only_a_machine_that_publishes_something_has_an_address_to_lose() {
    let cases = [
        (json!({"type": "ClusterIP"}), vec![]),
        (json!({"type": "ClusterIP", "externalIPs": ["10.0.0.2"]}), vec![]),
        (json!({"type": "ClusterIP", "externalIPs": ["10.0.0.1"]}), vec!["10.0.0.1"]),
        (json!({"type": "NodePort"}), vec!["10.0.0.1"]),
    ];
    for (spec, expected) in cases {
        let mut machines = Machines::of("node n1 | node n2", 0);
        machines.add_service(spec.clone());
        assert_eq!(machines.lose("n1").checks.addresses, expected, "{spec}");
    }

    for (host, expected) in [("127.0.0.1", vec![]), ("", vec!["10.0.0.1"])] {
        let mut machines = Machines::of("node n1 | node n2", 0);
        let container =
            json!({"name": "a", "image": "a:1", "ports": [{"containerPort": 80, "hostPort": 81, "hostIP": host}]});
        machines.cluster.submit(&[create(json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": "game", "namespace": "default"},
            "spec": {"nodeName": "n1", "automountServiceAccountToken": false, "containers": [container]},
        }))]);

        assert_eq!(machines.lose("n1").checks.addresses, expected, "{host}");
        assert!(machines.lose("n2").checks.addresses.is_empty());
    }
}

#[test]
fn the_address_of_a_pool_is_lost_only_if_no_leader_can_move_it() {
    for (n_servers, expected) in [(3, vec![]), (1, vec!["192.0.2.1"])] {
        let mut machines = Machines::of("node n1 | node n2", n_servers);
        machines.add_service(json!({"type": "LoadBalancer", "loadBalancerClass": "example.org/other"}));

        let announcer = json!({"metadata": {"annotations": {ANNOUNCED_BY: "n1"}}});
        machines.cluster.submit(&[
            Request::merge::<Service>(&User::system("admin"), "default", "site", announcer),
            report::<Service>("default", "site", json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}})),
        ]);

        assert_eq!(machines.lose("n1").checks.addresses, expected);
        assert!(machines.lose("n2").checks.addresses.is_empty());
        assert!(machines.drain("n1", &[]).checks.addresses.is_empty());
    }
}

#[test]
fn the_volume_of_a_replica_is_no_harm_if_enough_replicas_are_left() {
    let cases = [
        ("statefulset db 3 own=n1,n2,n3", "ok"),
        ("statefulset db 3 own=n1,n2,n1", "volumes-down"),
        ("statefulset db 1 own=n1", "volumes-down"),
        ("statefulset db 3 own=n1,n2,n3 | deployment stopped 0 local=n1", "volumes-down"),
    ];
    for (workloads, expected) in cases {
        let loss = Machines::of(&format!("node n1 | node n2 | node n3 | {workloads}"), 0).lose("n1");
        assert_eq!(loss.summary(), expected, "{workloads}: {loss:?}");
        assert!(!loss.checks.volumes.is_empty());
    }
}

#[test]
fn a_volume_is_down_only_if_no_other_node_reaches_it() {
    let mut machines =
        Machines::of("node n1 | node n2 | node n3 | deployment db 1 local=n1 | deployment files 1 nfs", 0);
    let place = |volume: &str, affinity: Value| {
        Request::merge::<PersistentVolume>(
            &User::system("admin"),
            "",
            volume,
            json!({"spec": {"nodeAffinity": affinity}}),
        )
    };
    let two_nodes = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": ["n1", "n2"]});
    let affinity = json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [two_nodes]}]}});
    machines.cluster.submit(&[place("files", affinity)]);

    let down = |nodes: &str, moves: &[Request]| -> Vec<String> {
        machines.drain(nodes, moves).checks.volumes.into_iter().map(|volume| volume.claim.name).collect()
    };
    assert_eq!(down("n1", &[]), ["db"]);
    assert_eq!(down("n1 n2", &[]), ["db", "files"]);
    assert!(down("n1", &[place("db", persistent_volumes::affinity_to("n3"))]).is_empty());
}

impl Machines {
    /// The server `sN` has the address `10.0.0.N`.
    fn of(text: &str, n_servers: usize) -> Machines {
        let mut cluster = Cluster::of(text, 1);
        for number in 1..=cluster.view.count(&NODES) {
            let addresses = json!([{"type": "InternalIP", "address": format!("10.0.0.{number}")}]);
            cluster.submit(&[report::<Node>("", &format!("n{number}"), json!({"addresses": addresses}))]);
        }
        cluster.wait(1);

        let server = |n| KnownServer { name: format!("s{n}"), address: format!("10.0.0.{n}:6443"), is_voter: true };
        Machines { cluster, servers: (1..=n_servers).map(server).collect(), measured: MeasuredMemory::default() }
    }

    fn measure(&mut self, deployments: &[&str], mebibytes: u64) {
        let uid = |name: &str| self.cluster.view.object(&Key::new(DEPLOYMENTS, name, name)).unwrap().meta.uid.clone();
        self.measured = deployments.iter().map(|name| (uid(name), mebibytes << 20)).collect();
    }

    fn add_service(&mut self, mut spec: Value) {
        spec["ports"] = json!([{"port": 8080}]);
        let metadata = json!({"namespace": "default", "name": "site"});
        self.cluster
            .submit(&[create(json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec}))]);
        self.cluster.wait(60);
    }

    fn lose(&self, node: &str) -> NodeLoss {
        let view = &self.cluster.view;
        let mut loss = LossRehearsal::new(view, &self.measured, self.cluster.now).lose(node, &|| true).unwrap();
        OutageChecker::new(view, &self.servers).check_loss(&mut loss);
        loss
    }

    fn drain(&self, nodes: &str, moves: &[Request]) -> Forecast {
        let requests = [&drain_requests(nodes, &DrainRequest::default()), moves].concat();
        let Machines { cluster, servers, measured } = self;
        let mut seed = 2;
        forecast(&cluster.view, &requests, measured, servers, cluster.now, &mut || roll(&mut seed), &|| true).unwrap()
    }

    /// The lines of the plan.
    fn reboot(&self, nodes: &[&str]) -> String {
        let request = RebootRequest { nodes: nodes.iter().map(|it| (*it).to_owned()).collect(), ..Default::default() };
        let Machines { cluster, servers, measured } = self;
        let mut seed = 2;
        let plan =
            plan_reboot(&cluster.view, request, measured, servers, cluster.now, &mut || roll(&mut seed), &|| true);
        plan.unwrap().effects.into_values().flatten().collect::<Vec<_>>().join("\n")
    }
}

fn report<T: TypedResource>(namespace: &str, name: &str, status: Value) -> Request {
    let patch = Patch::Merge(json!({"status": status}));
    Request::of::<T>(&User::system("admin"), namespace, name, "status", RequestAction::Patch { patch })
}
