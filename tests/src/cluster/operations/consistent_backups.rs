//! Backups of volumes that are being written to: they are of one moment, and whoever is killed, the pods go on.
//!
//! `COPEPOD_BACKUP_ROUNDS` is the number of backups of the databases on each file system.

use std::{
    fs,
    os::unix::{
        fs::{PermissionsExt, symlink},
        process::CommandExt,
    },
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::{Value, json};

use super::crash;
use crate::cluster::harness::{BUSYBOX, LAB, LabCluster, run, string, text};

const NOBODY: u32 = 65534;

/// Its tables and its WAL are on two volumes, and it takes checkpoints all the time.
const POSTGRES: &str = "initdb -D /data/pg -X /logs/wal -A trust -k -N --no-locale >/dev/null
    postgres -D /data/pg -k /logs -c listen_addresses= -c shared_buffers=1MB -c jit=off -c max_wal_size=32MB &
    until pg_isready -q; do sleep 0.2; done; pgbench -i -q || exit
    while psql -qc checkpoint; do sleep 0.2; done &
    pgbench -n -t 10; touch /logs/postgres; pgbench -n -c 2 -R 200 -T 100000";

/// Each transaction of pgbench adds the same amount to four tables.
pub(super) const POSTGRES_CHECK: &str = "select (select sum(abalance) from pgbench_accounts) = all(array[\
    (select sum(tbalance) from pgbench_tellers), (select sum(bbalance) from pgbench_branches), \
    (select sum(delta) from pgbench_history)]) as sound";

/// Each transaction moves an amount between two rows, which mostly lie in different pages. It maps its files.
const SQLITE: &str = "{ echo 'pragma journal_mode=wal; pragma wal_autocheckpoint=20; pragma mmap_size=100000000;
        create table t(n integer, pad); insert into t select 0, randomblob(500) from generate_series(1, 5000);'
    echo '.once /logs/sqlite'; echo 'select 1;'
    while :; do echo \"begin; update t set n = n + 7 where rowid = $((RANDOM % 5000 + 1));
        update t set n = n - 7 where rowid = $((RANDOM % 5000 + 1)); commit;\"; usleep 3000; done
    } | sqlite3 /data/sqlite.db";

/// The directory of PostgreSQL's programs, whose version depends on the distribution.
pub(super) fn postgres_programs() -> String {
    let versions = fs::read_dir("/usr/lib/postgresql").expect("PostgreSQL is installed").flatten();
    let servers = versions.map(|version| version.path().join("bin")).filter(|bin| bin.join("postgres").exists());
    servers.max().expect("the PostgreSQL server is installed").display().to_string()
}

/// A pod with the claims `data` and `logs`, and with this machine's programs.
pub(super) fn pod(scripts: &[&str], change: impl FnOnce(&mut Value)) -> String {
    let claim = |name: &str| {
        let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
        json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": spec})
    };
    let (mut volumes, mut mounts) = (Vec::new(), Vec::new());
    for name in ["data", "logs"] {
        volumes.push(json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
        mounts.push(json!({"name": name, "mountPath": format!("/{name}")}));
    }
    let of_machine = ["/usr", "/lib", "/lib64", "/etc/passwd"].into_iter().filter(|path| Path::new(path).exists());
    for (index, path) in of_machine.enumerate() {
        volumes.push(json!({"name": format!("host{index}"), "hostPath": {"path": path}}));
        mounts.push(json!({"name": format!("host{index}"), "mountPath": path, "readOnly": true}));
    }
    let path = format!("{}:/bin:/usr/bin", postgres_programs());
    let env = [("PATH", &*path), ("PGHOST", "/logs"), ("PGDATABASE", "postgres")];
    let env = env.map(|(name, value)| json!({"name": name, "value": value}));
    let containers = scripts.iter().enumerate().map(|(index, script)| {
        json!({"name": format!("c{index}"), "image": BUSYBOX, "command": ["/bin/sh", "-c", script], "env": env, "volumeMounts": mounts})
    });
    let mut pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "app", "labels": {"app": "app"}},
        "spec": {
            "terminationGracePeriodSeconds": 0, "securityContext": {"runAsUser": NOBODY, "runAsGroup": NOBODY},
            "volumes": volumes, "containers": containers.collect::<Vec<_>>(),
        },
    });
    change(&mut pod);
    json!({"apiVersion": "v1", "kind": "List", "items": [claim("data"), claim("logs"), pod]}).to_string()
}

fn storage(cluster: &LabCluster) -> PathBuf {
    cluster.directory().join("n1/storage")
}

