//! Databases under load lose either node at a random moment, and go on from their standby.
//!
//! `COPEPOD_STANDBY_ROUNDS` is the number of deaths, half of them on ext4 and half on XFS. `COPEPOD_STANDBY_SEED` chooses
//! other victims and moments.

use std::{
    collections::BTreeSet,
    fs,
    hash::{DefaultHasher, Hash, Hasher},
    os::unix::fs::PermissionsExt,
    path::PathBuf,
    time::Duration,
};

use copepod_api::Timestamp;
use serde_json::{Value, json};

use super::consistent_backups::{POSTGRES_CHECK, mount_disk_on, pod};
use crate::cluster::harness::{LabCluster, run, string, text, within};

/// Pauses on a busy machine lengthen the interval.
const ROUND_MAX: Duration = Duration::from_secs(600);

/// Both scripts note each write in the ledger once it is acknowledged: database, node, id and second.
const POSTGRES: &str = r#"run=$(cat /proc/sys/kernel/random/uuid); rm -f /data/pg/postmaster.pid /logs/.s.PGSQL.*
    [ -d /data/pg ] || { new=1; initdb -D /data/pg -X /logs/wal -A trust -k -N --no-locale >/dev/null; }
    postgres -D /data/pg -k /logs -c listen_addresses= -c shared_buffers=1MB -c jit=off -c max_wal_size=32MB &
    until pg_isready -q; do sleep 0.2; done
    [ -z "$new" ] || { pgbench -i -q && psql -qc 'create table writes(id text primary key); create extension amcheck'; } || exit
    while psql -qc checkpoint; do sleep 2; done &
    pgbench -n -c 2 -R 50 -T 100000 &
    n=0; while :; do echo "insert into writes values('$run-$((n += 1))') returning id;"; usleep 50000; done |
        psql -Atq -v ON_ERROR_STOP=1 | while read id; do echo "postgres $NODE $id $(date +%s)" >> /ledger/writes; done"#;

