//! A disk that fills up and memory that leaks, on the machine that our users have, with its default settings.

use std::{fs, net::TcpListener};

use serde_json::{Value, json};

use super::{alerts::Inbox, consistent_backups::pod};
use crate::cluster::harness::{BUSYBOX, HttpLoad, MachineSize, UserMachine, fetch, hello, string, text};

const SIZE: MachineSize = MachineSize { disk_mib: 1024, memory_mib: 1024 };

/// The log is kept as small beside this disk as it is beside a real one. The shared buffers follow as a last flag.
const POSTGRES: &str = "initdb -D /data/pg -A trust -N --no-locale --wal-segsize=1 >/dev/null
    exec postgres -D /data/pg -k /logs -c listen_addresses= -c jit=off -c wal_level=minimal -c max_wal_senders=0 \
        -c min_wal_size=2MB -c max_wal_size=4MB";

/// Writes a row five times a second, and prints the outcome of each attempt.
const CUSTOMER: &str = "until psql -Xqc 'create table orders (at timestamp)' 2>/dev/null; do sleep 0.2; done
    while :; do psql -Xqc 'insert into orders values (now())' && echo ordered || echo failed; sleep 0.2; done";

const SHOP: &str = "services: {web: {image: 'web:latest', ports: ['8080:8080']}}";

/// Does nothing until the file `/tmp/leak` appears. Then `tail` collects an endless line, 10 MB a second.
const LEAKER: &str = "until test -e /tmp/leak; do sleep 0.2; done
    while :; do dd if=/dev/zero bs=2M count=1 2>/dev/null || exit; sleep 0.2; done | busybox tail";

/// A row of 1,000 bytes takes this much of a table, because seven of them fit into a page of 8 KiB.
const BYTES_PER_ROW: u64 = 1171;

fn open_inbox(machine: &UserMachine) -> Inbox {
    let listener = TcpListener::bind(format!("{}:0", machine.laptop_address)).expect("a port");
    let url = format!("http://{}/", listener.local_addr().expect("bound"));

    machine.ok(&["alerts", "add-receiver", "phone", &url]);
    Inbox::at(listener)
}

/// Starts the pod `app`, with PostgreSQL in its first container and a customer in its second.
fn start_database(machine: &UserMachine, shared_buffers: &str) {
    let postgres = format!("{POSTGRES} -c shared_buffers={shared_buffers}");
    machine.apply("database.json", &pod(&[&postgres, CUSTOMER], |_| ()), &[]);
    machine.until("the database takes orders", || {
        text(&machine.try_run(&["logs", "app", "-c", "c1"])).contains("ordered")
    });
}

fn assert_no_order_failed(machine: &UserMachine) {
    let orders = machine.ok(&["logs", "app", "-c", "c1"]);
    assert!(orders.contains("ordered") && !orders.contains("failed"), "{orders}");
}

fn sql(machine: &UserMachine, statement: &str) -> String {
    machine.ok(&["exec", "app", "-c", "c0", "--", "psql", "-XAtqc", statement])
}

/// Adds tables until the disk is this full. Many small ones stand for the 1 GiB files of a table on a real disk.
fn grow_database(machine: &UserMachine, percent: f64) {
    while machine.bytes_until_percent(percent) > 0 {
        let bytes = machine.bytes_until_percent(percent).min(32 << 20);
        let rows = bytes / BYTES_PER_ROW + 100;
        let table = format!("archive_{}", sql(machine, "select txid_current()").trim());
        sql(machine, &format!("create table {table} as select repeat('x', 1000) from generate_series(1, {rows})"));
    }
}

/// Returns what changes if the database is evicted or one of its containers restarts.
fn database_containers(machine: &UserMachine) -> Vec<Value> {
    let statuses = machine.get(&["pod", "app"])["status"]["containerStatuses"].clone();
    statuses.as_array().expect("the pod runs").iter().map(|it| json!([it["containerID"], it["state"]])).collect()
}

