//! The newest copy of a volume wins, whatever moves, restores and deletions came before.

use std::{
    collections::BTreeSet,
    fs,
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use serde_json::{Value, json};

use crate::cluster::{
    harness::{BUSYBOX, LabCluster, string, text},
    operations::endpoint,
};

fn stateful_set(name: &str, command: &str) -> Value {
    let container = json!({
        "name": "main", "image": BUSYBOX, "command": ["sh", "-c", command],
        "env": [{"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
        "readinessProbe": {"exec": {"command": ["test", "-e", "/tmp/started"]}, "periodSeconds": 1},
    });
    let (labels, size) = (json!({"app": name}), json!({"requests": {"storage": "1Gi"}}));
    let claim = json!({"metadata": {"name": "data"}, "spec": {"accessModes": ["ReadWriteOnce"], "resources": size}});
    let pod = json!({"terminationGracePeriodSeconds": 1, "containers": [container]});
    json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": name}, "spec": {
        "selector": {"matchLabels": labels}, "volumeClaimTemplates": [claim],
        "template": {"metadata": {"labels": labels}, "spec": pod},
    }})
}

/// Two nodes, and databases that are a file with a row a line.
pub(crate) struct RowLab {
    pub cluster: LabCluster,
}

impl RowLab {
    fn up() -> RowLab {
        let lab = RowLab { cluster: LabCluster::up(1, 2) };
        lab.start("db");
        lab
    }

    pub fn start(&self, name: &str) {
        let set = stateful_set(name, "test ! -e /data/broken-on-$NODE && mkdir -p /tmp/started && exec sleep 3600");
        self.cluster.apply(&set.to_string());
        self.cluster.until_ready(name, 1);
    }

    /// Returns whether the row was acknowledged.
    fn try_write(&self, name: &str, row: &str) -> bool {
        let command = format!("echo {row} >> /data/rows && sync /data/rows && echo written");
        let output = self.cluster.try_run(&["exec", &format!("{name}-0"), "--", "sh", "-c", &command]);
        output.status.success() && output.stdout.starts_with(b"written")
    }

    pub fn write(&self, name: &str, row: &str) {
        self.cluster.until("a row is written", || self.try_write(name, row));
    }

    /// Waits for a pod, and returns what the first one that answers has.
    pub fn rows(&self, name: &str) -> Vec<String> {
        let mut rows = String::new();
        self.cluster.until("a pod answers", || {
            let command = "cat /data/rows 2> /dev/null; echo end";
            let output = self.cluster.try_run(&["exec", &format!("{name}-0"), "--", "sh", "-c", command]);
            rows = String::from_utf8_lossy(&output.stdout).into_owned();
            rows.ends_with("end\n")
        });
        rows.lines().filter(|row| *row != "end").map(str::to_owned).collect()
    }

    pub fn volume(&self, name: &str) -> String {
        string(&self.cluster.get(&["pvc", &format!("data-{name}-0")])["spec"]["volumeName"])
    }

    /// The node of the volume, and the other one.
    pub fn nodes(&self) -> [&'static str; 2] {
        let affinity = self.cluster.get(&["pv", &self.volume("db")])["spec"]["nodeAffinity"].to_string();
        if affinity.contains("\"n1\"") { ["n1", "n2"] } else { ["n2", "n1"] }
    }

    pub fn copies(&self, state: &str) -> Vec<Value> {
        let report: Value = serde_json::from_str(&self.cluster.ok(&["volume", "list", "-o", "json"])).expect("JSON");
        report["copies"].as_array().into_iter().flatten().filter(|copy| copy["state"] == state).cloned().collect()
    }

    pub fn back_up(&self, name: &str) -> String {
        let repository = format!("{}/{name}/", self.cluster.directory().display());
        self.cluster.until("a backup is taken", || {
            self.cluster.try_run(&["backup", &repository, "--volumes", "all", "--no-password"]).status.success()
        });
        repository
    }

