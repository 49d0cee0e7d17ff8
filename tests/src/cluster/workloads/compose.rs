//! A Compose project from its first `apply` to its `delete`.

use std::fs;

use crate::cluster::harness::{BUSYBOX, LabCluster, fetch};

const PROJECT: &str = r#"
name: shop
x-usual: &usual {image: $IMAGE, entrypoint: [], stop_grace_period: 0s}
services:
  db:
    <<: *usual
    command: busybox httpd -f -p 5432 -h /run/secrets
    secrets: [password]
    volumes: ["programs:/bin"]
    healthcheck: {test: test -e /tmp/healthy, interval: 1s}
    networks: {back: {aliases: [database]}}
  migrate:
    <<: *usual
    command: sh -c 'until wget -O /data/password http://database:5432/password; do sleep 0.2; done'
    volumes: ["data:/data"]
    depends_on: {db: {condition: service_healthy}}
    networks: [back]
  web:
    <<: *usual
    command: busybox httpd -f -p 8080 -h /site
    ports: ["8088:8080"]
    volumes: ["./site:/site:ro", "data:/site/data"]
    depends_on: {migrate: {condition: service_completed_successfully}}
networks: {back: {internal: true}}
volumes: {data: , programs: }
secrets: {password: {environment: PASSWORD}}
"#;

#[test]
fn a_compose_project_starts_in_order_and_keeps_its_data() {
    let cluster = LabCluster::up(1, 1);
    let directory = cluster.directory().join("shop");
    let write = |name: &str, text: &str| fs::write(directory.join(name), text).expect("written");
    fs::create_dir_all(directory.join("site")).expect("made");
    write("compose.yaml", PROJECT);
    write(".env", &format!("IMAGE={BUSYBOX}\nPASSWORD=sesame"));
    write("site/page", "first");
    let project = directory.to_str().expect("a plain path");
    let address = format!("{}:8088", cluster.node_address("n1"));
    let serves = |path: &str, text: &str| fetch(&address, path).is_ok_and(|answer| answer.contains(text));

    assert!(cluster.ok(&["plan", "-f", project]).contains("web-published"));
    cluster.ok(&["apply", "-f", project]);
    // It runs only if its volume was filled from the image.
    let in_db = |command: &str| cluster.try_run(&["exec", "deployment/db", "--", "sh", "-c", command]).status.success();
    cluster.until("the database runs", || in_db("true"));
    cluster.until("the others wait", || cluster.ok(&["get", "pods"]).matches("SchedulingGated").count() == 2);
    assert!(in_db("touch /tmp/healthy"));
    cluster.until("the task's result is served", || serves("/data/password", "sesame"));

    write("site/page", "second");
    cluster.ok(&["apply", "-f", project]);
    cluster.until("the new page is served", || serves("/page", "second"));
    assert!(cluster.fails(&["apply", "-f", project, "--project-name", "blog"]).contains("another project"));

    cluster.ok(&["delete", "-f", project]);
    cluster.until("all pods are gone", || cluster.items(&["pods"]).is_empty());
    assert_eq!(cluster.items(&["pvc"]).len(), 2);
}
