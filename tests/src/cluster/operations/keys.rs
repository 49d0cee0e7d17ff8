//! Encryption at rest, the audit log, and the rotation of the CA.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use serde_json::Value;

use super::{directory, endpoint, running};
use crate::cluster::{
    faults::writers::Writers,
    harness::{LabCluster, hello_manifest, string, text},
};

/// A Secret's value, and the beginning of its base64.
const MARKERS: [&str; 2] = ["hunter2-marker", "aHVudGVyMi1t"];

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn files(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for path in fs::read_dir(directory).expect("a directory").flatten().map(|entry| entry.path()) {
        match path.is_dir() {
            true => found.extend(files(&path)),
            // A running server removes files.
            false => found.extend(fs::read(&path).ok().map(|content| (path, content))),
        }
    }
    found
}

fn assert_no_secret_in(directory: &str) {
    for (path, content) in files(Path::new(directory)) {
        let name = path.display().to_string();
        // Snapshots are compressed, so a search alone proves nothing about them.
        let is_raft = name.contains("/raft/") && (name.ends_with(".log") || name.ends_with(".snapshot"));
        assert!(!is_raft || content.starts_with(b"copepod-encrypted"), "{name}");
        let content = String::from_utf8_lossy(&content);
        assert!(!MARKERS.iter().any(|marker| content.contains(marker)), "{name}");
        assert!(!content.contains("PRIVATE KEY"), "{name}");
    }
}

#[test]
#[ignore = "needs root, cluster"]
fn a_secret_is_in_no_file_and_whoever_reads_it_is_on_record() {
    let scratch = tempfile::tempdir().unwrap();
    let path = |name: &str| scratch.path().join(name).display().to_string();
    let (key, config) = (path("key"), path("config.yaml"));
    fs::write(&key, "right".repeat(8)).unwrap();
    fs::write(&config, format!("server:\n  encryptionKey: ['file:{key}']\n")).unwrap();
    let cluster = LabCluster::up_with(1, 0, &["--config", &config]);
    let run = |line: &str| cluster.ok(&words(line));
    let secret =
        |value: &str| format!("{{apiVersion: v1, kind: Secret, metadata: {{name: db}}, stringData: {{p: {value}}}}}");
    cluster.apply(&secret(MARKERS[0]));
    cluster.apply(&secret("other"));

    // The history is readable under a new data key, and a new server gets the state.
    let before = run("encryption status");
    assert_ne!(run("encryption rotate"), before);
    run("undo last --yes");
    run("up --servers 3 --nodes 0");
    cluster.until("all servers have the key", || {
        text(&cluster.try_run(&words("encryption status"))).matches(&format!("file:{key}")).count() == 3
    });
    reads_and_refusals_are_found_on_all_servers(&cluster, &path("ann"));
    run("lab stop s1 s2 s3");
    for server in ["s1", "s2", "s3"] {
        assert_no_secret_in(&directory(&cluster, server));
    }

    let own = directory(&cluster, "s1");
    let itself = format!("--name s1 --advertise {} --config {config}", endpoint(&cluster, "s1"));
    let stored = files(Path::new(&own));
    fs::write(&key, "wrong".repeat(8)).unwrap();
    for command in ["server --listen 127.0.0.1:0", "server recover"] {
        let refusal = cluster.fails(&words(&format!("{command} {itself} --data-dir {own}")));
        assert!(refusal.contains("it is not the right key"), "{refusal}");
    }
    assert!(files(Path::new(&own)) == stored, "a wrong key has changed files");
    fs::write(&key, "right".repeat(8)).unwrap();
    run("lab heal");
    cluster
        .until("the Secret is back", || string(&cluster.get(&["secret", "db"])["data"]["p"]).starts_with(MARKERS[1]));
    cluster.until("the audit log has a gap for each server", || {
        text(&cluster.try_run(&words("audit secret/db"))).matches("did not shut down cleanly").count() == 3
    });

    let (backup, password, restored) = (path("backup"), path("password"), path("restored"));
    fs::write(&password, "open sesame\n").unwrap();
    run(&format!("backup {backup} --volumes none --password-file {password}"));
    assert!(!String::from_utf8_lossy(&fs::read(&backup).unwrap()).contains("PRIVATE KEY"));
    assert!(cluster.fails(&["backup", "verify", &backup]).contains("is encrypted"));
    let running = ["s1", "s2", "s3"].map(|server| format!("--accept still-runs:server/{server}")).join(" ");
    run(&format!("restore {backup} --password-file {password} --data-dir {restored} {itself} {running}"));
    assert_no_secret_in(&restored);
}

