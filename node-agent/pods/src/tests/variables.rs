//! Where variables come from.

use std::{collections::BTreeMap, sync::Arc};

use k8s_openapi::api::core::v1::Container;
use serde_json::{Value, json};

use super::life::Life;
use crate::{
    downward_api::{self, DownwardApiValues},
    env::{self, ContainerEnv},
};

struct NoConfig;

impl env::EnvSources for NoConfig {
    fn config_map(&self, name: &str) -> Option<k8s_openapi::api::core::v1::ConfigMap> {
        (name == "c").then(|| serde_json::from_value(json!({"metadata": {}, "data": {"k": "v", "b=d": "x"}})).unwrap())
    }

    fn secret(&self, name: &str) -> Option<k8s_openapi::api::core::v1::Secret> {
        (name == "s").then(|| serde_json::from_value(json!({"metadata": {}, "data": {"k": "c2VjcmV0"}})).unwrap())
    }

    fn file(&self, volume: &str, path: &str) -> Result<Option<String>, String> {
        Ok(((volume, path) == ("v", "a/env")).then(|| "F='of a file'\n".to_owned()))
    }
}

fn env_of(container: Value) -> Result<ContainerEnv, String> {
    let container: Container = serde_json::from_value(container).unwrap();
    let mut pod = Life::of(json!({"nodeName": "n1", "containers": []})).pod;
    pod.metadata.labels = Some(BTreeMap::from([("app".into(), "web".into())]));
    pod.spec.as_mut().unwrap().containers.push(container.clone());
    let service = serde_json::from_value(json!({"metadata": {"name": "my-db", "namespace": "d"},
        "spec": {"clusterIP": "10.96.0.9", "ports": [{"port": 5432, "name": "sql"}]}}))
    .unwrap();
    let facts = DownwardApiValues {
        host_ips: vec!["1.1.1.1".into()],
        pod_ips: vec!["10.0.0.5".into()],
        allocatable: [("cpu".into(), copepod_api::quantity::Quantity::from_value(4))].into(),
    };
    env::resolve(&pod, &container, &[Arc::new(service)], &NoConfig, &facts)
}

