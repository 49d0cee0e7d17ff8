//! Chooses the node that each pod runs on.
//!
//! Pods of one shape (equal requests, placement rules and owner) are placed as a class: the nodes are filtered and
//! scored once. Then each pod takes the best node from a heap, and the node goes back with its new score (see
//! `nodes::heaps`).
//!
//! Between two calls the scheduler keeps only what it has derived from views and events, and the measurements that
//! it was given (see `weights`). A new scheduler with the same measurements makes the same decisions.

mod decisions;
mod filters;
mod fit_error;
mod nodes;
mod pods;
mod preemption;
mod scheduling_queue;
mod scores;
mod selection;
#[cfg(test)]
mod tests;
mod weights;

use std::{collections::BTreeSet, sync::Arc};

use copepod_api::{
    Key, NamespacedName, Object, Plan, Resource, Revision, Timestamp, csi, k8s_openapi::api::core::v1::Pod, resource,
};
use copepod_store::{View, WatchEvent, WatchEventKind};
use selection::ScheduleResult;
pub use weights::MeasuredMemory;

use crate::{
    decisions::{SchedulingDecisions, UNSCHEDULABLE},
    filters::{dynamic_resources::RESOURCE_CLAIMS, volume_binding::VolumeBindingState},
    nodes::table::NodeTable,
    pods::{raw_pod::RawPod, shape::PodShape, shape_cache::PodShapeCache},
    preemption::PreemptionOutcome,
    scheduling_queue::{QueuedPod, SchedulingQueue},
    weights::OwnedSet,
};

pub use crate::{filters::volume_binding::needs_first_node, scores::quorum::node_without_server};

const NAME: &str = "default-scheduler";

/// Reason of the condition `PodScheduled=False` while a provisioner makes the pod's volumes on the node that was
/// selected.
const AWAITS_VOLUMES: &str = "WaitingForVolumes";

/// These decide where pods with claims for volumes or devices can run.
const CLAIM_RESOURCES: [Resource; 7] = [
    resource::PERSISTENT_VOLUME_CLAIMS,
    resource::PERSISTENT_VOLUMES,
    resource::STORAGE_CLASSES,
    csi::CSI_DRIVERS,
    csi::CSI_NODES,
    csi::CSI_STORAGE_CAPACITIES,
    RESOURCE_CLAIMS,
];

/// These stand between a workload and its pods.
const SET_RESOURCES: [Resource; 2] = [resource::REPLICA_SETS, resource::JOBS];

/// Places pods on nodes.
#[derive(Clone, Default)]
pub struct Scheduler {
    table: NodeTable,
    queue: SchedulingQueue,
    shapes: PodShapeCache,
    /// The revision of the view that `schedule` saw last; `None` before its first call.
    seen: Option<Revision>,
    isolation: Option<Arc<dyn SchedulerIsolation>>,
}

/// Lets whoever runs a scheduler find the pods or the node that make it panic, and go on without them.
pub trait SchedulerIsolation: Send + Sync {
    /// The scheduler begins to work on these objects: a node, a pod, or pods that are equal to it. Empty when its work
    /// concerns no object in particular.
    fn works_on(&self, objects: &[Arc<Object>]);

    /// Whether the scheduler is to act as if the object did not exist. The answer must not change while it lives.
    fn is_set_aside(&self, object: &Object) -> bool;
}

impl Scheduler {
    pub fn new() -> Self {
        Scheduler::default()
    }

    pub fn with_isolation(isolation: Arc<dyn SchedulerIsolation>) -> Self {
        Scheduler { isolation: Some(isolation), ..Scheduler::default() }
    }

    /// Replaces the measurements by which nodes are ranked. Passing a clone of the previous value costs nothing.
    pub fn set_measured_memory(&mut self, measured: MeasuredMemory) {
        self.table.set_measured_memory(measured);
    }

