//! An operator looks at what a running server and agent are doing.

use crate::cluster::harness::{LabCluster, hello_manifest};

#[test]
#[ignore = "needs root, cluster"]
fn a_raised_log_level_shows_requests_reconciles_and_pod_starts() {
    let cluster = LabCluster::up(1, 1);
    let processes = ["s1", "n1"].map(|member| cluster.process(member));
    let has_line = |member: &str, parts: &[&str]| {
        cluster.log(member).lines().any(|line| parts.iter().all(|part| line.contains(part)))
    };
    cluster.fails(&["get", "configmap", "before"]);
    cluster.ok(&["log-level", "server/s1", "debug"]);
    cluster.ok(&["log-level", "node/n1", "debug", "--module", "copepod_pod_workers"]);

    cluster.apply(&hello_manifest(1, "hello"));
    cluster.until_ready("hello", 1);
    cluster.fails(&["get", "configmap", "during"]);
    cluster.until("the logs show the work", || {
        has_line("s1", &["request{", "configmaps/during", "admin", "status=404"])
            && has_line("s1", &["reconcile{", "deployment", "default/hello", "planned"])
            && has_line("n1", &["pod{name=default/hello-", "action{", "Start", "ended"])
    });

    cluster.ok(&["log-level", "server/s1", "default"]);
    cluster.fails(&["get", "configmap", "after"]);
    cluster.ok(&["log-level", "server/s1", "debug", "--for", "1s"]);
    cluster.until("the raise ends", || cluster.log("s1").matches("back to its default").count() == 2);
    assert!(!has_line("s1", &["configmaps/before"]) && !has_line("s1", &["configmaps/after"]));
    assert_eq!(["s1", "n1"].map(|member| cluster.process(member)), processes);

    assert!(cluster.fails(&["log-level", "server/s9", "debug"]).contains("server list"));
    assert!(cluster.fails(&["log-level", "node/n1", "debug", "--module", "hyper"]).contains("begins with copepod"));
}
