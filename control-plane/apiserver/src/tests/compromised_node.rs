//! What an attacker can do with a node's certificate, tried on everything that is served.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    EncodedObject, Key, Timestamp, node::restriction::MIRROR_POD_ANNOTATION, resource::PODS as POD, time::rfc3339,
};
use http::Method;
use serde_json::{Value, json};

use super::{
    MERGE, PODS,
    client::{As, Http, TestApiServer},
};

/// The name of objects that have nothing to do with the node; one of each kind.
const THEIRS: &str = "theirs";

/// What a node may do with objects that are not its own, by resource as discovery names it. A line added here is
/// granted to everybody who takes over one machine of a cluster.
const MAY: &str = "
authentication.k8s.io/v1 selfsubjectreviews: create
authentication.k8s.io/v1 tokenreviews: create
authorization.k8s.io/v1 localsubjectaccessreviews: create
authorization.k8s.io/v1 selfsubjectaccessreviews: create
authorization.k8s.io/v1 selfsubjectrulesreviews: create
authorization.k8s.io/v1 subjectaccessreviews: create
certificates.k8s.io/v1 certificatesigningrequests: create get list watch
events.k8s.io/v1 events: create
node.k8s.io/v1 runtimeclasses: get list watch
storage.k8s.io/v1 csidrivers: get list watch
v1 endpoints: get
v1 events: create
v1 services: get list watch
";

/// What a node may do with the objects that have its name.
const MAY_WITH_OWN: &str = "
storage.k8s.io/v1 csinodes: create delete get patch update
v1 nodes: create get patch update
v1 nodes/status: patch update
";

#[tokio::test]
async fn a_taken_node_gets_what_is_listed_here_and_nothing_else() {
    let server = TestApiServer::start().await;
    store_one_of_each_kind(&server, THEIRS, "n2");
    // A mirror pod as a node could write it before mirror pods were validated: it names objects of others.
    let mirror = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": "mirror", "namespace": "default", "uid": "m", "annotations": {MIRROR_POD_ANNOTATION: "x"}},
        "spec": {
            "nodeName": "n1", "serviceAccountName": THEIRS, "imagePullSecrets": [{"name": THEIRS}],
            "resourceClaims": [{"name": "c", "resourceClaimName": THEIRS}],
            "containers": [{"name": "c", "envFrom": [
                {"secretRef": {"name": THEIRS}}, {"configMapRef": {"name": THEIRS}},
            ]}],
            "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": THEIRS}}],
        },
    });
    server.memory.store(Key::new(POD, "default", "mirror"), EncodedObject::encode(&mirror));
    assert_eq!(allowed(&server, THEIRS).await, read(MAY));
}

#[tokio::test]
async fn a_node_keeps_what_bears_its_name() {
    let server = TestApiServer::start().await;
    store_one_of_each_kind(&server, "n1", "n2");
    let (mut own, others) = (allowed(&server, "n1").await, read(MAY));
    own.retain(|what| !others.contains(what));
    assert_eq!(own, read(MAY_WITH_OWN));
}

fn read(table: &str) -> BTreeSet<String> {
    let lines = table.lines().filter_map(|line| line.split_once(": "));
    lines.flat_map(|(what, verbs)| verbs.split(' ').map(move |verb| format!("{what} {verb}"))).collect()
}

/// Writes to the store directly, so that new kinds need no code here.
fn store_one_of_each_kind(server: &TestApiServer, name: &str, node: &str) {
    for entry in copepod_registry::entries() {
        let namespace = if entry.kind.is_namespaced() { "default" } else { "" };
        let mut object = json!({
            "apiVersion": entry.kind.api_version(), "kind": entry.kind.name,
            "metadata": {"name": name, "uid": name, "creationTimestamp": rfc3339(Timestamp::UNIX_EPOCH)},
        });
        match &*entry.kind.plural {
            "pods" => object["spec"] = json!({"nodeName": node, "containers": []}),
            "persistentvolumeclaims" => {
                (object["spec"], object["status"]) = (json!({"volumeName": name}), json!({"phase": "Bound"}));
            }
            "persistentvolumes" => {
                object["spec"] = json!({"claimRef": {"namespace": "default", "name": name, "uid": name}});
            }
            _ => {}
        }
        if entry.kind.is_namespaced() {
            object["metadata"]["namespace"] = json!(namespace);
        }
        server.memory.store(Key::new(entry.kind.resource(), namespace, name), EncodedObject::encode(&object));
    }
}