fn volume(cluster: &LabCluster, claim: &str) -> PathBuf {
    storage(cluster).join(string(&cluster.get(&["pvc", claim])["spec"]["volumeName"]))
}

fn names_in(directory: &Path) -> Vec<String> {
    fs::read_dir(directory).expect("listed").flatten().map(|it| it.file_name().to_string_lossy().into_owned()).collect()
}

fn has_staging(cluster: &LabCluster) -> bool {
    names_in(&storage(cluster)).iter().any(|name| name.starts_with(".backup-") || name.starts_with(".frozen-"))
}

/// Puts the volumes of a node on a new file system. Returns where that is mounted.
pub(super) fn mount_disk_on(cluster: &LabCluster, node: &str, kind: &str, size: &str) -> PathBuf {
    let paths = [format!("{node}-{kind}"), format!("{node}/storage")].map(|name| cluster.directory().join(name));
    let [disk, storage] = paths.map(|path| path.display().to_string());
    fs::create_dir_all(&storage).expect("made");
    run("truncate", &["-s", size, &disk]);
    run(&format!("mkfs.{kind}"), &["-q", &disk]);
    run("mount", &["-o", "loop", &disk, &storage]);
    storage.into()
}

/// Writes the volumes of a backup to this machine, where every user can reach them. Returns their parent.
fn restored(cluster: &LabCluster, backup: &str) -> PathBuf {
    let top = PathBuf::from(format!("/var/tmp/copepod-{LAB}-restored"));
    let _ = fs::remove_dir_all(&top);
    cluster.ok(&["restore", backup, "--volumes", "all", "--to-directory", &top.display().to_string()]);
    let parent = top.join("default");
    [&top, &parent].iter().for_each(|it| fs::set_permissions(it, fs::Permissions::from_mode(0o755)).expect("set"));
    parent
}

fn check_databases(volumes: &Path) {
    let data = volumes.join("data/pg");
    ["postmaster.pid", "pg_wal"].iter().for_each(|name| fs::remove_file(data.join(name)).expect("removed"));
    symlink(volumes.join("logs/wal"), data.join("pg_wal")).expect("linked");
    let script = format!("echo \"$1\" | {}/postgres --single -F -D . postgres", postgres_programs());
    let mut postgres = Command::new("sh");
    postgres.args(["-c", &script, "sh", POSTGRES_CHECK]).current_dir(&data).uid(NOBODY).gid(NOBODY);
    let said = text(&postgres.output().expect("it runs"));
    assert!(said.contains("sound = \"t\""), "{said}");
    let mut sqlite = Command::new("sqlite3");
    sqlite
        .arg(volumes.join("data/sqlite.db"))
        .arg("pragma integrity_check; select count(*), sum(n), max(n) > 0 from t");
    assert_eq!(text(&sqlite.output().expect("sqlite3 is installed")).trim(), "ok\n5000|0|1");
    fs::remove_dir_all(volumes.parent().expect("it has one")).expect("removed");
}

#[test]
#[ignore = "needs root, cluster, btrfs, kubectl, mkfs.ext4, postgresql, sqlite3, xfs"]
fn databases_under_load_come_back_sound_from_every_file_system() {
    let n_rounds = std::env::var("COPEPOD_BACKUP_ROUNDS").map_or(1, |rounds| rounds.parse().expect("a number"));
    let cluster = LabCluster::up(1, 1);
    for (place, kind) in ["ext4", "xfs", "btrfs"].into_iter().enumerate() {
        mount_disk_on(&cluster, "n1", kind, "1G");
        cluster.apply(&pod(&[POSTGRES, SQLITE], |_| ()));
        cluster.until_ready("app", 1);
        let logs = volume(&cluster, "logs");
        cluster
            .until("both databases are under load", || ["postgres", "sqlite"].iter().all(|it| logs.join(it).exists()));
        for round in 0..n_rounds {
            let name = if (place + round) % 5 == 1 { "file".to_owned() } else { format!("{kind}-repository/") };
            let backup = cluster.directory().join(name).display().to_string();
            let output = cluster.try_run(&["backup", &backup, "--volumes", "all", "--no-password"]);
            let said = text(&output);
            let pauses: Vec<&str> =
                said.lines().filter(|it| it.contains("crash-consistent: pods were paused")).collect();
            assert!(output.status.success() && pauses.len() == 2 && pauses[0] == pauses[1], "{said}");
            println!("{kind}, round {round}:{}", pauses[0]);
            check_databases(&restored(&cluster, &backup));
        }
        let statuses = cluster.get(&["pod", "app"])["status"]["containerStatuses"].clone();
        assert!([0, 1].iter().all(|index| statuses[index]["restartCount"] == 0), "{statuses}");
        cluster.kubectl("delete pods --all");
        for claim in cluster.items(&["pvc"]) {
            cluster.ok(&["delete", "pvc", claim["metadata"]["name"].as_str().expect("a name")]);
        }
        // The deleted volumes stay in `.old` for a week, and their markers in `.copies`.
        let is_empty =
            || names_in(&storage(&cluster)).iter().all(|name| ["lost+found", ".old", ".copies"].contains(&&**name));
        cluster.until("the volumes and the copies for backups are gone", is_empty);
        run("umount", &["-l", &storage(&cluster).display().to_string()]);
    }
}

