//! Operations on a cluster: backup, restore, recovery, and replacing servers.

mod alerts;
mod audit;
pub(crate) mod backups;
pub(crate) mod certificates;
mod cluster_settings;
mod consistent_backups;
mod deleted_namespaces;
mod drains;
mod early_warnings;
mod host_path_backups;
pub(crate) mod installed;
mod keys;
mod log_level;
mod one_address;
mod planted_secrets;
mod rebalancing;
mod rehearsals;
mod report;
mod scheduled_restores;
pub(crate) mod settings;
mod shortages;
mod small_disks;
mod standby_kills;
mod total_loss;
mod two_machines;
mod upgrades;

use std::{collections::BTreeSet, fs, os::unix::fs::PermissionsExt, path::Path, process::Command};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use super::{
    faults::writers::Writers,
    harness::{LAB, LabCluster, hello_manifest, string, text},
};

#[test]
#[ignore = "needs root, cluster"]
fn a_cluster_is_destroyed_and_comes_back_from_its_backup() {
    let cluster = LabCluster::up(3, 2);
    cluster.apply(&hello_manifest(3, "hello"));
    cluster.until_ready("hello", 3);
    cluster.apply("{apiVersion: v1, kind: ConfigMap, metadata: {name: kept}, data: {a: b}}");
    let [ada, bob] = ["ada", "bob"].map(|name| {
        let kubeconfig = format!("{}/{name}.kubeconfig", cluster.directory().display());
        cluster.ok(&["user", "add", name, "--role", "cluster-admin", "-A", "--kubeconfig-out", &kubeconfig]);
        kubeconfig
    });
    let file = cluster.directory().join("cluster.backup");
    let path = file.display().to_string();
    let repository = format!("{}/repository/", cluster.directory().display());
    for destination in [&[path.as_str()][..], &["-"], &[&repository], &["schedule", "nightly", &repository]] {
        let refusal = cluster.fails(&[&["backup"][..], destination].concat());
        assert!(refusal.contains("needs a password") && refusal.contains("--no-password"), "{refusal}");
    }
    assert!(!file.exists() && !Path::new(&repository).exists());
    cluster.ok(&["backup", &path, "--volumes", "none", "--no-password"]);
    assert_eq!(fs::metadata(&file).expect("a backup").permissions().mode() & 0o777, 0o600);
    let told = cluster.ok(&["backup", "verify", &path]);
    assert!(told.contains("objects of cluster") && told.contains("all well"), "{told}");
    refuses_what_is_damaged(&cluster, &file);

    let before = (pod_uids(&cluster), running(&cluster), revision(&cluster));
    cluster.apply("{apiVersion: v1, kind: ConfigMap, metadata: {name: later}}");
    let kubeconfig = cluster.directory().join("of-before.kubeconfig");
    fs::copy(cluster.kubeconfig(), &kubeconfig).expect("copied");
    for member in ["s1", "s2", "s3", "n1", "n2"] {
        crash(&cluster, member);
    }
    let refusal = cluster.fails(&["restore", &path, "--data-dir", &directory(&cluster, "s1")]);
    assert!(refusal.contains("not empty") && refusal.contains("hint"), "{refusal}");
    for server in ["s1", "s2", "s3"] {
        fs::remove_dir_all(directory(&cluster, server)).expect("removed");
    }

    let first = endpoint(&cluster, "s1");
    let founder = ["--data-dir", &directory(&cluster, "s1"), "--name", "s1", "--advertise", &first];
    let told = cluster.ok(&[&["restore", &path][..], &founder].concat());
    assert!(told.contains("start it:") && told.contains("suspended:     ada, bob\n"), "{told}");
    cluster.ok(&["up", "--servers", "3", "--nodes", "2"]);
    cluster.until_ready("hello", 3);
    assert_eq!(pod_uids(&cluster), before.0, "the same pods");
    assert_eq!(running(&cluster), before.1, "the same processes");
    assert!(revision(&cluster) > before.2, "revisions go on");
    assert!(cluster.get(&["configmap", "later"]).is_null(), "it was written after the backup");
    let refusal = cluster.fails(&["get", "configmaps", "--kubeconfig", &kubeconfig.display().to_string()]);
    assert!(refusal.contains("was revoked when the cluster was restored"), "{refusal}");
    only_resumed_users_return(&cluster, &ada, &bob);
    cluster.ok(&["scale", "deployment/hello", "--replicas", "4"]);
    cluster.until_ready("hello", 4);
}