    fn work_on(&self, objects: &[Arc<Object>]) {
        self.isolation.iter().for_each(|isolation| isolation.works_on(objects));
    }

    /// Begins to work on a pod or a node, unless it is set aside.
    fn takes_up(&self, object: &Arc<Object>) -> bool {
        let is_set_aside = self.isolation.as_ref().is_some_and(|isolation| isolation.is_set_aside(object));
        self.work_on(if is_set_aside { &[] } else { std::slice::from_ref(object) });
        !is_set_aside
    }

    /// Updates the table and the queue with the events since the last call of `note` or `schedule`, and decides
    /// nothing. Before the first call of `schedule`, which reads the whole view, it does nothing.
    pub fn note(&mut self, view: &View, events: &[WatchEvent]) {
        if self.seen.is_some() {
            events.iter().for_each(|event| self.handle_event(view, event));
        }
    }

    /// Tries to place every waiting pod. `events` are those since the last call of `note` or `schedule`; they keep the
    /// table of nodes up to date. The plans do not depend on each other: each may be refused alone.
    pub fn schedule(&mut self, view: &View, events: &[WatchEvent], now: Timestamp) -> Vec<Plan> {
        if self.seen.is_none() {
            self.read_view(view);
        } else {
            self.note(view, events);
        }
        self.seen = Some(view.revision());
        self.catch_up(view);

        let mut output = SchedulingDecisions::new(now);
        for pod in self.queue.take_gated().collect::<Vec<_>>() {
            self.work_on(std::slice::from_ref(&pod));
            output.note(&pod, "SchedulingGated", "Scheduling is blocked due to non-empty scheduling gates", None);
        }
        let mut bound: Vec<Arc<Object>> = Vec::new();
        let mut settled: BTreeSet<Key> = BTreeSet::new();
        for class in self.queue.classes() {
            self.work_on(&class.pods);
            self.table.update_loads();
            let claims = VolumeBindingState::of(&self.table, view, &class.shape);
            if let (Some(node), Some(message)) = (&claims.awaited, &claims.obstacle) {
                for pod in &class.pods {
                    output.note(pod, AWAITS_VOLUMES, message, Some(node));
                    self.queue.nominate(&pod.key.name, Some(node.as_str().into()));
                    self.queue.mark_unschedulable(&pod.key.name);
                }
                continue;
            }
            // A claim gets its volume on the node of the first pod that uses it. Another class has just decided on that
            // node, so these pods wait until a view shows it.
            if claims.unbound.iter().any(|unbound| settled.contains(unbound.claim.key())) {
                continue;
            }
            let held = self.reserve_nominated_room(&class.shape);
            let n_pods = if claims.depends_on_first_pod() { 1 } else { class.pods.len() };
            let mut outcomes = selection::schedule_class(&mut self.table, view, &class.shape, n_pods);
            match &outcomes[..] {
                [ScheduleResult::Unschedulable(message)] => {
                    outcomes = vec![ScheduleResult::Unschedulable(message.clone()); class.pods.len()]
                }
                _ => settled.extend(claims.unbound.iter().map(|unbound| unbound.claim.key().clone())),
            }
            let mut left = Vec::new();
            for (pod, outcome) in class.pods.into_iter().zip(outcomes) {
                match outcome {
                    ScheduleResult::Assigned(node) => {
                        let row = self.table.row(&node);
                        let choices = row.and_then(|row| claims.choose(&self.table, row)).unwrap_or_default();
                        let volumes: Vec<Key> =
                            choices.iter().filter_map(|choice| Some(choice.volume?.key().clone())).collect();
                        // An earlier class may have taken one of these volumes. The next call knows, and looks for
                        // another one.
                        if choices.len() == claims.unbound.len()
                            && !volumes.iter().any(|volume| settled.contains(volume))
                        {
                            output.bind(&pod, &node, &choices);
                            settled.extend(volumes);
                        }
                        self.table.add(&pod, &node, &class.shape);
                        bound.push(pod);
                    }
                    ScheduleResult::Unschedulable(message) => left.push((pod, message)),
                }
            }
            self.preempt_lower_priority(view, &class.shape, left, &mut output);
            held.iter().for_each(|name| drop(self.table.remove(name)));
        }
        self.work_on(&[]);
        // The table holds what the view says, and a binding is only a request until it comes back as an event. Until
        // then the pods stay in the queue, so a refused binding is tried again with the next call.
        for pod in &bound {
            self.table.remove(&pod.key.name);
        }
        output.plans(view)
    }

