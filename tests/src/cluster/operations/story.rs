//! One application through the life of a cluster: each feature has tests of its own, and this one has them together.

use std::{fs, process::Command};

use k8s_openapi::ByteString;

use super::{alerts::Inbox, upgrades::stamped};
use crate::cluster::harness::{BUSYBOX, HELLO, LabCluster, string, text};

fn compose_file() -> String {
    format!(
        "
name: shop
services:
  web:
    image: {HELLO}
    expose: [8080]
    depends_on: [db]
    x-copepod: {{host: shop.test}}
  db:
    image: {BUSYBOX}
    command: [-c, 'exec sleep 3600']
    stop_grace_period: 0s
    volumes: ['data:/data']
volumes:
  data:
"
    )
}

#[test]
#[ignore = "long: an upgrade, and an alert that waits a minute"]
fn an_application_of_one_namespace_outlives_drain_upgrade_rotation_and_a_lost_node() {
    let cluster = LabCluster::up_with(3, 3, &["--ipv6"]);
    let path = |name: &str| cluster.directory().join(name).display().to_string();
    let (ada, compose, backups, ca) = (path("ada"), path("compose.yaml"), path("backups/"), path("ca.crt"));
    let as_ada = |words: &[&str]| cluster.ok(&[&["--kubeconfig", &ada], words].concat());
    let inbox = Inbox::open(&cluster);
    cluster.ok(&["create", "namespace", "shop"]);
    as_ada(&["login", cluster.ok(&["user", "add", "ada", "--role", "edit", "-n", "shop"]).trim()]);

    fs::write(&compose, compose_file()).unwrap();
    as_ada(&["apply", "-f", &compose, "--wait"]);
    let order =
        |name: &str| as_ada(&["exec", "deployment/db", "--", "sh", "-c", &format!("echo {name} >> /data/orders")]);
    let node_of_db = || {
        let pods = cluster.items(&["pods", "-n", "shop"]);
        let db = pods.iter().find(|pod| string(&pod["metadata"]["name"]).starts_with("db-")).expect("a pod");
        string(&db["spec"]["nodeName"])
    };
    let until_it_works = |node: &str, orders: &str| {
        let address = format!("shop.test:443:{}", cluster.node_address(node));
        cluster.until("the application answers over HTTPS", || {
            let secrets = cluster.items(&["secrets", "-n", "shop"]);
            let issuer = secrets.iter().find_map(|it| serde_json::from_value(it["data"]["ca.crt"].clone()).ok());
            fs::write(&ca, issuer.map_or(Vec::new(), |ByteString(pem)| pem)).unwrap();
            let flags = ["-sS", "--noproxy", "*", "--max-time", "5", "--cacert", &ca, "--resolve", &address];
            text(&Command::new("curl").args(flags).arg("https://shop.test/").output().unwrap())
                .starts_with("hello from")
        });
        let read = ["--kubeconfig", &ada, "exec", "deployment/db", "--", "cat", "/data/orders"];
        cluster.until(&format!("the volume has {orders:?}"), || cluster.try_run(&read).stdout == orders.as_bytes());
    };
    order("first");
    let first = node_of_db();
    until_it_works(&first, "first\n");
    cluster.ok(&["backup", &backups, "--volumes", "all"]);

    cluster.ok(&["drain", &first, "--move-volumes"]);
    cluster.ok(&["uncordon", &first]);
    until_it_works(&first, "first\n");
    let second = node_of_db();
    assert_ne!(first, second);
    order("second");

    assert!(cluster.ok(&["upgrade", &stamped(&cluster), "--hold"]).contains("is complete"));
    until_it_works(&first, "first\nsecond\n");
    let server = ["--kubeconfig", &path("s1/admin.kubeconfig")];
    cluster.ok(&[&server[..], &["ca", "rotate"]].concat());
    cluster.until("the old CA is retired", || {
        cluster.try_run(&[&server[..], &["ca", "rotate", "--finish"]].concat()).status.success()
    });
    until_it_works(&first, "first\nsecond\n");

    cluster.ok(&["backup", &backups, "--volumes", "all"]);
    order("after-the-backup");
    cluster.ok(&["lab", "stop", &second]);
    inbox.until("firing KubeNodeNotReady");
    let (hers, all) = (as_ada(&["alerts"]), cluster.ok(&["alerts"]));
    assert!(hers.contains("KubeNodeNotReady"), "her volume is on {second}, and she sees\n{hers}\nof\n{all}");
    cluster.ok(&["restore", &backups, "--lost-node", &second, "--yes"]);
    until_it_works(&first, "first\nsecond\n");
    inbox.until("resolved KubeNodeNotReady");
    assert!(as_ada(&["apply", "-f", &compose, "--wait"]).contains("unchanged"));
}
