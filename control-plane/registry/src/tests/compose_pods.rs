//! What the pods of Compose services get from the cluster.

use copepod_api::{
    compose::{
        SERVICE_LABEL,
        gpus::{NVIDIA_GPU, SHARED_GPU},
    },
    registry_logins::{LOGIN_KEY, LOGIN_TYPE},
};
use serde_json::{Value, json};

use super::fixture::{Fixture, pod};

fn of_service(mut pod: Value) -> Value {
    pod["metadata"]["labels"] = json!({SERVICE_LABEL: "web"});
    pod
}

#[test]
fn only_the_pods_of_services_get_the_logins_of_their_namespace() {
    let mut world = Fixture::new();
    let login = json!({"metadata": {"name": "hub"}, "type": LOGIN_TYPE, "stringData": {LOGIN_KEY: "{}"}});
    world.create("secrets", login).unwrap();
    world.create("secrets", json!({"metadata": {"name": "mail"}})).unwrap();
    world.merge("serviceaccounts/default", json!({"imagePullSecrets": [{"name": "own"}]})).unwrap();

    let made = world.create("pods", of_service(pod("a"))).unwrap();
    assert_eq!(made["spec"]["imagePullSecrets"], json!([{"name": "own"}, {"name": "hub"}]));
    let made = world.create("pods", pod("b")).unwrap();
    assert_eq!(made["spec"]["imagePullSecrets"], json!([{"name": "own"}]));
}

#[test]
fn services_share_gpus_unless_a_node_has_the_device_plugin() {
    let with_gpu = |name: &str| {
        let mut pod = pod(name);
        pod["spec"]["containers"][0]["resources"] = json!({"limits": {NVIDIA_GPU: "2"}});
        pod
    };
    let resources = |pod: &Value| pod["spec"]["containers"][0]["resources"].clone();
    let two_of = |name: &str| json!({"limits": {name: "2"}, "requests": {name: "2"}});

    let mut world = Fixture::new();
    assert_eq!(resources(&world.create("pods", with_gpu("manifest")).unwrap()), two_of(NVIDIA_GPU));

    let mut shared = of_service(with_gpu("shared"));
    shared["spec"]["runtimeClassName"] = json!("nvidia");
    let made = world.create("pods", shared).unwrap();
    assert_eq!((resources(&made), &made["spec"]["runtimeClassName"]), (two_of(SHARED_GPU), &Value::Null));

    world.create("nodes", json!({"metadata": {"name": "n1"}, "status": {"capacity": {NVIDIA_GPU: "2"}}})).unwrap();
    assert_eq!(resources(&world.create("pods", of_service(with_gpu("allocated"))).unwrap()), two_of(NVIDIA_GPU));
}
