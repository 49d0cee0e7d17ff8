//! Servers whose files or memory are damaged, lost or outdated.

use std::{
    fs,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use crate::cluster::{
    harness::{LabCluster, hello_manifest, run, text},
    operations::{directory, endpoint, until_listed},
};

const ALL_VOTE: &str = "3 of 3 voting servers are reachable; 1 can fail";

pub fn write(cluster: &LabCluster, name: &str) {
    let manifest = format!("{{apiVersion: v1, kind: ConfigMap, metadata: {{name: {name}}}, data: {{a: b}}}}");
    cluster.until("a write succeeds", || cluster.try_apply(&manifest).status.success());
}

/// Copies the data directory of a stopped server.
pub fn copy_of(cluster: &LabCluster, server: &str) -> String {
    let copy = directory(cluster, &format!("{server}-copy"));
    run("cp", &["-a", &directory(cluster, server), &copy]);
    copy
}

pub fn put_back(cluster: &LabCluster, server: &str, copy: &str) {
    fs::remove_dir_all(directory(cluster, server)).expect("removed");
    run("cp", &["-a", copy, &directory(cluster, server)]);
}

fn newest(raft: &Path, extension: &str) -> PathBuf {
    let files = fs::read_dir(raft).expect("the log's directory").flatten().map(|entry| entry.path());
    files.filter(|path| path.extension().is_some_and(|it| it == extension)).max().expect("such a file")
}

/// Flips a bit at this share of a file.
fn flip(file: &Path, percent: usize) {
    let mut content = fs::read(file).expect("the file");
    let place = (content.len() - 1) * percent / 100;
    content[place] ^= 1;
    fs::write(file, content).expect("written");
}

fn raft_id(cluster: &LabCluster, server: &str) -> Option<String> {
    let list = text(&cluster.try_run(&["server", "list"]));
    list.lines().find(|line| line.starts_with(server))?.split_whitespace().nth(1).map(str::to_owned)
}

/// Starts a server that has to fail, and returns why.
fn refusal(cluster: &LabCluster) -> String {
    cluster.fails(&["server", "--listen", "127.0.0.1:0", "--data-dir", &directory(cluster, "s1")])
}

#[test]
#[ignore = "needs root, cluster"]
fn a_server_with_a_damaged_lost_or_outdated_log_rejoins_by_itself() {
    let cluster = LabCluster::up(3, 1);
    cluster.apply(&hello_manifest(1, "hello"));
    cluster.until_ready("hello", 1);
    let running = cluster.running_programs("n1");
    let raft = |server: &str| cluster.directory().join(server).join("raft");
    let rejoins = |server: &str, id: &str, damage: &dyn Fn()| {
        write(&cluster, &format!("before-{id}"));
        cluster.ok(&["lab", "stop", server]);
        damage();
        cluster.ok(&["lab", "heal", server]);
        cluster.until("it has a new id", || raft_id(&cluster, server).as_deref() == Some(id));
        until_listed(&cluster, ALL_VOTE);
    };

    rejoins("s2", "4", &|| flip(&newest(&raft("s2"), "log"), 50));
    assert!(newest(&raft("s2").with_extension("set-aside"), "log").exists());
    rejoins("s3", "5", &|| flip(&newest(&raft("s3"), "snapshot"), 50));

    cluster.ok(&["lab", "stop", "s2"]);
    let older = copy_of(&cluster, "s2");
    cluster.ok(&["lab", "heal", "s2"]);
    until_listed(&cluster, ALL_VOTE);
    // It has to have acknowledged something that the copy lacks.
    cluster.until("s2 leads", || cluster.try_run(&["server", "transfer", "s2"]).status.success());
    cluster.until("s3 leads", || cluster.try_run(&["server", "transfer", "s3"]).status.success());
    rejoins("s2", "6", &|| put_back(&cluster, "s2", &older));
    rejoins("s2", "7", &|| put_back(&cluster, "s2", &older));

    // The founder starts first after a power cut, and waits for the others.
    rejoins("s1", "8", &|| {
        cluster.ok(&["lab", "stop", "s2", "s3"]);
        fs::remove_dir_all(raft("s1")).expect("removed");
        cluster.ok(&["lab", "heal", "s1"]);
        cluster.until("s1 says what it waits for", || cluster.log("s1").contains("rejoins as soon as"));
        cluster.ok(&["lab", "heal", "s2", "s3"]);
    });

    for id in 4..=8 {
        assert!(!cluster.get(&["configmap", &format!("before-{id}")]).is_null(), "before-{id}");
    }
    assert_eq!(cluster.running_programs("n1"), running);

    // A server that was removed stays out.
    cluster.ok(&["lab", "stop", "s3"]);
    cluster.until("s3 is removed", || cluster.try_run(&["server", "remove", "s3"]).status.success());
    fs::remove_dir_all(raft("s3")).expect("removed");
    cluster.ok(&["lab", "heal", "s3"]);
    cluster.until("s3 is told", || cluster.last_words("s3").contains("was removed from the cluster"));
}

#[test]
#[ignore = "needs root, cluster"]
fn the_only_server_names_each_damaged_file_and_a_cure_that_keeps_its_data() {
    let cluster = LabCluster::up(1, 0);
    write(&cluster, "kept");
    write(&cluster, "last");
    cluster.ok(&["lab", "stop", "s1"]);
    let (own, whole) = (cluster.directory().join("s1"), copy_of(&cluster, "s1"));
    let raft = own.join("raft");
    let remove = |path: &Path| fs::remove_file(path).expect("removed");
    let cases: [(&dyn Fn(), &str, &str); 9] = [
        (&|| flip(&newest(&raft, "log"), 50), ".log, offset", "copepod server recover --accept-data-loss"),
        (&|| flip(&newest(&raft, "snapshot"), 50), ".snapshot cannot be read", "copepod restore"),
        (&|| remove(&newest(&raft, "snapshot")), "has no snapshot", "copepod restore"),
        (&|| fs::remove_dir_all(&raft).expect("removed"), "raft is missing", "copepod restore"),
        (&|| remove(&own.join("server.json")), "server.json is missing", "copepod server recover"),
        (&|| flip(&own.join("keys/authority.key"), 40), "authority.key is damaged", "copepod restore"),
        (&|| flip(&own.join("keys/authority.crt"), 90), "authority.crt is damaged", "copepod restore"),
        (&|| flip(&own.join("keys/data-keys.json"), 60), "data-keys.json is damaged", "copepod restore"),
        (&|| remove(&own.join("keys/data-keys.json")), "keys/data-keys.json", "copepod restore"),
    ];
    for (damage, named, cure) in cases {
        damage();
        let said = refusal(&cluster);
        assert!(said.contains(named) && said.contains(cure) && !said.contains("delete"), "{named}: {said}");
        put_back(&cluster, "s1", &whole);
    }

    flip(&newest(&raft, "log"), 100);
    let (own, address) = (directory(&cluster, "s1"), endpoint(&cluster, "s1"));
    let recover = ["server", "recover", "--data-dir", &own, "--advertise", &address];
    let said = cluster.fails(&recover);
    assert!(said.contains("keeps the state of") && said.contains("--accept-data-loss"), "{said}");
    cluster.ok(&[&recover[..], &["--accept-data-loss"]].concat());
    cluster.ok(&["lab", "heal", "s1"]);
    cluster.until("it is back with its data", || !cluster.get(&["configmap", "kept"]).is_null());
}

#[test]
#[ignore = "needs root, cluster"]
fn a_server_whose_state_differs_is_named_by_an_alert() {
    const MARKER: &str = "a-text-that-only-this-object-has";
    let cluster = LabCluster::up(3, 1);
    cluster.until("s1 leads", || cluster.try_run(&["server", "transfer", "s1"]).status.success());
    let alerts = || text(&cluster.try_run(&["alerts"]));
    let mut round = 0;
    // An object that has not been compressed yet has the text in memory.
    cluster.until("the memory of s3 is changed", || {
        round += 1;
        cluster.apply(&format!(
            "{{apiVersion: v1, kind: ConfigMap, metadata: {{name: m{round}}}, data: {{a: {MARKER}}}}}"
        ));
        cluster.until("s3 leads", || cluster.try_run(&["server", "transfer", "s3"]).status.success());
        overwrite_in_memory(cluster.process("s3"), MARKER.as_bytes()) > 0
    });
    cluster.until("the alert fires", || {
        write(
            &cluster,
            &format!("m{}", {
                round += 1;
                round
            }),
        );
        alerts().contains("ServerStateDiffers")
    });
    let fired: Vec<String> =
        alerts().lines().filter(|line| line.contains("ServerStateDiffers")).map(str::to_owned).collect();
    assert!(fired.len() == 1 && fired[0].contains("server/s3"), "{}", alerts());
    assert!(alerts().contains("configmaps differ"), "{}", alerts());

    cluster.ok(&["lab", "stop", "s3"]);
    fs::rename(cluster.directory().join("s3/raft"), cluster.directory().join("s3-raft")).expect("moved");
    cluster.ok(&["lab", "heal", "s3"]);
    cluster.until("s3 has rejoined", || raft_id(&cluster, "s3").as_deref() == Some("4"));
    cluster.until("the alert ends", || {
        let listed = cluster.try_run(&["alerts"]);
        listed.status.success() && !text(&listed).contains("ServerStateDiffers")
    });
}

/// Changes the first letter of each occurrence of a text in the heap of a process. Returns how many there were.
fn overwrite_in_memory(pid: i32, text: &[u8]) -> usize {
    let memory =
        fs::OpenOptions::new().read(true).write(true).open(format!("/proc/{pid}/mem")).expect("tests run as root");
    let pages = fs::File::open(format!("/proc/{pid}/pagemap")).expect("it runs");
    let maps = fs::read_to_string(format!("/proc/{pid}/maps")).expect("it runs");
    let mut n_changed = 0;
    for line in maps.lines().filter(|line| line.contains(" rw-p 00000000 00:00 0")) {
        let address = |text: &str| u64::from_str_radix(text, 16).expect("an address");
        let (from, to) = line.split([' ']).next().and_then(|range| range.split_once('-')).expect("a range");
        let first_page = address(from) / PAGE;
        let mut entries = vec![0; ((address(to) / PAGE - first_page) * 8) as usize];
        pages.read_exact_at(&mut entries, first_page * 8).expect("the page map");
        // The allocator reserves far more than it uses. The highest bit of an entry says that its page is present.
        let present = (first_page..).zip(entries.chunks(8)).filter(|(_, entry)| entry[7] & 0x80 != 0);
        for start in present.map(|(page, _)| page * PAGE) {
            let mut content = vec![0; PAGE as usize + text.len() - 1];
            let n_read = memory.read_at(&mut content, start).unwrap_or(0);
            for (offset, _) in content[..n_read].windows(text.len()).enumerate().filter(|(_, part)| *part == text) {
                memory.write_all_at(b"b", start + offset as u64).expect("written");
                n_changed += 1;
            }
        }
    }
    n_changed
}

const PAGE: u64 = 4096;
