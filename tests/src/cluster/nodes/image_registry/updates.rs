//! A Compose service with data is applied before its image exists, and then updated to tags that do and do not exist.

use std::fs;

use super::{NAME, Registry};
use crate::cluster::harness::{LabCluster, hello, string, text};

#[test]
#[ignore = "needs root, cluster, docker-registry, skopeo, umoci"]
fn a_service_starts_with_the_volume_of_its_image_and_stops_only_for_an_image_that_exists() {
    let cluster = LabCluster::up(1, 1);
    let host = format!("{}.1", cluster.node_address("n1").rsplit_once('.').unwrap().0);
    let mut registry = Registry::new(&cluster, &host);
    registry.start();

    // Only the new node knows the mirror.
    cluster.ok(&["cordon", "n1"]);
    cluster.ok(&["up", "--servers", "1", "--nodes", "2", "--mirror", &format!("{NAME}=http://{}", registry.address)]);
    let file = cluster.directory().join("compose.yaml").display().to_string();
    let write = |tag: &str, mounts: &str| {
        let service = format!(
            "{{image: '{NAME}/hello:{tag}', volumes: [{mounts}], labels: {{copepod.io/min-uptime-seconds: '0'}}}}"
        );
        fs::write(&file, format!("name: shop\nservices: {{db: {service}}}\nvolumes: {{other: }}")).unwrap();
    };
    let pods = || cluster.items(&["pods"]);
    let uids = || pods().iter().map(|pod| string(&pod["metadata"]["uid"])).collect::<Vec<_>>();

    write("one", "");
    cluster.ok(&["apply", "-f", &file, "--no-wait"]);
    for tag in ["one", "two"] {
        registry.push_with(&hello(), tag, &["--config.volume", "/data"]);
    }
    cluster.until("the pod has its image, and waits for its PVC", || {
        pods().iter().any(|pod| pod["status"].to_string().contains("VOLUME /data has no PVC"))
    });
    cluster.ok(&["apply", "-f", &file, "--wait"]);
    let claim = string(&cluster.items(&["pvc"])[0]["metadata"]["name"]);
    let first = uids();

    write("typo", "");
    cluster.ok(&["apply", "-f", &file, "--no-wait"]);
    cluster.until("the download has failed", || {
        let status = cluster.get(&["deployment", "db"])["status"].to_string();
        status.contains(&format!("node n2 cannot pull the image {NAME}/hello:typo"))
    });
    assert_eq!(uids(), first);

    write("two", "");
    cluster.ok(&["apply", "-f", &file, "--wait"]);
    assert_ne!(uids(), first);

    write("two", "'other:/data'");
    let plan = text(&cluster.try_run(&["plan", "-f", &file]));
    assert!(plan.contains(&format!("with an empty volume at /data; its data is in the PVC {claim}")), "{plan}");
}
