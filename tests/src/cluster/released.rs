//! The data of a released version works with this version, and keeps its settings.
//!
//! `released/server.tar.zst` is the data directory of a server of commit 9227b94, with version 1 of all formats on
//! disk. The cluster had one server and one node, and was founded before network ranges and domain could be configured.
//!
//! `released/6a60fd7a/` has what a cluster of that commit left: the directories of its server and its node, a backup
//! file, an encrypted repository, and its objects. The pod `db-0` had written three files to its volume.

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use serde_json::{Value, json};

use super::harness::{LAB, LabCluster, PATIENCE, beside_program, busybox_root, program, run, string, text, within};

const ADDRESS: &str = "127.0.0.1:16443";
const RELEASED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/cluster/released");

/// Extracts an archive of `released/` into a directory.
fn extract(archive: &str, directory: &Path) {
    run("tar", &["--zstd", "-C", &directory.display().to_string(), "-xf", &format!("{RELEASED}/{archive}")]);
}

fn decompressed(file: &str) -> Vec<u8> {
    Command::new("zstd").args(["-dc", &format!("{RELEASED}/{file}")]).output().expect("zstd is installed").stdout
}

fn empty_directory(name: &str) -> PathBuf {
    let directory = beside_program(name);
    let _ = fs::remove_dir_all(&directory);
    fs::create_dir_all(&directory).expect("made");
    directory
}

struct Server {
    data_dir: PathBuf,
    process: Child,
}

impl Server {
    fn start(data_dir: &Path, address: &str) -> Server {
        let log = fs::File::create(data_dir.with_file_name("log")).expect("made");
        let process = Server::command(data_dir, address).stdin(Stdio::null()).stderr(log).spawn();
        Server { data_dir: data_dir.to_owned(), process: process.expect("the binary runs") }
    }

    /// A released schedule writes to /var/backups, so the server gets one of its own.
    fn command(data_dir: &Path, address: &str) -> Command {
        let mut command = Command::new("unshare");
        let script = r#"mkdir -p /var/backups && mount -t tmpfs none /var/backups && exec "$0" "$@""#;
        command.args(["--mount", "sh", "-c", script]).arg(program());
        command.args(["server", "--name", "s1", "--config", "/dev/null", "--listen", address, "--advertise", address]);
        command.arg("--data-dir").arg(data_dir);
        command
    }

    fn copepod(&self, words: &str) -> Option<String> {
        let mut command = Command::new(program());
        command.args(words.split(' ')).arg("--kubeconfig").arg(self.data_dir.join("admin.kubeconfig"));
        let output = command.stdin(Stdio::null()).output().expect("the binary runs");
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
    }

    fn get(&self, words: &str) -> Value {
        let said = self.copepod(&format!("get {words} -o json")).unwrap_or_default();
        serde_json::from_str(&said).unwrap_or_default()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn the_data_of_a_released_server_opens_and_keeps_its_network() {
    let directory = empty_directory("released");
    extract("server.tar.zst", &directory);
    let server = Server::start(&directory.join("s1"), ADDRESS);
    let network = || server.get("configmap copepod-network -n kube-system");
    let log = || fs::read_to_string(server.data_dir.with_file_name("log")).unwrap_or_default();
    assert!(within(Duration::from_secs(60), || network()["data"].is_object()), "{}", log());
    let data = json!({
        "clusterCIDR": "10.244.0.0/16,240.0.0.0/8", "nodeCIDRMaskSize": "24", "serviceCIDR": "10.96.0.0/16",
        "serviceNodePortRange": "30000-32767", "clusterDomain": "cluster.local",
    });
    assert_eq!(network()["data"], data);

    assert_eq!(server.get("service web")["spec"]["clusterIP"], "10.96.240.231");
    assert_eq!(server.get("node n1")["spec"]["podCIDR"], "10.244.0.0/24");
    for (kind, names) in
        [("deployment", "web"), ("statefulset", "stateful"), ("validatingadmissionpolicy", "no-latest")]
    {
        assert_eq!(server.get(&format!("{kind} {names}"))["metadata"]["name"], names, "{kind}");
    }
    let new = server.data_dir.join("service.json");
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": "new"},
        "spec": {"type": "NodePort", "selector": {"app": "new"}, "ports": [{"port": 80}]},
    });
    fs::write(&new, service.to_string()).expect("written");
    server.copepod(&format!("apply -f {}", new.display())).expect("it takes writes");
    assert!(string(&server.get("service new")["spec"]["clusterIP"]).starts_with("10.96."));

    drop(server);
    let refused = Server::command(&directory.join("s1"), ADDRESS)
        .args(["--service-cidr", "10.43.0.0/16"])
        .output()
        .expect("it runs");
    let told = String::from_utf8_lossy(&refused.stderr);
    assert!(told.contains("serviceCIDR is 10.96.0.0/16 in this cluster"), "{told}");
}

