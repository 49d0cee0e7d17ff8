//! Which local volumes have to change nodes together, and where the scheduler would then put their pods.

use std::{collections::BTreeMap, sync::Arc};

use copepod_api::{
    EncodedObject, FromJson, Key, Object, Op, Precondition, Resource, TypedObject,
    json::set_field,
    k8s_openapi::api::core::v1::{PersistentVolume, Pod},
    persistent_volumes::{self, AWAITS_RESTORE_ANNOTATION, AWAITS_RESTORE_IF_LOST, HELD_ANNOTATION, MOVE_ANNOTATION},
    resource::{NODES, PERSISTENT_VOLUME_CLAIMS},
    volume_copies::ADOPT_ANNOTATION,
};
use copepod_controllers::storage::{claim_users, local::tasks::LocalTask};
use copepod_store::View;
use serde_json::{Value, json};

const IS_HELD: &str = "is held until its newest copy is known; `copepod volume list` has the details";

/// Local volumes of one node and namespace, with all others that share a pod with them.
#[derive(Clone)]
pub struct VolumeGroup {
    pub namespace: String,
    pub node: String,
    /// By the names of their claims.
    pub volumes: BTreeMap<String, TypedObject<PersistentVolume>>,
    /// Those that use them and have not ended.
    pub pods: BTreeMap<Key, Arc<Object>>,
}

/// The node and the directory of a local volume.
pub fn local_place(volume: &PersistentVolume) -> Option<(&str, &str)> {
    persistent_volumes::local(volume.spec.as_ref()?)
}

/// The claim of a generic ephemeral volume ends with its pod, so it is never moved.
pub(crate) fn is_ephemeral(view: &View, namespace: &str, claim: &str) -> bool {
    let claim = view.object(&Key::new(PERSISTENT_VOLUME_CLAIMS, namespace, claim));
    claim.and_then(|claim| claim.meta.controller()).is_some_and(|owner| owner.kind == "Pod")
}

fn is_held(volume: &TypedObject<PersistentVolume>) -> bool {
    volume.meta().annotations.contains_key(HELD_ANNOTATION)
}

impl VolumeGroup {
    pub fn of(view: &View, namespace: &str, claims: &[String]) -> Result<VolumeGroup, String> {
        let (volumes, pods) = (BTreeMap::new(), BTreeMap::new());
        let mut group = VolumeGroup { namespace: namespace.to_owned(), node: String::new(), volumes, pods };
        for claim in claims {
            let refusal = |why: &str| format!("PVC {namespace}/{claim} {why}");
            let key = Key::new(PERSISTENT_VOLUME_CLAIMS, namespace, claim.as_str());
            view.object(&key).ok_or_else(|| refusal("does not exist"))?;
            let volume = view.bound_volume(namespace, claim).ok_or_else(|| refusal("has no volume yet"))?;
            let (node, _) = local_place(&volume).ok_or_else(|| refusal("is not of the local StorageClass"))?;
            if is_ephemeral(view, namespace, claim) {
                return Err(refusal("is an ephemeral volume, which ends with its pod"));
            }
            if !group.node.is_empty() && group.node != node {
                return Err(refusal(&format!(
                    "is on {node}, and the others are on {}; move it separately",
                    group.node
                )));
            }
            node.clone_into(&mut group.node);
            group.add(view, claim);
        }
        if claims.is_empty() { Err("no PVC is named".to_owned()) } else { Ok(group) }
    }

    fn add(&mut self, view: &View, claim: &str) {
        let (namespace, mut unvisited) = (self.namespace.as_str(), vec![claim.to_owned()]);
        while let Some(claim) = unvisited.pop() {
            let Some(volume) = view.bound_volume(namespace, &claim) else { continue };
            let is_here = local_place(&volume).is_some_and(|(node, _)| node == self.node);
            if !is_here || is_ephemeral(view, namespace, &claim) || self.volumes.insert(claim.clone(), volume).is_some()
            {
                continue;
            }
            for pod in claim_users::pods_of(view, namespace, &claim) {
                unvisited.extend(claim_users::claims_if_named(pod, "claimName"));
                self.pods.insert(pod.key.clone(), pod.clone());
            }
        }
    }

