//! Of two machines, the one with the server is lost. The manual's two commands recover the cluster on the other.

use std::fs;

use copepod_api::Timestamp;
use serde_json::json;

use crate::cluster::harness::{BUSYBOX, MachineSize, UserMachine, text};

const SIZE: MachineSize = MachineSize { disk_mib: 1024, memory_mib: 1024 };

#[test]
#[ignore = "needs root, cluster, losetup, mkfs.ext4, pgrep, systemd"]
fn two_commands_recover_the_cluster_from_a_backup_and_a_newer_standby() {
    let first = UserMachine::install(SIZE);
    first.apply("db.json", &database(), &[]);
    first.until("the database runs", || first.get(&["statefulset/db"])["status"]["readyReplicas"] == 1);
    let second = first.add_node(SIZE);

    write_row(&first, "saved");
    let repository = format!("{}/backups/", second.directory.display());
    first.ok(&["backup", &repository, "--volumes", "all", "--no-password"]);
    write_row(&first, "unsaved");
    let written = Timestamp::now();
    first.until("the standby has both rows", || standby_time(&first) > Some(written));

    let restore_state = format!("copepod restore '{repository}' --install");
    let refusal = second.as_root(&format!("! {restore_state} 2>&1"));
    assert!(refusal.contains("is connected to a running server"), "{refusal}");

    drop(first);
    second.until("the node notices the loss", || !second.try_as_root("copepod agent status").status.success());

    second.as_root(&restore_state);
    second.as_root(&format!("copepod restore '{repository}' --volumes all --yes"));

    // The restore has revoked the laptop's credentials.
    let kubeconfig = second.as_root("cat /var/lib/copepod/server/admin.kubeconfig");
    fs::write(second.directory.join("kubeconfig"), kubeconfig).expect("written");

    let read_rows = || second.try_run(&["exec", "db-0", "--", "cat", "/data/rows"]);
    second.until("the database runs again", || read_rows().status.success());
    assert_eq!(text(&read_rows()), "saved\nunsaved\n");
    assert_eq!(second.get(&["nodes"])["items"].as_array().map(Vec::len), Some(1));
}

fn database() -> String {
    let container = json!({
        "name": "main", "image": BUSYBOX, "command": ["sleep", "3600"],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
    });
    let claim = json!({
        "metadata": {"name": "data", "annotations": {"copepod.io/standby": "5s"}},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "10Mi"}}},
    });
    let set = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "db"}, "spec": {
        "selector": {"matchLabels": {"app": "db"}},
        "volumeClaimTemplates": [claim],
        "template": {"metadata": {"labels": {"app": "db"}}, "spec": {"containers": [container]}},
    }});
    set.to_string()
}

fn write_row(machine: &UserMachine, row: &str) {
    machine.ok(&["exec", "db-0", "--", "sh", "-c", &format!("echo {row} >> /data/rows && sync /data/rows")]);
}

fn standby_time(machine: &UserMachine) -> Option<Timestamp> {
    let claim = machine.get(&["pvc/data-db-0"]);
    let standby = claim["status"]["conditions"].as_array()?.iter().find(|condition| condition["type"] == "Standby")?;
    standby["lastProbeTime"].as_str()?.parse().ok()
}
