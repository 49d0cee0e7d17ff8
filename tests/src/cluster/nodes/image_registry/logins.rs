//! A Compose service with a private image is applied before its namespace has a login.

use std::{fs, os::unix::fs::PermissionsExt};

use super::{PASSWORD, Registry};
use crate::cluster::harness::{LabCluster, hello, text};

#[test]
#[ignore = "needs root, cluster, docker-registry, skopeo, umoci"]
fn a_service_starts_once_its_namespace_has_a_working_login() {
    let cluster = LabCluster::up_with(1, 1, &["--separate-images"]);
    let host = format!("{}.1", cluster.node_address("n1").rsplit_once('.').unwrap().0);
    let mut registry = Registry::new(&cluster, &host);
    registry.is_private = true;
    registry.start();
    registry.push(&hello(), "one");

    // Only the new nodes know that the registry has no TLS.
    let directory = cluster.directory();
    let address = &registry.address;
    let hosts = directory.join("registries");
    fs::create_dir_all(hosts.join(address)).unwrap();
    fs::write(hosts.join(address).join("hosts.toml"), format!("server = \"http://{address}\"")).unwrap();
    let settings = directory.join("settings.yaml").display().to_string();
    fs::write(&settings, format!("agent: {{registryConfigPath: [{}]}}", hosts.display())).unwrap();
    cluster.ok(&["up", "--servers", "1", "--nodes", "3", "--config", &settings]);
    cluster.ok(&["taint", "n1", "unused=true:NoSchedule"]);

    let file = directory.join("compose.yaml").display().to_string();
    fs::write(&file, format!("name: shop\nservices: {{web: {{image: '{address}/hello:one', restart: always}}}}"))
        .unwrap();
    let refusal = cluster.fails(&["apply", "-f", &file, "--wait", "--timeout", "2m"]);
    assert!(refusal.contains(&format!("`copepod image login {address} -n default`")), "{refusal}");

    let helper = directory.join("docker-credential-test");
    fs::write(directory.join("config.json"), r#"{"credsStore": "test"}"#).unwrap();
    let log_in = |password: &str| {
        let response = format!(r#"{{"Username": "ada", "Secret": "{password}"}}"#);
        fs::write(&helper, format!("#!/bin/sh\nread server; [ $server = {address} ] && echo '{response}'")).unwrap();
        fs::set_permissions(&helper, fs::Permissions::from_mode(0o755)).unwrap();

        let mut command = cluster.command(&["image", "login", address, "--from-docker"]);
        let output = command.env("DOCKER_CONFIG", &directory).env("PATH", &directory).output().unwrap();
        assert!(output.status.success(), "{}", text(&output));
    };
    let any_pod_reports =
        |words: &str| cluster.items(&["pods"]).iter().any(|pod| pod["status"].to_string().contains(words));

    log_in("expired");
    cluster.until("a new pod has tried the login", || any_pod_reports("rejected the credentials"));

    log_in(PASSWORD);
    cluster.until("the service runs", || cluster.get(&["deployment", "web"])["status"]["readyReplicas"] == 1);
    let applied = text(&cluster.try_run(&["apply", "-f", &file, "--pull", "--wait"]));
    assert!(applied.contains("is live") && !applied.contains("warning"), "{applied}");
}
