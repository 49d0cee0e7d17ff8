//! Keeps the services of a project that use a path, device or address of a machine together on that machine.
//!
//! The scheduler places the first such pod, while the others wait behind their gates. Its node is recorded in a ConfigMap of
//! the project, which stays when the project is deleted, as the files do. Later pods get that node when their gate opens.
//!
//! The record has an entry for each service and tie, because projects of earlier versions may already run on several nodes,
//! and each service must stay where it is. Services with placement rules of their own run where their file says.
//!
//! Only files in a path of the machine are worth waiting for. Any other tie yields when the service's local volume is on
//! another node, and ends when its node is deleted.

use std::{convert::Infallible, sync::Arc};

use copepod_api::{
    Key, NodeReadiness, Object, Plan, Request, RequestAction, Resource, Timestamp, User,
    backups::host_data::{HostData, record_name},
    compose::{
        HOST_PATHS_SUFFIX, PROJECT_LABEL, SERVICE_LABEL, is_data_path,
        machine::{MachineTie, keys_overlap},
    },
    json::{list, set_field},
    k8s_openapi::api::{apps::v1::Deployment, core::v1::ConfigMap},
    persistent_volumes,
    resource::{CONFIG_MAPS, NAMESPACES, NODES, PODS},
};
use copepod_store::{View, WatchEvent, WatchEventKind};
use serde_json::{Value, json};

use super::{dependencies, former_writer};
use crate::{Controller, controller_refs::controller_of, pods, requests};

pub const CONTROLLER: Controller =
    Controller { name: "host-path-controller", wakes, all, reconcile, refused: crate::NO_REFUSAL_REPORT };

const HOSTNAME: &str = "kubernetes.io/hostname";

/// The label of pods that are tied to their node.
const LABEL: &str = "compose.copepod.io/host-paths";

/// The prefix of the key that exempts a service whose replicas were found on several nodes.
const SPREAD_PREFIX: &str = "_spread.";

/// Returns whether a pod is of a Compose service that uses a path, device or address of its machine.
pub fn is_tied(pod: &Value) -> bool {
    pod["metadata"]["labels"][SERVICE_LABEL].is_string() && !MachineTie::of(pod).is_empty()
}

/// Lists the host paths that services write to, each with its node.
pub fn host_data(view: &View) -> Vec<HostData> {
    // Only the objects that matter are decoded.
    let list = |resource: &Resource, namespace: Option<&str>| -> Result<Vec<Value>, Infallible> {
        let objects = view.objects(resource, namespace).filter(|object| {
            object.meta.labels.contains_key(SERVICE_LABEL)
                || [NODES, NAMESPACES].contains(resource)
                || *resource == CONFIG_MAPS && object.key.name().ends_with(HOST_PATHS_SUFFIX)
        });
        Ok(objects.map(|object| object.to_value()).collect())
    };
    let Ok(all) = HostData::of_cluster(&list);
    all
}

/// Labels a new tied pod, and makes it prefer the node of the project's other tied pods. That matters if those have
/// placement constraints, and so are not recorded.
pub fn prefer_neighbours(pod: &mut Value) {
    if !is_tied(pod) {
        return;
    }
    set_field(pod, ["metadata", "labels", LABEL], json!("true"));

    let preferred = "preferredDuringSchedulingIgnoredDuringExecution";
    if !pod["spec"]["affinity"]["podAffinity"][preferred].is_null() {
        return;
    }
    let labels =
        json!({PROJECT_LABEL: pod["metadata"]["labels"][PROJECT_LABEL].as_str().unwrap_or_default(), LABEL: "true"});
    let term = json!({"topologyKey": HOSTNAME, "labelSelector": {"matchLabels": labels}});
    set_field(pod, ["spec", "affinity", "podAffinity", preferred], json!([{"weight": 100, "podAffinityTerm": term}]));
}

