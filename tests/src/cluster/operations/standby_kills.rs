//! Databases under load lose either node at a random moment, and go on from their standby.
//!
//! `COPEPOD_STANDBY_ROUNDS` is the number of deaths, half of them on ext4 and half on XFS. `COPEPOD_STANDBY_SEED` chooses
//! other moments. The databases are small, because each pause delays the next round by two hundred times its length.

use std::{
    collections::BTreeSet,
    fs,
    hash::{DefaultHasher, Hash, Hasher},
    os::unix::fs::PermissionsExt,
    path::PathBuf,
    time::Duration,
};

use copepod_api::Timestamp;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::{Value, json};

use super::consistent_backups::{POSTGRES_CHECK, mount_disk_on, pod};
use crate::cluster::harness::{LabCluster, run, string, text, within};

/// Pauses on a busy machine lengthen the interval.
const ROUND_MAX: Duration = Duration::from_secs(600);

/// Both scripts note each write in the ledger once it is acknowledged: database, node, id and second. pgbench runs its
/// usual transaction on a tenth of its usual accounts, which still do not fit into the buffers.
const POSTGRES: &str = r#"run=$(cat /proc/sys/kernel/random/uuid); rm -f /data/pg/postmaster.pid /logs/.s.PGSQL.*
    [ -d /data/pg ] || { new=1; initdb -D /data/pg -X /logs/wal --wal-segsize=1 -A trust -k -N --no-locale >/dev/null; }
    postgres -D /data/pg -k /logs -c listen_addresses= -c shared_buffers=1MB -c jit=off -c min_wal_size=2MB -c max_wal_size=8MB &
    until pg_isready -q; do sleep 0.2; done
    [ -z "$new" ] || { pgbench -i -q -I dtp && echo "
        insert into pgbench_branches values (1, 0); insert into pgbench_tellers select generate_series(1, 10), 1, 0;
        insert into pgbench_accounts select generate_series(1, 10000), 1, 0, '';
        create table writes(id text primary key); create extension amcheck;
        update pg_database set datistemplate = false; drop database template0; drop database template1; checkpoint;
    " | psql -q -v ON_ERROR_STOP=1; } || exit
    while :; do echo 'checkpoint; select pg_sleep(2);'; done | psql -q >/dev/null &
    printf '%s\n' '\set aid random(1, 10000)' '\set tid random(1, 10)' '\set delta random(-5000, 5000)' 'begin;' \
        'update pgbench_accounts set abalance = abalance + :delta where aid = :aid;' \
        'update pgbench_tellers set tbalance = tbalance + :delta where tid = :tid;' \
        'update pgbench_branches set bbalance = bbalance + :delta;' \
        'insert into pgbench_history values (:tid, 1, :aid, :delta, now());' 'end;' |
        pgbench -n -f - -M prepared -c 2 -R 30 -T 100000 &
    n=0; while :; do echo "do 'begin perform pg_sleep(0.1); end'; insert into writes values('$run-$((n += 1))');
        select 'postgres $NODE $run-$n ' || floor(extract(epoch from now()));"; done |
        psql -Atq -v ON_ERROR_STOP=1 >> /ledger/writes"#;

const SQLITE: &str = r#"run=$(cat /proc/sys/kernel/random/uuid)
    [ -e /data/sqlite.db ] || sqlite3 /data/sqlite.db 'pragma journal_mode=wal; create table writes(id text primary key);
        create table t(n integer, pad); insert into t select 0, randomblob(100) from generate_series(1, 5000);'
    { echo '.output /dev/null'; echo 'pragma wal_autocheckpoint=20; pragma mmap_size=100000000; pragma busy_timeout=60000;'
    echo .output; n=0; while :; do echo "begin immediate; update t set n = n + 7 where rowid = $((RANDOM % 5000 + 1));
        update t set n = n - 7 where rowid = $((RANDOM % 5000 + 1)); insert into writes values('$run-$((n += 1))'); commit;
        select 'sqlite $NODE $run-$n ' || strftime('%s', 'now');"; usleep 100000; done
    } | sqlite3 -bail /data/sqlite.db >> /ledger/writes"#;

/// Has both databases check themselves, and then list their writes. Its argument is the query for pgbench's sums.
const CHECK: &str = r#"set -e; pg_amcheck --heapallindexed --schema public
    lite() { sqlite3 -cmd '.timeout 60000' /data/sqlite.db "$1"; }
    psql -Atc "$1"; lite 'pragma integrity_check; select count(*), sum(n) from t'
    psql -Atc 'select id from writes'; lite 'select id from writes'"#;

/// What a node is busy with in a round. Most of the time it is none of these, so the moment of a death is counted from one.
#[derive(Clone, Copy, Debug)]
enum RoundPhase {
    Capture,
    Transfer,
    /// The standby's files are being changed.
    Update,
}

struct AcknowledgedWrite {
    database: String,
    node: String,
    id: String,
    second: i64,
}

struct StandbyLab<'a> {
    cluster: &'a LabCluster,
    ledger: PathBuf,
    /// The writes that earlier promotions have given up.
    given_up: BTreeSet<String>,
}

