//! The Compose project that a released version started continues with releases, on its server and its nodes.

use std::{fs, path::Path, process::Command};

use copepod_binaries::running_build;

use super::{RELEASED, extract, program_with_own_backups};
use crate::cluster::{
    harness::{LAB, LabCluster, string, text},
    operations::{crash, endpoint},
};

#[track_caller]
pub(super) fn succeeds(command: &mut Command) {
    let output = command.output().expect("it runs");
    assert!(output.status.success(), "{command:?}: {}", text(&output));
}

/// Replaces the lab's server by the released one, whose nodes already run. All have other addresses than they had.
pub fn bring_back_its_server(cluster: &LabCluster, commit: &str, nodes: &[&str]) {
    cluster.ok(&["lab", "stop", "s1"]);
    // Its former network is not part of this test.
    cluster.in_namespace("s1", &["ip", "route", "flush", "exact", "0.0.0.0/0"]);
    fs::rename(cluster.directory().join("s1"), cluster.directory().join("s1-replaced")).expect("moved");
    extract(&format!("{commit}/server.tar.zst"), &cluster.directory());
    succeeds(program_with_own_backups().args(["lab", "heal", "s1"]).env("COPEPOD_LAB", LAB));

    for node in nodes {
        crash(cluster, node);
        succeeds(cluster.command(&["lab", "heal", node]).env("COPEPOD_SERVER", endpoint(cluster, "s1")));
    }
    cluster.ok(&["up", "--servers", "1", "--nodes", &nodes.len().to_string()]);

    // The released state already has the nodes as Ready, with the version and the address that they had.
    let version = running_build().kubelet_version();
    for node in nodes {
        cluster.until(&format!("{node} has reported"), || {
            cluster.ok(&["get", "node", node]).contains(&version)
                && cluster.node_address(node) == cluster.node_address_of_file(node)
        });
    }
    cluster.until("the upgrade is finalized", || cluster.try_run(&["upgrade", "finalize"]).status.success());
}

/// The released user applies a change, and rolls back to what the released version ran. `volume` is the project's, on the node.
pub fn release_and_roll_back(cluster: &LabCluster, commit: &str, volume: &Path) {
    let kubeconfig = cluster.directory().join("s1/deployer.kubeconfig").display().to_string();
    let server = format!("https://{}", endpoint(cluster, "s1"));
    let as_deployer =
        |words: &[&str]| cluster.ok(&[words, &["--kubeconfig", &kubeconfig, "--server", &server]].concat());
    let address = || string(&cluster.get(&["service", "site", "-n", "shop"])["spec"]["clusterIP"]);
    let until_served = |address: &str, file: &str, content: &str| {
        let wget = format!("exec deployment/site -n shop -- busybox wget -qO- http://{address}:8000/{file}");
        let words: Vec<&str> = wget.split(' ').collect();
        cluster.until(&format!("{file} has {content:?}"), || cluster.try_run(&words).stdout == content.as_bytes());
    };
    // Each pod writes `index.html` anew, so only another file shows that the volume is the same.
    fs::write(volume.join("upload"), "kept").expect("written");

    let claims = cluster.items(&["pvc", "-n", "shop"]).len();
    let project = fs::read_to_string(format!("{RELEASED}/{commit}/compose.yaml")).expect("read");
    let next = cluster.directory().join("compose.yaml").display().to_string();
    fs::write(&next, project.replace("echo up", "echo next")).expect("written");
    as_deployer(&["apply", "-f", &next, "--wait", "--accept", "closes-port:shop/published:8081/tcp"]);
    let stable = address();
    until_served(&stable, "index.html", "next\n");
    until_served(&stable, "upload", "kept");

    as_deployer(&["rollback", "shop"]);
    assert_eq!(address(), stable);
    until_served(&stable, "index.html", "up\n");
    until_served(&stable, "upload", "kept");
    assert_eq!(cluster.items(&["pvc", "-n", "shop"]).len(), claims);
}

/// Rolls back to the first release that the released version stored, in which the variable `GREETING` was not set yet.
pub fn roll_back_to_the_first_release(cluster: &LabCluster) {
    let greeting =
        || text(&cluster.try_run(&["exec", "-n", "shop", "deployment/site", "--", "sh", "-c", "echo $GREETING"]));
    let before = greeting();
    assert_eq!(before.trim(), "hello");

    cluster.ok(&["rollback", "shop", "-n", "shop", "--to", "1", "--accept", "loses-variable:shop/shop/GREETING"]);
    cluster.until("the site has the default greeting", || greeting().trim() == "none");
}

/// The service that the release stopped has stayed stopped, and starts with the number of replicas that it had.
pub fn start_the_stopped_service(cluster: &LabCluster) {
    let paused = || cluster.get(&["deployment", "paused", "-n", "shop"]);
    assert_eq!(paused()["spec"]["replicas"], 0);

    cluster.ok(&["start", "deployment/paused", "-n", "shop"]);
    assert_eq!(paused()["spec"]["replicas"], 1);
}

/// Rolls back the release of manifests that the released version stored. The pods get the ConfigMap's first value again.
pub fn roll_back_the_manifests(cluster: &LabCluster) {
    let greeting = || text(&cluster.try_run(&["exec", "deployment/web", "--", "busybox", "cat", "/www/greeting"]));
    cluster.until("the page has the second greeting", || greeting() == "two");

    cluster.ok(&["rollback", "app", "--yes"]);
    cluster.until("the page has the first greeting", || greeting() == "one");
}

/// Puts the bind mounts of the released project beside the Compose file of `release`. The release must leave their service alone.
pub fn with_its_bind_mounts(cluster: &LabCluster, commit: &str, release: impl FnOnce()) {
    for name in ["notes", "settings.conf"] {
        succeeds(Command::new("cp").arg("-r").arg(format!("{RELEASED}/{commit}/{name}")).arg(cluster.directory()));
    }

    let files = || {
        let command =
            "exec deployment/notes -n shop -- busybox cat /etc/settings.conf /notes/by-client /notes/by-container";
        text(&cluster.try_run(&command.split(' ').collect::<Vec<_>>()))
    };
    // The container appends a line at each start: once under the release, and once under this version.
    let expected = "colour=blue\nuploaded\nwritten\nwritten\n";
    cluster.until("the service has its files", || files() == expected);

    release();
    assert_eq!(files(), expected);
}
