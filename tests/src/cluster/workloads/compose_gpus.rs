//! Compose services share a mock GPU that a CDI file describes.

use std::fs;

use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
};

use crate::cluster::harness::{BUSYBOX, LabCluster, text};

const PROJECT: &str = r#"
name: models
x-usual: &usual {image: IMAGE, entrypoint: [], command: sleep 1000, stop_grace_period: 0s}
services:
  chat: {<<: *usual, gpus: all}
  speech: {<<: *usual, runtime: nvidia, environment: {NVIDIA_VISIBLE_DEVICES: "1"}}
  web: {<<: *usual}
"#;

const CDI_DIRECTORY: &str = "/var/run/cdi";

const CDI_FILE: &str = "
kind: nvidia.com/gpu
devices:
- name: '1'
  containerEdits: {deviceNodes: [{path: /dev/nvidia1, hostPath: /dev/zero}]}
- name: all
  containerEdits: {deviceNodes: [{path: /dev/nvidia0, hostPath: /dev/zero}, {path: /dev/nvidia1, hostPath: /dev/zero}]}
";

/// Gives this thread and its children an empty CDI directory that nothing else on the machine sees.
fn isolate_cdi_directory() {
    fs::create_dir_all(CDI_DIRECTORY).unwrap();
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_SLAVE, None::<&str>).unwrap();
    mount(Some("cdi"), CDI_DIRECTORY, Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
}

#[test]
#[ignore = "needs root, cluster"]
fn services_wait_for_a_cdi_file_and_then_share_its_gpus() {
    isolate_cdi_directory();
    let cluster = LabCluster::up(1, 1);
    let file = cluster.directory().join("compose.yaml").display().to_string();
    fs::write(&file, PROJECT.replace("IMAGE", BUSYBOX)).unwrap();

    let plan = text(&cluster.try_run(&["plan", "-f", &file]));
    assert!(plan.contains("Container Toolkit"), "{plan}");
    cluster.ok(&["apply", "-f", &file, "--no-wait"]);

    fs::write(format!("{CDI_DIRECTORY}/nvidia.yaml"), CDI_FILE).unwrap();
    for (service, expected) in
        [("chat", "/dev/nvidia0 /dev/nvidia1"), ("speech", "/dev/nvidia1"), ("web", "/dev/nvidia*")]
    {
        cluster.until(service, || cluster.get(&["deployment", service])["status"]["readyReplicas"] == 1);
        assert_eq!(cluster.ok(&["exec", service, "--", "sh", "-c", "echo /dev/nvidia*"]).trim(), expected);
    }
}