/// A pod that keeps appending to two volumes, with hooks that leave a trace and do what files tell them.
struct HookedPod<'a> {
    cluster: &'a LabCluster,
    data: PathBuf,
    logs: PathBuf,
    repository: String,
}

impl HookedPod<'_> {
    fn start(cluster: &LabCluster) -> HookedPod<'_> {
        // The many files make the pause long enough to be seen.
        let writer = "cd /data; seq 3000 | xargs touch; while :; do echo >> a; echo >> /logs/z; usleep 5000; done";
        cluster.apply(&pod(&[writer], |pod| {
            let hook = |phase: &str| {
                let script = format!(
                    "cd /logs; echo {phase} >> hooks; while [ -e {phase}-waits ]; do sleep 0.1; done; \
                     [ ! -e {phase}-fails ] || {{ echo no luck; exit 3; }}"
                );
                json!(["/bin/sh", "-c", script]).to_string()
            };
            pod["metadata"]["annotations"] = json!({
                "pre.hook.backup.velero.io/command": hook("pre"), "post.hook.backup.velero.io/command": hook("post"),
            });
        }));
        cluster.until_ready("app", 1);
        let repository = cluster.directory().join("repository/").display().to_string();
        let pod = HookedPod { cluster, data: volume(cluster, "data"), logs: volume(cluster, "logs"), repository };
        pod.until_it_writes();
        pod
    }

    fn until_it_writes(&self) {
        let size = || fs::metadata(self.data.join("a")).map_or(0, |file| file.len());
        let before = size();
        self.cluster.until("the pod writes", || size() > before);
    }

    /// Waits for this trace, and clears it.
    #[track_caller]
    fn until_hooks_ran(&self, trace: &str) {
        self.cluster.until(trace, || fs::read_to_string(self.logs.join("hooks")).unwrap_or_default() == trace);
        fs::remove_file(self.logs.join("hooks")).expect("removed");
    }

    fn with_file<T>(&self, name: &str, work: impl FnOnce() -> T) -> T {
        fs::write(self.logs.join(name), "").expect("written");
        let outcome = work();
        fs::remove_file(self.logs.join(name)).expect("removed");
        outcome
    }

    fn arguments(&self) -> [&str; 5] {
        ["backup", &self.repository, "--volumes", "all", "--no-password"]
    }

    fn begin_backup(&self) -> Child {
        self.cluster.command(&self.arguments()).stderr(Stdio::null()).spawn().expect("it runs")
    }

    fn until_all_is_as_before(&self) {
        self.until_hooks_ran("post\n");
        self.until_it_writes();
        self.cluster.until("the copies are gone", || !has_staging(self.cluster));
    }

    fn is_frozen(&self) -> impl Fn() -> bool + use<> {
        let uid = string(&self.cluster.get(&["pod", "app"])["metadata"]["uid"]);
        let cgroup = format!("copepod/{LAB}-n1/besteffort/pod{uid}");
        let files = [
            format!("/sys/fs/cgroup/freezer/{cgroup}/freezer.state"),
            format!("/sys/fs/cgroup/{cgroup}/cgroup.freeze"),
        ];
        let file = files.into_iter().find(|file| Path::new(file).exists()).expect("the pod has a freezer");
        move || ["FROZEN\n", "1\n"].contains(&&*fs::read_to_string(&file).expect("read"))
    }

    /// Kills the agent while the pod is frozen.
    fn kill_agent_in_pause(&self) {
        let (agent, is_frozen) = (Pid::from_raw(self.cluster.process("n1")), self.is_frozen());
        loop {
            let mut client = self.begin_backup();
            while client.try_wait().expect("it is ours").is_none() {
                if is_frozen() {
                    kill(agent, Signal::SIGSTOP).expect("it runs");
                    let is_caught = is_frozen();
                    kill(agent, if is_caught { Signal::SIGKILL } else { Signal::SIGCONT }).expect("it runs");
                    if is_caught {
                        assert!(!client.wait().expect("it ends").success());
                        return self.until_hooks_ran("pre\n");
                    }
                }
                std::thread::sleep(std::time::Duration::from_millis(1));
            }
            assert!(client.wait().expect("it has ended").success());
            self.until_hooks_ran("pre\npost\n");
        }
    }
}

