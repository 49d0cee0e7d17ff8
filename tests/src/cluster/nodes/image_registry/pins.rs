//! A release pins a private image whose tag moves, and survives the loss of its node and its registry.

use std::fs;

use copepod_api::template_pins::running_images;
use serde_json::{Value, json};

use super::{NAME, PASSWORD, Registry};
use crate::cluster::harness::{LabCluster, hello, string, text};

/// Returns a Deployment, and the Secret that it gets through its ServiceAccount.
fn manifests(registry: &Registry) -> String {
    let logins = json!({"auths": {&registry.address: {"username": "ada", "password": PASSWORD}}});
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret", "metadata": {"name": "login"}, "type": "kubernetes.io/dockerconfigjson",
        "stringData": {".dockerconfigjson": logins.to_string()},
    });
    let account = json!({
        "apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "web"},
        "imagePullSecrets": [{"name": "login"}],
    });
    let deployment = json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"},
        "spec": {"selector": {"matchLabels": {"app": "web"}}, "template": {
            "metadata": {"labels": {"app": "web"}, "annotations": {"copepod.io/min-uptime-seconds": "0"}},
            "spec": {"serviceAccountName": "web", "containers": [{"name": "c", "image": format!("{NAME}/hello")}]},
        }},
    });
    json!({"kind": "List", "items": [secret, account, deployment]}).to_string()
}

/// Waits for a ready pod with this digest, on any node but `avoided`.
fn pod_with(cluster: &LabCluster, digest: &str, avoided: &str) -> Value {
    let mut found = None;
    cluster.until(&format!("a pod runs {digest}"), || {
        found = cluster.ready_pods("web").into_iter().find(|pod| {
            string(&pod["status"]["containerStatuses"][0]["imageID"]).ends_with(digest)
                && pod["spec"]["nodeName"] != avoided
        });
        found.is_some()
    });
    found.unwrap()
}

/// Pushes another image as `latest`, and returns the digest that the registry has stored for it.
fn move_tag(registry: &Registry) -> String {
    registry.push(&hello(), "latest");
    let link = "storage/docker/registry/v2/repositories/hello/_manifests/tags/latest/current/link";
    fs::read_to_string(registry.directory.join(link)).unwrap()
}

#[test]
#[ignore = "needs root, cluster, docker-registry, skopeo, umoci"]
fn a_pinned_private_image_moves_only_when_asked_and_fails_over_without_its_registry() {
    let cluster = LabCluster::up_with(1, 1, &["--separate-images"]);
    let host = format!("{}.1", cluster.node_address("n1").rsplit_once('.').unwrap().0);
    let mut registry = Registry::new(&cluster, &host);
    registry.is_private = true;
    registry.start();

    // Only the new nodes know the mirror.
    cluster.ok(&["up", "--servers", "1", "--nodes", "3", "--mirror", &format!("{NAME}=http://{}", registry.address)]);
    cluster.ok(&["cordon", "n1"]);
    let file = cluster.directory().join("web.json").display().to_string();
    fs::write(&file, manifests(&registry)).unwrap();

    let first = move_tag(&registry);
    cluster.ok(&["apply", "-f", &file, "--pull", "--wait"]);
    pod_with(&cluster, &first, "");

    let second = move_tag(&registry);
    assert_ne!(first, second);
    let plan = text(&cluster.try_run(&["plan", "-f", &file, "--pull"]));
    assert!(plan.contains(&format!("has an update: {} -> {}", &first[..19], &second[..19])), "{plan}");

    // The output of `get` keeps its digest, although the tag has moved.
    cluster.apply(&cluster.ok(&["get", "deployments,replicasets", "-o", "yaml"]));
    let sets = cluster.items(&["replicasets"]);
    assert_eq!(sets.len(), 1);
    for workload in [&cluster.get(&["deployment", "web"]), &sets[0]] {
        let image: String = running_images(workload).collect();
        assert!(image.ends_with(&first), "{image}");
    }

    cluster.ok(&["rollout", "restart", "deployment/web"]);
    let pod = pod_with(&cluster, &second, "");
    registry.stop();
    cluster.until("two nodes keep the image", || {
        cluster
            .items(&["pushedimages"])
            .iter()
            .any(|it| it["spec"]["manifest"] == second && it["status"]["copies"] == 2)
    });

    assert!(cluster.fails(&["apply", "-f", &file, "--pull"]).contains("--pull failed to resolve"));
    let applied = cluster.try_run(&["apply", "-f", &file]);
    assert!(applied.status.success() && text(&applied).contains("not checked for updates"), "{}", text(&applied));

    let lost = string(&pod["spec"]["nodeName"]);
    cluster.ok(&["lab", "stop", &lost]);
    let moved = pod_with(&cluster, &second, &lost);

    let container = json!({"name": "c", "image": moved["spec"]["containers"][0]["image"]});
    let without_secret =
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "other"}, "spec": {"containers": [container]}});
    cluster.apply(&without_secret.to_string());
    cluster.until("a pod without the Secret is refused", || {
        cluster.get(&["pod", "other"])["status"].to_string().contains("credentials that this pod does not have")
    });
}