    /// All groups of a node. The volumes of a namespace that no pod uses form one: a future pod may need several.
    pub fn on(view: &View, node: &str) -> Vec<VolumeGroup> {
        let mut groups: Vec<VolumeGroup> = Vec::new();
        let volumes = view.list::<PersistentVolume>(None);
        for volume in volumes.filter(|volume| local_place(volume).is_some_and(|(at, _)| at == node)) {
            let Some(claim) = persistent_volumes::claim_of_volume(&volume) else { continue };
            let (namespace, name) = (claim.namespace(), claim.name());
            if groups.iter().any(|group| group.namespace == namespace && group.volumes.contains_key(name)) {
                continue;
            }
            // A released volume still names its claim, whose name a new one may have taken.
            let group = VolumeGroup::of(view, namespace, &[name.to_owned()]);
            let Some(group) = group.ok().filter(|group| group.node == node) else { continue };
            let is_idle = |other: &VolumeGroup| other.namespace == namespace && other.pods.is_empty();
            match groups.iter().position(|other| is_idle(other) && is_idle(&group)) {
                Some(index) => groups[index].volumes.extend(group.volumes),
                None => groups.push(group),
            }
        }
        groups
    }

    /// Why the files cannot be moved now.
    pub fn obstacle(&self, view: &View) -> Option<String> {
        let copies = LocalTask::all(view);
        let obstacle = self.volumes.iter().find_map(|(claim, volume)| {
            let found = view.object(&Key::new(PERSISTENT_VOLUME_CLAIMS, self.namespace.as_str(), claim.as_str()))?;
            let (_, handle) = local_place(volume)?;
            let why = if is_held(volume) {
                IS_HELD
            } else if found.meta.is_terminating() {
                return Some(format!(
                    "PVC {claim} was deleted, and its files go when its pods end; `copepod volume adopt {handle}` keeps it"
                ));
            } else if copies.iter().any(|copy| copy.source.as_deref() == Some(handle)) {
                "is the source of an unfinished clone or snapshot"
            } else {
                return None;
            };
            Some(format!("PVC {claim} {why}"))
        });
        self.busy_with(view).or(obstacle)
    }

    /// Why the files may not be, or may not stay, on the node that the PVs name.
    pub fn doubt_about_node(&self, view: &View) -> Option<String> {
        let held = self.volumes.iter().find(|(_, volume)| is_held(volume));
        self.busy_with(view).or_else(|| held.map(|(claim, _)| format!("PVC {claim} {IS_HELD}")))
    }

    /// The move, adoption or restore that is replacing the files of one of the volumes.
    pub fn busy_with(&self, view: &View) -> Option<String> {
        self.volumes.iter().find_map(|(claim, volume)| {
            let found = view.object(&Key::new(PERSISTENT_VOLUME_CLAIMS, self.namespace.as_str(), claim.as_str()))?;
            let annotations = &found.meta.annotations;
            let what = if volume.meta().annotations.contains_key(MOVE_ANNOTATION) {
                "is being moved already"
            } else if annotations.contains_key(ADOPT_ANNOTATION) {
                "is adopting a copy"
            } else if annotations.get(AWAITS_RESTORE_ANNOTATION).is_some_and(|it| it != AWAITS_RESTORE_IF_LOST) {
                "is waiting for a restore"
            } else {
                return None;
            };
            Some(format!("PVC {claim} {what}"))
        })
    }

