//! Several Compose projects on one cluster: colliding names, a shared network, isolation and an external volume.

use std::fs;

use serde_json::{Value, json};

use crate::cluster::harness::{BUSYBOX, LabCluster, text};

#[test]
#[ignore = "needs root, cluster"]
fn compose_projects_share_a_cluster() {
    let cluster = LabCluster::up(1, 2);
    let blog = write_project(&cluster, "blog", &json!({"external": true}));
    cluster.ok(&["apply", "-f", &blog, "--wait"]);

    let wiki = write_project(&cluster, "wiki", &json!({"name": "edge"}));
    let refusal = cluster.fails(&["apply", "-f", &wiki, "--wait"]);
    assert_eq!(refusal.matches("--create-namespace").count(), 1, "{refusal}");
    run_suggested_command(&cluster, &refusal, "--create-namespace");

    for (namespace, host, page) in [
        ("default", "wiki", "wiki"),
        ("default", "wiki-db-1", "wiki"),
        ("default", "db", "blog"),
        ("wiki", "blog", "blog"),
        ("wiki", "db", "wiki"),
    ] {
        cluster.until(&format!("{namespace} finds {host}"), || fetch_page(&cluster, namespace, host) == page);
    }

    a_copy_is_not_admitted(&cluster, &blog);
    a_confined_team_needs_permission(&cluster);
    a_missing_volume_is_reported_with_its_command(&cluster);
}

fn a_copy_is_not_admitted(cluster: &LabCluster, blog: &str) {
    cluster.ok(&["apply", "-f", blog, "-n", "staging", "--create-namespace", "--wait"]);
    cluster.until("the copy is in the network", || fetch_page(cluster, "staging", "wiki") == "wiki");
    assert_eq!(fetch_page(cluster, "staging", "db.default"), "");

    let why = cluster.ok(&["why", "service/db"]);
    assert!(why.contains("connections from other namespaces to db.default time out"), "{why}");
}

fn a_confined_team_needs_permission(cluster: &LabCluster) {
    cluster.ok(&["create", "namespace", "team"]);
    label_team(cluster, "pod-security.kubernetes.io/enforce", "baseline");
    let team = write_project(cluster, "team", &json!({"external": true}));
    let output = text(&cluster.try_run(&["apply", "-f", &team, "-n", "team", "--wait"]));
    assert!(output.contains("an administrator can allow it"), "{output}");

    cluster.until("the team's service runs", || fetch_page(cluster, "default", "team.team") == "team");
    assert_eq!(fetch_page(cluster, "default", "team"), "");
    assert_eq!(fetch_page(cluster, "team", "wiki.wiki"), "");

    label_team(cluster, "network.compose.copepod.io/edge", "true");
    cluster.until("the team is found", || fetch_page(cluster, "default", "team") == "team");
    cluster.until("the team is admitted", || fetch_page(cluster, "team", "wiki") == "wiki");

    label_team(cluster, "network.compose.copepod.io/edge", "false");
    cluster.until("the team is no longer found", || fetch_page(cluster, "default", "team").is_empty());
}

fn a_missing_volume_is_reported_with_its_command(cluster: &LabCluster) {
    let project = json!({
        "name": "notes",
        "services": {"notes": {"image": BUSYBOX, "volumes": ["notes_data:/data"]}},
        "volumes": {"notes_data": {"external": true}},
    });
    let file = write_file(cluster, "notes", &project);
    let before = text(&cluster.try_run(&["apply", "-f", &file, "--dry-run"]));
    run_suggested_command(cluster, &before, "create volume");

    let after = cluster.try_run(&["apply", "-f", &file, "--dry-run"]);
    assert!(after.status.success() && !text(&after).contains("create volume"), "{after:?}");
}

/// Writes a project whose `db` serves the project's name, and has that name as an alias.
fn write_project(cluster: &LabCluster, name: &str, network: &Value) -> String {
    let script = format!("busybox mkdir -p /site; echo {name} >/site/index.html; exec busybox httpd -f -h /site");
    let service = json!({
        "image": BUSYBOX, "entrypoint": ["sh", "-c", script], "stop_grace_period": "0s",
        "networks": {"edge": {"aliases": [name]}},
    });
    write_file(cluster, name, &json!({"name": name, "services": {"db": service}, "networks": {"edge": network}}))
}

fn write_file(cluster: &LabCluster, name: &str, project: &Value) -> String {
    let file = cluster.directory().join(format!("{name}.yaml"));
    fs::write(&file, format!("{project:#}")).expect("written");
    file.display().to_string()
}

fn run_suggested_command(cluster: &LabCluster, output: &str, part: &str) {
    let line = output.lines().find(|line| line.contains(part)).expect(output);
    let (_, command) = line.split_once("copepod ").expect(line);
    cluster.ok(&command.split(' ').collect::<Vec<_>>());
}

fn label_team(cluster: &LabCluster, key: &str, value: &str) {
    let patch = json!({"metadata": {"labels": {key: value}}});
    cluster.ok(&["patch", "namespace/team", "--patch", &patch.to_string()]);
}

/// Returns what a host serves to the `db` of a namespace, or an empty string.
fn fetch_page(cluster: &LabCluster, namespace: &str, host: &str) -> String {
    let script = format!("busybox timeout 3 busybox wget -qO- http://{host}");
    let output = cluster.try_run(&["exec", "-n", namespace, "deployment/db", "--", "sh", "-c", &script]);
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}
