//! Standbys follow their volume through drains, moves and promotions, and the former node serves nothing.

use std::{fs, time::Duration};

use copepod_api::Timestamp;
use serde_json::Value;

use super::copies::RowLab;
use crate::cluster::harness::{LabCluster, string, text, within};

const CLAIM: &str = "data-db-0";

impl RowLab {
    fn with_standby(n_nodes: u32, interval: &str) -> RowLab {
        let lab = RowLab { cluster: LabCluster::up(1, n_nodes) };
        lab.start("db");
        lab.write("db", "first");
        lab.cluster.kubectl(&format!("annotate pvc {CLAIM} copepod.io/standby={interval}"));
        lab
    }

    /// The node of the standby, and its condition.
    fn standby(&self) -> (String, Value) {
        let claim = self.cluster.get(&["pvc", CLAIM]);
        let mut conditions = claim["status"]["conditions"].as_array().into_iter().flatten();
        let node = claim["metadata"]["annotations"]["local.copepod.io/standby-node"].as_str().unwrap_or_default();
        (node.to_owned(), conditions.find(|it| it["type"] == "Standby").cloned().unwrap_or_default())
    }

    /// Waits until a node other than `not_on` has all writes so far, and returns it.
    fn until_covered(&self, not_on: &str) -> String {
        let now = Timestamp::now();
        let is_covered = |(node, condition): (String, Value)| {
            node != not_on && condition["lastProbeTime"].as_str().and_then(|it| it.parse().ok()) > Some(now)
        };
        // Pauses on a busy machine lengthen the interval.
        assert!(within(Duration::from_secs(300), || is_covered(self.standby())), "{:?}", self.standby());
        self.standby().0
    }

    fn until_reason(&self, reason: &str) -> String {
        self.cluster.until(reason, || self.standby().1["reason"] == reason);
        string(&self.standby().1["message"])
    }

    fn node_of_pod(&self) -> String {
        string(&self.cluster.get(&["pod", "db-0"])["spec"]["nodeName"])
    }