/// Returns the node selector that takes a gated pod to its machine, or why it has to wait.
pub fn node_selector(view: &View, pod: &Object) -> Result<Option<Value>, String> {
    let Some(tied) = TiedPod::of(view, pod).filter(|tied| !tied.follows_volume()) else { return Ok(None) };
    let Some(name) = tied.node() else { return Ok(None) };

    if let Some(other) = tied.node_with_volume().filter(|other| *other != name) {
        return Err(format!(
            "node {name} has {}, but the service's volume is on node {other}; move the volume, or run \
             `copepod delete configmap {} -n {}` to start without the files of that path",
            tied.need,
            tied.record.name(),
            tied.record.namespace()
        ));
    }

    if let Some(node) = view.object(&Key::new(NODES, "", name)).filter(|node| takes_pods(node)) {
        return Ok(Some(json!({HOSTNAME: host_name(node)})));
    }

    let advice = if tied.has_host_data {
        format!(
            "if it is gone for good, restore its files on another node with `copepod restore BACKUP --lost-node {name}`; \
             to start without them"
        )
    } else {
        "to start on another node regardless".to_owned()
    };
    Err(format!(
        "waiting for node {name}, which has {} and is down, cordoned or deleted; {advice}, run \
         `copepod delete configmap {} -n {}`",
        tied.need,
        tied.record.name(),
        tied.record.namespace()
    ))
}

/// Returns why a replacement would wait for this pod's node, even if its volumes were moved.
pub fn reason_to_stay(view: &View, pod: &Object) -> Option<String> {
    let tied = TiedPod::of(view, pod).filter(|tied| !tied.follows_volume())?;
    let node = pod.node.as_deref()?;
    (tied.node() == Some(node)).then(|| format!("node {node} has {}", tied.need))
}

/// Returns a pod without the node that it got with its gate, because its replacement may get another one.
pub fn without_selector(view: &View, pod: &Object) -> Value {
    let mut value = pod.value().clone();
    if TiedPod::of(view, pod).is_some()
        && let Some(Value::Object(selector)) = value.pointer_mut("/spec/nodeSelector")
    {
        selector.remove(HOSTNAME);
    }
    value
}

/// Returns whether the node that a pod got with its gate has since been deleted or has lost the pod's volume. Returns
/// `None` if the pod got no node.
pub fn is_selector_outdated(view: &View, pod: &Object) -> Option<bool> {
    let selected = pod.value()["spec"]["nodeSelector"][HOSTNAME].as_str()?;
    let tied = TiedPod::of(view, pod)?;
    let Some(node) = view.objects(&NODES, None).find(|node| host_name(node) == selected) else { return Some(true) };

    Some(tied.node_with_volume().is_some_and(|name| name != node.key.name()))
}

/// Reports the pod that has to be scheduled before this one, while the project has no node yet.
pub fn awaited_by(view: &View, pod: &Object) -> Option<String> {
    let tied = TiedPod::of(view, pod)?;
    if view.objects(&NODES, None).nth(1).is_none() || tied.node().is_some() {
        return None;
    }

    // A pod that waits for its dependencies cannot go first: they may be among the pods that would wait for it.
    let mut candidates = tied.companions();
    candidates.retain(|other| !former_writer::is_gated(other) || dependencies::awaited_by(view, other).is_empty());
    let first = candidates
        .into_iter()
        .min_by_key(|other| (former_writer::is_gated(other), other.meta.creation_timestamp, other.key.clone()))?;

    (first.key != pod.key)
        .then(|| format!("waiting for pod {} to be scheduled, because both need the same machine", first.key.name()))
}

/// A pod that has to run on its project's machine.
struct TiedPod<'a> {
    view: &'a View,
    pod: &'a Object,
    spec: Value,
    service: &'a str,
    is_replicated: bool,
    /// Whether the pod reads or writes files that only its machine has.
    has_host_data: bool,
    /// The ConfigMap of the project.
    record: Key,
    /// The keys of the pod's ties in that ConfigMap.
    keys: Vec<String>,
    /// What the pod needs of the machine, for messages.
    need: String,
}

