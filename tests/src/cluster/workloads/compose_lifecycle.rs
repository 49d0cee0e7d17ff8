//! What a Compose service keeps and loses when it restarts.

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

#[test]
#[ignore = "needs root, cluster"]
fn a_restart_keeps_the_host_name_and_empties_the_tmpfs() {
    let cluster = LabCluster::up(1, 1);
    let file = cluster.directory().join("compose.yaml");
    fs::write(&file, PROJECT.replace("$IMAGE", BUSYBOX)).expect("written");
    cluster.ok(&["apply", "-f", &file.display().to_string()]);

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
