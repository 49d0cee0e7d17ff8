//! Drains of real nodes under traffic, with a site that has one replica and a PostgreSQL that has local volumes.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Stdio,
};

use serde_json::{Value, json};

use super::consistent_backups::pod;
use crate::cluster::harness::{HttpLoad, LabCluster, fetch, hello_manifest, string, text};

const POSTGRES: &str = "[ -d /data/pg ] || initdb -D /data/pg -A trust -N --no-locale >/dev/null
    rm -f /logs/.s.PGSQL.*; exec postgres -D /data/pg -k /logs -c listen_addresses= -c shared_buffers=1MB";

/// Inserts rows, and appends the id of each acknowledged one to the ledger. It ignores SIGTERM.
const WRITER: &str = r#"while sleep 0.2; do id=$(cat /proc/sys/kernel/random/uuid)
    psql -qc "create table if not exists t(id text); insert into t values ('$id')" && echo $id >> /ledger/rows; done"#;

struct Shop {
    cluster: LabCluster,
    ledger: PathBuf,
}

#[test]
#[ignore = "needs root, cluster, postgresql"]
fn each_node_is_drained_in_turn_without_a_failed_request_or_a_lost_row() {
    let shop = Shop::start(1);
    let cluster = &shop.cluster;
    let load = shop.send_requests();

    let mut n_outages = 0;
    for node in ["n1", "n2", "n3"] {
        let has_site = shop.node_of("hello") == node;
        let has_database = shop.node_of("app") == node;
        let mut drain = vec!["drain", node];
        if has_database {
            assert!(cluster.fails(&drain).contains("add --accept downtime:default/app"));
            assert_ne!(cluster.get(&["node", node])["spec"]["unschedulable"], true);
            drain.extend(["--accept", "downtime:default/app"]);
        }
        let output = cluster.try_run(&drain);
        let said = text(&output);
        assert!(output.status.success() && said.contains(&format!("node/{node} drained")), "{said}");

        assert_eq!(said.contains("without downtime"), has_site, "{said}");
        assert_eq!(said.contains(&format!("is down until {node} is back")), has_database, "{said}");
        assert!(cluster.ready_pods("hello").len() == 1 && shop.node_of("hello") != node);
        n_outages += usize::from(has_database);

        cluster.ok(&["uncordon", node]);
        shop.check_rows();
    }

    let (_, failures) = load.end();
    assert!(failures.is_empty(), "{failures:?}");
    assert_eq!(n_outages, 1);
}

