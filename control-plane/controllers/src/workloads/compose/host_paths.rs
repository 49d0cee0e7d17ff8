//! Keeps a service that writes to a path of its node on that node: on any other, the directory is empty.
//!
//! The node of its first pod is recorded in a ConfigMap of the project, which stays when the project is deleted, as the
//! files do. Later pods get that node when their gate opens. Services with several replicas or with placement constraints
//! run where their file says.

use std::sync::Arc;

use copepod_api::{
    Key, NodeReadiness, Object, Plan, Request, RequestAction, Timestamp, User,
    compose::{self, HOST_PATHS_SUFFIX, PROJECT_LABEL, SERVICE_LABEL},
    json::set_field,
    k8s_openapi::api::{apps::v1::Deployment, core::v1::ConfigMap},
    resource::{CONFIG_MAPS, NODES, PODS},
};
use copepod_store::{View, WatchEvent, WatchEventKind};
use serde_json::{Value, json};

use super::former_writer;
use crate::{Controller, requests};

pub const CONTROLLER: Controller =
    Controller { name: "host-path-controller", wakes, all, reconcile, refused: crate::NO_REFUSAL_REPORT };

const HOSTNAME: &str = "kubernetes.io/hostname";

/// The label of pods with data in paths of their node.
const LABEL: &str = "compose.copepod.io/host-paths";

/// The length of a key of a ConfigMap.
const KEY_MAX: usize = 253;

/// Makes a new pod prefer the node of the project's other pods with such data: they often share directories.
pub fn prefer_neighbours(pod: &mut Value) {
    let preferred = "preferredDuringSchedulingIgnoredDuringExecution";
    if compose::data_paths(pod).is_empty() || !pod["spec"]["affinity"]["podAffinity"][preferred].is_null() {
        return;
    }
    set_field(pod, ["metadata", "labels", LABEL], json!("true"));
    let labels =
        json!({PROJECT_LABEL: pod["metadata"]["labels"][PROJECT_LABEL].as_str().unwrap_or_default(), LABEL: "true"});
    let term = json!({"topologyKey": HOSTNAME, "labelSelector": {"matchLabels": labels}});
    set_field(pod, ["spec", "affinity", "podAffinity", preferred], json!([{"weight": 100, "podAffinityTerm": term}]));
}

fn is_placed(pod: &&Arc<Object>) -> bool {
    pod.node.is_some() && pod.meta.labels.contains_key(SERVICE_LABEL) && !pod.meta.is_terminating()
}

fn placed(view: &View, namespace: Option<&str>) -> Vec<Key> {
    view.objects(&PODS, namespace).filter(is_placed).map(|pod| pod.key.clone()).collect()
}

fn all(view: &View) -> Vec<Key> {
    placed(view, None)
}

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let key = &event.object.key;
    let was_placed = event.previous.as_ref().is_some_and(|before| before.node.is_some());
    if key.resource == PODS && !was_placed && is_placed(&&event.object) {
        vec![key.clone()]
    } else if key.resource == CONFIG_MAPS
        && event.kind == WatchEventKind::Deleted
        && key.name().ends_with(HOST_PATHS_SUFFIX)
    {
        placed(view, Some(key.namespace()))
    } else {
        Vec::new()
    }
}

/// The record of a pod's project, and the pod's paths with their keys in it. `None` for a pod that may move.
fn entries(view: &View, pod: &Object) -> Option<(Key, Vec<(String, String)>)> {
    let (project, service) = (pod.meta.labels.get(PROJECT_LABEL)?, pod.meta.labels.get(SERVICE_LABEL)?);
    let value: Value = serde_json::from_slice(&pod.bytes()).ok()?;
    let entry = |path: &str| {
        let plain = path.replace(|letter: char| !letter.is_ascii_alphanumeric(), "_");
        (format!("{service}.{plain}").chars().take(KEY_MAX).collect(), path.to_owned())
    };
    let entries: Vec<(String, String)> = compose::data_paths(&value).into_iter().map(entry).collect();
    if entries.is_empty() || !value["spec"]["affinity"]["nodeAffinity"].is_null() {
        return None;
    }
    let deployment = former_writer::workload(view, pod).filter(|(kind, _)| *kind == "Deployment");
    let replicas =
        deployment.and_then(|(_, name)| view.get::<Deployment>(pod.key.namespace(), name)?.spec.as_ref()?.replicas);
    let record = Key::new(CONFIG_MAPS, pod.key.namespace(), format!("{project}{HOST_PATHS_SUFFIX}").to_lowercase());
    (replicas <= Some(1)).then_some((record, entries))
}

fn recorded<'a>(view: &'a View, record: &Key, key: &str) -> Option<&'a str> {
    view.object(record)?.value()["data"][key].as_str()
}

/// Whether the path in one key of a record is that of the other, or within it.
fn overlaps(one: &str, other: &str) -> bool {
    let [one, other] = [one, other].map(|key| format!("{}_", key.split_once('.').unwrap_or_default().1));
    one.starts_with(&other) || other.starts_with(&one)
}