const SQLITE: &str = r#"run=$(cat /proc/sys/kernel/random/uuid)
    [ -e /data/sqlite.db ] || sqlite3 /data/sqlite.db 'pragma journal_mode=wal; create table writes(id text primary key);
        create table t(n integer, pad); insert into t select 0, randomblob(500) from generate_series(1, 5000);'
    { echo '.output /dev/null'; echo 'pragma wal_autocheckpoint=20; pragma mmap_size=100000000; pragma busy_timeout=60000;'
    echo .output; n=0; while :; do echo "begin immediate; update t set n = n + 7 where rowid = $((RANDOM % 5000 + 1));
        update t set n = n - 7 where rowid = $((RANDOM % 5000 + 1)); insert into writes values('$run-$((n += 1))'); commit;
        select '$run-$n';"; usleep 50000; done
    } | sqlite3 -bail /data/sqlite.db | while read id; do echo "sqlite $NODE $id $(date +%s)" >> /ledger/writes; done"#;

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

    fn writes(&self) -> Vec<AcknowledgedWrite> {
        let write = |line: &str| {
            let [database, node, id, second] = <[&str; 4]>::try_from(line.split(' ').collect::<Vec<_>>()).ok()?;
            Some(AcknowledgedWrite {
                database: database.into(),
                node: node.into(),
                id: id.into(),
                second: second.parse().ok()?,
            })
        };
        fs::read_to_string(&self.ledger).unwrap_or_default().lines().filter_map(write).collect()
    }

    fn until_both_write(&self, n_before: usize) {
        self.cluster.until("both databases acknowledge writes", || {
            let writes = self.writes();
            ["postgres", "sqlite"].iter().all(|database| writes[n_before..].iter().any(|it| it.database == *database))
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

    /// Waits until the node has the files of a round. A short round may be missed, and then it is the next.
    fn until_round_reaches(&self, node: &str) {
        let standbys = self.cluster.directory().join(node).join("storage/.standby");
        let began = std::time::Instant::now();
        while !fs::read_dir(&standbys)
            .into_iter()
            .flatten()
            .flatten()
            .any(|it| it.file_name().to_string_lossy().starts_with('.'))
        {
            assert!(began.elapsed() < ROUND_MAX, "no round reaches {node}\n{}", self.cluster.logs());
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    fn lose_a_node(&mut self, dice: u64) {
        let cluster = self.cluster;
        let [source, standby] = self.nodes();
        // Most of the time nothing is being sent, so the moment is counted from the capture or from the pass.
        self.until_round_reaches(if (dice / 2).is_multiple_of(3) { &source } else { &standby });
        let delay = Duration::from_millis([dice / 18 % 50, dice / 18 % 400, dice / 18 % 3000][(dice / 6 % 3) as usize]);
        std::thread::sleep(delay);
        let victim = if dice.is_multiple_of(2) { &source } else { &standby };
        cluster.ok(&["lab", "stop", victim]);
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
        let before = self.writes();
        cluster.ok(&["volume", "promote", "--node", &source, "--yes"]);
        cluster.ok(&["lab", "heal", &source]);
        self.until_both_write(before.len());
        let found = self.checked_ids();
        let lost: Vec<_> =
            before.iter().filter(|it| !found.contains(&it.id) && !self.given_up.contains(&it.id)).collect();
        let early = lost.iter().find(|write| write.second < taken.as_second());
        assert!(early.is_none(), "{:?} is lost, and from before {taken}", early.map(|it| (&it.id, it.second)));
        println!(
            "{victim} died {delay:?} into a round from {source}: {} of {} writes are lost",
            lost.len(),
            before.len()
        );
        self.given_up.extend(lost.iter().map(|write| write.id.clone()));
        self.delete_former_copies();
        assert!(
            self.writes()[before.len()..].iter().all(|write| write.node == standby),
            "both copies acknowledge writes"
        );
    }

    /// Has both databases check themselves, and returns the writes that they have.
    fn checked_ids(&self) -> BTreeSet<String> {
        let exec = |command: &[&str]| self.cluster.ok(&[&["exec", "app-0", "-c", "c0", "--"], command].concat());
        exec(&["pg_amcheck", "--heapallindexed", "--schema", "public"]);
        assert_eq!(
            exec(&["psql", "-Atc", &POSTGRES_CHECK.replace("sum(delta)", "coalesce(sum(delta), 0)")]).trim(),
            "t"
        );
        let sqlite = |query: &str| exec(&["sqlite3", "-cmd", ".timeout 60000", "/data/sqlite.db", query]);
        assert_eq!(sqlite("pragma integrity_check; select count(*), sum(n) from t").trim(), "ok\n5000|0");
        let ids = exec(&["psql", "-Atc", "select id from writes"]) + &sqlite("select id from writes");
        ids.lines().map(str::to_owned).collect()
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

#[test]
fn databases_under_load_go_on_from_their_standby_whichever_node_dies() {
    let number = |name: &str, usual: u64| std::env::var(name).map_or(usual, |text| text.parse().expect("a number"));
    let (n_rounds, seed) = (number("COPEPOD_STANDBY_ROUNDS", 2), number("COPEPOD_STANDBY_SEED", 1));
    let cluster = LabCluster::up(1, 2);
    for (index, kind) in (0..).zip(["ext4", "xfs"]) {
        let disks = ["n1", "n2"].map(|node| mount_disk_on(&cluster, node, kind, "2G"));
        let mut lab = StandbyLab::start(&cluster, kind);
        for round in (index..n_rounds).step_by(2) {
            let mut dice = DefaultHasher::new();
            (seed, round).hash(&mut dice);
            print!("{kind}, round {round}: ");
            // The victims take turns on each file system, and differ in the first two rounds.
            lab.lose_a_node(dice.finish() / 2 * 2 + (round + round / 2) % 2);
        }
        cluster.kubectl("delete statefulsets,pvc --all");
        cluster.until("the volumes are gone", || cluster.items(&["pv"]).is_empty());
        disks.iter().for_each(|storage| run("umount", &["-l", &storage.display().to_string()]));
    }
}
