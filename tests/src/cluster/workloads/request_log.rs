//! `copepod logs ingress/NAME`: the requests that the gateways of all nodes have served.

use std::{
    fs,
    process::{Child, Stdio},
    thread,
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use crate::cluster::harness::{LabCluster, fetch, hello_manifest, text};

/// `fetch` asks for the host `test`.
const INGRESS: &str = "
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: hello}
spec: {rules: [{host: test, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: hello, port: {number: 80}}}}]}}]}
";

const N_REQUESTS: usize = 10_000;

/// Ends with the test, also if that fails.
struct Follower(Child);

impl Drop for Follower {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Sends each request through the gateway that its number selects. The pods know no such paths.
fn send(gateways: &[String], numbers: std::ops::Range<usize>) {
    thread::scope(|scope| {
        for (place, gateway) in gateways.iter().enumerate() {
            let own = numbers.clone().filter(move |number| number % gateways.len() == place);
            scope.spawn(move || {
                for number in own {
                    let head = fetch(gateway, &format!("/order/{number}")).unwrap_err();
                    assert!(head.starts_with("HTTP/1.1 404"), "{head}");
                }
            });
        }
    });
}

/// Returns the numbers of the requests in a log, sorted.
fn numbers(log: &str) -> Vec<usize> {
    let paths = log.lines().filter_map(|line| line.split_once(" path=/order/")?.1.split_once(' '));
    let mut numbers: Vec<usize> = paths.map(|(number, _)| number.parse().unwrap()).collect();
    numbers.sort_unstable();
    numbers
}

#[test]
#[ignore = "needs root, cluster"]
fn ten_thousand_requests_through_three_gateways_appear_once_across_a_restart_of_an_agent() {
    let cluster = LabCluster::up(1, 3);
    cluster.apply(&format!("{}\n---{INGRESS}", hello_manifest(3, "hello")));
    cluster.until_ready("hello", 3);
    let gateways = ["n1", "n2", "n3"].map(|node| format!("{}:80", cluster.node_address(node)));
    for gateway in &gateways {
        cluster.until("the gateway answers", || fetch(gateway, "/").is_ok());
    }

    let followed = cluster.directory().join("followed");
    let mut follow = cluster.command(&["logs", "ingress/hello", "--follow"]);
    let _follower =
        Follower(follow.stdout(fs::File::create(&followed).unwrap()).stderr(Stdio::null()).spawn().unwrap());
    let n_followed = || numbers(&fs::read_to_string(&followed).unwrap()).len();
    send(&gateways, 0..3000);
    cluster.until("the follower has caught up", || n_followed() >= 3000);

    // Requests are under way while the agent ends, while it is down, and while it starts.
    let agent = cluster.process("n1");
    thread::scope(|scope| {
        scope.spawn(|| send(&gateways, 3000..6000));
        kill(Pid::from_raw(agent), Signal::SIGKILL).expect("the agent runs");
        cluster.until_ended(agent);
    });
    let incomplete = cluster.fails(&["logs", "ingress/hello", "--tail", "1"]);
    assert!(incomplete.contains("node n1"), "{incomplete}");
    thread::scope(|scope| {
        scope.spawn(|| send(&gateways, 6000..N_REQUESTS));
        cluster.ok(&["lab", "heal", "n1"]);
    });

    let expected: Vec<usize> = (0..N_REQUESTS).collect();
    cluster.until("the follower has all requests", || n_followed() >= N_REQUESTS);
    assert!(numbers(&fs::read_to_string(&followed).unwrap()) == expected);
    let log = cluster.ok(&["logs", "ingress/hello", "--timestamps", "--grep", "path=/order/"]);
    assert!(numbers(&log) == expected);

    // Two gateways can log the same nanosecond, so only the times are in order.
    let times: Vec<&str> = log.lines().map(|line| line.split_once(' ').unwrap().0).collect();
    assert_eq!(times.windows(2).find(|pair| pair[0] > pair[1]), None);

    // The pod of n1 may be replaced while its agent is down, so the names are not all known.
    for line in log.lines() {
        assert!(line.contains(" status=404 ") && line.contains(" pod=hello-"), "{line}");
    }
    let last = cluster.ok(&["logs", "ingress/hello", "--timestamps", "--grep", "path=/order/", "--tail", "2"]);
    assert!(last.lines().eq(log.lines().skip(N_REQUESTS - 2)), "{last}");
}

#[test]
#[ignore = "needs root, cluster"]
fn a_log_outlives_its_ingress_but_not_its_namespace() {
    let cluster = LabCluster::up(1, 1);
    let gateway = format!("{}:80", cluster.node_address("n1"));
    let logs = || text(&cluster.try_run(&["-n", "shop", "logs", "ingress/hello"]));

    // The Ingress has no Service, so no pod sees these requests.
    let visit_new_site = |path: &str| {
        cluster.ok(&["create", "namespace", "shop"]);
        cluster.apply(&INGRESS.replace("{name: hello}", "{name: hello, namespace: shop}"));
        cluster.until("the request is logged", || fetch(&gateway, path).is_err() && logs().contains(path));
    };
    visit_new_site("/of-the-first-owner");
    let unknown = cluster.fails(&["-n", "shop", "logs", "ingress/helo"]);
    assert!(unknown.contains("it has hello"), "{unknown}");

    cluster.ok(&["-n", "shop", "delete", "ingress/hello"]);
    assert!(logs().contains("/of-the-first-owner"));

    cluster.ok(&["delete", "namespace", "shop", "--accept", "deletes-data:shop"]);
    cluster.until("the namespace is gone", || !cluster.try_run(&["get", "namespace", "shop"]).status.success());
    visit_new_site("/of-the-second-owner");
    assert!(!logs().contains("/of-the-first-owner"));
}