#[track_caller]
fn assert_has_the_released_files(volume: &Path) {
    let numbers: String = (1..=50_000).map(|number| format!("{number}\n")).collect();
    assert!(fs::read_to_string(volume.join("numbers")).expect("a file") == numbers);
    assert_eq!(fs::read_to_string(volume.join("kept")).expect("a file"), "kept\n");
    assert_eq!(fs::read_link(volume.join("link")).expect("a link"), Path::new("kept"));
}

/// Of the kinds that users wrote.
fn assert_has_the_released_objects(server: &Server) {
    let log = || fs::read_to_string(server.data_dir.with_file_name("log")).unwrap_or_default();
    assert!(within(PATIENCE, || server.get("statefulset db").is_object()), "{}", log());
    let objects: Vec<Value> = serde_json::from_slice(&decompressed("6a60fd7a/objects.json.zst")).expect("JSON");
    let kinds = "AddressPool Deployment Gateway HTTPRoute Ingress NetworkPolicy PersistentVolumeClaim StatefulSet";
    for kind in kinds.split(' ') {
        let object = objects.iter().find(|object| object["kind"] == kind).expect("one of each kind");
        let found = server.get(&format!("{} {}", kind.to_lowercase(), string(&object["metadata"]["name"])));
        assert_eq!(
            (&found["metadata"]["uid"], &found["spec"]),
            (&object["metadata"]["uid"], &object["spec"]),
            "{kind}"
        );
    }
}

#[test]
fn the_server_and_the_backups_of_6a60fd7a_open_whole() {
    const ADDRESS: &str = "127.0.0.1:16444";
    let directory = empty_directory("released-6a60fd7a");
    extract("6a60fd7a/server.tar.zst", &directory);
    extract("6a60fd7a/repository.tar.zst", &directory);
    fs::write(directory.join("cluster.backup"), decompressed("6a60fd7a/cluster.backup.zst")).expect("written");
    fs::write(directory.join("password"), "released\n").expect("written");
    assert_has_the_released_objects(&Server::start(&directory.join("s1"), ADDRESS));

    let copepod = |words: String| {
        let output = Command::new(program()).args(words.split(' ')).current_dir(&directory).output().expect("it runs");
        assert!(output.status.success(), "{words}: {}", text(&output));
        text(&output)
    };
    assert!(copepod("backup list repository --password-file password".to_owned()).contains("default/data-db-0"));
    for (n, backup) in ["cluster.backup", "repository --password-file password"].into_iter().enumerate() {
        assert!(copepod(format!("restore {backup} --check")).contains("all well"));
        copepod(format!("restore {backup} --volumes all --to-directory files{n}"));
        assert_has_the_released_files(&directory.join(format!("files{n}/default/data-db-0")));
        copepod(format!("restore {backup} --data-dir restored{n} --name s1 --advertise {ADDRESS}"));
        assert_has_the_released_objects(&Server::start(&directory.join(format!("restored{n}")), ADDRESS));
    }
}

/// As after a reboot during which the binary was upgraded, and before any server is reachable.
#[test]
fn the_node_of_6a60fd7a_starts_its_pod_on_its_volume() {
    let cluster = LabCluster::up(1, 1);
    let root = busybox_root().display().to_string();
    cluster.ok(&["image", "build", "example.org/bb:1", "--directory", &root, "--entrypoint", "/bin/sh"]);
    cluster.ok(&["lab", "stop", "n1"]);
    // Its server and its registry are not part of this test.
    cluster.in_namespace("n1", &["ip", "route", "flush", "exact", "0.0.0.0/0"]);
    let node = cluster.directory().join("n1");
    fs::rename(&node, node.with_file_name("n1-replaced")).expect("moved");
    extract("6a60fd7a/agent.tar.zst", &cluster.directory());
    let inode =
        fs::metadata(node.join("storage/pvc-349c413d-d3ac-4688-97b3-c15337e445fd/numbers")).expect("a file").ino();
    cluster.try_run(&["lab", "heal", "n1"]);
    let is_database = |process: &Path| {
        let read = |file: &str| fs::read_to_string(process.join(file)).unwrap_or_default();
        read("cgroup").contains(&format!("/{LAB}-n1/")) && read("cmdline").starts_with("busybox\0sleep\0")
    };
    let database = || fs::read_dir("/proc").expect("mounted").flatten().map(|it| it.path()).find(|it| is_database(it));
    cluster.until("the database runs", || database().is_some());
    let volume = database().expect("it runs").join("root/data");
    assert_has_the_released_files(&volume);
    // On an empty volume the pod would have written the same files again.
    assert_eq!(fs::metadata(volume.join("numbers")).expect("a file").ino(), inode);
}
