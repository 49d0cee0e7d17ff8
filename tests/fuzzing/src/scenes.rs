//! Small clusters with valid objects of every kind, which the targets change.
//!
//! A scene is a YAML file whose documents are created in order, after those of `scenes/base.yaml`. A `status` is written
//! as its owner would write it. A document for an object that exists is a merge patch, which is applied once the
//! cluster has come to rest. The state after every round is kept, so inputs also meet rollouts that are half done.

use std::sync::OnceLock;

use copepod_api::{
    ClusterLevel, Key, Patch, RequestAction,
    decode::{self, DecodeLimits},
};
use copepod_registry::Catalog;
use copepod_scheduler::Scheduler;
use serde_json::{Value, json};

use crate::cluster::{FuzzCluster, request};

/// A cluster that has not come to rest by then goes on with the next patch.
const ROUNDS_MAX: usize = 12;

/// The custom kinds that controllers read. Their CRDs allow any content here, as a CRD that users install may.
const CUSTOM_KINDS: &[(&str, &str, &str, &str)] = &[
    ("copepod.io", "AddressPool", "addresspools", "Cluster"),
    ("copepod.io", "BackupSchedule", "backupschedules", "Cluster"),
    ("copepod.io", "PushedImage", "pushedimages", "Namespaced"),
    (GATEWAY_API, "BackendTLSPolicy", "backendtlspolicies", "Namespaced"),
    (GATEWAY_API, "GRPCRoute", "grpcroutes", "Namespaced"),
    (GATEWAY_API, "Gateway", "gateways", "Namespaced"),
    (GATEWAY_API, "GatewayClass", "gatewayclasses", "Cluster"),
    (GATEWAY_API, "HTTPRoute", "httproutes", "Namespaced"),
    (GATEWAY_API, "ListenerSet", "listenersets", "Namespaced"),
    (GATEWAY_API, "ReferenceGrant", "referencegrants", "Namespaced"),
    (GATEWAY_API, "TCPRoute", "tcproutes", "Namespaced"),
    (GATEWAY_API, "TLSRoute", "tlsroutes", "Namespaced"),
    (GATEWAY_API, "UDPRoute", "udproutes", "Namespaced"),
    (SNAPSHOT_API, "VolumeSnapshot", "volumesnapshots", "Namespaced"),
    (SNAPSHOT_API, "VolumeSnapshotClass", "volumesnapshotclasses", "Cluster"),
    (SNAPSHOT_API, "VolumeSnapshotContent", "volumesnapshotcontents", "Cluster"),
];
const GATEWAY_API: &str = "gateway.networking.k8s.io";
const SNAPSHOT_API: &str = "snapshot.storage.k8s.io";

pub struct FuzzScene {
    pub name: &'static str,
    text: &'static str,
    stages: OnceLock<Vec<FuzzCluster>>,
}

pub static SCENES: [FuzzScene; 9] = [
    FuzzScene::new("deployments", include_str!("scenes/deployments.yaml")),
    FuzzScene::new("sets", include_str!("scenes/sets.yaml")),
    FuzzScene::new("jobs", include_str!("scenes/jobs.yaml")),
    FuzzScene::new("services", include_str!("scenes/services.yaml")),
    FuzzScene::new("gateways", include_str!("scenes/gateways.yaml")),
    FuzzScene::new("storage", include_str!("scenes/storage.yaml")),
    FuzzScene::new("scheduling", include_str!("scenes/scheduling.yaml")),
    FuzzScene::new("policies", include_str!("scenes/policies.yaml")),
    FuzzScene::new("extensions", include_str!("scenes/extensions.yaml")),
];

impl FuzzScene {
    const fn new(name: &'static str, text: &'static str) -> FuzzScene {
        FuzzScene { name, text, stages: OnceLock::new() }
    }