    fn is_writer_running(&self, uid: &str) -> bool {
        let processes = fs::read_dir("/proc").expect("listed").flatten();
        processes.filter_map(|it| fs::read_to_string(it.path().join("cgroup")).ok()).any(|it| it.contains(uid))
    }
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn a_standby_leaves_a_drained_node_takes_a_move_and_ends_with_its_request() {
    let lab = RowLab::with_standby(3, "5s");
    let cluster = &lab.cluster;
    let refusal = text(&cluster.try_kubectl(&["annotate", "--overwrite", "pvc", CLAIM, "copepod.io/standby=soon"]));
    assert!(refusal.contains("\"soon\" is not a valid standby interval"), "{refusal}");
    let first = lab.until_covered("");
    assert!(cluster.ok(&["get", "pvc"]).contains(&format!("{first} (")));
    let metrics = cluster.kubectl("get --raw /metrics");
    assert!(metrics.contains(&format!("persistentvolumeclaim=\"{CLAIM}\",node=\"{first}\"}} 1")), "{metrics}");

    assert!(text(&cluster.try_run(&["drain", &first])).contains("has its standby on"));
    let second = lab.until_covered(&first);
    cluster.until("the first standby is set aside", || lab.copies("Standby").len() == 1);
    cluster.ok(&["uncordon", &first]);

    lab.write("db", "second");
    let standby = lab.copies("Standby").remove(0);
    cluster.ok(&["volume", "move", CLAIM]);
    assert_eq!(lab.rows("db"), ["first", "second"]);
    assert_eq!(lab.copies("InUse")[0]["id"], standby["id"]);
    lab.until_covered(&second);

    cluster.kubectl(&format!("annotate pvc {CLAIM} copepod.io/standby-"));
    cluster.until("nothing is left of the standby", || {
        lab.standby() == Default::default() && lab.copies("Standby").is_empty()
    });
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn a_former_node_serves_nothing_whether_it_was_cut_off_or_returns_without_a_server() {
    let lab = RowLab::with_standby(2, "1h");
    let cluster = &lab.cluster;
    let [one, other] = lab.nodes();
    lab.until_reason("UpToDate");
    lab.write("db", "lost");
    let uid = string(&cluster.get(&["pod", "db-0"])["metadata"]["uid"]);
    assert!(cluster.fails(&["volume", "promote", "--node", one, "--yes"]).contains("is running"));
    cluster.ok(&["lab", "partition", one]);
    let command = format!("`copepod volume promote --node {one}`");
    assert!(lab.until_reason("SourceUnreachable").contains(&command));
    assert!(text(&cluster.try_run(&["why", &format!("node/{one}")])).contains(&command));
    let asked = text(&cluster.try_run(&["volume", "promote", CLAIM]));
    assert!(
        asked.contains(&string(&lab.standby().1["lastProbeTime"])) && asked.contains("--accept loses-writes:"),
        "{asked}"
    );
    cluster.ok(&["volume", "promote", CLAIM, "--yes"]);
    assert_eq!(lab.rows("db"), ["first"]);
    assert!(lab.until_reason("NoNode").contains("no other node is ready"));
    assert!(lab.is_writer_running(&uid));
    cluster.ok(&["lab", "heal", one]);
    cluster.until("the former pod is killed", || !lab.is_writer_running(&uid));

    lab.until_reason("UpToDate");
    let uid = string(&cluster.get(&["pod", "db-0"])["metadata"]["uid"]);
    cluster.ok(&["lab", "stop", other]);
    cluster.ok(&["volume", "promote", "--node", other, "--yes"]);
    assert_eq!((lab.rows("db"), lab.node_of_pod()), (vec!["first".to_owned()], one.to_owned()));
    cluster.ok(&["lab", "stop", "s1"]);
    cluster.ok(&["lab", "heal", other]);
    cluster.until("its pod waits", || {
        cluster.log(other).contains("may be running on another node, and wait for a server")
    });
    assert!(!lab.is_writer_running(&uid));
    cluster.ok(&["lab", "heal", "s1"]);
    cluster.until("the server answers", || cluster.try_run(&["volume", "list"]).status.success());
    cluster.until("both former copies are kept", || lab.copies("Unused").len() == 2);
    let kept = cluster.directory().join(one).join("storage/.old").join(lab.volume("db")).join("rows");
    assert_eq!(fs::read_to_string(kept).expect("kept"), "first\nlost\n");
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn the_newer_of_standby_and_backup_is_taken() {
    let lab = RowLab::with_standby(3, "1h");
    let cluster = &lab.cluster;
    lab.until_reason("UpToDate");
    lab.write("db", "saved");
    std::thread::sleep(Duration::from_millis(1100));
    let repository = format!("{}/backups/", cluster.directory().display());
    cluster.ok(&["backup", "schedule", "nightly", &repository, "--volumes", "all", "--no-password"]);
    cluster.until("the schedule has a backup", || {
        cluster.get(&["backupschedule", "nightly"])["status"]["lastSuccessfulTime"].is_string()
    });
    let first = lab.node_of_pod();
    cluster.ok(&["lab", "stop", &first]);
    assert!(cluster.ok(&["volume", "promote", "--node", &first, "--yes"]).contains("would continue from backup"));
    assert_eq!(lab.rows("db"), ["first", "saved"]);

    lab.write("db", "unsaved");
    cluster.kubectl(&format!("annotate --overwrite pvc {CLAIM} copepod.io/standby=5s"));
    let second = lab.node_of_pod();
    lab.until_covered(&second);
    cluster.ok(&["lab", "stop", &second]);
    lab.until_reason("SourceUnreachable");
    assert!(
        cluster
            .ok(&["restore", &repository, "--lost-node", &second, "--yes"])
            .contains("would continue from its standby")
    );
    assert_eq!(lab.rows("db"), ["first", "saved", "unsaved"]);
    assert!(lab.until_reason("NoNode").contains("no other node is ready"));
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn a_state_from_before_a_promotion_finds_the_promoted_copy_and_gives_it_a_standby() {
    let lab = RowLab::with_standby(2, "5s");
    let cluster = &lab.cluster;
    let [one, other] = lab.nodes();
    lab.until_covered("");
    let repository = lab.back_up("backups");
    cluster.ok(&["volume", "promote", CLAIM, "--yes"]);
    lab.write("db", "promoted");
    lab.restore_state(&repository);
    cluster.until("the PV names the promoted copy", || lab.nodes() == [other, one]);
    assert_eq!(lab.until_covered(other), one);
    assert_eq!(lab.rows("db"), ["first", "promoted"]);
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn the_name_of_a_deleted_volume_never_stands_for_its_standby() {
    let lab = RowLab::with_standby(2, "1h");
    let (cluster, [own, _]) = (&lab.cluster, lab.nodes());
    cluster.until("the standby has data", || lab.standby().1["lastProbeTime"].is_string());
    let (volume, other) = (lab.volume("db"), lab.standby().0);
    assert_ne!(own, other);
    cluster.ok(&["lab", "stop", &other]);
    cluster.kubectl(&format!("delete pvc {CLAIM} --wait=false"));
    let adopt = ["volume", "adopt", &volume];
    cluster.ok(&adopt);
    lab.write("db", "second");
    cluster.ok(&["lab", "heal", &other]);
    cluster.until("the standby is left over", || !lab.copies("Unused").is_empty());

    assert!(cluster.fails(&adopt).contains("older copy"));
    assert_eq!(lab.rows("db"), ["first", "second"]);
    cluster.kubectl("delete statefulset db");
    cluster.kubectl(&format!("delete pvc {CLAIM}"));
    cluster.until("the files are set aside", || lab.copies("InUse").is_empty());
    assert!(cluster.fails(&adopt).contains("lacks the last writes"));
}
