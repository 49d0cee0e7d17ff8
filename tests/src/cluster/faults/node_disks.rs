//! A node whose disk hangs, is full, loses what was not synced, or damages an image.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use crate::cluster::harness::{BUSYBOX, LAB, LabCluster, hello_manifest, run, string, text, within};

/// The data directory of n1 on a file system of its own, which writes to its disk only when it is synced.
struct NodeDisk<'a> {
    cluster: &'a LabCluster,
    files: tempfile::TempDir,
    mounted: String,
}

impl NodeDisk<'_> {
    fn new(cluster: &LabCluster) -> NodeDisk<'_> {
        cluster.ok(&["lab", "stop", "n1"]);
        let mounted = cluster.directory().join("n1").display().to_string();
        let disk = NodeDisk { cluster, files: tempfile::tempdir().unwrap(), mounted };
        run("truncate", &["-s", "256M", &disk.image()]);
        run("mkfs.ext4", &["-q", "-d", &disk.mounted, &disk.image()]);
        run("mount", &["-o", "loop,commit=600", &disk.image(), &disk.mounted]);
        cluster.ok(&["lab", "heal", "n1"]);
        disk
    }

    fn image(&self) -> String {
        self.files.path().join("disk").display().to_string()
    }

    /// Returns whether the directory is a mount of this disk. If it is not, `fsfreeze` acts on the host's file system.
    fn is_mounted(&self) -> bool {
        let printed = |program: &str, arguments: &[&str]| {
            let output = Command::new(program).arg("--noheadings").args(arguments).output();
            output.map(|output| output.stdout.trim_ascii().to_vec()).unwrap_or_default()
        };
        let device = printed("losetup", &["--list", "--output", "NAME", "--associated", &self.image()]);
        !device.is_empty()
            && device == printed("findmnt", &["--uniq", "--output", "SOURCE", "--mountpoint", &self.mounted])
    }

    fn fsfreeze(&self, flag: &str) {
        assert!(self.is_mounted(), "{} is not a mount of {}", self.mounted, self.image());
        run("fsfreeze", &[flag, &self.mounted]);
    }
}

impl Drop for NodeDisk<'_> {
    fn drop(&mut self) {
        if self.is_mounted() {
            let _ = Command::new("fsfreeze").args(["--unfreeze", &self.mounted]).output();
        }
        self.cluster.try_run(&["lab", "stop", "n1"]);
        let _ = Command::new("umount").args(["--recursive", "--lazy", &self.mounted]).output();
    }
}

#[test]
#[ignore = "needs root, cluster, kubectl, mkfs.ext4"]
fn a_node_with_a_frozen_disk_stays_ready_answers_dns_and_says_so() {
    let cluster = LabCluster::up(1, 1);
    let disk = NodeDisk::new(&cluster);
    cluster.apply(&hello_manifest(1, "hello"));
    cluster.until_ready("hello", 1);
    let condition = |kind: &str| {
        let node = cluster.get(&["node", "n1"]);
        node["status"]["conditions"]
            .as_array()
            .unwrap()
            .iter()
            .find(|it| it["type"] == kind)
            .cloned()
            .unwrap_or_default()
    };
    let ready = condition("Ready");

    disk.fsfreeze("--freeze");
    cluster.kubectl("scale deployment hello --replicas 2");
    cluster.until("the node names its disk", || condition("SlowDisk")["status"] == "True");
    // An open session may be silent for ten seconds.
    assert!(!within(Duration::from_secs(10), || condition("Ready") != ready), "{}", condition("Ready"));
    let mut lookup = Command::new("ip");
    lookup.args(["netns", "exec", &format!("copepod-{LAB}-n1"), "busybox", "nslookup"]);
    let answer = text(&lookup.args(["hello.default.svc.cluster.local", "10.96.0.10"]).output().unwrap());
    assert!(answer.contains(cluster.get(&["service", "hello"])["spec"]["clusterIP"].as_str().unwrap()), "{answer}");
    cluster.until("the node says that it hangs", || condition("NetworkUnavailable")["reason"] == "AgentNotResponding");
    assert_eq!(condition("Ready"), ready);

    disk.fsfreeze("--unfreeze");
    cluster.until_ready("hello", 2);
    cluster.until("the condition ends", || condition("NetworkUnavailable")["status"] == "False");
    assert!(cluster.log("n1").contains("slow write"), "{}", cluster.log("n1"));
}

#[test]
#[ignore = "needs root, cluster, mkfs.ext4"]
fn a_node_with_a_full_disk_starts_and_deletes_pods() {
    let cluster = LabCluster::up(1, 1);
    let disk = NodeDisk::new(&cluster);
    let start = |name: &str| {
        cluster.apply(&format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{nodeName: n1, terminationGracePeriodSeconds: 0,
              containers: [{{name: c, image: '{BUSYBOX}', command: [sh, -c, 'echo up > /state; cat /state; sleep 3600']}}]}}}}"
        ));
        cluster.until("it has written a file and its log", || text(&cluster.try_run(&["logs", name])).trim() == "up");
        let uid = string(&cluster.get(&["pod", name])["metadata"]["uid"]);
        Path::new(&disk.mounted).join("pods").join(uid)
    };
    let before = start("before");

    // ext4 gives blocks back when it writes its journal, so this takes several rounds.
    let filler = format!("{}/filler", disk.mounted);
    let fill = format!("for round in 1 2 3; do cat /dev/zero >> {filler}; sync -f {filler}; done; true");
    run("sh", &["-c", &fill]);
    assert!(!start("during").exists());
    assert_eq!(cluster.ok(&["exec", "during", "--", "cat", "/state"]).trim(), "up");

    cluster.ok(&["delete", "pod", "before", "during"]);
    cluster.until("nothing is left of them", || !before.exists() && cluster.running_pids("n1").is_empty());
    fs::remove_file(&filler).unwrap();
    run("sync", &["-f", &disk.mounted]);
    assert!(start("after").exists());
}

#[test]
#[ignore = "needs root, cluster, mkfs.ext4"]
fn the_end_of_a_pod_is_on_the_disk_before_the_api_shows_it() {
    let cluster = LabCluster::up(1, 1);
    let disk = NodeDisk::new(&cluster);
    cluster.apply(&format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: once}}, spec: {{restartPolicy: OnFailure,
          containers: [{{name: c, image: '{BUSYBOX}', command: [echo]}}]}}}}"
    ));
    cluster.until("the pod has ended", || cluster.get(&["pod", "once"])["status"]["phase"] == "Succeeded");
    let grep = Command::new("grep").args(["-qaF", r#""phase":"Succeeded""#, &disk.image()]).status().unwrap();
    assert!(grep.success());
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn a_damaged_layer_is_unpacked_again_when_its_container_fails() {
    let cluster = LabCluster::up(1, 1);
    cluster.apply(&hello_manifest(1, "hello"));
    cluster.until_ready("hello", 1);
    cluster.kubectl("scale deployment hello --replicas 0");
    cluster.until("the pod is gone", || cluster.pods("hello").is_empty() && cluster.running_pids("n1").is_empty());
    let layers = fs::read_dir(cluster.directory().join("images/layers")).unwrap();
    let programs: Vec<PathBuf> = layers.map(|layer| layer.unwrap().path().join("diff/hello")).collect();
    fs::write(programs.iter().find(|program| program.exists()).unwrap(), "").unwrap();
    cluster.kubectl("scale deployment hello --replicas 1");
    cluster.until_ready("hello", 1);
    cluster.until("an event names the file", || cluster.ok(&["get", "events"]).contains("/hello in layer"));
}
