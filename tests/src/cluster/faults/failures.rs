//! Failures of machines and networks, and killed processes.

use std::{collections::BTreeSet, fs, process::Command, thread, time::Duration};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use crate::cluster::harness::{HttpLoad, LabCluster, fetch, hello_manifest, string, text};

#[test]
#[ignore = "needs root, cluster"]
fn the_leader_dies_during_a_rollout_and_the_rollout_goes_on() {
    let cluster = LabCluster::up(3, 3);
    cluster.apply(&hello_manifest(6, "one"));
    cluster.until_ready("hello", 6);
    let address = format!("{}:30080", cluster.node_address("n1"));
    cluster.until("it answers", || fetch(&address, "/").is_ok());
    let load = HttpLoad::on(vec![address], "/", 3);
    cluster.apply(&hello_manifest(6, "two"));
    let leader = cluster.leader();
    cluster.ok(&["lab", "stop", &leader]);
    cluster.until("another server leads", || cluster.try_run(&["get", "nodes"]).status.success());
    cluster.ok(&["rollout", "status", "deployment/hello"]);
    cluster.until_ready("hello", 6);
    let (answers, failures) = load.end();
    assert!(failures.is_empty(), "{failures:?}");
    assert!(answers.keys().any(|answer| answer.starts_with("two")));
    cluster.ok(&["lab", "heal", &leader]);
    cluster.until("the server is back", || {
        let mut command = cluster.command(&["get", "nodes", "--kubeconfig"]);
        command
            .arg(cluster.directory().join(&leader).join("admin.kubeconfig"))
            .output()
            .is_ok_and(|output| output.status.success())
    });
}

#[test]
#[ignore = "needs root, cluster"]
fn all_servers_are_killed_and_nothing_acknowledged_is_lost() {
    let cluster = LabCluster::up(3, 2);
    cluster.apply(&hello_manifest(2, "hello"));
    cluster.until_ready("hello", 2);
    let address = format!("{}:30080", cluster.node_address("n1"));
    cluster.until("it answers", || fetch(&address, "/").is_ok());
    let before: BTreeSet<String> = uids(&cluster);
    let written: Vec<String> = (0..40).map(|number| format!("c{number}")).collect();
    for name in &written {
        cluster.apply(&format!("{{apiVersion: v1, kind: ConfigMap, metadata: {{name: {name}}}, data: {{a: b}}}}"));
    }
    let servers = ["s1", "s2", "s3"].map(|server| cluster.process(server));
    for server in servers {
        kill(Pid::from_raw(server), Signal::SIGKILL).expect("it runs");
    }
    // `up` would take a dying process for a running one.
    servers.into_iter().for_each(|server| cluster.until_ended(server));
    // Traffic to pods does not depend on the control plane.
    assert!(fetch(&address, "/").is_ok());
    cluster.ok(&["up", "--servers", "3", "--nodes", "2"]);
    let names: BTreeSet<String> =
        cluster.items(&["configmaps"]).iter().map(|object| string(&object["metadata"]["name"])).collect();
    assert!(written.iter().all(|name| names.contains(name)), "{names:?}");
    cluster.until_ready("hello", 2);
    assert_eq!(uids(&cluster), before, "no pod was replaced");
}

#[test]
#[ignore = "needs root, cluster"]
fn the_pods_of_a_dead_node_are_replaced() {
    let cluster = LabCluster::up(3, 3);
    cluster.apply(&hello_manifest(6, "hello"));
    cluster.until_ready("hello", 6);
    cluster.ok(&["lab", "stop", "n2"]);
    cluster.until("six ready pods on the other nodes", || {
        let spread = cluster.spread("hello");
        spread.values().sum::<usize>() == 6 && !spread.contains_key("n2")
    });
    let nodes = cluster.ok(&["get", "nodes"]);
    assert!(nodes.lines().any(|line| line.starts_with("n2") && line.contains("NotReady")), "{nodes}");
    let address = format!("{}:30080", cluster.node_address("n1"));
    cluster.until("the service forgets the dead pods", || (0..50).all(|_| fetch(&address, "/").is_ok()));
    cluster.ok(&["lab", "heal", "n2"]);
    cluster.until("the node is back and its old pods are gone", || {
        let ready = cluster.ok(&["get", "nodes"]).lines().filter(|line| line.contains(" Ready")).count() == 3;
        ready && cluster.items(&["pods"]).len() == 6
    });
}