impl StandbyLab<'_> {
    fn start<'a>(cluster: &'a LabCluster, kind: &str) -> StandbyLab<'a> {
        let ledger = cluster.directory().join(format!("ledger-{kind}"));
        fs::create_dir(&ledger).expect("made");
        fs::set_permissions(&ledger, fs::Permissions::from_mode(0o777)).expect("set");
        let manifests = pod(&[POSTGRES, SQLITE], |pod| {
            let mut spec = pod["spec"].take();
            let add = |list: &mut Value, item: Value| list.as_array_mut().expect("a list").push(item);
            add(&mut spec["volumes"], json!({"name": "ledger", "hostPath": {"path": ledger}}));
            for container in spec["containers"].as_array_mut().expect("a list") {
                add(&mut container["volumeMounts"], json!({"name": "ledger", "mountPath": "/ledger"}));
                add(
                    &mut container["env"],
                    json!({"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}),
                );
            }
            let labels = json!({"app": "app"});
            *pod = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "app"}, "spec": {
                "selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": spec},
            }});
        });
        cluster.apply(&manifests);
        let lab = StandbyLab { cluster, ledger: ledger.join("writes"), given_up: BTreeSet::new() };
        cluster.until_ready("app", 1);
        lab.until_both_write(0);
        cluster.kubectl("annotate pvc data copepod.io/standby=5s");
        lab
    }

    /// Those in the ledger after its first lines.
    fn writes(&self, n_skipped: usize) -> Vec<AcknowledgedWrite> {
        let write = |line: &str| {
            let [database, node, id, second] = <[&str; 4]>::try_from(line.split(' ').collect::<Vec<_>>()).ok()?;
            Some(AcknowledgedWrite {
                database: database.into(),
                node: node.into(),
                id: id.into(),
                second: second.parse().ok()?,
            })
        };
        let ledger = fs::read_to_string(&self.ledger).unwrap_or_default();
        let whole_lines = ledger.rsplit_once('\n').unwrap_or_default().0.lines();
        whole_lines.skip(n_skipped).map(|line| write(line).unwrap_or_else(|| panic!("{line:?} is no write"))).collect()
    }

    fn until_both_write(&self, n_before: usize) {
        self.cluster.until("both databases acknowledge writes", || {
            let writes = self.writes(n_before);
            ["postgres", "sqlite"].iter().all(|database| writes.iter().any(|it| it.database == *database))
        });
    }

    /// The node of the pod, and that of its standby once that is whole.
    fn nodes(&self) -> [String; 2] {
        let source = string(&self.cluster.get(&["pod", "app-0"])["spec"]["nodeName"]);
        let mut claim = Value::Null;
        let is_whole = within(ROUND_MAX, || {
            claim = self.cluster.get(&["pvc", "data"]);
            let mut conditions = claim["status"]["conditions"].as_array().into_iter().flatten();
            conditions.any(|it| it["type"] == "Standby" && it["status"] == "True")
                && claim["metadata"]["annotations"]["local.copepod.io/standby-node"] != source
        });
        assert!(is_whole, "{claim}\n{}", self.cluster.logs());
        [source, string(&claim["metadata"]["annotations"]["local.copepod.io/standby-node"])]
    }

    /// Whether a node has the files of a round, under a name that begins so.
    fn has_round(&self, node: &str, prefix: &str) -> bool {
        let entries = fs::read_dir(self.cluster.directory().join(node).join("storage/.standby"));
        entries.into_iter().flatten().flatten().any(|it| it.file_name().to_string_lossy().starts_with(prefix))
    }

    /// A short phase may be missed, and then it is that of the next round.
    fn until_round_reaches(&self, phase: RoundPhase, [source, standby]: [&str; 2]) {
        let (node, prefix) = match phase {
            RoundPhase::Capture => (source, ".work-"),
            RoundPhase::Transfer => (standby, "."),
            RoundPhase::Update => (standby, ".committed-"),
        };
        let began = std::time::Instant::now();
        while !self.has_round(node, prefix) {
            assert!(began.elapsed() < ROUND_MAX, "no round reaches {node}\n{}", self.cluster.logs());
            std::thread::sleep(Duration::from_millis(4));
        }
    }

    /// Switches a node off at the moment that the dice choose, and says when that was.
    fn kill_in_round(&self, victim: &str, nodes: [&str; 2], dice: u64) -> String {
        let phase = [RoundPhase::Capture, RoundPhase::Transfer, RoundPhase::Update][(dice / 2 % 3) as usize];
        let delay = Duration::from_millis(dice / 24 % [10, 40, 200, 2000][(dice / 6 % 4) as usize]);
        let agent = Pid::from_raw(self.cluster.process(victim));
        self.until_round_reaches(phase, nodes);
        std::thread::sleep(delay);
        // The command takes longer to start than some phases last.
        kill(agent, Signal::SIGSTOP).expect("it runs");
        self.cluster.ok(&["lab", "stop", victim]);
        let left = match [".committed-", ".work-"].map(|prefix| self.has_round(victim, prefix)) {
            [true, _] => "a committed round",
            [_, true] => "an unfinished round",
            _ => "no round",
        };
        let role = if victim == nodes[0] { "source" } else { "standby" };
        format!("the {role} died {delay:?} after {phase:?} began, and left {left}")
    }

    fn lose_a_node(&mut self, dice: u64) {
        let cluster = self.cluster;
        let [source, standby] = self.nodes();
        let victim = if dice.is_multiple_of(2) { &source } else { &standby };
        print!("{}; ", self.kill_in_round(victim, [&source, &standby], dice));
        if *victim == standby {
            // No later round may mend what its death has left.
            cluster.ok(&["lab", "stop", &source]);
            cluster.ok(&["lab", "heal", &standby]);
        }
        let mut plan = Value::Null;
        cluster.until("the standby can be promoted", || {
            let output = cluster.try_run(&["volume", "promote", "--node", &source, "--dry-run", "-o", "json"]);
            plan = serde_json::from_slice(&output.stdout).unwrap_or_default();
            output.status.success()
        });
        let taken: Timestamp = string(&plan[0]["source"]["taken"]).parse().expect("a time");
        let before = self.writes(0);
        cluster.ok(&["volume", "promote", "--node", &source, "--yes"]);
        cluster.ok(&["lab", "heal", &source]);
        self.until_both_write(before.len());
        let found = self.checked_ids();
        let lost: Vec<_> =
            before.iter().filter(|it| !found.contains(&it.id) && !self.given_up.contains(&it.id)).collect();
        let early = lost.iter().find(|write| write.second < taken.as_second());
        assert!(early.is_none(), "{:?} is lost, and from before {taken}", early.map(|it| (&it.id, it.second)));
        println!("{} of {} writes are lost", lost.len(), before.len());
        self.given_up.extend(lost.iter().map(|write| write.id.clone()));
        self.delete_former_copies();
        assert!(self.writes(before.len()).iter().all(|write| write.node == standby), "both copies acknowledge writes");
    }

    /// Has both databases check themselves, and returns the writes that they have.
    fn checked_ids(&self) -> BTreeSet<String> {
        let sums = POSTGRES_CHECK.replace("sum(delta)", "coalesce(sum(delta), 0)");
        let said = self.cluster.ok(&["exec", "app-0", "-c", "c0", "--", "/bin/sh", "-c", CHECK, "sh", &sums]);
        let mut lines = said.lines();
        assert_eq!(lines.by_ref().take(3).collect::<Vec<_>>(), ["t", "ok", "5000|0"]);
        lines.map(str::to_owned).collect()
    }

    fn delete_former_copies(&self) {
        let mut ids = Vec::new();
        self.cluster.until("the former node lists its two copies", || {
            let output = self.cluster.try_run(&["volume", "list", "--no-sizes", "-o", "json"]);
            let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", text(&output)));
            let copies = report["copies"].as_array().into_iter().flatten();
            ids = copies.filter(|copy| copy["state"] == "Unused").map(|copy| string(&copy["id"])).collect();
            ids.len() == 2
        });
        for id in ids {
            self.cluster.until("a copy is deleted", || {
                self.cluster.try_run(&["volume", "delete", "--yes", &id]).status.success()
            });
        }
    }
}