fn reconcile(view: &View, key: &Key, _: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let pod = view.object(key).filter(|pod| is_placed(pod) && requests::is_namespace_active(view, key.namespace()));
    let Some((pod, (record, entries))) = pod.and_then(|pod| Some((pod, entries(view, pod)?))) else { return plan };
    let missing = entries.into_iter().filter(|(key, _)| recorded(view, &record, key).is_none());
    let data: Value = missing.map(|(key, _)| (key, pod.node.as_deref())).collect();
    let user = User::system("system:controller:compose-controller");
    match view.object(&record) {
        _ if data == json!({}) => {}
        Some(record) => plan.push(requests::patch(&user, record, json!({"data": data}))),
        None => {
            let metadata = json!({"name": record.name(), "namespace": record.namespace()});
            let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data});
            let create = RequestAction::Create { object };
            plan.push(Request::of::<ConfigMap>(&user, record.namespace(), record.name(), "", create));
        }
    }
    plan
}

/// The node selector that takes a gated pod to its data, or why it has to wait.
pub fn node_selector(view: &View, pod: &Object) -> Result<Option<Value>, String> {
    let Some((record, entries)) = entries(view, pod) else { return Ok(None) };
    let own = entries.iter().find_map(|(key, path)| Some((recorded(view, &record, key)?, path)));
    // A new service, or a renamed one, goes where another has written to its path or to one above or below it.
    let of_others = || {
        let all = view.object(&record)?.value()["data"].as_object()?;
        entries
            .iter()
            .find_map(|(key, path)| Some((all.iter().find(|(other, _)| overlaps(key, other))?.1.as_str()?, path)))
    };
    let Some((name, path)) = own.or_else(of_others) else { return Ok(None) };
    let takes_pods = |node: &&Arc<Object>| {
        let facts = node.node_facts();
        facts.health == NodeReadiness::Ready
            && facts.taints.iter().all(|it| it.key != "node.kubernetes.io/unschedulable")
    };
    match view.object(&Key::new(NODES, "", name)).filter(takes_pods) {
        Some(node) => Ok(Some(json!({HOSTNAME: node.meta.labels.get(HOSTNAME).unwrap_or(name)}))),
        None => Err(format!(
            "waiting for node {name}, which has the data in {path} and is down, cordoned or deleted; to start on \
             another node without that data, run `copepod delete configmap {} -n {}`",
            record.name(),
            record.namespace()
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{fixture::ControllerFixture, workloads::compose};

    /// What a replacement waits for and the node that it gets, after a first pod ran on n1.
    fn replacement(path: &str, nodes: &str) -> (String, Value) {
        successor(path, nodes, ("db", path))
    }

    fn successor(path: &str, nodes: &str, (service, new_path): (&str, &str)) -> (String, Value) {
        let mut world = ControllerFixture::read(nodes);
        let mut pod = json!({
            "metadata": {"labels": {PROJECT_LABEL: "shop", SERVICE_LABEL: "db"}},
            "spec": {"containers": [{"volumeMounts": [{"name": "v"}]}], "volumes": [{"name": "v", "hostPath": {"path": path}}]},
        });
        world.create("", "pods", "Pod", "default", "old", pod.clone());
        assert_eq!(world.woken(&CONTROLLER, "pods default/old", |old| old["spec"]["nodeName"] = json!("n1")).len(), 1);
        world.apply(&world.plan(&CONTROLLER, "pods default/old"));
        assert!(world.plan(&CONTROLLER, "pods default/old").is_nothing());
        world.delete("pods default/old");
        pod["metadata"]["labels"][SERVICE_LABEL] = json!(service);
        pod["spec"]["volumes"][0]["hostPath"]["path"] = json!(new_path);
        compose::gate_writer(&mut pod);
        world.create("", "pods", "Pod", "default", "new", pod);
        let plan = world.plan(&compose::CONTROLLER, "pods default/new");
        world.apply(&plan);
        (plan.reasons.concat(), world.value(&world.key("pods default/new"))["spec"]["nodeSelector"][HOSTNAME].clone())
    }

    #[test]
    fn another_service_finds_the_node_that_has_its_path() {
        let node = |path| successor("/srv/db", "node n1 | node n2", ("pg", path)).1;
        assert_eq!(["/srv/db", "/srv/db/wal", "/srv/dbx"].map(node), [json!("n1"), json!("n1"), Value::Null]);
    }

    #[test]
    fn a_service_stays_with_the_node_that_has_its_data() {
        assert_eq!(replacement("/srv/db", "node n1 | node n2"), (String::new(), json!("n1")));
        assert!(replacement("/srv/db", "node n1 silent | node n2").0.starts_with("waiting for node n1"));
        assert!(replacement("/srv/db", "node n2").0.contains("delete configmap shop.host-paths -n "));
        assert_eq!(replacement("/var/run/app", "node n2"), (String::new(), Value::Null));
    }
}
