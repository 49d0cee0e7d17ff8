//! The copies of volumes that 0.3.0 left on two nodes keep their roles and their files.

use std::{fs, path::PathBuf};

use super::{RELEASED, assert_has_the_released_files, columns};
use crate::cluster::harness::{LabCluster, PATIENCE, text, within};

/// The volume of `db-0`. It was moved from `n1` to `n2`.
pub const MOVED: &str = "pvc-dc457fd3-1472-4c9a-b831-ecdb7f261bc7";

/// The volume of the Compose project. It is on `n2`, and has a standby on `n1`.
pub const WITH_STANDBY: &str = "pvc-69b5fa61-4533-4a9e-87f8-94805e705fb7";

/// The volume of `db-1`, whose PVC was deleted.
const DELETED: &str = "pvc-09ee2257-0cb8-4db9-a441-9c88175a4f5c";

/// The columns of `copepod volume list` that depend neither on the time nor on the file system.
const STABLE_COLUMNS: [&str; 5] = ["PVC", "NODE", "STATE", "GENERATION", "PV"];

/// `copepod volume list` shows the copies that the release showed, and those that are set aside still have their files.
pub fn assert_all_are_kept(cluster: &LabCluster) {
    let released = fs::read_to_string(format!("{RELEASED}/e29effba/volumes.txt")).expect("read");
    let expected = columns(&released, &STABLE_COLUMNS);

    let mut listed = String::new();
    let is_complete = within(PATIENCE, || {
        let output = cluster.try_run(&["volume", "list"]);
        listed = text(&output);
        output.status.success() && columns(&String::from_utf8_lossy(&output.stdout), &STABLE_COLUMNS) == expected
    });
    assert!(is_complete, "the release listed\n{released}\nand this version lists\n{listed}");

    for volume in [MOVED, DELETED] {
        assert_has_the_released_files(&storage(cluster, "n1").join(".old").join(volume));
    }
}

/// The source's record of what it sent to the standby is read, and the project's volume gets a working standby again.
///
/// The record identifies files by their inodes, and extracting the archive changes all of those. So the volume looks as
/// if its files were replaced, and the standby is protected until an administrator deletes it.
pub fn assert_the_standby_is_protected_and_can_be_renewed(cluster: &LabCluster) {
    cluster.until("the source is doubted", || {
        cluster.ok(&["get", "events", "-n", "shop"]).contains("the standby on n1 stays as it is")
    });
    let standby = storage(cluster, "n1").join(".standby").join(WITH_STANDBY);
    assert_eq!(fs::read_to_string(standby.join("index.html")).expect("a file"), "up\n");

    let copies = columns(&cluster.ok(&["volume", "list"]), &["ID", "STATE"]);
    let id = &copies.iter().find(|copy| copy[1] == "Standby").expect("a standby")[0];
    cluster.until("the standby is deleted", || cluster.try_run(&["volume", "delete", id, "--yes"]).status.success());

    fs::write(storage(cluster, "n2").join(WITH_STANDBY).join("later"), "copied").expect("written");
    cluster.until("the standby has the new file", || fs::read(standby.join("later")).is_ok_and(|it| it == b"copied"));
}

fn storage(cluster: &LabCluster, node: &str) -> PathBuf {
    cluster.directory().join(node).join("storage")
}