#[test]
#[ignore = "needs root, cluster, kubectl, mkfs.ext4, postgresql"]
fn hooks_run_in_pairs_and_no_pod_stays_frozen_whoever_is_killed() {
    let cluster = LabCluster::up(1, 1);
    mount_disk_on(&cluster, "n1", "ext4", "200M");
    let pod = HookedPod::start(&cluster);
    let said = text(&cluster.try_run(&pod.arguments()));
    assert_eq!(said.matches("application-consistent: pre hooks ran, and pods were paused").count(), 2, "{said}");
    pod.until_hooks_ran("pre\npost\n");
    let first = cluster.directory().join("first").display().to_string();
    run("cp", &["-r", &pod.repository, &first]);
    for phase in ["pre", "post"] {
        let said = pod.with_file(&format!("{phase}-fails"), || cluster.fails(&pod.arguments()));
        let failure = format!("the {phase} hook of pod app failed: exit status 3");
        assert!(said.contains(&failure) && !said.contains("no luck"), "{said}");
        cluster.until("only the event has the output", || {
            cluster.kubectl("get events").contains(&format!("{failure}: no luck"))
        });
        pod.until_hooks_ran("pre\npost\n");
    }
    // An incomplete backup replaces no earlier file.
    let file = cluster.directory().join("file").display().to_string();
    fs::write(&file, "earlier").expect("written");
    let said = pod.with_file("pre-fails", || cluster.fails(&["backup", &file, "--volumes", "all", "--no-password"]));
    assert!(said.contains(&format!("{file}.incomplete: the state and 0 of 2 volumes")), "{said}");
    assert_eq!(fs::read_to_string(&file).expect("read"), "earlier");
    pod.until_hooks_ran("pre\npost\n");

    pod.kill_agent_in_pause();
    pod.until_it_writes();
    assert!(has_staging(&cluster));
    cluster.ok(&["up", "--servers", "1", "--nodes", "1"]);
    pod.until_all_is_as_before();
    for kills_server in [false, true] {
        pod.with_file("pre-waits", || {
            let mut client = None;
            cluster.until("a backup reaches its pre hook", || {
                // The agent may not be connected yet.
                if client.as_mut().is_none_or(|it: &mut Child| it.try_wait().expect("it is ours").is_some()) {
                    client = Some(pod.begin_backup());
                }
                pod.logs.join("hooks").exists()
            });
            pod.until_hooks_ran("pre\n");
            let mut client = client.expect("it was started");
            if kills_server {
                crash(&cluster, "s1")
            } else {
                client.kill().expect("it runs")
            }
            assert!(!client.wait().expect("it ends").success());
        });
        pod.until_all_is_as_before();
    }
    cluster.ok(&["up", "--servers", "1", "--nodes", "1"]);
    // The first backup's files are all there and unchanged.
    let differences = text(&Command::new("diff").args(["-rq", &first, &pod.repository]).output().expect("it runs"));
    assert!(differences.lines().all(|line| line.starts_with(&format!("Only in {}", pod.repository))), "{differences}");

    // The disk has no room for a copy, so the files that change are kept in memory.
    fs::write(pod.data.join("ballast"), vec![1; 140 << 20]).expect("written");
    cluster.until("a backup succeeds", || cluster.try_run(&pod.arguments()).status.success());
    let volumes = restored(&cluster, &pod.repository);
    let [a, z] = ["data/a", "logs/z"].map(|name| fs::metadata(volumes.join(name)).expect("restored").len());
    assert!((z..=z + 1).contains(&a), "{a} {z}");
    fs::remove_dir_all(volumes.parent().expect("it has one")).expect("removed");

    // Nothing can pause a writer that is no pod.
    let script = format!("while echo >> {}/outside; do :; done", pod.data.display());
    let mut writer = Command::new("sh").args(["-c", &script]).spawn().expect("it runs");
    let mut said = String::new();
    cluster.until("a backup meets the writer", || {
        let output = cluster.try_run(&pod.arguments());
        said = text(&output);
        !output.status.success()
    });
    writer.kill().and_then(|()| writer.wait()).expect("it ends");
    assert!(said.contains("default/data is not consistent: \"/outside\" changed"), "{said}");
}