fn only_resumed_users_return(cluster: &LabCluster, ada: &str, bob: &str) {
    let read = |kubeconfig: &str| text(&cluster.try_run(&["get", "configmaps", "--kubeconfig", kubeconfig]));
    assert!(read(ada).contains("copepod user resume ada"), "{}", read(ada));
    assert_eq!(cluster.ok(&["user", "list"]).lines().filter(|row| row.ends_with("suspended")).count(), 2);
    cluster.until("status lists them", || text(&cluster.try_run(&["status"])).contains("has suspended ada, bob"));

    cluster.ok(&["user", "resume", "ada"]);
    cluster.until("ada is back", || read(ada).contains("kept"));
    assert!(read(bob).contains("bob is suspended"), "{}", read(bob));

    cluster.ok(&["user", "remove", "bob"]);
    assert!(!cluster.ok(&["get", "revocations"]).contains("suspended-"));
}

fn refuses_what_is_damaged(cluster: &LabCluster, file: &Path) {
    let whole = fs::read(file).expect("the backup");
    let damaged = file.with_extension("damaged");
    let mut rotten = whole.clone();
    rotten[whole.len() / 2] ^= 1;
    for bytes in [&whole[..whole.len() / 2], &whole[..whole.len() - 1], &rotten] {
        fs::write(&damaged, bytes).expect("written");
        let into = cluster.directory().join("never");
        let (path, into) = (damaged.display().to_string(), into.display().to_string());
        for refusal in
            [cluster.fails(&["backup", "verify", &path]), cluster.fails(&["restore", &path, "--data-dir", &into])]
        {
            assert!(refusal.contains("offset"), "{refusal}");
        }
        assert!(!Path::new(&into).exists());
    }
}

#[test]
#[ignore = "needs root, cluster"]
fn servers_come_and_go_under_load() {
    let cluster = LabCluster::up(1, 0);
    let writers = Writers::on(&cluster, 2);
    until_listed(&cluster, "1 of 1 voting servers are reachable; one more failure");
    cluster.ok(&["up", "--servers", "3", "--nodes", "0"]);
    until_listed(&cluster, "3 of 3 voting servers are reachable; 1 can fail");
    cluster.ok(&["up", "--servers", "5", "--nodes", "0"]);
    until_listed(&cluster, "5 of 5 voting servers are reachable; 2 can fail");
    // A server that is down while it is removed learns of it when it comes back.
    cluster.ok(&["lab", "stop", "s5"]);
    cluster.until("another leads", || leader(&cluster) != "s5");
    cluster.ok(&["server", "remove", "s5"]);
    cluster.ok(&["lab", "heal", "s5"]);
    cluster.until("s5 is told", || cluster.last_words("s5").contains("was removed from the cluster"));
    // A leader that is removed hands over first.
    let leader = leader(&cluster);
    cluster.ok(&["server", "remove", &leader]);
    until_listed(&cluster, "3 of 3 voting servers are reachable; 1 can fail");
    let next = names(&cluster).into_iter().find(|name| *name != self::leader(&cluster)).expect("three are left");
    cluster.ok(&["server", "transfer", &next]);
    cluster.until("the chosen one leads", || self::leader(&cluster) == next);
    let refusal = cluster.fails(&["server", "remove", &leader]);
    assert!(refusal.contains("not found"), "{refusal}");
    for gone in ["s5", &leader] {
        cluster.until("the removed have stopped", || {
            let status = cluster.ok(&["lab", "status"]);
            status.lines().any(|line| line.starts_with(gone) && line.contains(" off "))
        });
    }
    let written = writers.end(&cluster);
    println!("one server, three, five, three: {written}");
}

#[test]
#[ignore = "needs root, cluster"]
fn a_lost_disk_is_replaced_and_a_lost_majority_recovered() {
    let cluster = LabCluster::up(3, 1);
    cluster.apply(&hello_manifest(1, "hello"));
    cluster.until_ready("hello", 1);
    let before = (pod_uids(&cluster), running(&cluster));
    let writers = Writers::on(&cluster, 1);
    let lost = names(&cluster).into_iter().find(|name| *name != leader(&cluster)).expect("two follow");
    crash(&cluster, &lost);
    fs::remove_dir_all(directory(&cluster, &lost)).expect("removed");
    cluster.ok(&["up", "--servers", "3", "--nodes", "1"]);
    until_listed(&cluster, "3 of 3 voting servers are reachable; 1 can fail");
    let list = cluster.ok(&["server", "list"]);
    let id = list.lines().find(|line| line.starts_with(&lost)).and_then(|line| line.split_whitespace().nth(1));
    assert_eq!(id, Some("4"), "another member under the same name:\n{list}");
    println!("a server lost its disk: {}", writers.end(&cluster));

    let kept = cluster.items(&["configmaps"]).len();
    for server in ["s1", "s2", "s3"] {
        crash(&cluster, server);
    }
    for server in ["s2", "s3"] {
        fs::remove_dir_all(directory(&cluster, server)).expect("removed");
    }
    let first = endpoint(&cluster, "s1");
    let own = directory(&cluster, "s1");
    let told = cluster.ok(&["server", "recover", "--data-dir", &own, "--name", "s1", "--advertise", &first]);
    assert!(told.contains("only server:     s1"), "{told}");
    cluster.ok(&["up", "--servers", "3", "--nodes", "1"]);
    until_listed(&cluster, "3 of 3 voting servers are reachable; 1 can fail");
    assert_eq!(cluster.items(&["configmaps"]).len(), kept);
    cluster.until_ready("hello", 1);
    assert_eq!((pod_uids(&cluster), running(&cluster)), before, "no pod noticed");
}

