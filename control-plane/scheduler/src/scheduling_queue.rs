//! The queue of pods without a node.
//!
//! Waiting pods are tried in the next scheduling cycle. Pods that fit nowhere are parked as unschedulable until
//! something happens that could help. Room on a node wakes the pods that the node could take now. Changes of other pods
//! wake those with rules about other pods. A gated pod gets a condition that says so, once, and waits for its own
//! change.
//!
//! A pod for which preemption makes room is nominated for that node, whether it waits or is parked.
//!
//! The shape of a pod is read when the pod arrives, once for each revision, and kept here.

use std::{collections::BTreeMap, sync::Arc};

use copepod_api::{NamespacedName, Object, Timestamp};

use crate::{
    nodes::table::NodeTable,
    pods::{raw_pod::has_same_shape, shape::PodShape},
    preemption, selection,
};

/// A pod that could be placed.
#[derive(Clone)]
pub struct QueuedPod {
    pub pod: Arc<Object>,
    pub shape: PodShape,
}

impl QueuedPod {
    /// Pods of higher priority come first, then older ones.
    fn order(&self) -> (i64, Option<Timestamp>, &NamespacedName) {
        (-i64::from(self.shape.priority), self.pod.meta.creation_timestamp, &self.pod.key.name)
    }

    /// Both have the same shape.
    fn is_like(&self, other: &QueuedPod) -> bool {
        self.shape.id() == other.shape.id()
    }
}

/// Pods that are equal to the scheduler.
pub struct PodClass {
    pub shape: PodShape,
    pub pods: Vec<Arc<Object>>,
}

#[derive(Clone, Default)]
pub struct SchedulingQueue {
    waiting: BTreeMap<NamespacedName, QueuedPod>,
    unschedulable: BTreeMap<NamespacedName, QueuedPod>,
    /// Gated pods whose condition does not say so yet.
    gated: BTreeMap<NamespacedName, Arc<Object>>,
    nominated: BTreeMap<NamespacedName, Arc<str>>,
    #[cfg(test)]
    pub n_woken: usize,
}

impl SchedulingQueue {
    pub fn put(&mut self, entry: QueuedPod) {
        self.waiting.insert(entry.pod.key.name.clone(), entry);
    }

    pub fn put_gated(&mut self, pod: &Arc<Object>) {
        self.gated.insert(pod.key.name.clone(), pod.clone());
    }

    /// Nominates a pod for a node, or for none.
    pub fn nominate(&mut self, name: &NamespacedName, node: Option<Arc<str>>) {
        match node {
            Some(node) => drop(self.nominated.insert(name.clone(), node)),
            None => drop(self.nominated.remove(name)),
        }
    }

    pub fn nomination(&self, name: &NamespacedName) -> Option<&Arc<str>> {
        self.nominated.get(name)
    }

    /// Nominated pods that have no node yet, each with the node that it is nominated for.
    pub fn nominated(&self) -> impl Iterator<Item = (&QueuedPod, &Arc<str>)> {
        let entry = |name| self.waiting.get(name).or_else(|| self.unschedulable.get(name));
        self.nominated.iter().filter_map(move |(name, node)| Some((entry(name)?, node)))
    }

    /// Removes a pod. Returns its entry if it was parked.
    pub fn remove(&mut self, name: &NamespacedName) -> Option<QueuedPod> {
        self.nominated.remove(name);
        self.waiting.remove(name);
        self.gated.remove(name);
        self.unschedulable.remove(name)
    }

    /// The shape with which a pod waits, if this later revision of it has the same.
    pub fn known_shape(&self, pod: &Object) -> Option<PodShape> {
        let entry = self.waiting.get(&pod.key.name)?;
        has_same_shape(&entry.pod, pod).then(|| entry.shape.clone())
    }

    pub fn waiting(&self) -> impl Iterator<Item = (&NamespacedName, &Arc<Object>)> {
        self.waiting.iter().map(|(name, entry)| (name, &entry.pod))
    }

    /// Parks a pod that fits nowhere.
    pub fn mark_unschedulable(&mut self, name: &NamespacedName) {
        if let Some((name, entry)) = self.waiting.remove_entry(name) {
            self.unschedulable.insert(name, entry);
        }
    }

    /// Parks a pod again that has changed while it was parked, if its shape is the same: only its status has changed,
    /// probably by the scheduler's own update.
    pub fn keep_unschedulable(&mut self, name: &NamespacedName, before: &QueuedPod) {
        if self.waiting.get(name).is_some_and(|entry| entry.is_like(before)) {
            self.mark_unschedulable(name);
        }
    }

    /// The gated pods that still need a condition.
    pub fn take_gated(&mut self) -> impl Iterator<Item = Arc<Object>> {
        std::mem::take(&mut self.gated).into_values()
    }

    /// The waiting pods grouped by shape, higher priority and older ones first.
    pub fn classes(&self) -> Vec<PodClass> {
        let mut order: Vec<&QueuedPod> = self.waiting.values().collect();
        order.sort_by_key(|entry| entry.order());
        let mut classes: Vec<PodClass> = Vec::new();
        let mut known: BTreeMap<usize, usize> = BTreeMap::new();
        for entry in order {
            let class = *known.entry(entry.shape.id()).or_insert_with(|| {
                classes.push(PodClass { shape: entry.shape.clone(), pods: Vec::new() });
                classes.len() - 1
            });
            classes[class].pods.push(entry.pod.clone());
        }
        classes
    }

    /// Pods came, went or moved, which helps only pods with rules about other pods.
    pub fn wake_dependent_on_pods(&mut self) {
        self.wake(|entry| entry.shape.depends_on_other_pods());
    }

    /// Claims for volumes or devices have changed, or volumes or their classes.
    pub fn wake_with_claims(&mut self) {
        self.wake(|entry| !(entry.shape.claims.is_empty() && entry.shape.devices.is_empty()));
    }

    /// A pod has stopped using its claims, some of which may be for one pod at a time.
    pub fn wake_sharing_claims(&mut self, left: &PodShape) {
        if left.claims.is_empty() {
            return;
        }
        self.wake(|QueuedPod { shape, .. }| {
            shape.namespace == left.namespace && shape.claims.iter().any(|claim| left.claims.contains(claim))
        });
    }

    /// A node has room that it did not have before.
    pub fn wake_for(&mut self, table: &mut NodeTable, row: usize) {
        let mut known: BTreeMap<usize, bool> = BTreeMap::new();
        let mut could_take =
            |shape: &PodShape| selection::could_fit(table, shape, row) || preemption::could_preempt(table, shape, row);
        self.wake(|QueuedPod { shape, .. }| {
            shape.depends_on_other_pods() || *known.entry(shape.id()).or_insert_with(|| could_take(shape))
        });
    }

    /// A rule is gone that may also have blocked pods without rules of their own.
    pub fn wake_all(&mut self) {
        self.wake(|_| true);
    }

    fn wake(&mut self, mut is_helped: impl FnMut(&QueuedPod) -> bool) {
        for (name, entry) in self.unschedulable.extract_if(.., |_, entry| is_helped(entry)) {
            #[cfg(test)]
            {
                self.n_woken += 1;
            }
            self.waiting.insert(name, entry);
        }
    }
}