/// Builds `web:latest` on the laptop, with a greeting and a file of its own.
fn build_web(machine: &UserMachine, version: &str, file_bytes: usize) {
    let content: Vec<u8> = version.bytes().cycle().take(file_bytes).collect();
    fs::write(machine.directory.join("assets"), content).expect("written");

    let program = format!("/hello={}", hello().display());
    let greeting = format!("GREETING={version}");
    let files = ["--file", &program, "--file", "/assets=assets"];
    machine.ok(&[&["image", "build", "web:latest", "--entrypoint", "/hello", "--env", &greeting], &files[..]].concat());
}

fn release(machine: &UserMachine, version: &str, file_bytes: usize) {
    build_web(machine, version, file_bytes);
    machine.ok(&["image", "push", "web:latest", "--from", "store"]);
    machine.apply("shop/compose.yaml", SHOP, &["--wait"]);
    until_shop_serves(machine, version);
}

fn shop_address(machine: &UserMachine) -> String {
    format!("{}:8080", machine.address)
}

fn until_shop_serves(machine: &UserMachine, version: &str) {
    machine.until(&format!("only {version} is served"), || {
        let pods = machine.get(&["pods"]);
        let names = pods["items"].as_array().into_iter().flatten().map(|pod| string(&pod["metadata"]["name"]));
        let is_alone = names.filter(|name| name.starts_with("web-")).count() == 1;
        is_alone && fetch(&shop_address(machine), "/").is_ok_and(|page| page.starts_with(&format!("{version} ")))
    });
}

fn assert_nothing_was_evicted(machine: &UserMachine) {
    let events = machine.ok(&["get", "events", "-A"]);
    assert!(!events.contains("Evict"), "{events}");
}

/// Creates a PVC with a file of this size, and deletes it again. Returns the id of the copy that the node keeps.
fn leave_old_copy(machine: &UserMachine, mib: u64) -> String {
    let write = format!("dd if=/dev/zero of=/data/dump bs=1M count={mib} conv=fsync; echo written; exec sleep 9999");
    let service =
        json!({"image": BUSYBOX, "command": ["-c", write], "volumes": ["dump:/data"], "stop_grace_period": "0s"});
    let project = json!({"services": {"export": service}, "volumes": {"dump": {}}});
    machine.apply("export/compose.yaml", &project.to_string(), &["--no-wait"]);
    machine.until("the file is written", || text(&machine.try_run(&["logs", "deployment/export"])).contains("written"));

    machine.ok(&["delete", "deployment/export", "pvc/export-dump"]);
    machine.until("the copy is set aside", || old_copy(machine).is_some());
    old_copy(machine).expect("it is listed")
}

fn old_copy(machine: &UserMachine) -> Option<String> {
    let copies = machine.ok(&["volume", "list"]);
    let line = copies.lines().find(|line| line.contains("Deleted"))?;
    line.split_whitespace().next().map(str::to_owned)
}

#[test]
#[ignore = "long: backs up a gigabyte four times; needs root, cluster, losetup, mkfs.ext4, pgrep, systemd, postgresql"]
fn a_database_grows_to_95_percent_through_backups_and_ten_releases() {
    let machine = UserMachine::install(SIZE);
    let inbox = open_inbox(&machine);
    start_database(&machine, "16MB");
    release(&machine, "v0", 1 << 20);
    grow_database(&machine, 50.0);

    let containers = database_containers(&machine);
    let visitors = HttpLoad::on(vec![shop_address(&machine)], "/", 1);
    for step in 1..=10 {
        let percent = 50.0 + 4.5 * f64::from(step);
        if step == 8 {
            assert!(machine.bytes_until_percent(85.0) > 0);
            machine.until("an alert reports the disk and its largest user", || {
                inbox.mentions(&["% full", "PVC data in default"])
            });
        }

        release(&machine, &format!("v{step}"), 1 << 20);
        grow_database(&machine, percent);
        if step % 3 == 1 {
            machine.ok(&["backup", "backups/", "--volumes", "all", "--no-password"]);
        }
    }

    let (answers, failures) = visitors.end();
    assert!(!answers.is_empty() && failures.is_empty(), "{failures:?}");
    assert_no_order_failed(&machine);
    assert_eq!(database_containers(&machine), containers);
    assert_nothing_was_evicted(&machine);
    assert_eq!(machine.bytes_until_percent(94.0), 0);
}

