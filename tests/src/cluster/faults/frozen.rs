//! Processes that are frozen: their machines keep every connection open, and nothing is answered.

use std::{
    io::{BufRead, BufReader},
    process::{Child, Command, Stdio},
};

use serde_json::Value;

use crate::cluster::harness::{LabCluster, hello_manifest, run, string};

/// kubectl, at one server.
fn kubectl(cluster: &LabCluster, server: &str, words: &str) -> Command {
    let mut command = Command::new("kubectl");
    command.arg("--kubeconfig").arg(cluster.directory().join(server).join("admin.kubeconfig")).args(words.split(' '));
    command
}

/// Returns once the stream has delivered a line.
fn stream(cluster: &LabCluster, server: &str, words: &str) -> Child {
    let mut child = kubectl(cluster, server, words).stdout(Stdio::piped()).spawn().expect("kubectl starts");
    let mut line = String::new();
    BufReader::new(child.stdout.as_mut().expect("piped")).read_line(&mut line).expect("read");
    assert!(!line.is_empty(), "kubectl {words} printed nothing");
    child
}

fn until_ended(cluster: &LabCluster, what: &str, mut child: Child) {
    cluster.until(what, || child.try_wait().expect("a child").is_some());
}

/// The numbers of ready and unready servers, if the EndpointSlice and the Endpoints agree on them.
fn endpoint_counts(cluster: &LabCluster, server: &str) -> Option<(usize, usize)> {
    let get = |kind: &str| {
        let output = kubectl(cluster, server, &format!("get {kind} kubernetes -o json")).output().ok()?;
        serde_json::from_slice::<Value>(&output.stdout).ok()
    };
    let slice = get("endpointslice")?;
    let in_slice = |is_ready: bool| {
        slice["endpoints"].as_array().into_iter().flatten().filter(|it| it["conditions"]["ready"] == is_ready).count()
    };
    let older = get("endpoints")?;
    let in_older = |field: &str| older["subsets"][0][field].as_array().map_or(0, Vec::len);
    let counts = (in_slice(true), in_slice(false));
    (counts == (in_older("addresses"), in_older("notReadyAddresses"))).then_some(counts)
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn frozen_servers_leave_the_service_and_no_stream_waits_for_them_or_for_a_frozen_agent() {
    let cluster = LabCluster::up(3, 1);
    let signal = |name: &str, member: &str| run("kill", &[name, &cluster.process(member).to_string()]);
    cluster.apply(&hello_manifest(1, "hello"));
    cluster.until_ready("hello", 1);
    let follow_log = format!("logs -f {}", string(&cluster.pods("hello")[0]["metadata"]["name"]));
    let leader = cluster.leader();
    let others: Vec<&str> = ["s1", "s2", "s3"].into_iter().filter(|server| *server != leader).collect();

    let forwarded = stream(&cluster, others[0], &follow_log);
    signal("-STOP", &leader);
    until_ended(&cluster, "the log that came through the leader ends", forwarded);
    cluster.until("the leader is not ready", || endpoint_counts(&cluster, others[0]) == Some((2, 1)));

    let watch = stream(&cluster, others[0], "get --raw /api/v1/namespaces?watch=1");
    signal("-STOP", others[1]);
    until_ended(&cluster, "the watch on the server without a quorum ends", watch);
    signal("-CONT", &leader);
    signal("-CONT", others[1]);
    cluster.until("all are ready again", || endpoint_counts(&cluster, others[0]) == Some((3, 0)));

    cluster.until_ready("hello", 1);
    let log = format!("logs {}", string(&cluster.ready_pods("hello")[0]["metadata"]["name"]));
    cluster.until("the node is connected", || cluster.try_kubectl(&Vec::from_iter(log.split(' '))).status.success());
    let of_node = stream(&cluster, others[0], &format!("{log} -f"));
    let idle = stream(&cluster, others[0], &format!("{} :8080", log.replace("logs", "port-forward")));
    signal("-STOP", "n1");
    until_ended(&cluster, "the log of the frozen node ends", of_node);
    until_ended(&cluster, "a port-forward without connections ends too", idle);
    signal("-CONT", "n1");
}
