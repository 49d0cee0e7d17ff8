//! Backups, standbys and restores of a volume that takes more than half of its node's ext4 disk.

use std::{
    fs,
    io::Read,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use super::consistent_backups::{mount_disk_on, pod};
use crate::cluster::harness::{LabCluster, string, text};

const WAITS: &str = "sleep 3600";

/// Fills a database of about 120 MiB. Each transaction then moves an amount between two rows in different pages.
const LARGE_SQLITE: &str = "{ echo 'pragma journal_mode=off; create table t(n integer, pad);
        insert into t select 0, randomblob(4000) from generate_series(1, 30000);
        pragma journal_mode=wal; pragma wal_autocheckpoint=20;'
    echo '.once /logs/sqlite'; echo 'select 1;'
    while :; do echo \"begin; update t set n = n + 7 where rowid = $((RANDOM % 30000 + 1));
        update t set n = n - 7 where rowid = $((RANDOM % 30000 + 1)); commit;\"; usleep 100000; done
    } | sqlite3 /data/sqlite.db >/dev/null";

fn handle(cluster: &LabCluster, claim: &str) -> String {
    string(&cluster.get(&["pvc", claim])["spec"]["volumeName"])
}

fn check_database(path: &Path) {
    let mut sqlite = Command::new("sqlite3");
    sqlite.arg(path).arg("pragma integrity_check; select count(*), sum(n) from t");
    assert_eq!(text(&sqlite.output().expect("sqlite3 is installed")).trim(), "ok\n30000|0");
}

fn largest_file_in(directory: &Path) -> PathBuf {
    let files = fs::read_dir(directory).expect("listed").flatten();
    files.max_by_key(|file| file.metadata().expect("read").len()).expect("it has files").path()
}

#[test]
#[ignore = "needs root, cluster, kubectl, mkfs.ext4, postgresql, sqlite3"]
fn a_busy_database_of_more_than_half_the_disk_gets_a_consistent_backup_and_a_standby() {
    let cluster = LabCluster::up(1, 2);
    let storage = mount_disk_on(&cluster, "n1", "ext4", "220M");
    cluster.kubectl("cordon n2");
    cluster.apply(&pod(&[LARGE_SQLITE], |_| ()));
    cluster.until_ready("app", 1);
    cluster.kubectl("uncordon n2");
    cluster.until("the database is under load", || storage.join(handle(&cluster, "logs")).join("sqlite").exists());

    let [repository, restored] =
        ["backups/", "restored"].map(|name| cluster.directory().join(name).display().to_string());
    let said = text(&cluster.try_run(&["backup", &repository, "--volumes", "all", "--no-password"]));
    assert!(said.contains("crash-consistent: pods were paused") && said.contains("2 of 2 volumes"), "{said}");
    cluster.ok(&["restore", &repository, "--volumes", "all", "--to-directory", &restored]);
    check_database(&Path::new(&restored).join("default/data/sqlite.db"));

    cluster.kubectl("annotate pvc data copepod.io/standby=24h");
    let standby = cluster.directory().join("n2/storage/.standby").join(handle(&cluster, "data"));
    cluster.until("the standby has its first round", || standby.exists());
    check_database(&standby.join("sqlite.db"));
}

#[test]
#[ignore = "needs root, cluster, kubectl, mkfs.ext4, postgresql"]
fn a_volume_of_more_than_half_the_disk_is_restored_by_discarding_its_old_files() {
    let cluster = LabCluster::up(1, 1);
    let storage = mount_disk_on(&cluster, "n1", "ext4", "100M");
    cluster.apply(&pod(&[WAITS], |_| ()));
    cluster.until_ready("app", 1);
    let volume = storage.join(handle(&cluster, "data"));
    let mut table = vec![0; 55 << 20];
    fs::File::open("/dev/urandom").and_then(|mut random| random.read_exact(&mut table)).expect("read");
    fs::write(volume.join("table"), &table).expect("written");

    let [repository, file] = ["backups/", "file"].map(|name| cluster.directory().join(name).display().to_string());
    cluster.ok(&["backup", &repository, "--volumes", "all", "--no-password"]);
    cluster.kubectl("delete pod app");
    cluster.ok(&["backup", &file, "--volumes", "all", "--no-password"]);
    fs::write(volume.join("newer"), "row").expect("written");

    // A check and a restore refuse alike, and change nothing.
    for backup in [&repository, &file] {
        for check in [&[][..], &["--check"]] {
            let restore = [&["restore", backup, "--volumes", "metadata.name=data"], check].concat();
            let refusal = cluster.fails(&[&restore[..], &["--overwrite"]].concat());
            assert!(refusal.contains("--discard-old-files") && refusal.contains("copepod volume list"), "{refusal}");
            let refusal = cluster.fails(&[&restore[..], &["--to-claim", "tuesday"]].concat());
            assert!(refusal.contains("not enough disk space"), "{refusal}");
        }
    }
    assert_eq!(cluster.items(&["pvc"]).len(), 2);

    let discard = ["restore", &repository, "--volumes", "metadata.name=data", "--overwrite", "--discard-old-files"];
    let said = cluster.ok(&[&discard[..], &["--check"]].concat());
    assert!(said.contains("would be restored on node n1"), "{said}");

    // Nothing is discarded for a damaged backup, or for one that would not fit even then.
    let pack = largest_file_in(&Path::new(&repository).join("packs"));
    let intact = fs::read(&pack).expect("read");
    fs::write(&pack, &intact[..intact.len() / 2]).expect("written");
    assert!(cluster.fails(&discard).contains("nothing was discarded"));
    fs::write(&pack, intact).expect("written");

    fs::rename(volume.join("table"), storage.join("neighbour")).expect("renamed");
    assert!(cluster.fails(&discard).contains("nothing was discarded"));
    fs::rename(storage.join("neighbour"), volume.join("table")).expect("renamed");
    assert!(volume.join("newer").exists());

    // A slow network keeps the restore busy until it is killed.
    let throttle =
        ["tc", "qdisc", "add", "dev", "eth0", "root", "tbf", "rate", "2mbit", "burst", "64k", "latency", "50ms"];
    cluster.in_namespace("s1", &throttle);
    let mut client = cluster.command(&discard).stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("it runs");
    cluster.until("the old files are discarded", || !volume.exists());
    client.kill().and_then(|()| client.wait()).expect("it ends");
    cluster.in_namespace("s1", &["tc", "qdisc", "del", "dev", "eth0", "root"]);

    let why = |subject: &str| text(&cluster.try_run(&["why", subject]));
    assert!(why("pvc/data").contains("has begun but not finished"), "{}", why("pvc/data"));
    let refusal = cluster.fails(&["backup", &repository, "--volumes", "all", "--no-password"]);
    assert!(refusal.contains("default/data was not saved"), "{refusal}");
    cluster.apply(&pod(&[WAITS], |_| ()));
    cluster.until("the pod waits for the restore", || why("pod/app").contains("has begun but not finished"));
    assert!(!volume.exists());

    // The pod now mounts this volume together with one that is not restored.
    let repeated = [&discard[..], &["--accept", "inconsistent-data:default/logs"]].concat();
    cluster.until("the repeated restore completes it", || cluster.try_run(&repeated).status.success());
    cluster.until_ready("app", 1);
    assert!(fs::read(volume.join("table")).expect("read") == table);
    assert!(!volume.join("newer").exists());
}
