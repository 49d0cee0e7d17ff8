//! Turns one item of a cluster's description into the requests that create it.
//!
//! A workload is `KIND NAME REPLICAS WORD...`, where the kind is `deployment`, `statefulset`, `job` or `pod`.
//! These words exist:
//!
//! | word | meaning |
//! |---|---|
//! | `recreate`, `surge=N` | the strategy |
//! | `cpu=N` | each pod requests so many millicores |
//! | `min-ready=N` | `minReadySeconds` |
//! | `retries=N` | a Job's `backoffLimit` |
//! | `ignores-evictions` | a Job's `podFailurePolicy` does not count them, as in Compose |
//! | `apart` | a required anti-affinity keeps the replicas on different nodes |
//! | `local=NODE` | all pods write to one local volume on that node |
//! | `own=NODE,NODE` | each replica of a StatefulSet has its own local volume, on these nodes |
//! | `nfs` | all pods write to one volume that every node can mount |
//! | `scratch`, `tmpfs` | an `emptyDir` on the disk or in memory |
//! | `budget=N` | a PodDisruptionBudget with this `minAvailable` |
//! | `unavailable=N` | a PodDisruptionBudget with this `maxUnavailable` |
//! | `quota=N` | the namespace may have so many pods |
//! | `pinned=NODE` | the template sets `nodeName` |
//! | `host-network`, `host-path=PATH` | a Compose service that uses this of its machine |
//! | `writes` | that service mounts its host path writable |
//! | `tolerant` | the pods tolerate every taint |

use copepod_api::{
    Patch, Request, RequestAction, RequestTarget, Resource, User, WriteOptions,
    compose::{PROJECT_LABEL, SERVICE_LABEL},
    k8s_openapi::api::core::v1::Node,
    persistent_volumes::{self, LOCAL_PROVISIONER},
};
use serde_json::{Value, json};

const HOSTNAME: &str = "kubernetes.io/hostname";

/// The words of one item.
struct Item<'a> {
    name: &'a str,
    words: Vec<&'a str>,
}