    /// Preemption makes room for nominated pods, and less important pods must not take it. So nominated pods count as
    /// if they were on their nodes already. Returns the names of those that it added to the table.
    fn reserve_nominated_room(&mut self, shape: &PodShape) -> Vec<NamespacedName> {
        let mut held = Vec::new();
        for (entry, node) in self.queue.nominated() {
            let comes_first = entry.shape.priority >= shape.priority && entry.shape.id() != shape.id();
            if comes_first && self.table.shape_of(&entry.pod.key.name).is_none() {
                self.table.add(&entry.pod, node, &entry.shape);
                held.push(entry.pod.key.name.clone());
            }
        }
        held
    }

    /// Preempts pods of lower priority for pods of one shape that fit nowhere, or records why these wait.
    fn preempt_lower_priority(
        &mut self,
        view: &View,
        shape: &PodShape,
        pods: Vec<(Arc<Object>, String)>,
        output: &mut SchedulingDecisions,
    ) {
        let nominated = |(pod, _): &(Arc<Object>, String)| (pod.clone(), self.queue.nomination(&pod.key.name).cloned());
        let waiting: Vec<_> = pods.iter().map(nominated).collect();
        let ways = preemption::preempt_lower_priority(&mut self.table, view, shape, &waiting);
        for (((pod, message), (_, nominated)), way) in pods.into_iter().zip(waiting).zip(ways) {
            let name = &pod.key.name;
            match way {
                // The pod stays in the queue, so a refused plan is decided again with the next call.
                PreemptionOutcome::Preempt { node, victims } => {
                    output.preempt(&pod, &message, &node, victims);
                    self.queue.nominate(name, Some(node));
                }
                PreemptionOutcome::Retry => {}
                PreemptionOutcome::AwaitVictims => {
                    output.note(&pod, UNSCHEDULABLE, &message, nominated.as_deref());
                    self.queue.mark_unschedulable(name);
                }
                PreemptionOutcome::NotHelpful => {
                    output.note(&pod, UNSCHEDULABLE, &message, None);
                    self.queue.nominate(name, None);
                    self.queue.mark_unschedulable(name);
                }
            }
        }
    }

    /// Reads the whole view into a new scheduler.
    fn read_view(&mut self, view: &View) {
        for resource in &SET_RESOURCES {
            for set in view.objects(resource, None) {
                self.table.put_set(&set.meta.uid, OwnedSet::of(view, set));
            }
        }

        for node in view.objects(&resource::NODES, None) {
            if self.takes_up(node) {
                self.table.put_node(node);
            }
        }
        for pod in view.objects(&resource::PODS, None) {
            self.add_pod(pod, None);
        }
    }

    fn handle_event(&mut self, view: &View, event: &WatchEvent) {
        match &event.object.key.resource {
            resource if *resource == resource::NODES && self.takes_up(&event.object) => {
                self.handle_node_event(view, event)
            }
            resource if *resource == resource::PODS && self.takes_up(&event.object) => self.handle_pod_event(event),
            resource if CLAIM_RESOURCES.contains(resource) => self.queue.wake_with_claims(),
            resource if SET_RESOURCES.contains(resource) => self.handle_set_event(view, event),
            resource if *resource == resource::DEPLOYMENTS => self.handle_deployment_event(view, event),
            _ => {}
        }
    }

