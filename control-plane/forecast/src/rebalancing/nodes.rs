//! What rebalancing knows about the nodes between which it may move pods.

use std::collections::BTreeMap;

use copepod_api::{
    NodeReadiness, Object, Quantity, Timestamp,
    k8s_openapi::api::core::v1::{Node, PodSpec},
    resource::NODES,
};
use copepod_controllers::nodes::rebalancing::top_owner;
use copepod_scheduler::MeasuredMemory;
use copepod_store::View;

/// A node gets no pod if its pods would then need more than this share of its allocatable memory.
const MEMORY_PERCENT_MAX: u64 = 80;

/// The prefix of the taints that report a node's conditions, such as disk pressure.
const CONDITION_TAINT_PREFIX: &str = "node.kubernetes.io/";

/// A node that is ready and not cordoned.
pub struct ActiveNode<'v> {
    pub object: &'v Object,
    pub ready_since: Option<Timestamp>,
    pub n_pods: usize,
    allocatable_bytes: u64,
    /// The sum of the measurements of its pods. Unlike the node's own usage, it reflects a move at once.
    measured_bytes: u64,
}

/// Returns the nodes that are ready and not cordoned, by their names.
pub fn survey<'v>(view: &'v View, measured_memory: &MeasuredMemory) -> BTreeMap<&'v str, ActiveNode<'v>> {
    let mut nodes = BTreeMap::new();
    for object in view.objects(&NODES, None) {
        let Some(mut node) = ActiveNode::without_pods(object) else { continue };

        for pod in view.pods_on(object.key.name()).filter(|pod| is_active(pod)) {
            let bytes = measured_memory.of(&top_owner(view, pod).meta.uid).unwrap_or(0);
            node.measured_bytes = node.measured_bytes.saturating_add(bytes);
            node.n_pods += 1;
        }
        nodes.insert(object.key.name(), node);
    }
    nodes
}

pub fn is_active(pod: &Object) -> bool {
    !pod.meta.is_terminating() && !pod.facts().has_ended()
}

impl<'v> ActiveNode<'v> {
    pub fn is_healthy(&self) -> bool {
        !self.object.node_facts().taints.iter().any(|taint| taint.key.starts_with(CONDITION_TAINT_PREFIX))
    }

    pub fn has_memory_for(&self, bytes: u64) -> bool {
        self.measured_bytes.saturating_add(bytes) <= self.allocatable_bytes / 100 * MEMORY_PERCENT_MAX
    }

    /// Checks the `nodeSelector` of a running pod. A webhook may have added it, which a fork would not repeat.
    pub fn is_selected_by(&self, pod: &PodSpec) -> bool {
        pod.node_selector.iter().flatten().all(|(key, value)| self.object.meta.labels.get(key) == Some(value.as_str()))
    }

    fn without_pods(object: &'v Object) -> Option<ActiveNode<'v>> {
        let node = object.decoded::<Node>().ok()?;
        let is_cordoned = node.spec.is_some_and(|spec| spec.unschedulable == Some(true));
        if is_cordoned || object.meta.is_terminating() || object.node_facts().health != NodeReadiness::Ready {
            return None;
        }

        let status = node.status?;
        let ready = status.conditions?.into_iter().find(|condition| condition.type_ == "Ready")?;
        let memory = Quantity::parse(&status.allocatable?.get("memory")?.0).ok()?;

        Some(ActiveNode {
            object,
            ready_since: ready.last_transition_time.map(|at| at.0).or(object.meta.creation_timestamp),
            n_pods: 0,
            allocatable_bytes: u64::try_from(memory.value()).ok()?,
            measured_bytes: 0,
        })
    }
}