pub fn requests(text: &str) -> Vec<Request> {
    let words: Vec<&str> = text.split_whitespace().collect();
    let item = Item { name: words[1], words };
    if item.words[0] == "node" {
        return item.node();
    }

    let mut objects = vec![json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": item.name}})];
    objects.extend(item.storage());
    if let Some(n_pods) = item.value("quota") {
        objects.push(item.object("v1", "ResourceQuota", json!({"hard": {"pods": n_pods}})));
    }
    if let Some(minimum) = item.number("budget") {
        let spec = json!({"minAvailable": minimum, "selector": item.selector()});
        objects.push(item.object("policy/v1", "PodDisruptionBudget", spec));
    }
    if let Some(maximum) = item.number("unavailable") {
        let spec = json!({"maxUnavailable": maximum, "selector": item.selector()});
        objects.push(item.object("policy/v1", "PodDisruptionBudget", spec));
    }

    objects.push(item.workload());
    objects.into_iter().map(create).collect()
}

/// The request that creates an object of a kind whose plural ends in `s`.
pub fn create(object: Value) -> Request {
    let api_version = object["apiVersion"].as_str().unwrap();
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    let plural = object["kind"].as_str().unwrap().to_lowercase() + "s";

    let target = RequestTarget {
        resource: Resource::new(group.to_owned(), plural),
        version: version.into(),
        namespace: object["metadata"]["namespace"].as_str().unwrap_or_default().into(),
        name: object["metadata"]["name"].as_str().unwrap().into(),
        subresource: "".into(),
    };
    let options = WriteOptions { field_manager: "test".to_owned(), ..WriteOptions::default() };
    Request { user: User::system("admin"), target, action: RequestAction::Create { object }, options }
}

/// The request that sets the condition `Ready` of a node.
pub fn report_health(node: &str, ready: &str) -> Request {
    let patch = Patch::Merge(json!({"status": {"conditions": [{"type": "Ready", "status": ready}]}}));
    Request::of::<Node>(&User::system("admin"), "", node, "status", RequestAction::Patch { patch })
}

impl Item<'_> {
    fn has(&self, word: &str) -> bool {
        self.words.contains(&word)
    }

    fn value(&self, key: &str) -> Option<&str> {
        self.words.iter().find_map(|word| word.strip_prefix(key)?.strip_prefix('='))
    }

    fn number(&self, key: &str) -> Option<u32> {
        self.value(key).map(|text| text.parse().unwrap())
    }

    fn selector(&self) -> Value {
        json!({"matchLabels": {"app": self.name}})
    }

    fn object(&self, api_version: &str, kind: &str, spec: Value) -> Value {
        let mut metadata = json!({"name": self.name, "namespace": self.name, "labels": {"app": self.name}});
        if self.has("writes") {
            metadata["labels"][PROJECT_LABEL] = json!(self.name);
            metadata["labels"][SERVICE_LABEL] = json!(self.name);
        }
        json!({"apiVersion": api_version, "kind": kind, "metadata": metadata, "spec": spec})
    }

    fn node(&self) -> Vec<Request> {
        let cpu = format!("{}m", self.number("cpu").unwrap_or(4000));
        let node = json!({
            "apiVersion": "v1",
            "kind": "Node",
            "metadata": {"name": self.name, "labels": {HOSTNAME: self.name}},
            "status": {"allocatable": {"cpu": cpu, "memory": "8Gi", "pods": "110"}},
        });
        vec![create(node), report_health(self.name, "True")]
    }

    fn storage(&self) -> Vec<Value> {
        let Some(nodes) = self.value("own") else { return self.volume_with_claim(self.name, self.value("local")) };

        let of_replica = |(ordinal, node)| self.volume_with_claim(&format!("data-{}-{ordinal}", self.name), Some(node));
        nodes.split(',').enumerate().flat_map(of_replica).collect()
    }

    fn volume_with_claim(&self, name: &str, node: Option<&str>) -> Vec<Value> {
        let (mode, mut volume) = match node {
            Some(node) => {
                let source = json!({"driver": LOCAL_PROVISIONER, "volumeHandle": name});
                ("ReadWriteOnce", json!({"csi": source, "nodeAffinity": persistent_volumes::affinity_to(node)}))
            }
            None if self.has("nfs") => ("ReadWriteMany", json!({"nfs": {"server": "files", "path": "/export"}})),
            None => return Vec::new(),
        };
        volume["accessModes"] = json!([mode]);
        volume["capacity"] = json!({"storage": "1Gi"});

        let spec = json!({"accessModes": [mode], "volumeName": name, "resources": {"requests": {"storage": "1Gi"}}});
        let mut claim = self.object("v1", "PersistentVolumeClaim", spec);
        claim["metadata"]["name"] = json!(name);
        vec![json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": volume}), claim]
    }

    fn workload(&self) -> Value {
        let replicas: u32 = self.words[2].parse().unwrap();
        let mut template = json!({"metadata": {"labels": {"app": self.name}}, "spec": self.pod_spec()});
        if self.has("host-network") || self.value("host-path").is_some() {
            template["metadata"]["labels"][PROJECT_LABEL] = json!(self.name);
            template["metadata"]["labels"][SERVICE_LABEL] = json!(self.name);
        }
        let mut spec = json!({"replicas": replicas, "selector": self.selector(), "template": template});
        spec["minReadySeconds"] = json!(self.number("min-ready").unwrap_or(0));

        match self.words[0] {
            "deployment" => {
                if self.has("recreate") {
                    spec["strategy"] = json!({"type": "Recreate"});
                } else if let Some(surge) = self.number("surge") {
                    spec["strategy"] = json!({"rollingUpdate": {"maxSurge": surge, "maxUnavailable": 1}});
                }
                self.object("apps/v1", "Deployment", spec)
            }
            "statefulset" => {
                if self.value("own").is_some() {
                    let claim =
                        json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
                    spec["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}, "spec": claim}]);
                    spec["template"]["spec"]["containers"][0]["volumeMounts"] =
                        json!([{"name": "data", "mountPath": "/data"}]);
                }
                self.object("apps/v1", "StatefulSet", spec)
            }
            "job" => {
                let mut spec = json!({"backoffLimit": self.number("retries").unwrap_or(6), "template": template});
                spec["template"]["spec"]["restartPolicy"] = json!("Never");
                if self.has("ignores-evictions") {
                    let evicted = json!([{"type": "DisruptionTarget", "status": "True"}]);
                    spec["podFailurePolicy"] = json!({"rules": [{"action": "Ignore", "onPodConditions": evicted}]});
                }
                self.object("batch/v1", "Job", spec)
            }
            "pod" => self.object("v1", "Pod", self.pod_spec()),
            other => panic!("unknown kind {other}"),
        }
    }

    fn pod_spec(&self) -> Value {
        let mut container = json!({"name": "app", "image": "app:1"});
        if let Some(cpu) = self.number("cpu") {
            container["resources"] = json!({"requests": {"cpu": format!("{cpu}m")}});
        }

        let mut spec = json!({"automountServiceAccountToken": false});
        if let Some(volume) = self.volume() {
            container["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);
            spec["volumes"] = json!([volume]);
        }
        if self.has("apart") {
            let terms = json!([{"topologyKey": HOSTNAME, "labelSelector": self.selector()}]);
            spec["affinity"] = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms}});
        }
        if let Some(node) = self.value("pinned") {
            spec["nodeName"] = json!(node);
        }
        if self.has("host-network") {
            spec["hostNetwork"] = json!(true);
        }
        if let Some(path) = self.value("host-path") {
            let of_host = json!({"name": "host", "hostPath": {"path": path}});
            spec["volumes"] = self.volume().into_iter().chain([of_host]).collect();
        }
        if self.has("writes") {
            container["volumeMounts"] = json!([{"name": "host", "mountPath": "/host"}]);
        }
        if self.has("tolerant") {
            spec["tolerations"] = json!([{"operator": "Exists"}]);
        }
        spec["containers"] = json!([container]);
        spec
    }

    fn volume(&self) -> Option<Value> {
        if self.value("local").is_some() || self.has("nfs") {
            Some(json!({"name": "data", "persistentVolumeClaim": {"claimName": self.name}}))
        } else if self.has("scratch") {
            Some(json!({"name": "data", "emptyDir": {}}))
        } else if self.has("tmpfs") {
            Some(json!({"name": "data", "emptyDir": {"medium": "Memory"}}))
        } else {
            None
        }
    }
}