    /// A node on which all of the pods could run, `to` if that is given, and a fork of the view in which they do.
    pub fn place(&self, view: &View, to: Option<&str>, excluded: &[String]) -> Result<(String, View), String> {
        if let Some(to) = to.filter(|_| self.pods.is_empty()) {
            return Ok((to.to_owned(), view.clone()));
        }
        if let Some(pod) = self.pods.values().find(|pod| is_pinned(view, pod)) {
            return Err(format!("the template of pod {} sets spec.nodeName; remove that first", pod.key.name()));
        }
        let (pods, mut excluded) = (self.successors(), excluded.to_vec());
        'targets: loop {
            let (mut fork, mut target) = (view.clone(), to.map(str::to_owned));
            for key in self.pods.keys() {
                apply(&mut fork, Op::Delete { key: key.clone(), expect: Precondition::Any })?;
            }
            for (key, pod) in &pods {
                let typed = Pod::from_value(pod).map_err(|error| error.to_string())?;
                self.allow(&mut fork, &typed, target.as_deref(), &excluded)?;
                let node = match (copepod_scheduler::choose_node(&fork, &typed), target.take()) {
                    (Ok(node), _) => node,
                    // It suits the pods before this one.
                    (Err(_), Some(tried)) if to.is_none() => {
                        excluded.push(tried);
                        continue 'targets;
                    }
                    (Err(why), _) => {
                        let who = key.map_or("a pod".to_owned(), |key| format!("pod {}", key.name()));
                        return Err(format!("{who} could not run on {}: {why}", to.unwrap_or("another node")));
                    }
                };
                if let Some(key) = key {
                    let mut pod = pod.clone();
                    set_field(&mut pod, ["spec", "nodeName"], json!(node));
                    apply(&mut fork, put(key, &pod))?;
                }
                target = Some(node);
            }
            return Ok((target.unwrap_or_default(), fork));
        }
    }

    /// The pods that will use the volumes after the move. Without any, a plain one stands for them.
    fn successors(&self) -> Vec<(Option<&Key>, Value)> {
        let are_all_leaving = self.pods.values().all(|pod| pod.meta.is_terminating());
        let pods = self.pods.iter().filter(|(_, pod)| are_all_leaving || !pod.meta.is_terminating());
        let mut pods: Vec<(Option<&Key>, Value)> = pods.map(|(key, pod)| (Some(key), pod.value().clone())).collect();
        if pods.is_empty() {
            let volume = |claim: &String| json!({"name": claim, "persistentVolumeClaim": {"claimName": claim}});
            let spec = json!({"containers": [], "volumes": self.volumes.keys().map(volume).collect::<Vec<_>>()});
            pods.push((None, json!({"metadata": {"namespace": self.namespace}, "spec": spec})));
        }
        pods
    }

    /// Lets the pod's local volumes, its ephemeral ones too, be on `to`, or on any node that is not excluded.
    fn allow(&self, fork: &mut View, pod: &Pod, to: Option<&str>, excluded: &[String]) -> Result<(), String> {
        let rule = |operator: &str, node: &str| json!({"key": "metadata.name", "operator": operator, "values": [node]});
        let rules = excluded.iter().chain([&self.node]).map(|node| rule("NotIn", node));
        let rules: Vec<Value> = rules.chain(to.map(|to| rule("In", to))).collect();
        for (_, claim, _) in persistent_volumes::claims(pod) {
            let follows = self.volumes.contains_key(&claim) || is_ephemeral(fork, &self.namespace, &claim);
            if let Some(volume) = fork.bound_volume(&self.namespace, &claim).filter(|_| follows) {
                let mut value = volume.object().value().clone();
                set_field(
                    &mut value,
                    ["spec", "nodeAffinity"],
                    json!({"required": {"nodeSelectorTerms": [{"matchFields": rules}]}}),
                );
                // A restore that replaces a lost node ends this hold too.
                if let Some(annotations) = value.pointer_mut("/metadata/annotations") {
                    copepod_api::json::remove(annotations, copepod_api::persistent_volumes::HELD_ANNOTATION);
                }
                apply(fork, put(volume.key(), &value))?;
            }
        }
        Ok(())
    }
}

/// Whether the scheduler would put the pod on its volumes' node if that were not cordoned.
pub fn fits_but_for_cordon(view: &View, pod: &Pod, node: &str) -> bool {
    let Some(object) = view.object(&Key::new(NODES, "", node)) else { return false };
    let (mut fork, mut open) = (view.clone(), object.value().clone());
    set_field(&mut open, ["spec", "unschedulable"], json!(false));
    if let Some(Value::Array(taints)) = open.pointer_mut("/spec/taints") {
        taints.retain(|taint| taint["key"] != "node.kubernetes.io/unschedulable");
    }
    apply(&mut fork, put(&object.key, &open)).is_ok()
        && copepod_scheduler::choose_node(&fork, pod).is_ok_and(|chosen| chosen == node)
}

