//! Where pods end up when the scheduler and the controllers work together.

use copepod_api::{k8s_openapi::api::apps::v1::Deployment, resource::PODS};
use serde_json::json;

use super::Cluster;

/// How many pods each of the three nodes has, once the cluster has come to rest.
fn layout(cluster: &mut Cluster) -> [usize; 3] {
    cluster.settle();

    ["n1", "n2", "n3"].map(|node| cluster.view.pods_on(node).count())
}

#[test]
fn replicas_stay_apart_after_a_burst() {
    for (up, down) in [(50, 2), (8, 2), (11, 3)] {
        let mut cluster = Cluster::new(3);
        cluster.deploy(1);

        for replicas in [up, down] {
            cluster.settle();
            cluster.patch::<Deployment>("web", json!({"spec": {"replicas": replicas}}));
        }

        assert_eq!(layout(&mut cluster).into_iter().max(), Some(1), "{up} to {down}");
        assert_eq!(cluster.view.count(&PODS), down);
    }
}

#[test]
fn one_release_spreads_services_that_all_ran_on_one_node() {
    let mut cluster = Cluster::new(3);
    let names: Vec<String> = (0..12).map(|number| format!("s{number}")).collect();

    for name in &names {
        let pod = json!({"nodeName": "n1", "containers": [{"name": "c", "image": "shop:0"}]});
        let template = json!({"metadata": {"labels": {"app": name}}, "spec": pod});
        let spec = json!({"selector": {"matchLabels": {"app": name}}, "template": template});
        let deployment =
            json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": spec});
        cluster.create::<Deployment>("default", deployment);
    }
    assert_eq!(layout(&mut cluster), [12, 0, 0]);

    for version in 1..=3 {
        let pod = json!({"nodeName": null, "containers": [{"name": "c", "image": format!("shop:{version}")}]});
        for name in &names {
            cluster.patch::<Deployment>(name, json!({"spec": {"template": {"spec": pod}}}));
        }

        assert_eq!(layout(&mut cluster), [4, 4, 4], "release {version}");
    }
}
