//! What belongs to the whole cluster does not depend on which server leads, or wait for the next one.

use std::fs;

use serde_json::json;

use crate::cluster::harness::LabCluster;

#[test]
#[ignore = "needs root, cluster"]
fn a_followers_changed_flag_applies_to_the_cluster_and_an_old_one_does_not() {
    let settings = tempfile::NamedTempFile::new().expect("a file");
    let configure = |directory: &str| {
        let server = json!({"acmeDirectory": directory, "acmeAgreeTOS": true});
        fs::write(settings.path(), json!({"server": server}).to_string()).expect("written");
    };
    configure("https://127.0.0.1:1/first");
    let cluster = LabCluster::up_with(3, 0, &["--config", &settings.path().display().to_string()]);
    let status = || cluster.ok(&["letsencrypt", "status"]);
    assert!(status().contains("/first"), "{}", status());

    let leader = cluster.leader();
    let follower = if leader == "s3" { "s2" } else { "s3" };
    configure("https://127.0.0.1:1/second");
    cluster.ok(&["lab", "stop", follower]);
    cluster.ok(&["lab", "heal", follower]);
    cluster.until("the follower's flag applies", || status().contains("/second"));

    cluster.ok(&["letsencrypt", "off"]);
    cluster.ok(&["lab", "stop", follower]);
    cluster.ok(&["lab", "heal", follower]);
    cluster.until("it leads", || cluster.try_run(&["server", "transfer", follower]).status.success());
    assert!(status().contains("is off"), "{}", status());
}

#[test]
#[ignore = "needs root, cluster"]
fn deleted_built_in_objects_return_without_an_election() {
    let cluster = LabCluster::up(1, 0);
    let exists = |object: &str| cluster.try_run(&["get", object]).status.success();
    let routes = "crd/tcproutes.gateway.networking.k8s.io";
    cluster.until("the Gateway API is installed", || exists(routes));

    let returning = ["storageclass/local", "ingressclass/copepod", "clusterrole/view", "crd/addresspools.copepod.io"];
    cluster.ok(&[&["delete", routes][..], &returning].concat());
    cluster.until("they are back", || returning.iter().all(|object| exists(object)));
    assert!(!exists(routes));

    cluster.ok(&["delete", "configmap/gateway-api", "-n", "kube-system"]);
    cluster.until("the Gateway API is complete again", || exists(routes));
}
