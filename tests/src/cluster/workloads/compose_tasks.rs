//! Compose services that exit.

use std::fs;

use copepod_api::{compose::SERVICE_LABEL, events::STOP_SIGNAL_UNHANDLED};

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

    let error = cluster.fails(&["apply", "-f", &write_project(&cluster, text)]);
    assert!(error.contains("exited with code 3"), "{error}");
    assert_eq!(cluster.items(&["pods"])[0]["status"]["containerStatuses"][0]["restartCount"], 1);
}

#[test]
#[ignore = "needs root, cluster"]
fn an_apply_reports_only_the_killed_process_that_handled_its_signal() {
    const WORKERS: &str = r#"
name: shop
x-usual: &usual {image: "IMAGE", entrypoint: [sh, -c], environment: [VERSION=1], healthcheck: {test: "true"}}
services:
  slow: {<<: *usual, command: ["trap 'sleep 60' TERM; sleep 600 & wait"], stop_grace_period: 2s}
  deaf: {<<: *usual, command: ["exec sleep 600"]}
"#;

    let cluster = LabCluster::up(1, 1);
    cluster.ok(&["apply", "-f", &write_project(&cluster, WORKERS)]);
    let applied = cluster.try_run(&["apply", "-f", &write_project(&cluster, &WORKERS.replace("=1", "=2"))]);
    let output = String::from_utf8_lossy(&applied.stderr);
    assert!(applied.status.success() && output.contains("container slow was killed"), "{output}");
    assert_eq!(output.matches("was killed").count(), 1, "{output}");

    let events = cluster.items(&["events"]);
    let unhandled = events.iter().filter(|event| event["reason"] == STOP_SIGNAL_UNHANDLED);
    let containers: Vec<_> = unhandled.map(|event| &event["involvedObject"]["fieldPath"]).collect();
    assert_eq!(containers, ["spec.containers{deaf}"]);
}
