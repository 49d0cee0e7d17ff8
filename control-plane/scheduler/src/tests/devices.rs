//! Pods that ask for devices by claims.

use copepod_api::{Key, resource};
use serde_json::{Value, json};

use super::World;
use crate::filters::dynamic_resources::RESOURCE_CLAIMS;

fn claim(world: &mut World, name: &str, status: &Value) {
    let object = json!({
        "apiVersion": "resource.k8s.io/v1", "kind": "ResourceClaim",
        "metadata": {"name": name, "namespace": "default", "uid": name}, "spec": {}, "status": status,
    });
    world.put(Key::new(RESOURCE_CLAIMS, "default", name), &object);
}

#[test]
fn a_pod_waits_for_its_devices_and_goes_where_they_are() {
    let mut world = World::read("node n1 | node n2 | pods web 1 device=gpu");
    assert_eq!(world.schedule(), "web-0: 0/2 nodes are available: 2 resourceclaim \"gpu\" not found.");
    claim(&mut world, "gpu", &json!({}));
    let waits = "web-0: 0/2 nodes are available: 2 waiting for devices to be allocated to resourceclaim \"gpu\".";
    assert_eq!(world.schedule(), waits);
    let rule = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": ["n2"]});
    let place = json!({"nodeSelectorTerms": [{"matchExpressions": [rule]}]});
    claim(&mut world, "gpu", &json!({"allocation": {"nodeSelector": place}}));
    assert_eq!(world.schedule(), "n2: web-0");
}

#[test]
fn a_claim_from_a_template_is_waited_for_until_it_is_made_or_not_needed() {
    let mut world = World::read("node n1 | pods web 1");
    let pod = Key::new(resource::PODS, "default", "web-0");
    let mut object = world.view.object(&pod).unwrap().value().clone();
    object["spec"]["resourceClaims"] = json!([{"name": "d", "resourceClaimTemplateName": "t"}]);
    world.put(pod.clone(), &object);
    let waits = "web-0: 0/1 nodes are available: 1 waiting for a ResourceClaim to be created for the pod's resource claim \"d\".";
    assert_eq!(world.schedule(), waits);
    object["status"]["resourceClaimStatuses"] = json!([{"name": "d", "resourceClaimName": "web-0-d"}]);
    world.put(pod.clone(), &object);
    assert_eq!(world.schedule(), "web-0: 0/1 nodes are available: 1 resourceclaim \"web-0-d\" not found.");
    object["status"]["resourceClaimStatuses"] = json!([{"name": "d"}]);
    world.put(pod, &object);
    assert_eq!(world.schedule(), "n1: web-0");
}
