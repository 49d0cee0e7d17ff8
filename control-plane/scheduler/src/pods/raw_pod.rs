//! What a pod says about its placement, read from its bytes without decoding all of it.
//!
//! Objects are canonical JSON: equal content is equal text. So the parts that make up a shape are compared as text, and
//! of thousands of equal pods only one is decoded.

use std::borrow::Cow;

use copepod_api::Object;
use serde::Deserialize;
use serde_json::value::RawValue;

type Raw<'a> = Option<&'a RawValue>;

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct RawPod<'a> {
    #[serde(borrow)]
    metadata: Metadata<'a>,
    #[serde(borrow)]
    pub spec: RawPodSpec<'a>,
    #[serde(borrow)]
    pub status: RawPodStatus<'a>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Metadata<'a> {
    #[serde(borrow)]
    labels: Raw<'a>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RawPodSpec<'a> {
    #[serde(borrow)]
    pub scheduler_name: Option<Cow<'a, str>>,
    #[serde(borrow)]
    priority: Raw<'a>,
    #[serde(borrow)]
    preemption_policy: Raw<'a>,
    #[serde(borrow)]
    scheduling_gates: Option<Vec<&'a RawValue>>,
    #[serde(borrow)]
    node_selector: Raw<'a>,
    #[serde(borrow)]
    affinity: Raw<'a>,
    #[serde(borrow)]
    tolerations: Raw<'a>,
    #[serde(borrow)]
    topology_spread_constraints: Raw<'a>,
    #[serde(borrow)]
    overhead: Raw<'a>,
    #[serde(borrow)]
    resources: Raw<'a>,
    #[serde(borrow)]
    host_network: Raw<'a>,
    #[serde(borrow)]
    resource_claims: Raw<'a>,
    #[serde(borrow)]
    volumes: Option<Vec<Volume<'a>>>,
    #[serde(borrow)]
    containers: Option<Vec<Container<'a>>>,
    #[serde(borrow)]
    init_containers: Option<Vec<Container<'a>>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Container<'a> {
    #[serde(borrow)]
    resources: Raw<'a>,
    #[serde(borrow)]
    ports: Raw<'a>,
    #[serde(borrow)]
    restart_policy: Raw<'a>,
    #[serde(borrow)]
    image: Raw<'a>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Volume<'a> {
    #[serde(borrow)]
    name: Raw<'a>,
    #[serde(borrow)]
    persistent_volume_claim: Raw<'a>,
    #[serde(borrow)]
    ephemeral: Raw<'a>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RawPodStatus<'a> {
    /// The node on which preemption makes room for the pod.
    #[serde(borrow)]
    pub nominated_node_name: Option<Cow<'a, str>>,
    #[serde(borrow)]
    resource_claim_statuses: Raw<'a>,
    #[serde(borrow)]
    resources: Raw<'a>,
    #[serde(borrow)]
    container_statuses: Option<Vec<Container<'a>>>,
    #[serde(borrow)]
    init_container_statuses: Option<Vec<Container<'a>>>,
}

#[cfg(test)]
thread_local! {
    static READ: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// How often this thread has read a pod.
#[cfg(test)]
pub fn n_read() -> usize {
    READ.get()
}

impl<'a> RawPod<'a> {
    /// Reads the text of a pod; `None` if it is not a pod.
    pub fn of(text: &'a [u8]) -> Option<RawPod<'a>> {
        #[cfg(test)]
        READ.set(READ.get() + 1);
        serde_json::from_slice(text).ok()
    }

    /// The pod has scheduling gates, so it must not be placed yet.
    pub fn is_gated(&self) -> bool {
        self.spec.scheduling_gates.as_ref().is_some_and(|gates| !gates.is_empty())
    }

    /// Pods with equal keys have equal shapes.
    pub fn key(&self, pod: &Object) -> String {
        let owner = pod.meta.controller().map_or("", |owner| owner.uid.as_str());
        let mut key = String::with_capacity(512);
        let mut add = |part: &str| {
            key.push_str(part);
            key.push('\n');
        };
        let text = |raw: Raw<'a>| raw.map_or("", RawValue::get);
        let spec = &self.spec;
        add(pod.key.namespace());
        add(owner);
        for raw in [
            self.metadata.labels,
            spec.priority,
            spec.preemption_policy,
            spec.node_selector,
            spec.affinity,
            spec.tolerations,
            spec.topology_spread_constraints,
            spec.overhead,
            spec.resources,
            spec.host_network,
            spec.resource_claims,
            self.status.resource_claim_statuses,
        ] {
            add(text(raw));
        }
        for volume in spec.volumes.iter().flatten() {
            volume.persistent_volume_claim.iter().for_each(|claim| add(claim.get()));
            // The claim of an ephemeral volume is named after the pod, and must have been made for it.
            if volume.ephemeral.is_some() {
                add(text(volume.name));
                add(pod.key.name());
                add(&pod.meta.uid);
            }
        }
        for containers in [&spec.containers, &spec.init_containers] {
            for container in containers.iter().flatten() {
                for raw in [container.resources, container.ports, container.restart_policy, container.image] {
                    add(text(raw));
                }
            }
            add("");
        }
        if may_be_resized(pod.meta.generation) {
            let statuses = [&self.status.container_statuses, &self.status.init_container_statuses];
            let of_containers = statuses.into_iter().flatten().flatten().map(|container| container.resources);
            // A pod whose status has no resources keeps the shape of its siblings.
            of_containers.chain([self.status.resources]).flatten().for_each(|resources| add(resources.get()));
        }
        key
    }
}

/// Whether a pod of this generation may hold other resources than its spec requests. Its status has them.
pub fn may_be_resized(generation: i64) -> bool {
    generation > 1
}

/// Whether a pod is terminating or marked for replacement. It still takes room, but has no weight and does not count
/// for the spread of other pods.
pub fn is_leaving(pod: &Object) -> bool {
    pod.meta.is_terminating() || pod.meta.is_to_be_replaced()
}

/// Whether the pod's shape and node are the same as before, as far as can be said without reading its text. That holds
/// for most changes of most pods: they change the status.
pub fn is_unchanged(previous: &Object, object: &Object) -> bool {
    previous.node == object.node && has_same_shape(previous, object)
}

/// The same for the shape alone. A binding leaves the generation as it is.
pub fn has_same_shape(previous: &Object, object: &Object) -> bool {
    let (before, now) = (&previous.meta, &object.meta);
    let owner = |object: &Object| object.meta.controller().map(|owner| owner.uid.clone());
    now.generation > 0
        && before.generation == now.generation
        && (!may_be_resized(now.generation) || now.is_terminating())
        && before.uid == now.uid
        && before.labels == now.labels
        && before.is_terminating() == now.is_terminating()
        && before.is_to_be_replaced() == now.is_to_be_replaced()
        && !object.facts().has_ended()
        && owner(previous) == owner(object)
}