#[test]
fn variables_come_from_everywhere() {
    let env = env_of(json!({"name": "a",
    "resources": {"limits": {"memory": "64Mi"}, "requests": {"cpu": "250m"}},
    "envFrom": [{"prefix": "P_", "configMapRef": {"name": "c"}}, {"secretRef": {"name": "none", "optional": true}}],
    "env": [
        {"name": "A", "value": "1"}, {"name": "B", "value": "$(A)-$(NO)-$$(A)-$"},
        {"name": "IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}},
        {"name": "APP", "valueFrom": {"fieldRef": {"fieldPath": "metadata.labels['app']"}}},
        {"name": "MEM", "valueFrom": {"resourceFieldRef": {"resource": "limits.memory", "divisor": "1Mi"}}},
        {"name": "CPU", "valueFrom": {"resourceFieldRef": {"resource": "limits.cpu"}}},
        {"name": "REQ", "valueFrom": {"resourceFieldRef": {"resource": "requests.cpu"}}},
        {"name": "S", "valueFrom": {"secretKeyRef": {"name": "s", "key": "k"}}},
        {"name": "O", "valueFrom": {"configMapKeyRef": {"name": "c", "key": "none", "optional": true}}},
        {"name": "F", "valueFrom": {"fileKeyRef": {"volumeName": "v", "path": "a/env", "key": "F"}}},
        {"name": "G", "valueFrom": {"fileKeyRef": {"volumeName": "v", "path": "a/env", "key": "G", "optional": true}}},
        {"name": "H", "valueFrom": {"fileKeyRef": {"volumeName": "v", "path": "none", "key": "H", "optional": true}}},
    ]}))
    .unwrap();
    let expected = [
        ("P_k", "v"),
        ("A", "1"),
        ("B", "1-$(NO)-$(A)-$"),
        ("IP", "10.0.0.5"),
        ("APP", "web"),
        ("MEM", "64"),
        ("CPU", "4"),
        ("REQ", "1"),
        ("S", "secret"),
        ("F", "of a file"),
        ("MY_DB_SERVICE_HOST", "10.96.0.9"),
        ("MY_DB_SERVICE_PORT_SQL", "5432"),
        ("MY_DB_PORT", "tcp://10.96.0.9:5432"),
        ("MY_DB_PORT_5432_TCP_ADDR", "10.96.0.9"),
    ];
    for (name, value) in expected {
        assert_eq!(env.get(name), Some(value), "{name}");
    }
    assert!(["O", "G", "H", "P_b=d"].iter().all(|name| env.get(name).is_none()));
}

#[test]
fn where_every_variable_must_say_something_those_that_do_not_are_named() {
    let mut env = ContainerEnv::default();
    env.set("A", "1");
    env.set("EMPTY", "");
    assert_eq!(env::expand_all("x/$(A)/$$(B)", &env), Ok("x/1/$(B)".to_owned()));
    assert_eq!(env::expand_all("$(NO)/$(EMPTY)/$(A)/$(NO)", &env), Err("missing value for EMPTY, NO".to_owned()));
}

#[test]
fn missing_configuration_is_named() {
    let cases = [
        (json!({"configMapKeyRef": {"name": "no", "key": "k"}}), "configmap \"no\" not found"),
        (json!({"configMapKeyRef": {"name": "c", "key": "no"}}), "couldn't find key no in ConfigMap d/c"),
        (json!({"secretKeyRef": {"name": "s", "key": "no"}}), "couldn't find key no in Secret d/s"),
        (json!({"fieldRef": {"fieldPath": "spec.no"}}), "field path \"spec.no\" is not supported"),
        (json!({"fileKeyRef": {"volumeName": "v", "path": "no", "key": "F"}}), "file \"no\" of volume \"v\" not found"),
        (
            json!({"fileKeyRef": {"volumeName": "v", "path": "a/env", "key": "no"}}),
            "couldn't find key no in file \"a/env\" of volume \"v\"",
        ),
    ];
    for (source, message) in cases {
        assert_eq!(env_of(json!({"name": "a", "env": [{"name": "X", "valueFrom": source}]})).unwrap_err(), message);
    }
}

#[test]
fn a_container_without_a_limit_is_told_that_of_its_pod() {
    let own = json!({"name": "a", "resources": {"limits": {"cpu": "1"}}});
    let pod = Life::of(json!({"resources": {"limits": {"cpu": "3"}}, "containers": [own, {"name": "b"}]})).pod;
    let selector = serde_json::from_value(json!({"resource": "limits.cpu"})).unwrap();
    let limit = |container| downward_api::resource(&pod, container, &selector, &DownwardApiValues::default()).unwrap();
    assert_eq!([limit("a"), limit("b")], ["1", "3"]);
}

#[test]
fn variables_that_multiply_fail_their_container() {
    let doubled = |n: usize| json!({"name": format!("V{}", n + 1), "value": format!("$(V{n})$(V{n})")});
    let container = |n: usize| json!({"name": "c", "env": (0..n).map(doubled).collect::<Vec<_>>()});
    assert!(env_of(container(60)).unwrap_err().contains("exceeds the limit of 6 MiB"));
    assert!(env_of(container(19)).unwrap_err().contains("KiB; mount large values as files"));
    let env = env_of(container(14)).unwrap();
    assert_eq!(env::expand(&["$(V1) $( $(".to_owned()], &env), Ok(vec!["$(V0)$(V0) $( $(".to_owned()]));
    assert!(env::expand(&vec!["$(V14)".to_owned(); 100_000], &env).is_err());
    assert!(env::expand_all(&"$(V14)".repeat(100_000), &env).is_err());
}
