//! What a node cannot take fails alone, and a node that is behind says so, on a real cluster.

use std::fs;

use serde_json::{Value, json};

use super::pod;
use crate::cluster::harness::{LAB, LabCluster, is_ready, run, string};

fn secret(name: &str, n_bytes: usize) -> String {
    let data = json!({"value": "x".repeat(n_bytes)});
    json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": data}).to_string()
}

/// A pod that mounts these Secrets.
fn pod_with(name: &str, secrets: &[&str]) -> String {
    let volume = |(number, name)| json!({"name": format!("v{number}"), "secret": {"secretName": name}});
    let volumes: Vec<Value> = secrets.iter().enumerate().map(volume).collect();
    let mut pod: Value = serde_json::from_str(&pod("app", &json!({"volumes": volumes}))).expect("a pod");
    pod["metadata"]["name"] = json!(name);

    let mount = |number| json!({"name": format!("v{number}"), "mountPath": format!("/v{number}")});
    pod["spec"]["containers"][0]["volumeMounts"] = (0..secrets.len()).map(mount).collect();
    pod.to_string()
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn a_node_leaves_out_what_it_cannot_store_and_reports_when_it_is_behind() {
    let cluster = LabCluster::up(1, 1);
    let until_ready = |name: &str| cluster.until("the pod is ready", || is_ready(&cluster.get(&["pod", name])));

    // The longest names, and the process limit.
    let long = format!("{}z", "a.".repeat(126));
    cluster.apply(&secret(&long, 1));
    cluster.apply(&pod_with(&long, &[&long]));
    until_ready(&long);
    cluster.until("it has its log", || cluster.kubectl(&format!("logs {long}")) == "begun\n");
    let uid = string(&cluster.get(&["pod", &long])["metadata"]["uid"]);
    let limit =
        |root| fs::read_to_string(format!("/sys/fs/cgroup/{root}copepod/{LAB}-n1/besteffort/pod{uid}/pids.max"));
    let limit = limit("").or_else(|_| limit("pids/")).expect("the pod's cgroup");
    assert!(limit.trim().parse::<u32>().is_ok_and(|limit| limit <= 16_384), "{limit}");
    cluster.kubectl(&format!("delete pod {long}"));

    // More Secrets than the namespace's share of the tmpfs holds.
    let resize =
        |size: &str| run("mount", &["-o", &format!("remount,size={size}"), &format!("/run/copepod/{LAB}/n1/memory")]);
    resize("4M");
    let large = ["large-1", "large-2", "large-3", "large-4"];
    for name in large {
        cluster.apply(&secret(name, 900_000));
    }
    cluster.apply(&pod_with("greedy", &large));
    cluster.until("the Secret and its pod have events", || {
        let events = cluster.items(&["events", "--field-selector", "reason=FailedToStore"]);
        ["large-4", "greedy"].iter().all(|name| events.iter().any(|event| event["involvedObject"]["name"] == *name))
    });
    cluster.apply(&pod("modest", &json!({})));
    until_ready("modest");
    resize("64M");
    until_ready("greedy");

    // A journal that cannot be written.
    let (journal, away) = (cluster.directory().join("n1/journal"), cluster.directory().join("n1/away"));
    fs::rename(&journal, &away).expect("moved");
    cluster.kubectl("label pod modest touched=yes");
    cluster.until("the node says so", || cluster.kubectl("get nodes").contains("Ready,DiskPressure"));
    assert!(cluster.ok(&["why", "node/n1"]).contains("cannot write to its data directory"));
    cluster.until("it is tainted", || cluster.get(&["node", "n1"])["spec"]["taints"].is_array());
    cluster.apply(&pod("late", &json!({})));
    cluster.until("the only node gets the pod", || cluster.get(&["pod", "late"])["spec"]["nodeName"] == "n1");
    fs::rename(&away, &journal).expect("moved back");
    until_ready("late");
}