    fn handle_set_event(&mut self, view: &View, event: &WatchEvent) {
        let set = match event.kind {
            WatchEventKind::Deleted => None,
            _ => OwnedSet::of(view, &event.object),
        };

        self.table.put_set(&event.object.meta.uid, set);
    }

    /// A rollout may have begun or stopped, which changes the weights of the old pods.
    fn handle_deployment_event(&mut self, view: &View, event: &WatchEvent) {
        for set in view.dependents(&event.object.meta.uid) {
            if SET_RESOURCES.contains(&set.key.resource) {
                self.table.put_set(&set.meta.uid, OwnedSet::of(view, set));
            }
        }
    }

    fn handle_node_event(&mut self, view: &View, event: &WatchEvent) {
        let name = event.object.key.name();
        let change = match event.kind {
            WatchEventKind::Deleted => None,
            _ => self.table.put_node(&event.object),
        };
        let Some(change) = change else {
            // Its pods may have blocked others by anti-affinity, or by being too many in their zone.
            if self.table.remove_node(name) {
                self.queue.wake_all();
            }
            return;
        };
        // A node that is deleted and created again unchanged can get its old row, where nothing differs. So `matters`
        // alone would miss it.
        if change.is_new {
            for pod in view.pods_on(name) {
                self.add_pod(pod, None);
            }
        }
        if change.domains && self.table.crowds.keeping_apart().next().is_some() {
            self.queue.wake_all();
        } else if (change.is_new || change.matters)
            && let Some(row) = self.table.row(name)
        {
            self.queue.wake_for(&mut self.table, row);
        }
    }

    fn handle_pod_event(&mut self, event: &WatchEvent) {
        let (name, object) = (&event.object.key.name, &event.object);
        if event.kind != WatchEventKind::Deleted
            && let Some(previous) = &event.previous
            && pods::raw_pod::is_unchanged(previous, object)
            && self.table.renew(object)
        {
            return;
        }
        let left = self.table.remove(name);
        let known_shape = self.queue.known_shape(object);
        let was_parked = self.queue.remove(name);
        let is_placed = event.kind != WatchEventKind::Deleted && self.add_pod(object, known_shape);
        if let Some(before) = was_parked {
            self.queue.keep_unschedulable(name, &before);
        }
        if let Some(left) = left.as_ref().filter(|_| !is_placed) {
            self.queue.wake_sharing_claims(&left.shape);
        }
        match left {
            Some(left) if !is_placed => match self.table.row(&left.node) {
                // The pods that its anti-affinity blocked may fit on any node of the domain.
                _ if !left.shape.pod_anti_affinity.is_empty() => self.queue.wake_all(),
                Some(row) => self.queue.wake_for(&mut self.table, row),
                None => self.queue.wake_dependent_on_pods(),
            },
            // Its shape has changed, and it may request less.
            Some(left) => match self.table.row(&left.node) {
                Some(row) if self.table.shape_of(name) != Some(left.shape.id()) => {
                    self.queue.wake_for(&mut self.table, row);
                }
                _ => {}
            },
            // Other pods may have an affinity to the new pod.
            None if is_placed => self.queue.wake_dependent_on_pods(),
            None => {}
        }
    }

    /// Handles a view that is ahead of the events. What matters are bindings that were committed: these pods leave the
    /// queue and take room on their nodes.
    fn catch_up(&mut self, view: &View) {
        let current = |name: &NamespacedName| view.object(&Key { resource: resource::PODS, name: name.clone() });
        let changed: Vec<NamespacedName> = self
            .queue
            .waiting()
            .filter(|(name, known)| current(name).is_none_or(|pod| !Arc::ptr_eq(pod, known)))
            .map(|(name, _)| name.clone())
            .collect();
        for name in changed {
            let pod = current(&name);
            let known_shape = pod.and_then(|pod| self.queue.known_shape(pod));
            self.queue.remove(&name);
            if let Some(pod) = pod {
                self.add_pod(pod, known_shape);
            }
        }
    }

