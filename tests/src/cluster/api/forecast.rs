//! Forecasts of changes that have not been made yet, and explanations of pending objects.

use std::process::Output;

use serde_json::{Value, json};

use crate::cluster::harness::LabCluster;

fn deployment(n_replicas: u32, cpu: &str) -> String {
    let container = json!({
        "name": "main", "image": "copepod.local/busybox:1", "command": ["sh", "-c", "sleep 3600"],
        "resources": {"requests": {"cpu": cpu}},
    });
    let template = json!({
        "metadata": {"labels": {"app": "web"}},
        "spec": {"terminationGracePeriodSeconds": 0, "containers": [container]},
    });
    let spec = json!({"replicas": n_replicas, "selector": {"matchLabels": {"app": "web"}}, "template": template});
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"}, "spec": spec}).to_string()
}

#[test]
#[ignore = "needs root, cluster"]
fn a_plan_tells_what_comes_and_changes_nothing() {
    let cluster = LabCluster::up(1, 2);
    let file = cluster.directory().join("web.json");
    let plan = |manifest: String| {
        std::fs::write(&file, manifest).unwrap();
        cluster.ok(&["plan", "-f", &file.display().to_string()])
    };
    let told = plan(deployment(2, "10m"));
    for line in ["deployment.apps/web would be created", "1 pod would start on n1", "1 pod would start on n2"] {
        assert!(told.contains(line), "{told}");
    }
    assert_eq!(cluster.get(&["deployment", "web"]), Value::Null);

    cluster.apply(&deployment(2, "10m"));
    cluster.until_ready("web", 2);
    assert_eq!(plan(deployment(2, "10m")), "nothing would change\n");
    let told = plan(deployment(2, "500"));
    assert!(told.contains("1 pod would wait: 0/2 nodes are available: 2 Insufficient cpu."), "{told}");
    assert!(!told.contains("would end"), "what runs goes on until others can take its place: {told}");

    cluster.apply(&deployment(3, "500"));
    cluster.until("the rollout is stuck, and the deployment says why", || {
        cluster.ok(&["why", "deployment/web"]).contains("of 3")
    });
    // A third pod of the former revision has no node for a moment, too.
    cluster.until("a pod without a node says why", || {
        cluster.pods("web").iter().filter(|pod| pod["spec"]["nodeName"].is_null()).any(|pod| {
            let why = cluster.try_run(&["why", &format!("pod/{}", pod["metadata"]["name"].as_str().unwrap())]);
            let why = String::from_utf8_lossy(&why.stdout);
            why.contains("0 of 2 nodes fit") && why.contains("n1: needs 500 cpu")
        })
    });
}

#[test]
#[ignore = "needs root, cluster"]
fn replicas_that_cannot_lose_their_node_are_reported() {
    let cluster = LabCluster::up(1, 2);
    cluster.ok(&["cordon", "n2"]);

    let file = cluster.directory().join("web.json");
    std::fs::write(&file, deployment(2, "10m")).unwrap();
    cluster.until("the plan warns", || {
        let plan = cluster.try_run(&["plan", "-f", &file.display().to_string()]);
        String::from_utf8_lossy(&plan.stderr).contains("after this change, if n1 fails, deployment/web")
    });

    cluster.apply(&deployment(2, "10m"));
    cluster.until_ready("web", 2);
    let plan = cluster.ok(&["plan", "--lose", "n1"]);
    assert!(plan.contains("2 pods have no room") && plan.contains("copepod uncordon n2"), "{plan}");
    cluster.until("the leader has rehearsed", || cluster.ok(&["top", "nodes"]).contains("no-room,all-replicas"));

    cluster.ok(&["uncordon", "n2"]);
    cluster.until("the pods have room", || cluster.ok(&["why", "deployment/web"]).contains("2 pods restart on n2"));
    assert!(!cluster.try_run(&["plan", "--lose", "n9"]).status.success());
}

#[test]
#[ignore = "needs root, cluster"]
fn apply_and_scale_warn_when_they_add_a_risk() {
    let cluster = LabCluster::up(1, 2);
    cluster.ok(&["cordon", "n2"]);
    let warning = "warning: after this change, if n1 fails, deployment/web in default loses all 2 replicas";

    // A warning that is late is left out, so a busy machine may need several attempts.
    cluster.until("apply warns", || {
        cluster.apply(&deployment(1, "10m"));
        cluster.until_ready("web", 1);
        stderr_of_success(&cluster.try_apply(&deployment(2, "10m"))).contains(warning)
    });
    cluster.until_ready("web", 2);

    for n_replicas in [2, 1] {
        let stderr = stderr_of_success(&cluster.try_apply(&deployment(n_replicas, "10m")));
        assert!(!stderr.contains("after this change"), "{n_replicas} replicas add no risk: {stderr}");
    }

    cluster.until("scale warns", || {
        cluster.ok(&["scale", "deployment/web", "--replicas", "1"]);
        cluster.until_ready("web", 1);
        let stderr = stderr_of_success(&cluster.try_run(&["scale", "deployment/web", "--replicas", "2"]));
        stderr.contains(warning) && stderr.contains("copepod uncordon n2")
    });
    cluster.until_ready("web", 2);
}

#[track_caller]
fn stderr_of_success(output: &Output) -> String {
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{stderr}");
    stderr
}