/// Everything that the node `n1` is allowed to do with the objects of a name, and with collections.
async fn allowed(server: &TestApiServer, name: &str) -> BTreeSet<String> {
    let (admin, node) = (server.client(As::Admin), server.client(As::Node));
    let mut allowed = BTreeSet::new();
    for (group_version, resources) in served(&admin).await {
        for resource in resources {
            let (plural, subresource) = match resource["name"].as_str().unwrap().split_once('/') {
                Some((plural, subresource)) => (plural, format!("/{subresource}")),
                None => (resource["name"].as_str().unwrap(), String::new()),
            };
            let root = if group_version == "v1" { "/api/v1".to_owned() } else { format!("/apis/{group_version}") };
            let all = format!("{root}/{plural}");
            let collection = match resource["namespaced"] == true {
                true => format!("{root}/namespaces/default/{plural}"),
                false => all.clone(),
            };
            let own = format!("{collection}/{name}{subresource}");
            let body = json!({
                "apiVersion": group_version, "kind": resource["kind"], "metadata": {"name": name}, "spec": {"x": "y"},
            });
            for verb in resource["verbs"].as_array().unwrap() {
                let verb = verb.as_str().unwrap();
                let made = if subresource.is_empty() { &collection } else { &own };
                let tries = match verb {
                    "get" => vec![(Method::GET, own.clone())],
                    "list" => vec![(Method::GET, collection.clone()), (Method::GET, all.clone())],
                    "watch" => {
                        vec![(Method::GET, format!("{collection}?watch=1")), (Method::GET, format!("{all}?watch=1"))]
                    }
                    "create" => vec![(Method::POST, made.clone())],
                    "update" => vec![(Method::PUT, own.clone())],
                    "patch" => vec![(Method::PATCH, own.clone())],
                    "delete" => vec![(Method::DELETE, own.clone())],
                    "deletecollection" => vec![(Method::DELETE, collection.clone())],
                    other => panic!("{plural} has a verb that is not tried here: {other}"),
                };
                for (method, path) in tries {
                    let kind = if method == Method::PATCH { MERGE } else { "application/json" };
                    let has_body = ![Method::GET, Method::DELETE].contains(&method);
                    let text = if has_body { body.to_string() } else { String::new() };
                    let dry = if path.contains('?') { path } else { format!("{path}?dryRun=All") };
                    let answer = node.open(method, &dry, &[("content-type", kind)], &text).await;
                    if answer.status() != 403 {
                        allowed.insert(format!("{group_version} {plural}{subresource} {verb}"));
                    }
                }
            }
        }
    }
    allowed
}

/// The resources that discovery lists, by group and version.
async fn served(admin: &Http) -> BTreeMap<String, Vec<Value>> {
    let groups = admin.get("/apis").await.json();
    let versions = groups["groups"].as_array().unwrap().iter().flat_map(|group| group["versions"].as_array().unwrap());
    let mut served = BTreeMap::new();
    for version in versions.map(|version| version["groupVersion"].as_str().unwrap()).chain(["v1"]) {
        let path = if version == "v1" { "/api/v1".to_owned() } else { format!("/apis/{version}") };
        served.insert(version.to_owned(), admin.get(&path).await.json()["resources"].as_array().unwrap().clone());
    }
    served
}

#[tokio::test]
async fn nobody_reads_the_log_of_anothers_pod_by_an_event_that_he_made_up() {
    let server = TestApiServer::start().await;
    let (admin, node) = (server.client(As::Admin), server.client(As::Node));
    let event = |name: &str| {
        json!({
            "metadata": {"name": name, "annotations": {"copepod.io/told-by-node": "n1"}}, "reason": "Started",
            "involvedObject": {"kind": "Pod", "namespace": "default", "name": "ghost", "uid": "theirs"},
            "source": {"component": "copepod-agent", "host": "n1"}, "lastTimestamp": "2026-01-01T00:00:00Z",
        })
    };
    const EVENTS: &str = "/api/v1/namespaces/default/events";
    let log = format!("{PODS}/ghost/log?container=c");
    assert_eq!(admin.post(EVENTS, &event("made-up")).await.code, 201);
    assert_eq!(admin.get(&log).await.code, 404);
    assert_eq!(node.post(EVENTS, &event("true")).await.code, 201);
    assert_eq!(admin.get(&log).await.text, "c on n1 tail None\n");
    // An event that somebody else has changed is not the node's own, and a node changes only its own.
    let path = format!("{EVENTS}/true");
    let other = json!({"involvedObject": {"uid": "another"}});
    assert_eq!(admin.patch(&path, MERGE, &other).await.code, 200);
    assert_eq!(admin.get(&log).await.code, 404);
    let refusal = node.patch(&path, MERGE, &other).await.refusal();
    assert!(refusal.ends_with("node \"n1\" can only change events that it wrote"), "{refusal}");
}