/// Takes every second death, from the one with the number `first`.
fn lose_nodes_on(kind: &str, first: u64) {
    let number = |name: &str, usual: u64| std::env::var(name).map_or(usual, |text| text.parse().expect("a number"));
    let (n_rounds, seed) = (number("COPEPOD_STANDBY_ROUNDS", 2), number("COPEPOD_STANDBY_SEED", 1));
    let cluster = LabCluster::up(1, 2);
    let disks = ["n1", "n2"].map(|node| mount_disk_on(&cluster, node, kind, "2G"));
    let mut lab = StandbyLab::start(&cluster, kind);
    for round in (first..n_rounds).step_by(2) {
        let mut dice = DefaultHasher::new();
        (seed, round).hash(&mut dice);
        print!("{kind}, round {round} at {:.0}: ", Timestamp::now());
        // The victims take turns on each file system, and differ in the first two rounds.
        lab.lose_a_node(dice.finish() / 2 * 2 + (round + round / 2) % 2);
    }
    cluster.kubectl("delete statefulsets,pvc --all");
    cluster.until("the volumes are gone", || cluster.items(&["pv"]).is_empty());
    disks.iter().for_each(|storage| run("umount", &["-l", &storage.display().to_string()]));
}

#[test]
#[ignore = "needs root, cluster, kubectl, mkfs.ext4, postgresql, sqlite3"]
fn databases_on_ext4_go_on_from_their_standby_whichever_node_dies() {
    lose_nodes_on("ext4", 0);
}

#[test]
#[ignore = "needs root, cluster, kubectl, postgresql, sqlite3, xfs"]
fn databases_on_xfs_go_on_from_their_standby_whichever_node_dies() {
    lose_nodes_on("xfs", 1);
}
