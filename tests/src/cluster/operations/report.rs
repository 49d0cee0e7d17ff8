//! `copepod report`: it has what a bug report needs, and none of the secrets that are planted here.

use std::{fs, path::Path, process::Command};

use serde_json::json;

use crate::cluster::harness::{BUSYBOX, LabCluster, text};

/// In a Secret. A broken static pod quotes it in the agent's log.
const PASSWORD: &str = "correct-horse-battery";
/// What the Secret had when the pods started. A probe, a hook and a termination message print it.
const FORMER_PASSWORD: &str = "staple-of-last-week";
const IN_POD_SPEC: &str = "planted-in-a-variable";
const IN_CONFIG_MAP: &str = "planted-in-a-config-map";
const IN_MIRROR: &str = "planted-in-a-url";

fn tar(arguments: &[&str], archive: &Path) -> String {
    text(&Command::new("tar").args(arguments).arg(archive).output().unwrap())
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn a_report_has_every_machine_that_answers_and_no_secret() {
    let files = tempfile::tempdir().unwrap();
    let manifests = files.path().join("manifests");
    fs::create_dir(&manifests).unwrap();
    let settings = files.path().join("config.yaml");
    let agent =
        json!({"staticPodPath": manifests, "mirrors": {"r.example": format!("http://ada:{IN_MIRROR}@127.0.0.1:9")}});
    fs::write(&settings, json!({"agent": agent}).to_string()).unwrap();
    let cluster = LabCluster::up_with(1, 2, &["--config", &settings.display().to_string()]);
    let token = cluster.ok(&["token", "create"]).trim().to_owned();
    for planted in [PASSWORD, &token] {
        fs::write(manifests.join(format!("{planted}.yaml")), "not a pod").unwrap();
    }
    let container = json!({
        "name": "c", "image": BUSYBOX, "args": ["-c", "echo $PASSWORD $PLAIN; sleep 3600"],
        "env": [{"name": "PLAIN", "value": IN_POD_SPEC}], "envFrom": [{"secretRef": {"name": "db"}}],
        "readinessProbe": {"exec": {"command": ["/bin/sh", "-c", "echo refused $PASSWORD; exit 1"]}, "periodSeconds": 1},
    });
    let hooked = json!({
        "name": "c", "image": BUSYBOX, "args": ["-c", "sleep 3600"], "envFrom": [{"secretRef": {"name": "db"}}],
        "lifecycle": {"postStart": {"exec": {"command": ["/bin/sh", "-c", "echo hooked $PASSWORD; echo $PASSWORD >/dev/termination-log; exit 1"]}}},
    });
    let hooked = json!({"nodeName": "n1", "terminationGracePeriodSeconds": 1, "containers": [hooked]});
    let secret = |password: &str| json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "db"}, "stringData": {"PASSWORD": password}});
    cluster.ok(&["log-level", "node/n1", "debug", "--module", "copepod_cluster_client"]);
    for object in [
        secret(FORMER_PASSWORD),
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "hooked"}, "spec": hooked}),
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "db"}, "data": {"a": IN_CONFIG_MAP}}),
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "db"}, "spec": {"nodeName": "n1", "containers": [container]}}),
    ] {
        cluster.apply(&object.to_string());
    }
    cluster.until("events quote the output, with the password masked", || {
        let events = cluster.kubectl("get events");
        ["refused", "hooked"].iter().all(|word| events.contains(&format!("{word} ${{PASSWORD}}")))
    });
    cluster.apply(&secret(PASSWORD).to_string());
    cluster
        .until("the log quotes both", || [PASSWORD, &token].iter().all(|planted| cluster.log("n1").contains(planted)));
    cluster.ok(&["lab", "stop", "n2"]);

    let archive = files.path().join("report.tar.gz");
    let mistyped = cluster.fails(&["report", "--node", "nx", "-o", &archive.display().to_string()]);
    assert!(mistyped.contains("node \"nx\" not found") && !archive.exists(), "{mistyped}");
    cluster.ok(&["report", "-o", &archive.display().to_string()]);
    let names = tar(&["-tzf"], &archive);
    for name in ["cluster/alerts.json", "cluster/versions.json", "servers/s1/server.log", "nodes/n1/checks.txt"] {
        assert!(names.contains(name), "{name}\n{names}");
    }
    let content = tar(&["-xzOf"], &archive);
    for expected in [
        "not included: nodes/n2",
        "Unhealthy: [left out]",
        "[redacted]",
        "table ip copepod",
        "ran a container with overlayfs",
    ] {
        assert!(content.contains(expected), "{expected}\n{content}");
    }
    let token_secret = token.split('.').nth(3).unwrap();
    for planted in [PASSWORD, FORMER_PASSWORD, IN_POD_SPEC, IN_CONFIG_MAP, IN_MIRROR, token_secret, "PRIVATE KEY"] {
        assert_eq!(content.lines().find(|line| line.contains(planted)), None);
    }
}