/// Whether the pod's replacement would bypass the scheduler.
fn is_pinned(view: &View, pod: &Object) -> bool {
    let owner = pod.meta.controller().and_then(|owner| {
        let group = owner.api_version.rsplit_once('/').map_or("", |(group, _)| group);
        let resource = Resource::new(group, owner.kind.to_lowercase() + "s");
        view.object(&Key::new(resource, pod.key.namespace(), owner.name.as_str()))
    });
    owner.is_some_and(|it| it.value()["spec"]["template"]["spec"]["nodeName"].as_str().is_some_and(|it| !it.is_empty()))
}

fn put(key: &Key, object: &Value) -> Op {
    Op::Put { key: key.clone(), body: EncodedObject::encode(object), expect: Precondition::Any }
}

fn apply(fork: &mut View, op: Op) -> Result<(), String> {
    let at = fork.at();
    fork.apply_op(&op, at).map(drop).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use copepod_api::resource::{PERSISTENT_VOLUMES, PODS};

    use super::*;

    /// Nodes n1 and n2 with two CPUs and n3 with three, volumes on n1, and pods there as `NAME CPUS CLAIM...`.
    fn cluster(claims: &str, pods: &[&str]) -> View {
        let mut view = View::default();
        let mut add = |resource: Resource, namespace: &str, name: &str, mut object: Value| {
            object["metadata"] = json!({"namespace": namespace, "name": name, "uid": name});
            apply(&mut view, put(&Key::new(resource, namespace, name), &object)).unwrap();
        };
        for (name, cpu) in [("n1", "2"), ("n2", "2"), ("n3", "3")] {
            let allocatable = json!({"cpu": cpu, "memory": "4Gi", "pods": "110"});
            let conditions = json!([{"type": "Ready", "status": "True"}]);
            add(NODES, "", name, json!({"status": {"allocatable": allocatable, "conditions": conditions}}));
        }
        for name in claims.split(' ') {
            let spec = json!({
                "claimRef": {"namespace": "d", "name": name, "uid": name},
                "csi": {"driver": persistent_volumes::LOCAL_PROVISIONER, "volumeHandle": name},
                "nodeAffinity": persistent_volumes::affinity_to("n1"),
            });
            add(PERSISTENT_VOLUMES, "", name, json!({"spec": spec}));
            add(
                PERSISTENT_VOLUME_CLAIMS,
                "d",
                name,
                json!({"spec": {"volumeName": name}, "status": {"phase": "Bound"}}),
            );
        }
        for pod in pods {
            let words: Vec<&str> = pod.split(' ').collect();
            let volumes = words[2..].iter().map(|it| json!({"name": it, "persistentVolumeClaim": {"claimName": it}}));
            let containers = json!([{"name": "c", "resources": {"requests": {"cpu": words[1]}}}]);
            let spec = json!({"nodeName": "n1", "containers": containers, "volumes": volumes.collect::<Vec<_>>()});
            add(PODS, "d", words[0], json!({"spec": spec}));
        }
        view
    }

    #[test]
    fn volumes_that_share_pods_or_have_none_stay_together() {
        let view = cluster("a b c d idle spare", &["p 0 a b", "q 0 b c", "r 0 d"]);
        let names = |group: &VolumeGroup| group.volumes.keys().cloned().collect::<Vec<_>>().join(" ");
        assert_eq!(VolumeGroup::on(&view, "n1").iter().map(names).collect::<Vec<_>>(), ["a b c", "d", "idle spare"]);
        assert_eq!(names(&VolumeGroup::of(&view, "d", &["c".to_owned()]).unwrap()), "a b c");
        assert_eq!(VolumeGroup::of(&view, "d", &["x".to_owned()]).err().unwrap(), "PVC d/x does not exist");
    }

    #[test]
    fn a_group_goes_where_all_of_its_pods_fit_after_those_before_it() {
        let view = cluster("a b c", &["p 0 a", "q 3 a", "r 2 b", "s 1 c"]);
        let groups = VolumeGroup::on(&view, "n1");
        assert!(groups[0].place(&view, Some("n2"), &[]).err().unwrap().contains("Insufficient cpu"));
        assert!(groups[0].place(&view, None, &["n3".to_owned()]).is_err());
        let (first, view) = groups[0].place(&view, None, &[]).unwrap();
        let (second, view) = groups[1].place(&view, None, &[]).unwrap();
        assert_eq!([first, second], ["n3", "n2"]);
        assert!(groups[2].place(&view, None, &[]).err().unwrap().starts_with("pod s could not run on another node"));
    }
}