    pub fn stages(&self) -> &[FuzzCluster] {
        static BASE: OnceLock<FuzzCluster> = OnceLock::new();
        let base = BASE.get_or_init(|| {
            let mut stages = play(FuzzCluster::empty(), include_str!("scenes/base.yaml"));
            let mut cluster = stages.pop().expect("a stage");
            cluster.commit(&[ClusterLevel::NEWEST.create()]).expect("the level is set");
            cluster
        });
        self.stages.get_or_init(|| play(base.clone(), self.text))
    }
}

fn play(mut cluster: FuzzCluster, text: &str) -> Vec<FuzzCluster> {
    let documents = decode::yaml_documents(text.as_bytes(), &DecodeLimits::default()).expect("a scene is YAML");
    let mut scheduler = Scheduler::new();
    let mut stages = Vec::new();
    let mut settle = |cluster: &mut FuzzCluster| {
        for _ in 0..ROUNDS_MAX {
            stages.push(cluster.clone());
            if cluster.is_idle() {
                break;
            }
            cluster.round(&mut scheduler);
            cluster.wait(10);
        }
    };
    for (group, kind, plural, scope) in CUSTOM_KINDS {
        if documents.iter().any(|document| document.value["kind"].as_str().is_some_and(|used| kind.starts_with(used))) {
            write(&mut cluster, open_definition(group, kind, plural, scope), &mut settle);
        }
    }
    for document in documents {
        write(&mut cluster, document.value, &mut settle);
    }
    settle(&mut cluster);
    stages
}

fn write(cluster: &mut FuzzCluster, object: Value, settle: &mut impl FnMut(&mut FuzzCluster)) {
    let catalog = Catalog::of(&cluster.view);
    let mut kinds = catalog.entries().iter().map(|entry| &entry.kind);
    let kind = kinds.find(|kind| object["kind"] == *kind.name && object["apiVersion"] == kind.api_version());
    let kind = kind.unwrap_or_else(|| panic!("the kind of {object} is not served"));
    let namespace =
        if kind.is_namespaced() { object["metadata"]["namespace"].as_str().unwrap_or("default") } else { "" };
    let key = Key::new(kind.resource(), namespace, object["metadata"]["name"].as_str().expect("a name"));
    let merge = |patch: Value| RequestAction::Patch { patch: Patch::Merge(patch) };
    let status = object.get("status").map(|status| merge(json!({"status": status})));
    let action = if cluster.view.object(&key).is_some() {
        settle(cluster);
        merge(object)
    } else {
        RequestAction::Create { object }
    };
    for (subresource, action) in [("", action)].into_iter().chain(status.map(|status| ("status", status))) {
        let written = cluster.commit(&[request(&key, &kind.version, subresource, action)]);
        written.unwrap_or_else(|refusal| panic!("{key} of a scene is refused: {refusal}"));
    }
}

fn open_definition(group: &str, kind: &str, plural: &str, scope: &str) -> Value {
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let version =
        json!({"name": "v1", "served": true, "storage": true, "subresources": {"status": {}}, "schema": schema});
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.{group}"), "annotations": {"api-approved.kubernetes.io": "unapproved"}},
        "spec": {"group": group, "scope": scope, "names": {"kind": kind, "plural": plural}, "versions": [version]},
    })
}

/// The keys of the objects in a cluster, without the CRDs that allow anything.
pub fn keys(cluster: &FuzzCluster) -> Vec<Key> {
    let is_open_definition =
        |name: &str| CUSTOM_KINDS.iter().any(|(group, _, plural, _)| name.split_once('.') == Some((plural, group)));
    let objects = cluster.view.resources().flat_map(|resource| cluster.view.objects(resource, None));
    objects.map(|object| object.key.clone()).filter(|key| !is_open_definition(key.name())).collect()
}

/// A stored object without its managed fields, which are half of it and would draw half of the changes.
pub fn content(cluster: &FuzzCluster, key: &Key) -> Option<Value> {
    let bytes = cluster.view.object(key)?.bytes_without_managed_fields();
    Some(serde_json::from_slice(&bytes).expect("a stored object is JSON"))
}