#[test]
#[ignore = "needs root, cluster, losetup, mkfs.ext4, pgrep, systemd"]
fn a_filling_disk_refuses_pushes_then_loses_deleted_volumes_and_stops_no_pod() {
    let machine = UserMachine::install(SIZE);
    for version in ["v1", "v2"] {
        release(&machine, version, 1 << 20);
    }
    let fill_to = |percent: f64| {
        let bytes = machine.bytes_until_percent(percent);
        machine.as_root(&format!("fallocate --length {bytes} /var/log/other-{percent}"));
    };
    leave_old_copy(&machine, 30);
    let visitors = HttpLoad::on(vec![shop_address(&machine)], "/", 1);

    fill_to(85.0);
    release(&machine, "v3", 1 << 20);

    fill_to(95.0);
    build_web(&machine, "v4", 30 << 20);
    let refusal = machine.try_run(&["image", "push", "web:latest", "--from", "store"]);
    assert!(!refusal.status.success() && text(&refusal).contains("not enough disk space"), "{}", text(&refusal));
    assert!(old_copy(&machine).is_some(), "a deleted volume stays until the disk is about to run out");

    fill_to(97.0);
    machine.until("the old copy has made room", || old_copy(&machine).is_none());

    fill_to(99.0);
    machine.until("the node reports the shortage", || {
        let conditions = machine.get(&["node", &machine.name])["status"]["conditions"].clone();
        conditions.as_array().into_iter().flatten().any(|it| it["type"] == "DiskPressure" && it["status"] == "True")
    });
    machine.ok(&["rollback", "shop"]);
    until_shop_serves(&machine, "v2");

    let (_, failures) = visitors.end();
    assert!(failures.is_empty(), "{failures:?}");
    assert_nothing_was_evicted(&machine);
}

#[test]
#[ignore = "needs root, cluster, losetup, mkfs.ext4, pgrep, systemd"]
fn an_image_that_has_just_become_unused_is_deleted_before_an_old_copy() {
    let machine = UserMachine::install(MachineSize { disk_mib: 512, ..SIZE });
    release(&machine, "v1", 40 << 20);
    machine.ok(&["delete", "deployment/web"]);
    leave_old_copy(&machine, 40);
    machine.until("the pods are gone", || machine.get(&["pods"])["items"] == json!([]));

    machine.as_root(&format!("fallocate --length {} /var/log/other", machine.bytes_until_percent(97.0)));
    machine.until("the node has made room", || machine.bytes_until_percent(94.0) > 0);

    assert!(old_copy(&machine).is_some());
}

#[test]
#[ignore = "needs root, cluster, losetup, mkfs.ext4, pgrep, systemd"]
fn a_disk_that_is_full_to_the_last_byte_is_fixed_through_the_api() {
    let machine = UserMachine::install(SIZE);
    for version in ["v1", "v2"] {
        release(&machine, version, 1 << 20);
    }
    machine.ok(&["create", "configmap", "made-before", "--from-literal", "key=value"]);

    // It runs as root, so it also takes the blocks that ext4 reserves, and it takes every block that is freed.
    let script = "while :; do dd if=/dev/zero bs=4k >>/data/dump 2>/dev/null; touch /dev/shm/full; sleep 0.1; done";
    let service =
        json!({"image": BUSYBOX, "command": ["-c", script], "volumes": ["dump:/data"], "stop_grace_period": "0s"});
    let project = json!({"services": {"hog": service}, "volumes": {"dump": {}}});
    machine.apply("hog/compose.yaml", &project.to_string(), &["--no-wait"]);
    machine.until("exec shows that the disk is full", || {
        machine.try_run(&["exec", "deployment/hog", "--", "test", "-e", "/dev/shm/full"]).status.success()
    });

    machine.ok(&["rollback", "shop"]);
    until_shop_serves(&machine, "v1");
    assert!(machine.ok(&["volume", "list"]).contains("hog-dump"));

    machine.ok(&["delete", "deployment/hog", "pvc/hog-dump"]);
    machine.until("the disk has room again", || machine.bytes_until_percent(50.0) > 0);
    machine.until("writes work", || machine.try_run(&["create", "configmap", "made-after"]).status.success());
    assert!(machine.ok(&["history"]).contains("made-before"));
}