impl<'a> TiedPod<'a> {
    /// Returns `None` for a pod that may run anywhere, or whose file says where.
    fn of(view: &'a View, pod: &'a Object) -> Option<TiedPod<'a>> {
        let project = pod.meta.labels.get(PROJECT_LABEL)?;
        let service = pod.meta.labels.get(SERVICE_LABEL)?;
        let value: Value = serde_json::from_slice(&pod.bytes()).ok()?;
        let ties = MachineTie::of(&value);
        let host_data = ties.iter().find(|tie| matches!(tie, MachineTie::Path(path) if is_data_path(path)));
        let has_host_data = host_data.is_some();
        let need = match host_data.or(ties.first())? {
            MachineTie::Path(path) => format!("the path {path}"),
            MachineTie::Ports => "the address that the service listens on".to_owned(),
            MachineTie::HostGateway => "the programs behind host-gateway".to_owned(),
        };

        let spec = value["spec"].clone();
        let record = Key::new(CONFIG_MAPS, pod.key.namespace(), record_name(project));
        let is_replicated = replicas(view, pod) > Some(1);
        let replicas_are_spread = ties.contains(&MachineTie::Ports)
            || !spec["affinity"]["podAntiAffinity"].is_null()
            || !spec["topologySpreadConstraints"].is_null()
            || recorded(view, &record, &format!("{SPREAD_PREFIX}{service}")).is_some();
        let template_selects_node = controller_of(view, pod)
            .is_some_and(|owner| owner.value()["spec"]["template"]["spec"]["nodeSelector"][HOSTNAME].is_string());
        if template_selects_node || !spec["affinity"]["nodeAffinity"].is_null() || is_replicated && replicas_are_spread
        {
            return None;
        }