#[test]
#[ignore = "needs root, cluster"]
fn a_node_that_was_cut_off_stops_what_was_replaced() {
    let cluster = LabCluster::up(1, 3);
    cluster.apply(&hello_manifest(3, "hello"));
    cluster.until_ready("hello", 3);
    let names_before: BTreeSet<String> = cluster.running_programs("n2");
    assert_eq!(names_before.len(), 1);
    cluster.ok(&["lab", "partition", "n2"]);
    cluster.until("the pod is replaced elsewhere", || {
        let spread = cluster.spread("hello");
        spread.values().sum::<usize>() == 3 && !spread.contains_key("n2")
    });
    cluster.ok(&["lab", "heal", "n2"]);
    cluster.until("the node is ready and runs only what is its own", || {
        let own: usize = cluster.pods("hello").iter().filter(|pod| pod["spec"]["nodeName"] == "n2").count();
        let ready = cluster.ok(&["get", "nodes"]).lines().filter(|line| line.contains(" Ready")).count() == 3;
        ready
            && cluster.items(&["pods"]).len() == 3
            && cluster.running_programs("n2").len() == own
            && cluster.running_programs("n2").is_disjoint(&names_before)
    });
}

#[test]
#[ignore = "needs root, cluster"]
fn a_drain_respects_the_disruption_budget() {
    let cluster = LabCluster::up(1, 3);
    cluster.apply(&hello_manifest(3, "hello"));
    cluster.apply(
        "{apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {name: hello}, \
         spec: {minAvailable: 2, selector: {matchLabels: {app: hello}}}}",
    );
    cluster.until_ready("hello", 3);
    cluster.until("the budget is counted", || {
        cluster.get(&["poddisruptionbudget", "hello"])["status"]["disruptionsAllowed"] == 1
    });
    let address = format!("{}:30080", cluster.node_address("n1"));
    cluster.until("it answers", || fetch(&address, "/").is_ok());
    let load = HttpLoad::on(vec![address], "/", 3);
    cluster.ok(&["drain", "n3"]);
    assert!(cluster.pods("hello").iter().all(|pod| pod["spec"]["nodeName"] != "n3"));
    cluster.until_ready("hello", 3);
    let (_, failures) = load.end();
    assert!(failures.is_empty(), "{failures:?}");

    // Replacements start first, so the node can be drained under a budget that allows no disruption.
    cluster.ok(&["uncordon", "n3"]);
    let budget = "{apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {name: hello}, \
                  spec: {minAvailable: 3, selector: {matchLabels: {app: hello}}}}";
    cluster.apply(budget);
    cluster.until("the budget is counted", || {
        cluster.get(&["poddisruptionbudget", "hello"])["status"]["disruptionsAllowed"] == 0
    });
    let node = string(&cluster.pods("hello")[0]["spec"]["nodeName"]);
    let load = HttpLoad::on(vec![format!("{}:30080", cluster.node_address("n1"))], "/", 3);
    let mut least = usize::MAX;
    thread::scope(|scope| {
        let drain = scope.spawn(|| cluster.ok(&["drain", &node]));
        while !drain.is_finished() {
            least = least.min(cluster.ready_pods("hello").len());
        }
    });
    assert!((3..=6).contains(&least), "{least} pods were ready at one time");
    assert!(cluster.pods("hello").iter().all(|pod| string(&pod["spec"]["nodeName"]) != node));
    cluster.until_ready("hello", 3);
    let (_, failures) = load.end();
    assert!(failures.is_empty(), "{failures:?}");

    // No other node accepts pods, so the budget can never be kept, and the drain fails before it changes anything.
    for other in ["n1", "n2", "n3"] {
        cluster.ok(&["cordon", other]);
    }
    let last = string(&cluster.pods("hello")[0]["spec"]["nodeName"]);
    cluster.ok(&["uncordon", &last]);
    let failure = cluster.fails(&["drain", &last]);
    assert!(failure.contains("The disruption budget hello needs 3 healthy pods"), "{failure}");
    assert_ne!(cluster.get(&["node", &last])["spec"]["unschedulable"], true);
    assert_eq!(cluster.ready_pods("hello").len(), 3);
}