    /// Records on which node a pod is, or that it waits for one. True if it takes room on a node.
    /// With `known_shape`, a pod that has been bound is not read again.
    fn add_pod(&mut self, object: &Arc<Object>, known_shape: Option<PodShape>) -> bool {
        if !self.takes_up(object) {
            return false;
        }
        if object.facts().has_ended() {
            self.table.remove(&object.key.name);
            return false;
        }
        if let (Some(node), Some(shape)) = (&object.node, known_shape) {
            self.table.add(object, node, &shape);
            return true;
        }
        let text = object.bytes();
        let Some(wish) = RawPod::of(&text) else { return false };
        let scheduler = wish.spec.scheduler_name.as_deref().unwrap_or(NAME);
        match &object.node {
            Some(node) => {
                let Some(shape) = self.shapes.of(&wish, object) else { return false };
                self.table.add(object, node, &shape);
                true
            }
            None if object.meta.is_terminating() || !(scheduler == NAME || scheduler.is_empty()) => false,
            None if wish.is_gated() => {
                self.queue.put_gated(object);
                false
            }
            None => {
                if let Some(shape) = self.shapes.of(&wish, object) {
                    let node = wish.status.nominated_node_name.as_deref().filter(|node| !node.is_empty());
                    self.queue.nominate(&object.key.name, node.map(Arc::from));
                    self.queue.put(QueuedPod { pod: object.clone(), shape });
                }
                false
            }
        }
    }
}

/// The node that a pod like this one would get without preemption, or why it would get none.
pub fn choose_node(view: &View, pod: &Pod) -> Result<String, String> {
    let mut scheduler = Scheduler::new();
    scheduler.read_view(view);
    match selection::schedule_class(&mut scheduler.table, view, &PodShape::of(pod), 1).pop() {
        Some(ScheduleResult::Assigned(node)) => Ok(node.to_string()),
        Some(ScheduleResult::Unschedulable(why)) => Err(why),
        None => Err("no node is available".to_owned()),
    }
}

/// Checks that a pod like this one would get a node once some pods are gone, if need be by preemption.
pub fn check_fit(view: &View, pod: &Pod, is_gone: &dyn Fn(&Object) -> bool) -> Result<(), String> {
    let mut scheduler = Scheduler::new();
    scheduler.read_view(view);
    let table = &mut scheduler.table;
    for gone in view.objects(&resource::PODS, None).filter(|other| is_gone(other)) {
        table.remove(&gone.key.name);
    }

    let shape = PodShape::of(pod);
    let Some(ScheduleResult::Unschedulable(why)) = selection::schedule_class(table, view, &shape, 1).pop() else {
        return Ok(());
    };
    let rows: Vec<usize> = table.rows().collect();
    if rows.into_iter().any(|row| preemption::could_preempt(table, &shape, row)) { Ok(()) } else { Err(why) }
}

/// Why a pod is on its node, or on none: its binding, its scheduling gates, or a line for every node.
pub fn explain(view: &View, pod: &Pod, _now: Timestamp) -> Plan {
    let spec = pod.spec.as_ref();
    if let Some(node) = spec.and_then(|spec| spec.node_name.as_deref()).filter(|node| !node.is_empty()) {
        return Plan { reasons: vec![format!("it is bound to node {node}")], ..Plan::default() };
    }
    let gates: Vec<&str> = spec
        .into_iter()
        .flat_map(|spec| spec.scheduling_gates.iter().flatten())
        .map(|gate| gate.name.as_str())
        .collect();
    if !gates.is_empty() {
        let reason = format!("waiting for its scheduling gates to be removed: {}", gates.join(", "));
        return Plan { reasons: vec![reason], ..Plan::default() };
    }
    let mut scheduler = Scheduler::new();
    scheduler.read_view(view);
    selection::explain(&scheduler.table, view, &PodShape::of(pod))
}