    /// The only server loses its disk.
    pub fn restore_state(&self, repository: &str) {
        let (cluster, directory) = (&self.cluster, self.cluster.directory().join("s1"));
        cluster.ok(&["lab", "stop", "s1"]);
        fs::remove_dir_all(&directory).expect("removed");
        let (directory, address) = (directory.display().to_string(), endpoint(cluster, "s1"));
        cluster.ok(&["restore", repository, "--data-dir", &directory, "--name", "s1", "--advertise", &address]);
        cluster.ok(&["lab", "heal", "s1"]);

        // The restore has revoked the previous kubeconfig.
        cluster.kubeconfig();
        cluster.until("the server answers", || cluster.try_run(&["get", "pv"]).status.success());
    }

    fn until_settled(&self) {
        self.cluster.until("both nodes take volumes", || {
            self.cluster.try_run(&["volume", "move", "data-db-0", "--dry-run"]).status.success()
        });
        self.cluster.until_ready("db", 1);
    }
}

#[test]
#[ignore = "needs root, cluster"]
fn a_restored_state_waits_for_its_nodes_and_finds_the_newest_copies() {
    let lab = RowLab::up();
    let (cluster, [from, to]) = (&lab.cluster, lab.nodes());
    lab.write("db", "before");
    let repository = lab.back_up("backups");
    cluster.ok(&["volume", "move", "data-db-0"]);
    lab.write("db", "after");
    cluster.ok(&["cordon", to]);
    lab.start("later");
    lab.write("later", "unsaved");
    let later = lab.volume("later");

    cluster.ok(&["lab", "stop", to]);
    lab.restore_state(&repository);
    let way_out = format!("gone for good, run `copepod delete node/{to}`");
    cluster.until(&way_out, || cluster.get(&["pv", &lab.volume("db")])["metadata"].to_string().contains(&way_out));
    cluster.ok(&["lab", "heal", to]);
    assert_eq!(lab.rows("db"), ["before", "after"]);
    assert_eq!(lab.nodes(), [to, from]);

    cluster.until("the node names the copy", || cluster.ok(&["describe", "node", from]).contains(&later));
    cluster.ok(&["volume", "adopt", &later]);
    lab.start("later");
    assert_eq!(lab.rows("later"), ["unsaved"]);
    let in_use = string(&lab.copies("InUse")[0]["id"]);
    assert!(cluster.fails(&["volume", "delete", &in_use, "--yes"]).contains("is in use"));
    assert!(cluster.fails(&["volume", "adopt", &in_use, "--claim", "other", "--dry-run"]).contains("belongs to PVC"));
    let moved = string(&lab.copies("Moved")[0]["id"]);
    assert!(cluster.fails(&["volume", "delete", &moved]).contains("--accept deletes-data:"));
    cluster.ok(&["volume", "delete", &moved, "--yes"]);
    assert_eq!([lab.copies("Moved").len(), lab.copies("Unused").len()], [0, 0]);
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn a_deleted_claim_comes_back_with_its_files() {
    let lab = RowLab::up();
    let (cluster, [node, _]) = (&lab.cluster, lab.nodes());
    lab.write("db", "precious");

    // While its pod runs.
    let volume = lab.volume("db");
    cluster.kubectl("delete pvc data-db-0 --wait=false");
    let cure = format!("copepod volume adopt {volume}");
    assert!(cluster.ok(&["why", "statefulset/db"]).contains(&cure));
    let planned = text(&cluster.try_run(&["plan", "--drain", node]));
    assert!(planned.contains(&cure) && !planned.contains("pvc/data-db-0 in default is down"), "{planned}");
    cluster.ok(&["volume", "adopt", &volume]);
    assert_eq!(lab.rows("db"), ["precious"]);

    // After its StatefulSet has begun anew.
    let deletion = || {
        let history = cluster.ok(&["history", "pvc/data-db-0"]);
        let numbers = history.lines().filter_map(|line| line.split_whitespace().next()?.parse::<u64>().ok());
        numbers.max().expect("a transaction").to_string()
    };
    cluster.kubectl("delete pvc data-db-0 --wait=false");
    let transaction = deletion();
    cluster.kubectl("delete pod db-0");
    assert_eq!(lab.rows("db"), [""; 0]);
    lab.write("db", "meanwhile");
    cluster.ok(&["undo", &transaction, "--yes"]);
    cluster.until("the files are back", || lab.rows("db") == ["precious"]);

    // When nothing is left of it.
    cluster.kubectl("scale statefulset db --replicas 0");
    cluster.until("the pod is gone", || cluster.pods("db").is_empty());
    cluster.ok(&["delete", "pvc/data-db-0"]);
    cluster.ok(&["undo", "last", "--yes"]);
    cluster.kubectl("scale statefulset db --replicas 1");
    assert_eq!(lab.rows("db"), ["precious"]);

    // When the retention policy of its StatefulSet has deleted it.
    let policy = json!({"whenDeleted": "Delete", "whenScaled": "Delete"});
    let policy = json!({"spec": {"persistentVolumeClaimRetentionPolicy": policy}});
    cluster.kubectl(&format!("patch statefulset db -p {policy}"));
    for command in [&["scale", "statefulset/db", "--replicas", "0"][..], &["delete", "statefulset/db"]] {
        cluster.until("the set owns the PVC", || {
            cluster.get(&["pvc", "data-db-0"])["metadata"]["ownerReferences"][0]["kind"] == "StatefulSet"
        });
        cluster.ok(command);
        cluster.until("the PVC is gone", || cluster.get(&["pvc", "data-db-0"]).is_null());
        assert!(cluster.ok(&["undo", "last", "--yes"]).contains("with its previous files"));
        assert_eq!(lab.rows("db"), ["precious"]);
    }

    // When another PVC has got the files.
    let volume = lab.volume("db");
    cluster.ok(&["delete", "statefulset/db"]);
    cluster.until("the PVC is gone", || cluster.get(&["pvc", "data-db-0"]).is_null());
    cluster.ok(&["volume", "adopt", &volume, "--claim", "other"]);
    assert!(cluster.fails(&["undo", "last", "--yes"]).contains("PVC data-db-0 did not get its previous files"));
}

#[test]
#[ignore = "long: waits for three crashes; needs root, cluster"]
fn the_pods_of_a_failed_drain_return_to_its_cordoned_node() {
    let lab = RowLab::up();
    let (cluster, [from, to]) = (&lab.cluster, lab.nodes());
    lab.write("db", "precious");
    cluster.ok(&["exec", "db-0", "--", "touch", &format!("/data/broken-on-{to}")]);
    let failure = cluster.fails(&["drain", from, "--move-volumes"]);
    assert!(failure.contains(&format!("the data is back on {from}, and its pods are ready there")), "{failure}");
    assert_eq!(lab.rows("db"), ["precious"]);
    assert_eq!(cluster.get(&["node", from])["spec"]["unschedulable"], true);
    cluster.until("the cordon holds again", || {
        !cluster.get(&["pv", &lab.volume("db")]).to_string().contains("returns-to\"")
    });

    // Without a probe, a pod is ready for a moment before each crash. This one starts on the node that is not cordoned.
    let mut plain = stateful_set("plain", &format!("test $NODE = {to} && exec sleep 3600; sleep 0.5; exit 1"));
    let container = plain.pointer_mut("/spec/template/spec/containers/0").and_then(Value::as_object_mut);
    container.expect("a container").remove("readinessProbe");
    cluster.apply(&plain.to_string());
    cluster.until_ready("plain", 1);
    cluster.ok(&["uncordon", from]);
    let failure = cluster.fails(&["volume", "move", "data-plain-0", "--to", from]);
    assert!(failure.contains(&format!("the data is back on {to}, and its pods are ready there")), "{failure}");
}

#[derive(Clone, Copy, Debug)]
enum Mishap {
    Move,
    LostNode,
    LostState,
}

/// A client that numbers its rows.
#[derive(Default)]
struct RowClient {
    next: AtomicU64,
    /// Those that were acknowledged, and that no command has given up.
    owed: Mutex<BTreeSet<u64>>,
    is_done: AtomicBool,
}

impl RowClient {
    fn run(&self, lab: &RowLab) {
        while !self.is_done.load(Ordering::SeqCst) {
            // No row is under way while somebody else holds the lock.
            let mut owed = self.owed.lock().expect("no panic");
            let row = self.next.fetch_add(1, Ordering::SeqCst);
            owed.extend(lab.try_write("db", &row.to_string()).then_some(row));
            drop(owed);
            std::thread::sleep(std::time::Duration::from_millis(100));
        }
    }

    fn owed(&self) -> BTreeSet<u64> {
        self.owed.lock().expect("no panic").clone()
    }
}

/// Ends the client also if the test fails.
struct ClientGuard<'a>(&'a RowClient);