        let keys = ties.into_iter().map(|tie| tie.record_key(service)).collect();
        Some(TiedPod { view, pod, spec, service, is_replicated, has_host_data, record, keys, need })
    }

    /// Returns whether the pod runs wherever its local volume is. It then needs no selector, which could not be changed.
    fn follows_volume(&self) -> bool {
        !self.has_host_data && self.node_with_volume().is_some()
    }

    fn node_exists(&self, name: &str) -> bool {
        self.view.object(&Key::new(NODES, "", name)).is_some()
    }

    /// Returns the pod's machine, or `None` if the project has none yet. The most specific evidence counts.
    fn node(&self) -> Option<&'a str> {
        let own_prefix = format!("{}.", self.service);
        self.find_path(|own, key| own == key)
            .or_else(|| self.node_with_address())
            // A new service, or a renamed one, goes where another uses its path, or one above or below it.
            .or_else(|| self.find_path(keys_overlap))
            .or_else(|| self.node_with_volume())
            .or_else(|| self.find_entry(|key, node| key.starts_with(&own_prefix) && self.node_exists(node)))
            .or_else(|| self.find_entry(|key, node| !key.starts_with(SPREAD_PREFIX) && self.node_exists(node)))
            .or_else(|| {
                self.companions()
                    .into_iter()
                    .filter_map(|other| other.node.as_deref())
                    .find(|node| self.node_exists(node))
            })
            .or_else(|| self.node_with_volume_of_companion())
    }

    /// Returns a usable node that another tied pod will need, because its volume was filled before the project started.
    fn node_with_volume_of_companion(&self) -> Option<&'a str> {
        let companions = self.companions().into_iter();
        let mut nodes = companions.filter_map(|other| TiedPod::of(self.view, other)?.node_with_volume());
        nodes.find(|name| self.view.object(&Key::new(NODES, "", *name)).is_some_and(|node| takes_pods(node)))
    }

    /// Returns the node of a recorded path that matches one of the pod's keys. A deleted node counts only for its files.
    fn find_path(&self, matches: impl Fn(&str, &str) -> bool) -> Option<&'a str> {
        self.find_entry(|key, node| {
            is_path_key(key)
                && self.keys.iter().any(|own| matches(own, key))
                && (self.has_host_data || self.node_exists(node))
        })
    }

    /// Returns the node of the first entry in the record whose key and node match.
    fn find_entry(&self, matches: impl Fn(&str, &str) -> bool) -> Option<&'a str> {
        let entries = self.view.object(&self.record)?.value()["data"].as_object()?;
        entries.iter().find_map(|(key, node)| node.as_str().filter(|node| matches(key, node)))
    }

    /// Returns the node on whose address the pod publishes a port.
    fn node_with_address(&self) -> Option<&'a str> {
        let ports = list(&self.spec["containers"]).iter().flat_map(|container| list(&container["ports"]));
        let address = ports.filter_map(|port| port["hostIP"].as_str()).find(|address| !address.starts_with("127."))?;

        for node in self.view.objects(&NODES, None) {
            if list(&node.value()["status"]["addresses"]).iter().any(|own| own["address"] == address) {
                return Some(node.key.name());
            }
        }
        None
    }

    /// Returns the node that has a local volume of the pod, which could not start on any other.
    fn node_with_volume(&self) -> Option<&'a str> {
        list(&self.spec["volumes"]).iter().find_map(|volume| {
            let claim = volume["persistentVolumeClaim"]["claimName"].as_str()?;
            let bound = self.view.bound_volume(self.pod.key.namespace(), claim)?;
            let (node, _) = persistent_volumes::local(bound.spec.as_ref()?)?;
            Some(self.view.object(&Key::new(NODES, "", node))?.key.name())
        })
    }

    /// Returns the active tied pods of the project, including this one.
    fn companions(&self) -> Vec<&'a Arc<Object>> {
        let project = self.pod.meta.labels.get(PROJECT_LABEL);
        self.view
            .objects(&PODS, Some(self.pod.key.namespace()))
            .filter(|other| other.meta.labels.contains_key(LABEL) && other.meta.labels.get(PROJECT_LABEL) == project)
            .filter(|other| !other.meta.is_terminating() && !pods::has_ended(other))
            .filter(|other| TiedPod::of(self.view, other).is_some())
            .collect()
    }

    /// Returns the entries that the record is missing for a pod that has a node, and those of ties that have yielded.
    fn missing_entries(&self) -> Value {
        if self.is_replicated {
            let replicas = super::of_service(self.view, &PODS, self.pod, self.service);
            if replicas.into_iter().filter(is_placed).any(|other| other.node != self.pod.node) {
                return json!({format!("{SPREAD_PREFIX}{}", self.service): "true"});
            }
        }

        let missing = self.keys.iter().filter(|key| match recorded(self.view, &self.record, key) {
            None => true,
            Some(node) if self.has_host_data || self.pod.node.as_deref() == Some(node) => false,
            Some(node) => !self.node_exists(node) || self.node_with_volume() == self.pod.node.as_deref(),
        });
        missing.map(|key| (key.clone(), self.pod.node.as_deref())).collect()
    }
}

fn is_placed(pod: &&Arc<Object>) -> bool {
    pod.node.is_some()
        && pod.meta.labels.contains_key(SERVICE_LABEL)
        && !pod.meta.is_terminating()
        && !pods::has_ended(pod)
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

fn replicas(view: &View, pod: &Object) -> Option<i32> {
    let (_, name) = former_writer::workload(view, pod).filter(|(kind, _)| *kind == "Deployment")?;
    view.get::<Deployment>(pod.key.namespace(), name)?.spec.as_ref()?.replicas
}

fn host_name(node: &Object) -> &str {
    node.meta.labels.get(HOSTNAME).unwrap_or(node.key.name())
}

fn takes_pods(node: &Object) -> bool {
    let facts = node.node_facts();
    facts.health == NodeReadiness::Ready && facts.taints.iter().all(|it| it.key != "node.kubernetes.io/unschedulable")
}

/// Returns whether a key stands for a path, whose leading slash is written as an underscore.
fn is_path_key(key: &str) -> bool {
    key.contains("._")
}

fn recorded<'a>(view: &'a View, record: &Key, key: &str) -> Option<&'a str> {
    view.object(record)?.value()["data"][key].as_str()
}