#[test]
#[ignore = "needs root, cluster"]
fn an_agent_restarts_under_its_pods() {
    let cluster = LabCluster::up(1, 1);
    cluster.apply(&hello_manifest(3, "hello"));
    cluster.until_ready("hello", 3);
    let before = cluster.running_pids("n1");
    let restarts = cluster.ok(&["get", "pods"]);
    assert_eq!(before.len(), 3, "{restarts}");
    let address = format!("{}:30080", cluster.node_address("n1"));
    cluster.until("it answers", || fetch(&address, "/").is_ok());
    let load = HttpLoad::on(vec![address], "/", 2);
    let initialized = || -> Vec<String> {
        let conditions = cluster.pods("hello").into_iter().map(|pod| pod["status"]["conditions"].clone());
        let all = conditions.flat_map(|conditions| conditions.as_array().cloned().unwrap_or_default());
        all.filter(|it| it["type"] == "Initialized").map(|it| string(&it["lastTransitionTime"])).collect()
    };
    let times = initialized();
    // The times of conditions are whole seconds.
    thread::sleep(Duration::from_secs(1));
    let agent = cluster.process("n1");
    kill(Pid::from_raw(agent), Signal::SIGKILL).expect("it runs");
    cluster.until_ended(agent);
    cluster.ok(&["up", "--servers", "1", "--nodes", "1"]);
    cluster.until_ready("hello", 3);
    let (_, failures) = load.end();
    assert!(failures.is_empty(), "served all the time: {failures:?}");
    assert_eq!(cluster.running_pids("n1"), before, "the same processes");
    // The new agent manages the containers: one that ends is restarted.
    kill(Pid::from_raw(*before.first().expect("three")), Signal::SIGKILL).expect("it runs");
    cluster.until("three run again", || {
        let now = cluster.running_pids("n1");
        now.len() == 3 && now != before && cluster.ready_pods("hello").len() == 3
    });
    assert_eq!((times.len(), initialized()), (3, times), "conditions that did not change keep their times");
}

#[test]
#[ignore = "needs root, cluster"]
fn a_server_says_why_it_does_not_start() {
    let cluster = LabCluster::up(1, 0);
    cluster.apply("{apiVersion: v1, kind: ConfigMap, metadata: {name: kept}, data: {a: b}}");
    let raft = cluster.directory().join("s1/raft");
    cluster.ok(&["lab", "stop", "s1"]);
    let log = fs::read_dir(&raft)
        .expect("the log's directory")
        .flatten()
        .map(|entry| entry.path())
        .find(|path| path.extension().is_some_and(|end| end == "log"))
        .expect("a log");
    let whole = fs::read(&log).expect("the log");

    // A torn frame at the end was never acknowledged, and is cut off.
    let mut torn = whole.clone();
    torn.extend_from_slice(&[0x5a; 40]);
    fs::write(&log, &torn).expect("written");
    cluster.ok(&["lab", "heal", "s1"]);
    cluster.until("it is back with its data", || !cluster.get(&["configmap", "kept"]).is_null());
    cluster.ok(&["lab", "stop", "s1"]);

    // Corruption in the middle is refused, with its position.
    let mut rotten = fs::read(&log).expect("the log");
    rotten[40] ^= 0xff;
    fs::write(&log, &rotten).expect("written");
    let refusal = start_server(&cluster, &cluster.directory().join("s1"));
    assert!(refusal.contains(&log.display().to_string()) && refusal.contains("offset"), "{refusal}");
    fs::write(&log, &whole).expect("written");

    // The error names the full disk.
    let small = cluster.directory().join("small");
    fs::create_dir_all(&small).expect("made");
    let mounted = Command::new("mount").args(["-t", "tmpfs", "-o", "size=4k", "tmpfs"]).arg(&small).status();
    assert!(mounted.expect("mount runs").success());
    let refusal = start_server(&cluster, &small);
    assert!(refusal.to_lowercase().contains("no space") && refusal.contains(&small.display().to_string()), "{refusal}");
}

/// Runs a server in the foreground until it fails.
fn start_server(cluster: &LabCluster, directory: &std::path::Path) -> String {
    let mut command = cluster.command(&["server", "--name", "s1", "--listen", "127.0.0.1:26443", "--data-dir"]);
    let output = command.arg(directory).output().expect("the binary runs");
    assert!(!output.status.success());
    text(&output)
}

fn uids(cluster: &LabCluster) -> BTreeSet<String> {
    cluster.items(&["pods"]).iter().map(|pod| string(&pod["metadata"]["uid"])).collect()
}