impl Drop for ClientGuard<'_> {
    fn drop(&mut self) {
        self.0.is_done.store(true, Ordering::SeqCst);
    }
}

fn play(lab: &RowLab, client: &RowClient, name: &str, mishaps: [Mishap; 3]) {
    let (cluster, saved) = (&lab.cluster, client.owed());
    let repository = lab.back_up(name);
    for (index, mishap) in mishaps.into_iter().enumerate() {
        let (before, [node, _]) = (client.owed().len(), lab.nodes());
        cluster.until("more rows are acknowledged", || client.owed().len() > before + 1);
        match mishap {
            Mishap::Move => drop(cluster.ok(&["volume", "move", "data-db-0"])),
            Mishap::LostState => lab.restore_state(&repository),
            Mishap::LostNode => {
                let mut owed = client.owed.lock().expect("no panic");
                cluster.ok(&["lab", "stop", node]);
                // The command says so before it asks.
                owed.retain(|row| saved.contains(row));
                drop(owed);
                let restore = ["restore", &repository, "--lost-node", node, "--yes"];
                cluster.until("the node is lost", || cluster.fails(&restore[..4]).contains("--accept loses-writes:"));
                cluster.ok(&restore);
                // It joins again, with the copy that was given up.
                cluster.ok(&["up", "--servers", "1", "--nodes", "2"]);
            }
        }
        lab.until_settled();
        let owed = client.owed();
        let found: BTreeSet<u64> = lab.rows("db").iter().filter_map(|row| row.parse().ok()).collect();
        let lost: Vec<_> = owed.difference(&found).collect();
        assert!(lost.is_empty(), "rows {lost:?} are lost after {:?}", &mishaps[..=index]);
    }
}

#[test]
#[ignore = "long: 81 moves and restores; needs root, cluster"]
fn no_acknowledged_row_is_lost_in_any_order_of_moves_and_restores() {
    let (lab, client) = (RowLab::up(), RowClient::default());
    let all = [Mishap::Move, Mishap::LostNode, Mishap::LostState];
    let n_orders = std::env::var("COPEPOD_COPY_ORDERS").map_or(27, |text| text.parse().expect("a number"));
    lab.write("db", "first");
    std::thread::scope(|scope| {
        let _ends = ClientGuard(&client);
        scope.spawn(|| client.run(&lab));
        // The stride is coprime to 27, so every order comes once, and the first few differ much.
        for order in (0..n_orders).map(|round| (round * 11 + 21) % 27) {
            let mishaps = [order % 3, order / 3 % 3, order / 9].map(|index| all[index]);
            play(&lab, &client, &format!("backups-{order}"), mishaps);
            eprintln!("{mishaps:?}: all {} owed rows are there", client.owed().len());
        }
    });
}
