//! Forecasts of changes that have not been made yet, and explanations of pending objects.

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
