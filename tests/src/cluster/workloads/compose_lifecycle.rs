//! What a Compose service keeps and loses when it restarts, and its `ulimits`.

use std::fs;

use crate::cluster::harness::{BUSYBOX, LabCluster};

const PROJECT: &str = r#"
name: shop
services:
  db:
    image: $IMAGE
    entrypoint: [sh, -c, 'mkdir /pids/lock && hostname >> /data/starts && exec sleep 600']
    restart: always
    init: true
    tmpfs: ["/pids:mode=750,uid=7,gid=8,size=1m"]
    volumes: [/data]
"#;

const LIMITED_PROJECT: &str = r#"
name: search
services:
  index:
    image: $IMAGE
    entrypoint: [sh, -c, 'ulimit -n > /main; exec sleep 600']
    healthcheck: {test: 'ulimit -n > /probe', interval: 1s}
    ulimits: {nofile: {soft: 500, hard: 600}, rtprio: -1}
  greedy:
    image: $IMAGE
    entrypoint: [sleep, '600']
    ulimits: {nofile: -1}
"#;

#[test]
#[ignore = "needs root, cluster"]
fn a_restart_keeps_the_host_name_and_empties_the_tmpfs() {
    let cluster = LabCluster::up(1, 1);
    let file = cluster.directory().join("compose.yaml");
    fs::write(&file, PROJECT.replace("$IMAGE", BUSYBOX)).expect("written");
    cluster.ok(&["apply", "-f", &file.display().to_string(), "--no-wait"]);

    let output = |script: &str| {
        let result = cluster.try_run(&["exec", "deployment/db", "--", "sh", "-c", script]);
        String::from_utf8_lossy(&result.stdout).trim().to_owned()
    };
    cluster.until("the first start", || output("cat /data/starts") == "db");
    assert_eq!(output("ls /.dockerenv"), "/.dockerenv");
    let mount = output("busybox grep ' /pids ' /proc/mounts");
    for option in ["noexec", "mode=750", "uid=7", "gid=8", "size=1024k"] {
        assert!(mount.contains(option), "{mount}");
    }

    let orphan: u32 = output("sleep 1 >/dev/null 2>&1 & echo $!").parse().expect("a process ID");
    cluster.until("the orphan is reaped", || output(&format!("test -e /proc/{orphan} || echo gone")) == "gone");

    // As process 1, `sleep` would ignore this signal.
    output("kill 1");
    cluster.until("the container restarts", || output("cat /data/starts") == "db\ndb");

    cluster.ok(&["rollout", "restart", "deployment/db"]);
    cluster.until("the next pod starts", || output("cat /data/starts") == "db\ndb\ndb");
}

#[test]
#[ignore = "needs root, cluster"]
fn ulimits_reach_every_process_and_are_capped() {
    let cluster = LabCluster::up(1, 1);
    let file = cluster.directory().join("compose.yaml").display().to_string();
    fs::write(&file, LIMITED_PROJECT.replace("$IMAGE", BUSYBOX)).expect("written");
    let output = |namespace: &str, script: &str| {
        let result = cluster.try_run(&["exec", "-n", namespace, "deployment/index", "--", "sh", "-c", script]);
        String::from_utf8_lossy(&result.stdout).trim().to_owned()
    };

    // No kernel grants an unlimited `nofile`.
    for (namespace, level, event) in
        [("open", "privileged", "nofile is capped"), ("team", "baseline", "rtprio is capped at 0; a higher limit")]
    {
        cluster.apply(&format!(
            "{{apiVersion: v1, kind: Namespace, metadata: {{name: {namespace}, \
             labels: {{pod-security.kubernetes.io/enforce: {level}}}}}}}"
        ));
        let applied = cluster.try_run(&["apply", "-n", namespace, "-f", &file, "--no-wait"]);
        let warnings = String::from_utf8_lossy(&applied.stderr);
        assert!(applied.status.success(), "{warnings}");
        assert_eq!(warnings.contains("rtprio of service index is capped"), level == "baseline", "{warnings}");

        cluster.until("the command and the probe have run", || output(namespace, "cat /main /probe") == "500\n500");
        assert_eq!(output(namespace, "ulimit -Sn; ulimit -Hn"), "500\n600");
        cluster.until("the warning event", || {
            cluster.ok(&["get", "events", "-n", namespace, "-o", "json"]).contains(event)
        });
    }
    assert_eq!(output("team", "ulimit -Hr"), "0");
}