#[test]
#[ignore = "needs root, cluster, losetup, mkfs.ext4, pgrep, systemd"]
fn a_volume_that_has_filled_its_disk_is_restored_by_discarding_its_files() {
    let machine = UserMachine::install(MachineSize { disk_mib: 256, ..SIZE });
    let service = json!({"image": BUSYBOX, "command": ["-c", "exec sleep 9999"], "volumes": ["rows:/data"], "stop_grace_period": "0s"});
    let project = json!({"services": {"db": service}, "volumes": {"rows": {}}});
    machine.apply("shop/compose.yaml", &project.to_string(), &["--wait"]);
    let in_db = |script: &str| machine.try_run(&["exec", "deployment/db", "--", "sh", "-c", script]);
    assert!(in_db("echo monday > /data/rows").status.success());
    machine.ok(&["backup", "backups/", "--volumes", "all", "--no-password"]);

    in_db("echo friday > /data/rows; cat /dev/zero > /data/junk");
    machine.ok(&["scale", "deployment/db", "--replicas", "0"]);
    machine.until("the pod is gone", || machine.get(&["pods"])["items"] == json!([]));
    // ext4 gives blocks back when it writes its journal, so this takes several rounds.
    let fill = "cat /dev/zero >> /var/log/rest; while mktemp -d -p /var/log; do :; done; sync -f /var/log";
    machine.as_root(&format!("for round in 1 2 3 4 5; do {fill}; done"));

    machine.ok(&["restore", "backups/", "--volumes", "all", "--overwrite", "--discard-old-files"]);
    machine.ok(&["scale", "deployment/db", "--replicas", "1"]);
    machine.until("the pod has the rows of the backup", || in_db("cat /data/*").stdout == b"monday\n");
}

#[test]
#[ignore = "needs root, cluster, losetup, mkfs.ext4, pgrep, systemd, postgresql"]
fn a_leaking_neighbour_is_replaced_and_the_database_keeps_running() {
    let machine = UserMachine::install(SIZE);
    let inbox = open_inbox(&machine);
    let project = json!({"services": {"leaker": {"image": BUSYBOX, "command": ["-c", LEAKER]}}});
    machine.apply("neighbour/compose.yaml", &project.to_string(), &["--wait"]);

    // The database is the largest user of memory until the very end.
    start_database(&machine, "420MB");
    sql(&machine, "create unlogged table cached (line text)");
    sql(&machine, "insert into cached select repeat('x', 1000) from generate_series(1, 360000); checkpoint");
    let containers = database_containers(&machine);
    let services = || machine.as_root("systemctl show --property MainPID copepod-server copepod-agent");
    let processes = services();

    let has_leaked = || {
        machine.try_run(&["exec", "deployment/leaker", "--", "sh", "-c", "test -e /tmp/leak && echo yes || echo no"])
    };
    machine.ok(&["exec", "deployment/leaker", "--", "touch", "/tmp/leak"]);
    machine.until("the neighbour runs again", || has_leaked().stdout == b"no\n");

    assert_eq!(database_containers(&machine), containers);
    assert_no_order_failed(&machine);
    assert_eq!(services(), processes);
    machine.until("an alert identifies the neighbour", || inbox.mentions(&["leaker", "memory"]));
}