#[test]
#[ignore = "needs root, cluster, postgresql"]
fn a_drain_with_volumes_survives_its_client_and_its_leader() {
    let shop = Shop::start(3);
    let cluster = &shop.cluster;
    let node = shop.node_of("app");

    let mut drain = cluster.command(&["drain", &node, "--move-volumes"]);
    let mut client = drain.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("it starts");

    // The database takes its grace period to stop, so the move is still in progress when its leader is lost.
    cluster.until("the move stops the pod", || shop.drain_status(&node).contains("waiting for pod"));
    client.kill().and_then(|()| client.wait()).expect("it ends");
    cluster.ok(&["lab", "stop", &cluster.leader()]);

    cluster.until("the node is drained", || shop.drain_status(&node).contains(r#""phase":"Drained""#));
    assert!(shop.node_of("app") != node && shop.node_of("hello") != node);
    shop.check_rows();
}

#[test]
#[ignore = "needs root, cluster, postgresql"]
fn a_volume_that_follows_a_plain_drain_has_moved_only_when_its_pod_is_ready() {
    let shop = Shop::start(1);
    let node = shop.node_of("app");
    shop.cluster.ok(&["drain", &node, "--yes"]);
    assert!(shop.cluster.ok(&["why", &format!("node/{node}")]).contains("it is drained and cordoned"));

    shop.cluster.ok(&["drain", &node, "--move-volumes"]);
    assert_eq!(shop.cluster.ready_pods("app").len(), 1);
    shop.check_rows();
}

#[test]
#[ignore = "needs root, cluster, postgresql"]
fn a_simulated_reboot_of_all_nodes_needs_its_permission_and_survives_its_client_and_its_leader() {
    let shop = Shop::start(3);
    let cluster = &shop.cluster;

    cluster.kubectl("create clusterrole nodes --verb=* --resource=nodes,configmaps");
    cluster.kubectl("create clusterrolebinding nodes --clusterrole=nodes --user=ada");
    let refusal = text(&cluster.try_kubectl(&["create", "--raw", "/copepod/v1/reboot", "-f", "/dev/null", "--as=ada"]));
    assert!(refusal.contains("cannot create resource \"reboots\""), "{refusal}");

    let plan = text(&cluster.try_run(&["reboot", "--all", "--dry-run"]));
    assert!(plan.contains("deployment default/app is down until"), "{plan}");
    assert_eq!(plan.matches("so only its agent restarts").count(), 3, "{plan}");

    let load = shop.send_requests();
    let mut reboot = cluster.command(&["reboot", "--all", "--yes"]);
    let mut client = reboot.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("it starts");
    cluster.until("the first drain starts", || !shop.drain_status("n1").is_empty());
    client.kill().and_then(|()| client.wait()).expect("it ends");
    cluster.ok(&["server", "transfer", if cluster.leader() == "s1" { "s2" } else { "s1" }]);

    assert!(cluster.ok(&["reboot", "--all"]).contains("node/n3 rebooted"));
    for node in ["n1", "n2", "n3"] {
        assert_eq!(cluster.log(node).matches("to simulate a reboot").count(), 1, "{node}");
    }
    assert!(!cluster.ok(&["get", "nodes"]).contains("SchedulingDisabled"));

    shop.check_rows();
    let (_, failures) = load.end();
    assert!(failures.is_empty(), "{failures:?}");
}

impl Shop {
    fn start(n_servers: u32) -> Shop {
        let cluster = LabCluster::up(n_servers, 3);
        let ledger = cluster.directory().join("ledger");
        fs::create_dir(&ledger).expect("made");
        fs::set_permissions(&ledger, fs::Permissions::from_mode(0o777)).expect("set");

        cluster.apply(&pod(&[POSTGRES, WRITER], |pod| *pod = database(pod["spec"].take(), &ledger)));
        cluster.apply(&hello_manifest(1, "hello"));
        cluster.until_ready("hello", 1);

        let shop = Shop { cluster, ledger };
        shop.check_rows();
        shop
    }

    fn send_requests(&self) -> HttpLoad {
        let addresses = ["n1", "n2", "n3"].map(|node| format!("{}:30080", self.cluster.node_address(node)));
        self.cluster.until("the site answers", || addresses.iter().all(|address| fetch(address, "/").is_ok()));
        HttpLoad::on(addresses.to_vec(), "/", 3)
    }

    fn node_of(&self, app: &str) -> String {
        string(&self.cluster.ready_pods(app)[0]["spec"]["nodeName"])
    }

    fn drain_status(&self, node: &str) -> String {
        let node = self.cluster.get(&["node", node]);
        node["metadata"]["annotations"]["copepod.io/drain-status"].as_str().unwrap_or_default().to_owned()
    }

    fn acknowledged_rows(&self) -> BTreeSet<String> {
        fs::read_to_string(self.ledger.join("rows")).unwrap_or_default().lines().map(str::to_owned).collect()
    }

    /// Waits until the database takes writes, and checks that it has every row that it has ever acknowledged.
    fn check_rows(&self) {
        let n_before = self.acknowledged_rows().len();
        self.cluster.until_ready("app", 1);
        self.cluster.until("the database takes writes", || self.acknowledged_rows().len() > n_before + 1);

        let acknowledged = self.acknowledged_rows();
        let pod = string(&self.cluster.ready_pods("app")[0]["metadata"]["name"]);
        let stored = self.cluster.ok(&["exec", &pod, "-c", "c0", "--", "psql", "-Atc", "select id from t"]);
        let lost: Vec<&String> = acknowledged.iter().filter(|id| !stored.contains(*id)).collect();
        assert!(lost.is_empty(), "{lost:?}");
    }
}

/// A Deployment with the default strategy, which would allow a surge if it had no volumes.
fn database(mut spec: Value, ledger: &Path) -> Value {
    spec["terminationGracePeriodSeconds"] = json!(8);
    spec["volumes"].as_array_mut().expect("a list").push(json!({"name": "ledger", "hostPath": {"path": ledger}}));

    let mounts = spec["containers"][1]["volumeMounts"].as_array_mut().expect("a list");
    mounts.push(json!({"name": "ledger", "mountPath": "/ledger"}));

    let labels = json!({"app": "app"});
    json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": "app"},
        "spec": {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": spec}},
    })
}
