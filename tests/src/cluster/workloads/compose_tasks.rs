//! Compose services that exit.

use std::fs;

use copepod_api::compose::SERVICE_LABEL;

use crate::cluster::harness::{BUSYBOX, LabCluster};

const PROJECT: &str = r#"
name: shop
x-usual: &usual {image: "IMAGE", entrypoint: [sh, -c], volumes: ["out:/out"]}
services:
  seed:
    <<: *usual
    command: ["echo seed >> /out/runs"]
  db:
    <<: *usual
    command: ["trap 'exit 0' TERM; echo db >> /out/runs; while true; do sleep 1; done"]
    depends_on: [seed]
volumes: {out: }
"#;

fn write_project(cluster: &LabCluster, text: &str) -> String {
    let file = cluster.directory().join("compose.yaml");
    fs::write(&file, text.replace("IMAGE", BUSYBOX)).expect("written");
    file.display().to_string()
}

fn runs(cluster: &LabCluster, service: &str) -> usize {
    let output = cluster.try_run(&["exec", "deployment/db", "--", "cat", "/out/runs"]).stdout;
    String::from_utf8_lossy(&output).lines().filter(|line| *line == service).count()
}

#[test]
#[ignore = "needs root, cluster"]
fn a_task_runs_once_and_a_stopped_database_comes_back() {
    let cluster = LabCluster::up(1, 1);
    cluster.ok(&["apply", "-f", &write_project(&cluster, PROJECT), "--wait"]);
    assert!(cluster.ok(&["get", "pods"]).contains("Completed"));

    cluster.ok(&["delete", "pods", "-l", SERVICE_LABEL]);
    cluster.until("the database runs again", || runs(&cluster, "db") == 2);
    assert!(!cluster.ok(&["get", "pods"]).contains("seed"));
    assert_eq!(runs(&cluster, "seed"), 1);

    cluster.ok(&["rollout", "restart", "deployment/seed"]);
    cluster.until("the task runs again", || runs(&cluster, "seed") == 2);
}

#[test]
#[ignore = "needs root, cluster"]
fn a_task_without_further_retries_fails_the_apply() {
    let cluster = LabCluster::up(1, 1);
    let text = "name: shop\nservices: {fix: {image: 'IMAGE', entrypoint: [sh, -c, 'exit 3'], restart: 'on-failure:1'}}";

    let error = cluster.fails(&["apply", "-f", &write_project(&cluster, text), "--wait"]);
    assert!(error.contains("exited with code 3"), "{error}");
    assert_eq!(cluster.items(&["pods"])[0]["status"]["containerStatuses"][0]["restartCount"], 1);
}