fn reads_and_refusals_are_found_on_all_servers(cluster: &LabCluster, ann: &str) {
    cluster
        .ok(&words(&format!("user add ann --role edit -n default --pod-security privileged --kubeconfig-out {ann}")));
    let as_ann = |server: &str, line: &str| {
        cluster.try_run(&words(&format!("--kubeconfig {ann} --server {} {line}", endpoint(cluster, server))))
    };
    cluster.until("ann reads the Secret", || as_ann("s2", "get secret db").status.success());
    cluster.until("ann is known", || as_ann("s3", "get configmaps").status.success());
    assert!(text(&as_ann("s3", "encryption rotate")).contains("Forbidden"));
    for (query, uri) in [("secret/db", "/secrets/db"), ("--refused", "/copepod/v1/encryption/rotate")] {
        cluster.until(&format!("the audit log has {uri}"), || {
            let found = cluster.try_run(&words(&format!("audit --user ann -o json {query}"))).stdout;
            let mut events = serde_json::Deserializer::from_slice(&found).into_iter::<Value>().flatten();
            events.any(|event| string(&event["requestURI"]).contains(uri))
        });
    }
    assert!(text(&as_ann("s1", "audit")).contains("cannot post"));
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn the_ca_is_replaced_under_load_while_a_node_is_away() {
    let cluster = LabCluster::up(3, 2);
    let run = |line: &str| cluster.ok(&words(line));
    let path = |name: &str| cluster.directory().join(name).display().to_string();
    let (old, ann) = (path("old.kubeconfig"), path("ann.kubeconfig"));
    run("cordon n2");
    run("lab stop n2");
    cluster.apply(&hello_manifest(1, "hello"));
    run(&format!("user add ann --role view -n default --kubeconfig-out {ann}"));
    fs::copy(run("kubeconfig").trim(), &old).unwrap();
    cluster.until_ready("hello", 1);
    let (first, processes) = (run("ca bundle"), running(&cluster));
    assert!(cluster.fails(&words("ca rotate --finish")).contains("no new CA is ready"));

    let writers = Writers::on(&cluster, 1);
    let told = run("ca rotate");
    assert!(told.contains("absent nodes:   n2"), "{told}");
    let refusal = cluster.fails(&words(&format!("--kubeconfig {old} ca rotate --finish")));
    assert!(refusal.contains("would stop working"), "{refusal}");
    run("ca rotate --finish");
    println!("a CA rotation: {}", writers.end(&cluster));
    let second = run("ca bundle");
    assert!(!second.contains(&first));
    cluster.fails(&words(&format!("--kubeconfig {old} get nodes")));
    cluster.kubectl("get nodes");
    cluster.until("a user gets the new CA", || {
        cluster.try_run(&words(&format!("--kubeconfig {ann} ca bundle"))).stdout == second.as_bytes()
    });

    run("lab heal n2");
    let have_followed = || {
        let status = cluster.try_run(&words("ca status"));
        let nodes = text(&cluster.try_run(&words("get nodes")));
        status.status.success() && !text(&status).contains("nodes:") && nodes.matches(" Ready").count() == 2
    };
    cluster.until("the node has followed", have_followed);

    let token = run("create token default");
    run("ca rotate --compromised");
    assert_ne!(run("ca bundle"), second);
    let refusal = cluster.fails(&words(&format!("--kubeconfig {ann} get pods")));
    assert!(refusal.contains("older than a CA rotation"), "{refusal}");
    cluster.until("an old token is refused", || {
        text(&cluster.try_run(&["--token", token.trim(), "get", "pods"])).contains("Unauthorized")
    });
    assert_eq!(running(&cluster), processes);
}
