//! An agent that is too old. The binary under test stands in for it, with the stamp of an old release.

use std::{path::Path, time::Duration};

use copepod_binaries::running_build;

use super::{SERVERS, has, leader, restart, stamped_as};
use crate::cluster::harness::{LabCluster, hello_manifest, program, text, within};

/// Longer than a new leader waits for an agent that it does not hear.
const WATCH: Duration = Duration::from_secs(40);

#[test]
#[ignore = "long: watches a node for longer than it may be silent; needs root, cluster"]
fn a_refused_agent_keeps_its_pods_until_it_is_replaced_or_falls_silent() {
    let cluster = LabCluster::up(3, 2);
    cluster.apply(&hello_manifest(2, "hello"));
    cluster.until_ready("hello", 2);
    let containers = cluster.running_programs("n2");
    assert_eq!(cluster.spread("hello")["n2"], 1);

    let old = stamped_as(&cluster, "0.4.0", "1-4");
    let install = format!("install Copepod {} on node n2", running_build().version);
    let shows = |arguments: &[&str], part: &str| text(&cluster.try_run(arguments)).contains(part);
    restart(&cluster, "n2", Path::new(&old));
    cluster.until("the alert fires", || shows(&["alerts"], "NodeAgentRefused"));
    assert!(shows(&["status"], &install) && shows(&["why", "node/n2"], &install));
    has(&cluster.ok(&["upgrade", &program().display().to_string(), "--dry-run"]), "node n2 is refused for its version");

    let first = leader(&cluster);
    let next = SERVERS.into_iter().find(|server| *server != first).unwrap();
    cluster.ok(&["server", "transfer", next]);
    assert!(!within(WATCH, || shows(&["get", "nodes"], "NotReady")), "the node has failed");
    assert!(shows(&["status"], &install));

    cluster.apply(&hello_manifest(4, "hello"));
    cluster.until_ready("hello", 4);
    assert_eq!(cluster.spread("hello")["n2"], 1);
    let slices = cluster.items(&["endpointslices", "-l", "kubernetes.io/service-name=hello"]);
    let mut endpoints = slices.iter().filter_map(|slice| slice["endpoints"].as_array()).flatten();
    assert!(endpoints.any(|endpoint| endpoint["nodeName"] == "n2" && endpoint["conditions"]["ready"] == true));

    restart(&cluster, "n2", &program());
    cluster.until("the refusal ends", || !shows(&["get", "nodes"], "AssignmentsNotApplied"));
    cluster.until("the alert ends", || !shows(&["status"], &install));
    assert_eq!(cluster.running_programs("n2"), containers);

    restart(&cluster, "n2", Path::new(&old));
    cluster.until("it is refused again", || shows(&["why", "node/n2"], &install));
    cluster.ok(&["lab", "stop", "n2"]);
    assert!(within(2 * WATCH, || shows(&["get", "nodes"], "NotReady")), "the silent node has not failed");
}