fn reconcile(view: &View, key: &Key, _: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let pod = view.object(key).filter(|pod| is_placed(pod) && requests::is_namespace_active(view, key.namespace()));
    let Some(tied) = pod.and_then(|pod| TiedPod::of(view, pod)) else { return plan };

    let data = tied.missing_entries();
    let record = tied.record;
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

    fn add(world: &mut ControllerFixture, service: &str, mut pod: Value) {
        pod["metadata"]["labels"] = json!({PROJECT_LABEL: "shop", SERVICE_LABEL: service});
        compose::gate_writer(&mut pod);
        world.create("", "pods", "Pod", "default", service, pod);
    }

    fn reader(path: &str) -> Value {
        let container = json!({"volumeMounts": [{"name": "v", "readOnly": true}]});
        json!({"spec": {"containers": [container], "volumes": [{"name": "v", "hostPath": {"path": path}}]}})
    }

    /// Lets the pod's gate open if it can, and returns the node that the pod selects.
    fn selected_node(world: &mut ControllerFixture, name: &str) -> Value {
        let pod = format!("pods default/{name}");
        let plan = world.plan(&compose::CONTROLLER, &pod);
        world.apply(&plan);
        world.value(&world.key(&pod))["spec"]["nodeSelector"][HOSTNAME].clone()
    }

    /// Returns a cluster with a new pod `db`, which has a PVC and last ran on n1.
    fn database(nodes: &str, path: &str) -> ControllerFixture {
        let mut world = ControllerFixture::read(nodes);
        let record = json!({"data": {"db.ports": "n1", "db._srv": "n1"}});
        world.create("", "configmaps", "ConfigMap", "default", "shop.host-paths", record);

        let ports = json!([{"containerPort": 5432, "hostPort": 5432, "hostIP": "127.0.0.1"}]);
        let volumes = json!([
            {"name": "data", "persistentVolumeClaim": {"claimName": "data"}},
            {"name": "host", "hostPath": {"path": path}},
        ]);
        let owner =
            json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "db", "uid": "db", "controller": true});
        let spec = json!({"containers": [{"ports": ports}], "volumes": volumes});
        add(&mut world, "db", json!({"metadata": {"ownerReferences": [owner]}, "spec": spec}));
        world
    }

    fn bind_volume_on_n2(world: &mut ControllerFixture) {
        let claim = json!({"spec": {"volumeName": "data"}, "status": {"phase": "Bound"}});
        world.create("", "persistentvolumeclaims", "PersistentVolumeClaim", "default", "data", claim);

        let claim = world.value(&world.key("persistentvolumeclaims default/data"));
        let spec = json!({
            "claimRef": {"namespace": "default", "name": "data", "uid": claim["metadata"]["uid"]},
            "csi": {"driver": persistent_volumes::LOCAL_PROVISIONER, "volumeHandle": "data"},
            "nodeAffinity": persistent_volumes::affinity_to("n2"),
        });
        world.create("", "persistentvolumes", "PersistentVolume", "", "data", json!({"spec": spec}));
    }

    #[test]
    fn a_host_port_yields_to_the_volume_and_to_a_deleted_node() {
        for (nodes, has_volume) in [("node n1 | node n2", true), ("node n1 silent | node n2", true), ("node n2", false)]
        {
            let mut world = database(nodes, "/etc/localtime");
            if has_volume {
                bind_volume_on_n2(&mut world);
            }
            assert!(world.plan(&compose::CONTROLLER, "pods default/db").reasons.is_empty(), "{nodes}");
            assert_eq!(selected_node(&mut world, "db"), Value::Null, "{nodes}");

            world.edit("pods default/db", |pod| pod["spec"]["nodeName"] = json!("n2"));
            world.apply(&world.plan(&CONTROLLER, "pods default/db"));
            assert_eq!(world.value(&world.key("configmaps default/shop.host-paths"))["data"]["db.ports"], "n2");
        }
    }

    #[test]
    fn files_of_the_machine_do_not_yield_to_the_volume() {
        let mut world = database("node n1 | node n2", "/srv");
        bind_volume_on_n2(&mut world);

        let reasons = world.plan(&compose::CONTROLLER, "pods default/db").reasons.concat();
        assert!(reasons.starts_with("node n1 has the path /srv, but the service's volume is on node n2"), "{reasons}");
    }

    #[test]
    fn the_selector_of_a_host_port_blocks_neither_a_move_nor_a_restore() {
        let mut world = database("node n1 | node n2", "/etc/localtime");
        assert_eq!(selected_node(&mut world, "db"), "n1");
        assert!(world.plan(&compose::CONTROLLER, "pods default/db").requests.is_empty());

        let pod = world.view.object(&world.key("pods default/db")).unwrap();
        assert_eq!(without_selector(&world.view, pod)["spec"]["nodeSelector"], json!({}));

        bind_volume_on_n2(&mut world);
        let plan = world.plan(&compose::CONTROLLER, "pods default/db");
        assert!(matches!(plan.requests[0].action, RequestAction::Delete { .. }));
    }

    #[test]
    fn another_service_with_a_path_joins_the_project() {
        let node = |path| successor("/srv/db", "node n1 | node n2", ("pg", path)).1;
        assert_eq!(["/srv/db/wal", "/mnt/other", "/etc/localtime"].map(node), [json!("n1"), json!("n1"), Value::Null]);
    }

    #[test]
    fn every_kind_of_tie_waits_for_the_first_pod_and_follows_it() {
        for second in [
            reader("/dev/dri"),
            json!({"spec": {"hostNetwork": true}}),
            json!({"spec": {"containers": [{"ports": [{"containerPort": 80, "hostPort": 80, "hostIP": "127.0.0.1"}]}]}}),
            json!({"metadata": {"annotations": {"compose.copepod.io/host-gateway": "host"}}, "spec": {}}),
        ] {
            let mut world = ControllerFixture::read("node n1 | node n2");
            add(&mut world, "a", reader("/srv/media"));
            add(&mut world, "b", second);
            assert!(world.plan(&compose::CONTROLLER, "pods default/a").reasons.is_empty());
            assert!(world.plan(&compose::CONTROLLER, "pods default/b").reasons[0].starts_with("waiting for pod a "));

            let woken =
                world.woken(&compose::CONTROLLER, "pods default/a", |pod| pod["spec"]["nodeName"] = json!("n2"));
            assert!(woken.contains(&world.key("pods default/b")));
            assert_eq!(selected_node(&mut world, "b"), "n2");
        }
    }

    #[test]
    fn services_that_already_run_on_different_nodes_stay_there() {
        let mut world = ControllerFixture::read("node n1 | node n2");
        let record = json!({"data": {"a._srv": "n1", "b._srv": "n2"}});
        world.create("", "configmaps", "ConfigMap", "default", "shop.host-paths", record);

        for (service, node) in [("a", "n1"), ("b", "n2")] {
            add(&mut world, service, reader("/srv"));
            assert_eq!(selected_node(&mut world, service), node);
        }
    }

    #[test]
    fn a_service_stays_with_the_node_that_has_its_data() {
        assert_eq!(replacement("/srv/db", "node n1 | node n2"), (String::new(), json!("n1")));
        assert!(replacement("/srv/db", "node n1 silent | node n2").0.starts_with("waiting for node n1"));
        let (reason, _) = replacement("/srv/db", "node n2");
        let (first, _) = reason.split_once("delete configmap shop.host-paths -n ").unwrap();
        assert!(first.contains("restore BACKUP --lost-node n1"), "{reason}");
        assert_eq!(replacement("/etc/localtime", "node n2"), (String::new(), Value::Null));
    }
}
