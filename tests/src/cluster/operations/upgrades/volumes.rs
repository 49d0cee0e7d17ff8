//! Volumes in a cluster of the previous release: this client restores them, and they survive a rollback.

use super::{last_released, settled_status};
use crate::cluster::{
    harness::{LabCluster, program},
    storage::copies::RowLab,
};

/// Starts a cluster of the previous release, with the database `db` and its row `first`.
fn released_lab(n_nodes: u32) -> RowLab {
    let lab = RowLab { cluster: LabCluster::up_as(&last_released(), 1, n_nodes, &[]) };
    lab.start("db");
    lab.write("db", "first");
    lab
}

#[test]
#[ignore = "long: builds the last release; needs root, cluster, git"]
fn this_client_restores_volumes_under_a_leader_of_the_last_release() {
    let lab = released_lab(2);
    let repository = lab.back_up("backups");
    let cluster = &lab.cluster;
    let [node, other] = lab.nodes();
    lab.write("db", "unsaved");

    let named = ["restore", &repository, "--volumes", "metadata.name=data-db-0"];
    let copying = [&named[..], &["--to-claim", "data-copy-0", "--node", other]].concat();
    cluster.ok(&[&copying[..], &["--check"]].concat());
    assert_eq!(cluster.items(&["pvc"]).len(), 1);
    cluster.ok(&copying);
    lab.start("copy");
    assert_eq!(lab.rows("copy"), ["first"]);

    cluster.ok(&["lab", "stop", node]);
    let lost = ["restore", &repository, "--lost-node", node, "--yes"];
    cluster.until("the node is lost", || cluster.fails(&lost[..4]).contains("--accept loses-writes:default/data-db-0"));
    cluster.ok(&lost);
    assert_eq!(lab.nodes(), [other, node]);
    assert_eq!(lab.rows("db"), ["first"]);
}

#[test]
#[ignore = "long: builds the last release; needs root, cluster, git"]
fn the_last_release_takes_over_a_pod_and_a_volume_that_were_created_before_the_rollback() {
    let lab = released_lab(1);
    let cluster = &lab.cluster;
    settled_status(cluster);

    cluster.ok(&["upgrade", &program().display().to_string()]);
    lab.start("new");
    lab.write("new", "first");
    lab.write("db", "second");

    settled_status(cluster);
    cluster.ok(&["upgrade", "rollback"]);
    lab.write("new", "second");
    for name in ["db", "new"] {
        assert_eq!(lab.rows(name), ["first", "second"], "{name}");
        assert_eq!(cluster.pods(name)[0]["status"]["containerStatuses"][0]["restartCount"], 0, "{name}");
    }
}
