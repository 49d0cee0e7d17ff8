//! Local volumes change nodes with a drain or from a backup, and whoever dies meanwhile, one whole copy is in use.

use std::{
    fs,
    os::unix::fs::{FileExt, MetadataExt, chown},
    path::PathBuf,
    process::{Child, Stdio},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::json;

use crate::cluster::harness::{BUSYBOX, LabCluster, answer_on_terminal, run, string};

/// Appends to a log on the claim `data`. After SIGTERM it goes on while the file `linger` is there.
const WRITER: &str = "write() { echo $HOSTNAME $RANDOM >> /data/log; sleep 0.05; }
    trap 'while [ -e /data/linger ]; do write; done; echo $HOSTNAME stopped >> /data/log; exit' TERM
    while :; do write; done";

/// A cluster with a pod that has the claims `data` and `wal`.
struct WriterLab {
    cluster: LabCluster,
    volume: String,
}

/// A command that moves the volumes.
struct StartedMove {
    command: Child,
    output: PathBuf,
}

impl StartedMove {
    fn said(&self) -> String {
        fs::read_to_string(&self.output).unwrap_or_default()
    }
}

impl WriterLab {
    fn up(n_servers: u32) -> WriterLab {
        let cluster = LabCluster::up(n_servers, 2);
        let names = ["data", "wal"];
        let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
        let [data, wal] = names
            .map(|name| json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": spec}));
        let volumes = names.map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
        let mounts = names.map(|name| json!({"name": name, "mountPath": format!("/{name}")}));
        let container = json!({"name": "c", "image": BUSYBOX, "command": ["sh", "-c", WRITER], "volumeMounts": mounts});
        let pod = json!({"terminationGracePeriodSeconds": 600, "volumes": volumes, "containers": [container]});
        let writer = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "writer"}, "spec": {
            "selector": {"matchLabels": {"app": "writer"}},
            "template": {"metadata": {"labels": {"app": "writer"}}, "spec": pod},
        }});
        cluster.apply(&json!({"apiVersion": "v1", "kind": "List", "items": [data, wal, writer]}).to_string());
        cluster.until_ready("writer", 1);
        let volume = string(&cluster.get(&["pvc", "data"])["spec"]["volumeName"]);
        WriterLab { cluster, volume }
    }

    /// The node of the volumes, and the other one.
    fn nodes(&self) -> [&'static str; 2] {
        let affinity = self.cluster.get(&["pv", &self.volume])["spec"]["nodeAffinity"].to_string();
        if affinity.contains("\"n1\"") { ["n1", "n2"] } else { ["n2", "n1"] }
    }

    /// The log of a server that lost power still says that it leads, so the servers are asked.
    fn leader(&self) -> String {
        let mut leader = None;
        self.cluster.until("a server leads", || {
            let list = String::from_utf8_lossy(&self.cluster.try_run(&["server", "list"]).stdout).into_owned();
            let line = list.lines().find(|line| line.split_whitespace().nth(2) == Some("leader"));
            leader = line.and_then(|line| line.split_whitespace().next()).map(str::to_owned);
            leader.is_some() && list.contains("3 of 3")
        });
        leader.expect("found")
    }

    fn storage(&self, node: &str) -> PathBuf {
        self.cluster.directory().join(node).join("storage")
    }

    fn file(&self, node: &str, name: &str) -> PathBuf {
        self.storage(node).join(&self.volume).join(name)
    }

    fn log(&self, node: &str) -> String {
        fs::read_to_string(self.file(node, "log")).unwrap_or_default()
    }

    fn start_move(&self) -> StartedMove {
        let output = self.cluster.directory().join("move.out");
        let mut command = self.cluster.command(&["volume", "move", "data"]);
        command.stdout(Stdio::null()).stderr(fs::File::create(&output).expect("created"));
        StartedMove { command: command.spawn().expect("it runs"), output }
    }

    /// Starts a move, and kills its command once a budget blocks it.
    fn leave_blocked_move(&self) {
        let mut started = self.start_move();
        self.until_it_says(&started, "cannot be evicted yet");
        started.command.kill().and_then(|()| started.command.wait()).expect("it ends");
    }

    fn until_it_says(&self, started: &StartedMove, words: &str) {
        self.cluster.until(words, || started.said().contains(words));
    }

    /// Waits until only the volumes' node has them, and the pod writes there. All that `written` has must be there.
    fn until_one_copy_is_in_use(&self, written: &str) {
        self.cluster.until("no move is left", || {
            let volumes = self.cluster.try_run(&["get", "pv", "-o", "json"]);
            let text = String::from_utf8_lossy(&volumes.stdout);
            volumes.status.success()
                && !["move", "moving-to", "leftovers"]
                    .iter()
                    .any(|it| text.contains(&format!("local.copepod.io/{it}\"")))
        });
        let [node, other] = self.nodes();
        self.cluster.until_ready("writer", 1);
        let before = self.log(node);
        self.cluster.until("the pod writes", || self.log(node).len() > before.len());
        assert!(before.starts_with(written), "lines are lost");
        let left = fs::read_dir(self.storage(other)).into_iter().flatten().flatten().map(|entry| entry.file_name());
        let left: Vec<_> =
            left.filter(|name| ![".old", ".projects", ".copies"].iter().any(|own| name == *own)).collect();
        assert!(left.is_empty(), "{left:?}");
    }
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn volumes_leave_with_a_drain_and_return_from_a_backup() {
    let lab = WriterLab::up(1);
    let (cluster, [from, to]) = (&lab.cluster, lab.nodes());
    let sparse = fs::File::create(lab.file(from, "sparse")).expect("created");
    sparse.write_all_at(&vec![7; 2 << 20], 1 << 30).expect("written");
    chown(lab.file(from, "sparse"), Some(70), Some(71)).expect("given");

    let full = lab.storage(to).display().to_string();
    fs::create_dir_all(&full).expect("made");
    run("mount", &["-t", "tmpfs", "-o", "size=1m", "tmpfs", &full]);
    let refused = cluster.fails(&["drain", from, "--move-volumes"]);
    run("umount", &[&full]);
    assert!(refused.contains(&format!("node {to} has room for")) && !refused.contains("cordoned"), "{refused}");
    let unknown = lab.storage(to).join(&lab.volume);
    fs::create_dir(&unknown).expect("made");
    let refused = cluster.fails(&["volume", "move", "data", "--to", to]);
    assert!(refused.contains("is another copy of the volume"), "{refused}");
    fs::remove_dir(&unknown).expect("it is still there");
    let planned = cluster.ok(&["plan", "--drain", from, "--move-volumes"]);
    assert!(planned.contains(&format!("default/data, default/wal would move from {from} to {to}: 2.")), "{planned}");
    assert!(planned.contains(&format!("1 pod would start on {to}")), "{planned}");

    let pod = string(&cluster.pods("writer")[0]["metadata"]["name"]);
    cluster.kubectl("create pdb writer --selector app=writer --min-available 1");
    let mut held = lab.start_move();
    lab.until_it_says(&held, "cannot be evicted yet");
    kill(Pid::from_raw(held.command.id().cast_signed()), Signal::SIGINT).expect("interrupted");
    assert!(!held.command.wait().expect("it ends").success());
    assert!(held.said().contains("the move was cancelled"), "{}", held.said());
    lab.until_one_copy_is_in_use("");
    assert_eq!(cluster.pods("writer")[0]["metadata"]["name"], pod);
    cluster.kubectl("delete pdb writer");

    assert!(cluster.ok(&["drain", from, "--move-volumes"]).contains(&format!("moved from {from} to {to}")));
    lab.until_one_copy_is_in_use("");
    let old = fs::read_to_string(lab.storage(from).join(".old").join(&lab.volume).join("log")).expect("it is kept");
    assert!(old.ends_with(&format!("{pod} stopped\n")) && lab.log(to).starts_with(&old));
    cluster.until("the PVC has an event", || cluster.ok(&["events"]).contains("the volume was moved from"));
    let moved = fs::metadata(lab.file(to, "sparse")).expect("it is there");
    assert_eq!((moved.uid(), moved.gid(), moved.len(), moved.blocks() < 8192), (70, 71, (1 << 30) + (2 << 20), true));

    cluster.ok(&["uncordon", from]);
    let (backups, written) = (format!("{}/backups/", cluster.directory().display()), lab.log(to));
    cluster.ok(&["backup", &backups, "--volumes", "all", "--no-password"]);
    let restore = ["restore", &backups, "--lost-node", to, "--yes"];
    cluster.until("a Ready node is refused", || cluster.fails(&restore[..4]).contains("is Ready"));
    cluster.ok(&["lab", "stop", to]);
    let mut asked = String::new();
    cluster.until("the node is lost", || {
        asked = cluster.fails(&restore[..4]);
        asked.contains("--accept loses-writes:default/data")
    });
    assert!(asked.contains(&format!("default/data would be restored on {from} from a backup that is ")), "{asked}");
    cluster.fails(&[&restore[..4], &["--accept", "inconsistent-data:default/data"]].concat());
    assert_eq!(cluster.items(&["nodes"]).len(), 2);
    cluster.ok(&restore);
    assert_eq!(cluster.items(&["nodes"]).len(), 1);
    cluster.until_ready("writer", 1);
    assert!(lab.log(from).starts_with(&written));
    let history = cluster.ok(&["history", "--all", "-o", "json", &format!("pv/{}", lab.volume)]);
    let history: serde_json::Value = serde_json::from_str(&history).expect("JSON");
    let newest_first = history["transactions"].as_array().into_iter().flatten();
    let mut switches = newest_first.filter(|it| it.to_string().contains("spec.nodeAffinity"));

    for advice in ["`copepod volume adopt ID`", &format!("`copepod volume move data -n default --to {from}`")] {
        let switch = switches.next().expect("the restore and the move are recorded");
        let refused = cluster.fails(&["undo", &switch["transaction"].to_string()]);

        // The advice is about whichever PV comes first, and moving either claim moves both.
        let refused = refused.replace("volume move wal ", "volume move data ");
        assert!(refused.contains("an undo moves no files") && refused.contains(advice), "{refused}");
    }
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn an_adoption_takes_the_sibling_copy_and_asks_on_a_terminal_if_there_is_none() {
    let lab = WriterLab::up(1);
    let cluster = &lab.cluster;
    let [from, to] = lab.nodes();
    cluster.ok(&["volume", "move", "data"]);
    lab.until_one_copy_is_in_use("");

    let copy_of = |claim: &str, node: &str| {
        let report: serde_json::Value =
            serde_json::from_str(&cluster.ok(&["volume", "list", "-o", "json"])).expect("JSON");
        let mut copies = report["copies"].as_array().into_iter().flatten();
        string(&copies.find(|copy| copy["claim"] == claim && copy["node"] == node).expect("it has a copy")["id"])
    };
    let adopted = cluster.ok(&["volume", "adopt", &copy_of("default/data", from)]);
    assert!(adopted.contains(&format!("copy {} for PVC wal", copy_of("default/wal", from))), "{adopted}");
    assert_eq!(lab.nodes(), [from, to]);

    cluster.ok(&["volume", "delete", &copy_of("default/wal", to), "--yes"]);
    let id = copy_of("default/data", to);
    let adopt = ["volume", "adopt", &id];

    let (declined, screen) = answer_on_terminal(cluster.command(&adopt), "n");
    assert_eq!(declined.code(), Some(1), "{screen}");
    assert_eq!(lab.nodes(), [from, to]);

    assert!(cluster.fails(&adopt).contains("--accept inconsistent-data:default/wal"));
    assert_eq!(lab.nodes(), [from, to]);

    let scripted = cluster.try_run(&[&adopt[..], &["--yes"]].concat());
    let warnings = String::from_utf8_lossy(&scripted.stderr);
    assert!(scripted.status.success(), "{warnings}");
    assert!(warnings.contains(&format!("`copepod volume move wal -n default --to {to}`")), "{warnings}");
    assert_eq!(lab.nodes(), [to, from]);
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn a_move_outlives_its_terminal_and_its_leader_unless_it_is_cancelled() {
    let lab = WriterLab::up(3);
    let cluster = &lab.cluster;
    let [from, to] = lab.nodes();
    cluster.kubectl("create pdb writer --selector app=writer --min-available 1");
    assert!(cluster.fails(&["volume", "cancel", "data"]).contains("no operation"));

    lab.leave_blocked_move();
    assert!(cluster.ok(&["volume", "cancel", "wal"]).contains("the move was cancelled"));
    lab.until_one_copy_is_in_use("");
    assert_eq!(lab.nodes(), [from, to]);

    lab.leave_blocked_move();
    let mut follower = lab.start_move();
    lab.until_it_says(&follower, "already in progress");
    lab.until_it_says(&follower, "cannot be evicted yet");
    let written = lab.log(from);
    cluster.ok(&["lab", "stop", &lab.leader()]);
    cluster.until("the budget is gone", || cluster.try_run(&["delete", "pdb", "writer"]).status.success());

    cluster.until("the command has ended", || follower.command.try_wait().expect("it is known").is_some());
    assert!(follower.command.wait().expect("it has ended").success(), "{}", follower.said());
    lab.until_one_copy_is_in_use(&written);
    assert_eq!(lab.nodes(), [to, from]);
}

#[test]
#[ignore = "long: twelve power failures; needs root, cluster, kubectl"]
fn one_whole_copy_is_in_use_whoever_dies_in_a_move() {
    let lab = WriterLab::up(3);
    let cluster = &lab.cluster;
    for phase in ["copy", "stop", "finish", "switched"] {
        for victim in ["source", "target", "leader"] {
            let ([from, to], leader) = (lab.nodes(), lab.leader());
            let target = Pid::from_raw(cluster.process(to));
            match phase {
                "copy" => drop(cluster.kubectl("create pdb writer --selector app=writer --min-available 1")),
                "switched" => (),
                _ => fs::write(lab.file(from, "linger"), "").expect("written"),
            }
            let mut started = lab.start_move();
            match phase {
                "copy" => lab.until_it_says(&started, "cannot be evicted yet"),
                "switched" => assert!(started.command.wait().expect("it ends").success(), "{}", started.said()),
                _ => lab.until_it_says(&started, "to stop"),
            }
            if phase == "finish" {
                kill(target, Signal::SIGSTOP).expect("stopped");
                fs::remove_file(lab.file(from, "linger")).expect("removed");
                lab.until_it_says(&started, "sending the rest");
            }
            let member = match victim {
                "source" => from,
                "target" => to,
                _ => &leader,
            };
            let written = lab.log(if phase == "switched" { to } else { from });
            cluster.ok(&["lab", "stop", member]);
            if phase == "finish" && victim != "target" {
                kill(target, Signal::SIGCONT).expect("continued");
            }
            let _ = fs::remove_file(lab.file(from, "linger"));
            cluster.ok(&["lab", "heal", member]);
            if phase == "copy" {
                cluster.until("the budget is gone", || cluster.try_run(&["delete", "pdb", "writer"]).status.success());
            }
            cluster.until("the command has ended", || started.command.try_wait().expect("it is known").is_some());
            eprintln!("{victim} died in the phase {phase}:\n{}", started.said());
            if victim == "leader" {
                assert!(started.command.wait().expect("it has ended").success(), "the next leader completes the move");
            }
            lab.until_one_copy_is_in_use(&written);
            cluster.until("both nodes take volumes", || {
                cluster.try_run(&["volume", "move", "data", "--dry-run"]).status.success()
            });
        }
    }
}
