//! A Compose project from its first `apply` to its `delete`.

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
};

use crate::cluster::harness::{BUSYBOX, LabCluster, busybox_root, fetch};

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
#[ignore = "needs root, cluster"]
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

    let plan = cluster.ok(&["plan", "-f", project]);
    assert!(plan.contains("web-published") && plan.contains("port 8088/tcp, for private networks only"), "{plan}");
    cluster.ok(&["apply", "-f", project, "--no-wait"]);
    // It runs only if its volume was filled from the image.
    let in_db = |command: &str| cluster.try_run(&["exec", "deployment/db", "--", "sh", "-c", command]).status.success();
    cluster.until("the database runs", || in_db("true"));
    cluster.until("the migration waits", || cluster.ok(&["get", "pods"]).contains("SchedulingGated"));
    assert!(cluster.get(&["deployment", "web"]).is_null(), "the release applies it after the migration");
    assert!(in_db("touch /tmp/healthy"));
    cluster.until("the task's result is served", || serves("/data/password", "sesame"));

    assert!(cluster.ok(&["ps", "web"]).contains("8088->8080/tcp (private)"));
    assert!(cluster.ok(&["why", "deployment/web"]).contains("0.0.0.0:8088:8080"));

    cluster.ok(&["create", "namespace", "staging"]);
    for verb in ["plan", "apply"] {
        let refusal = cluster.fails(&[verb, "-f", project, "-n", "staging"]);
        assert!(refusal.contains("port 8088/TCP of the nodes is in use by a Service of another"), "{refusal}");
    }
    assert!(cluster.items(&["services", "-n", "staging"]).is_empty());

    write("site/page", "second");
    cluster.ok(&["apply", "-f", project, "--no-wait"]);
    cluster.until("the new page is served", || serves("/page", "second"));
    assert!(cluster.fails(&["apply", "-f", project, "--project-name", "blog"]).contains("belongs to"));

    cluster.ok(&["delete", "-f", project]);
    cluster.until("all pods are gone", || cluster.items(&["pods"]).is_empty());
    assert_eq!(cluster.items(&["pvc"]).len(), 2);
}

#[test]
#[ignore = "needs root, cluster"]
fn the_volume_of_an_image_outlives_pods_and_releases() {
    let cluster = LabCluster::up(1, 1);
    let file = cluster.directory().join("compose.yaml");
    let root = busybox_root().display().to_string();
    let release = |image: &str, keys: &str, flags: &[&str]| {
        cluster.ok(&["image", "build", image, "--directory", &root, "--volume", "/data"]);
        let command = format!("[/bin/sh, -c, 'echo {image} >> /data/runs; cat /data/runs; sleep 600']");
        let service =
            format!("{{image: '{image}', command: {command}, read_only: true, stop_grace_period: 0s, {keys}}}");
        fs::write(&file, format!("name: shop\nservices: {{db: {service}}}")).expect("written");
        cluster.ok(&[&["apply", "-f", &file.display().to_string(), "--no-wait"], flags].concat());
    };
    let until_runs = |expected: &str| {
        cluster.until(expected, || {
            let log = cluster.try_run(&["logs", "deployment/db"]).stdout;
            String::from_utf8_lossy(&log).split_whitespace().eq(expected.split(' '))
        });
    };
    release("copepod.local/db:1", "", &[]);
    until_runs("copepod.local/db:1");
    release("copepod.local/db:2", "", &[]);
    until_runs("copepod.local/db:1 copepod.local/db:2");
    assert_eq!(cluster.items(&["pvc"]).len(), 1);

    // Two pods at once must not share it.
    let detached = ["--accept", "detaches-data:default/shop-db-data-84af"];
    release("copepod.local/db:3", "deploy: {update_config: {order: start-first}}", &detached);
    until_runs("copepod.local/db:3");
    cluster
        .until("the pod warns", || cluster.items(&["events"]).iter().any(|event| event["reason"] == "VolumeNotKept"));
}

#[test]
#[ignore = "needs root, cluster"]
fn a_volume_follows_its_image_until_a_container_changes_it() {
    let cluster = LabCluster::up(1, 1);
    let root = cluster.directory().join("image");
    let file = cluster.directory().join("compose.yaml");
    fs::create_dir_all(root.join("modules")).expect("made");
    fs::create_dir_all(root.join("bin")).expect("made");
    fs::copy(busybox_root().join("bin/busybox"), root.join("bin/busybox")).expect("copied");
    // Commands and health checks also run a program that only its owner may run.
    fs::set_permissions(root.join("bin/busybox"), Permissions::from_mode(0o700)).expect("set");

    // Returns whether the release has warned.
    let release = |version: &str| {
        let image = format!("copepod.local/web:{version}");
        fs::write(root.join("modules/version"), version).expect("written");
        cluster.ok(&["image", "build", &image, "--directory", &root.display().to_string()]);

        let process = "command: [/bin/busybox, sleep, '600'], stop_grace_period: 0s";
        let check = "healthcheck: {test: [CMD, /bin/busybox, 'true'], interval: 1s}";
        let web = format!("{{image: '{image}', {process}, {check}, volumes: [/modules], tmpfs: /modules/cache}}");
        fs::write(&file, format!("name: shop\nservices: {{web: {web}}}")).expect("written");

        let output = cluster.try_run(&["apply", "--wait", "-f", &file.display().to_string()]);
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{said}");
        said.contains("keeps its files")
    };
    let in_web = |words: &[&str]| cluster.ok(&[&["exec", "web", "--", "/bin/busybox"], words].concat());

    assert_eq!(["1", "2"].map(release), [false, false]);
    assert_eq!(in_web(&["cat", "/modules/version"]), "2");

    in_web(&["touch", "/modules/row"]);
    assert_eq!(["3", "4"].map(release), [true, false]);
    assert_eq!(in_web(&["cat", "/modules/version", "/modules/row"]), "2");

    assert!(cluster.ok(&["ps", "-A"]).lines().any(|line| line.split_whitespace().take(2).eq(["default", "web"])));
}

#[test]
#[ignore = "needs root, cluster"]
fn a_hidden_value_reaches_commands_probes_and_hooks_unchanged() {
    const VALUE: &str = "sesame $$ $(HOME) `id` \"a  b\" *\nc";
    const FILE: &str = r#"
name: shop
services:
  web:
    image: $IMAGE
    entrypoint: [sh, -c, 'echo "$$0" > /tmp/command; sleep 600', "'$$$VALUE"]
    post_start: [{command: [sh, -c, 'echo "$$0" > /tmp/hook', "'$$$VALUE"]}]
    healthcheck: {test: [CMD-SHELL, 'echo "$$0" > /tmp/probe', "'$$$VALUE"]}
    stop_grace_period: 0s
"#;

    let cluster = LabCluster::up(1, 1);
    let file = cluster.directory().join("compose.yaml");
    fs::write(&file, FILE).expect("written");
    fs::write(cluster.directory().join(".env"), format!("IMAGE={BUSYBOX}\nVALUE='{VALUE}'")).expect("written");
    cluster.ok(&["apply", "-f", &file.display().to_string(), "--no-wait"]);

    for path in ["/tmp/command", "/tmp/hook", "/tmp/probe"] {
        cluster.until(path, || {
            cluster.try_run(&["exec", "deployment/web", "--", "cat", path]).stdout == format!("'${VALUE}\n").as_bytes()
        });
    }
    for kind in ["deployments", "pods", "events", "releases"] {
        assert!(!cluster.ok(&["get", kind, "-o", "json"]).contains("sesame"), "{kind}");
    }
}
