//! What uses a disk, as each user may see it, and the alert about a webhook that blocks the cluster.

use serde_json::json;

use super::alerts::Inbox;
use crate::cluster::harness::{BUSYBOX, LabCluster, is_ready, text};

/// Creates a PVC with a file of this size, and deletes the pod that wrote it.
fn fill_claim(cluster: &LabCluster, namespace: &str, claim: &str, mebibytes: u32) {
    let metadata = json!({"namespace": namespace, "name": claim});
    let request = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let spec = json!({
        "terminationGracePeriodSeconds": 1,
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": claim}}],
        "containers": [{
            "name": "main", "image": BUSYBOX, "command": ["sleep", "3600"],
            "volumeMounts": [{"name": "data", "mountPath": "/data"}],
        }],
    });

    cluster.ok(&["create", "namespace", namespace]);
    cluster.apply(&format!(
        "{}\n---\n{}",
        json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": request}),
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
    ));
    cluster.until("the pod runs", || is_ready(&cluster.get(&["pod", claim, "-n", namespace])));

    let write = format!("dd if=/dev/urandom of=/data/file bs=1M count={mebibytes}");
    cluster.ok(&["exec", claim, "-n", namespace, "--", "sh", "-c", &write]);
    cluster.ok(&["delete", "pod", claim, "-n", namespace]);
}

#[test]
#[ignore = "needs root, cluster, kubectl"]
fn each_user_sees_what_the_volumes_use_that_she_may_read() {
    let cluster = LabCluster::up(1, 1);
    fill_claim(&cluster, "shop", "orders", 3);
    fill_claim(&cluster, "bank", "accounts", 7);

    let kubeconfig = cluster.directory().join("ada").display().to_string();
    let as_ada =
        |line: &str| text(&cluster.try_run(&[vec!["--kubeconfig", &kubeconfig], line.split(' ').collect()].concat()));
    as_ada(&format!("login {}", cluster.ok(&["user", "add", "ada", "--role", "view", "-n", "shop"]).trim()));

    cluster.until("a volume that no pod mounts has its size", || as_ada("get pvc").trim_end().ends_with(" 3.0Mi"));
    let claims = as_ada("get --raw /copepod/v1/disks?show=claims");
    assert!(claims.contains("shop/orders") && !claims.contains("bank"), "{claims}");
    assert!(as_ada("top disks").contains("`copepod get pvc`"), "{}", as_ada("top disks"));
    assert!(!cluster.kubectl("get pvc -n shop").contains("USED"), "the standard table is unchanged");

    cluster.ok(&["delete", "pvc", "accounts", "-n", "bank"]);
    cluster.until("all users of the disk are listed", || {
        let disks = cluster.ok(&["top", "disks"]);
        let has = |size: &str, user: &str| disks.lines().any(|line| line.contains(size) && line.contains(user));
        has("3.0Mi", "PVC orders in shop") && has("7.0Mi", "old copy") && has("i ", "the server's data")
    });
    assert!(!cluster.ok(&["top", "disks"]).contains("server/s1"), "the server is on the machine of the node");
}

#[test]
#[ignore = "needs root, cluster"]
fn a_dead_webhook_is_an_alert_and_its_node_is_not_blamed() {
    let cluster = LabCluster::up(1, 1);
    let inbox = Inbox::open(&cluster);
    cluster.ok(&["lab", "stop", "n1"]);
    cluster.until("the silent machine is blamed", || cluster.ok(&["why", "node/n1"]).contains("delete node"));

    let webhook = json!({
        "name": "all.policy.test", "admissionReviewVersions": ["v1"], "sideEffects": "None",
        "clientConfig": {"service": {"name": "gone", "namespace": "default"}},
        "rules": [{"apiGroups": ["*"], "apiVersions": ["*"], "operations": ["*"], "resources": ["*/*"]}],
    });
    let configuration = json!({
        "apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration",
        "metadata": {"name": "policy"}, "webhooks": [webhook],
    });
    cluster.apply(&configuration.to_string());
    cluster.ok(&["lab", "heal", "n1"]);

    inbox.until("firing WebhookBlocksCluster");
    for output in [cluster.ok(&["alerts"]), cluster.ok(&["why", "node/n1"])] {
        assert!(output.contains("`copepod delete validatingwebhookconfiguration/policy`"), "{output}");
        assert!(!output.contains("delete node") && !output.contains("heartbeats"), "{output}");
    }

    cluster.ok(&["delete", "validatingwebhookconfiguration/policy"]);
    inbox.until("resolved WebhookBlocksCluster");
    cluster.until("the node is back", || cluster.ok(&["get", "node", "n1"]).contains(" Ready"));
}