/// A machine that has lost its disk retries until its former agent counts as silent, and then becomes the same node
/// again. A node must not set labels that attract pods to it.
#[test]
#[ignore = "needs root, cluster"]
fn a_node_that_lost_its_disk_joins_again_and_gives_itself_no_role() {
    let cluster = LabCluster::up(1, 1);
    let uid = cluster.get(&["node", "n1"])["metadata"]["uid"].clone();
    let said = cluster.fails(&["token", "create", "--role", "server", "--node", "n1"]);
    assert!(said.contains("--node applies only to node tokens"), "{said}");
    let token = cluster.ok(&["token", "create", "--node", "n1", "--once"]);
    let arguments = fs::read_to_string(format!("/proc/{}/cmdline", cluster.process("n1"))).expect("it runs");
    crash(&cluster, "n1");
    fs::remove_dir_all(directory(&cluster, "n1")).expect("removed");

    let mut agent = Command::new("nsenter");
    agent.arg(format!("--net=/run/netns/copepod-{LAB}-n1")).arg("--").args(arguments.split_terminator('\0'));
    agent.args(["--label", "disk=ssd", "--label", "node-role.kubernetes.io/x=y"]);
    let mut agent = agent.env("COPEPOD_TOKEN", token.trim()).spawn().expect("nsenter runs");
    let node = || cluster.get(&["node", "n1"]);
    cluster.until("the node joins again", || node()["metadata"]["labels"]["disk"] == "ssd");
    assert_eq!(node()["metadata"]["uid"], uid);
    assert!(node()["metadata"]["labels"].get("node-role.kubernetes.io/x").is_none(), "{}", node());
    cluster.until("an event says how it is set", || {
        let how = "an administrator can set them";
        cluster.items(&["events"]).iter().any(|event| string(&event["message"]).contains(how))
    });
    kill(Pid::from_raw(agent.id() as i32), Signal::SIGTERM).expect("it runs");
    agent.wait().expect("it ends");
    // The node has a certificate of its own now, and needs no token.
    cluster.ok(&["up", "--servers", "1", "--nodes", "1"]);
}

pub(crate) fn until_listed(cluster: &LabCluster, line: &str) {
    cluster.until(line, || String::from_utf8_lossy(&cluster.try_run(&["server", "list"]).stdout).contains(line));
}

/// The names of the voting servers.
fn names(cluster: &LabCluster) -> Vec<String> {
    let list = cluster.ok(&["server", "list"]);
    let first = |line: &str| line.split_whitespace().next().map(str::to_owned);
    list.lines().filter(|line| line.contains(" voter ") || line.contains(" leader ")).filter_map(first).collect()
}

fn leader(cluster: &LabCluster) -> String {
    let mut leader = None;
    cluster.until("a server leads", || {
        let list = String::from_utf8_lossy(&cluster.try_run(&["server", "list"]).stdout).into_owned();
        let line = list.lines().find(|line| line.contains(" leader ")).map(str::to_owned);
        leader = line.and_then(|line| line.split_whitespace().next().map(str::to_owned));
        leader.is_some()
    });
    leader.expect("found")
}

pub(crate) fn crash(cluster: &LabCluster, member: &str) {
    let pid = cluster.process(member);
    kill(Pid::from_raw(pid), Signal::SIGKILL).expect("it runs");
    cluster.until_ended(pid);
}

pub(crate) fn directory(cluster: &LabCluster, member: &str) -> String {
    cluster.directory().join(member).display().to_string()
}

pub(crate) fn endpoint(cluster: &LabCluster, server: &str) -> String {
    format!("{}:6443", cluster.node_address_of_file(server))
}

fn pod_uids(cluster: &LabCluster) -> BTreeSet<String> {
    cluster.items(&["pods"]).iter().map(|pod| string(&pod["metadata"]["uid"])).collect()
}

fn running(cluster: &LabCluster) -> BTreeSet<String> {
    ["n1", "n2"].into_iter().flat_map(|node| cluster.running_programs(node)).collect()
}

/// The revision of a write that is made now.
fn revision(cluster: &LabCluster) -> u64 {
    let at = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).expect("a clock").as_nanos();
    cluster.apply(&format!("{{apiVersion: v1, kind: ConfigMap, metadata: {{name: now}}, data: {{at: \"{at}\"}}}}"));
    string(&cluster.get(&["configmap", "now"])["metadata"]["resourceVersion"]).parse().expect("a number")
}
