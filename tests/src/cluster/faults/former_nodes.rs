//! The key of a machine that was deleted or replaced.

use std::{
    fs,
    io::{BufRead, BufReader},
    path::Path,
    process::{Child, Stdio},
};

use serde_json::{Value, json};

use crate::cluster::harness::{BUSYBOX, LAB, LabCluster, hello_manifest, string, text};

/// Writes a kubeconfig with the credentials that n1 has now, for the API at `address`.
fn kubeconfig_of_node(cluster: &LabCluster, file: &Path, address: &str) -> String {
    let identity = cluster.directory().join("n1/identity");
    let saved: Value = serde_json::from_slice(&fs::read(identity.join("membership.json")).unwrap()).unwrap();
    let beside = |extension: &str, content: String| {
        fs::write(file.with_extension(extension), content).unwrap();
        file.with_extension(extension)
    };
    let authority = beside("ca", string(&saved["authority"]));
    let certificate = beside("crt", string(&saved["certificate"]));
    let key = beside("key", fs::read_to_string(identity.join("node.key")).unwrap());
    let config = json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "it",
        "clusters": [{"name": "it", "cluster": {
            "server": format!("https://{address}"), "certificate-authority": authority,
        }}],
        "users": [{"name": "it", "user": {"client-certificate": certificate, "client-key": key}}],
        "contexts": [{"name": "it", "context": {"cluster": "it", "user": "it"}}],
    });
    fs::write(file, config.to_string()).unwrap();
    file.display().to_string()
}

/// Starts a kubectl that does not end by itself, and waits for its first line.
fn stream(kubeconfig: &str, path: &str) -> Child {
    let mut kubectl = std::process::Command::new("kubectl");
    kubectl.args(["--kubeconfig", kubeconfig, "get", "--raw", path]).stdin(Stdio::null()).stdout(Stdio::piped());
    let mut child = kubectl.spawn().unwrap();
    let n_bytes = BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut String::new()).unwrap();
    assert!(n_bytes > 0, "{path} gave nothing");
    child
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn the_key_of_a_replaced_or_deleted_machine_ends_on_every_route() {
    let cluster = LabCluster::up(1, 2);
    cluster.kubectl("create clusterrolebinding nodes --clusterrole system:kubelet-api-admin --group system:nodes");
    cluster.apply(&format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: talker, labels: {{app: talker}}}}, spec: {{nodeName: n2,
          containers: [{{name: c, image: '{BUSYBOX}', command: [sh, -c, 'echo started; exec sleep 3600']}}]}}}}"
    ));
    cluster.until_ready("talker", 1);
    let files = tempfile::tempdir().unwrap();
    let server = format!("{}:6443", cluster.node_address_of_file("s1"));
    let neighbour = format!("{}:10250", cluster.node_address("n2"));
    let replace = || {
        cluster.ok(&["lab", "stop", "n1"]);
        cluster.until("n1 is silent", || cluster.ok(&["get", "node", "n1"]).contains("NotReady"));
        fs::remove_dir_all(cluster.directory().join("n1/identity")).unwrap();
        cluster.ok(&["up", "--servers", "1", "--nodes", "2"]);
    };
    let delete = || drop(cluster.ok(&["delete", "node", "n1"]));
    let endings: [(&dyn Fn(), &str); 2] = [(&replace, "replaced this one"), (&delete, "node n1 was deleted")];
    for (end, refusal) in endings {
        let api = kubeconfig_of_node(&cluster, &files.path().join("api"), &server);
        let kubelet = kubeconfig_of_node(&cluster, &files.path().join("kubelet"), &neighbour);
        let watch = stream(&api, "/api/v1/services?watch=true");
        let log = stream(&kubelet, "/containerLogs/default/talker/c?follow=true");
        end();
        let answer = text(&cluster.try_kubectl(&["--kubeconfig", &api, "get", "--raw", "/api/v1/services"]));
        assert!(answer.contains(refusal), "{answer}");
        let answer = text(&cluster.try_kubectl(&["--kubeconfig", &kubelet, "get", "--raw", "/pods"]));
        assert!(answer.contains("Forbidden"), "{answer}");
        for mut stream in [watch, log] {
            cluster.until("its stream ends", || stream.try_wait().unwrap().is_some());
        }
    }
    // This agent was started with a token that is still valid.
    let status = || text(&cluster.try_run(&["agent", "status", "--run-dir", &format!("/run/copepod/{LAB}/n1")]));
    cluster.until("the agent has been refused", || {
        cluster.log("n1").contains("the session ended") && status().contains("its key is revoked")
    });
    assert!(cluster.get(&["node", "n1"]).is_null());
}

#[test]
#[ignore = "needs root, cluster"]
fn a_deleted_machine_stops_its_pods_also_if_its_certificate_is_no_longer_accepted() {
    let cluster = LabCluster::up(1, 1);
    cluster.apply(&hello_manifest(1, "one"));
    cluster.until_ready("hello", 1);
    cluster.ok(&["lab", "stop", "n1"]);
    cluster.ok(&["delete", "node", "n1", "--accept", "downtime:default/hello"]);
    cluster.ok(&["ca", "rotate"]);
    cluster.ok(&["ca", "rotate", "--finish"]);
    cluster.ok(&["lab", "heal", "n1"]);
    let status = || text(&cluster.try_run(&["agent", "status", "--run-dir", &format!("/run/copepod/{LAB}/n1")]));
    cluster.until("the agent knows it", || status().contains("node n1 was deleted from the cluster"));
    cluster.until("its pod has stopped", || cluster.running_pids("n1").is_empty());
}
