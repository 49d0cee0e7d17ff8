//! Replicas that the failure of a node has brought together are separated again, under traffic.

use std::fs;

use crate::cluster::harness::{HttpLoad, LabCluster, fetch, hello_manifest};

#[test]
#[ignore = "needs root, cluster"]
fn replicas_are_separated_after_a_node_returns_without_a_failed_request() {
    let settings = tempfile::NamedTempFile::new().expect("a file");
    fs::write(settings.path(), "server: {rebalanceAfter: 10s}\n").expect("written");
    let cluster = LabCluster::up_with(1, 2, &["--config", &settings.path().display().to_string()]);
    cluster.apply(&hello_manifest(2, "hello"));
    cluster.until("the replicas are apart", || cluster.spread("hello").len() == 2);

    cluster.ok(&["lab", "stop", "n2"]);
    cluster.until("both replicas run on n1", || {
        cluster.spread("hello").get("n1") == Some(&2) && cluster.pods("hello").len() == 2
    });

    let address = format!("{}:30080", cluster.node_address("n1"));
    cluster.until("the site answers", || fetch(&address, "/").is_ok());
    let load = HttpLoad::on(vec![address], "/", 3);

    cluster.ok(&["lab", "heal", "n2"]);
    cluster.until("the replicas are apart again, and the old pod has exited", || {
        cluster.spread("hello").len() == 2 && cluster.items(&["pods"]).len() == 2
    });

    let (_, failures) = load.end();
    assert!(failures.is_empty(), "{failures:?}");

    for command in
        [&["history"][..], &["history", "deployment/hello"], &["history", "deployment/hello", "--since", "10m"]]
    {
        let history = cluster.ok(command);
        assert_eq!(history.matches("is being moved because 2 of 2 replicas share node n1").count(), 1, "{history}");
    }
}