#[tokio::test]
async fn a_mirror_pod_names_nothing_and_is_its_nodes() {
    let server = TestApiServer::start().await;
    let (admin, node) = (server.client(As::Admin), server.client(As::Node));
    let made = node.post("/api/v1/nodes", &json!({"metadata": {"name": "n1"}})).await.json();
    let owner = json!({
        "apiVersion": "v1", "kind": "Node", "name": "n1", "uid": made["metadata"]["uid"], "controller": true,
    });
    let mirror = |change: &dyn Fn(&mut Value)| {
        let mut pod = json!({
            "metadata": {"name": "m", "annotations": {MIRROR_POD_ANNOTATION: "x"}, "ownerReferences": [owner]},
            "spec": {"nodeName": "n1", "containers": [{"name": "c", "image": "x"}],
                     "volumes": [{"name": "v", "hostPath": {"path": "/etc"}}]},
        });
        change(&mut pod);
        pod
    };
    let refused = async |change: &dyn Fn(&mut Value)| node.post(PODS, &mirror(change)).await.refusal();
    type Case<'a> = (&'a dyn Fn(&mut Value), &'a str);
    let owners: [Case<'_>; 4] = [
        (&|owners| *owners = json!([]), "with a single owner reference, set to itself"),
        (&|owners| owners[0]["name"] = json!("n2"), "with an owner reference set to itself"),
        (&|owners| owners[0]["controller"] = json!(false), "set to itself with controller=true"),
        (&|owners| owners[0]["uid"] = json!("older"), "but the owner reference has \"older\""),
    ];
    for (change, why) in owners {
        let refusal = refused(&|pod| change(&mut pod["metadata"]["ownerReferences"])).await;
        assert!(refusal.starts_with("403") && refusal.ends_with(why), "{refusal}");
    }
    let named = [
        ("/spec/serviceAccountName", json!("default"), "service account"),
        ("/spec/imagePullSecrets", json!([{"name": "s"}]), "secrets: spec.imagePullSecrets"),
        (
            "/spec/resourceClaims",
            json!([{"name": "c", "resourceClaimName": "s"}]),
            "resource claims: spec.resourceClaims",
        ),
        ("/spec/containers/0/envFrom", json!([{"secretRef": {"name": "s"}}]), "secrets: spec.containers[0].envFrom[0]"),
        (
            "/spec/containers/0/env",
            json!([{"name": "A", "valueFrom": {"configMapKeyRef": {"name": "s", "key": "k"}}}]),
            "config maps: spec.containers[0].env[0].valueFrom.configMapKeyRef",
        ),
        ("/spec/volumes/0", json!({"name": "v", "secret": {"secretName": "s"}}), "secrets: spec.volumes[0].secret"),
        (
            "/spec/volumes/0",
            json!({"name": "v", "csi": {"driver": "d", "nodePublishSecretRef": {"name": "s"}}}),
            "API objects: spec.volumes[0].csi",
        ),
        (
            "/spec/volumes/0",
            json!({"name": "v", "persistentVolumeClaim": {"claimName": "s"}}),
            "persistent volume claims: spec.volumes[0].persistentVolumeClaim",
        ),
        (
            "/spec/volumes/0",
            json!({"name": "v", "ephemeral": {"volumeClaimTemplate": {"spec": {
                "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}},
            }}}}),
            "persistent volume claims: spec.volumes[0].ephemeral",
        ),
        (
            "/spec/volumes/0",
            json!({"name": "v", "projected": {"sources": [{"serviceAccountToken": {"path": "t"}}]}}),
            "service accounts: spec.volumes[0].projected.sources[0].serviceAccountToken",
        ),
    ];
    for (place, value, what) in named {
        let put = |pod: &mut Value| {
            let (parent, field) = place.rsplit_once('/').unwrap();
            match pod.pointer_mut(parent).unwrap() {
                Value::Array(list) => list[0] = value.clone(),
                parent => parent[field] = value.clone(),
            }
        };
        let refusal = refused(&put).await;
        assert!(refusal.starts_with("403") && refusal.contains(what), "{what}: {refusal}");
    }
    let made = node.post(PODS, &mirror(&|_| ())).await;
    assert_eq!(made.code, 201, "{}", made.text);
    let spec = &made.json()["spec"];
    assert!(spec.get("serviceAccountName").is_none() && spec["volumes"].as_array().unwrap().len() == 1, "{spec}");
    // A mirror pod stays one: without the annotation it would be a pod that was assigned to the node.
    let plain = json!({"metadata": {"annotations": {MIRROR_POD_ANNOTATION: null}}});
    for (http, path) in [(&node, "m/status"), (&admin, "m"), (&admin, "m/status")] {
        let refusal = http.patch(&format!("{PODS}/{path}"), MERGE, &plain).await.refusal();
        assert!(refusal.ends_with("[kubernetes.io/config.mirror] may not be added, changed or removed"), "{refusal}");
    }
}
