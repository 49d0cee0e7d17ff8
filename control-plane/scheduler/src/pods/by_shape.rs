//! Placed pods grouped by shape: rules about other pods are matched once for each shape, not for each pod.

use std::collections::{BTreeMap, BTreeSet};

use crate::pods::shape::PodShape;

/// Pods of one shape, leaving or not. The number identifies the shape while any of its pods is placed.
type Id = (usize, bool);

#[derive(Clone)]
pub struct PodShapeGroup {
    pub shape: PodShape,
    pub is_leaving: bool,
    /// How many pods are on each node, by row.
    rows: BTreeMap<usize, i64>,
}

impl PodShapeGroup {
    /// Rows, and how many pods are on each.
    pub fn rows(&self) -> impl Iterator<Item = (usize, i64)> + '_ {
        self.rows.iter().map(|(row, n)| (*row, *n))
    }
}

#[derive(Clone, Default)]
pub struct PodsByShape {
    all: BTreeMap<Id, PodShapeGroup>,
    /// Groups with required anti-affinity, which keep other pods away.
    keep_apart: BTreeSet<Id>,
    /// Groups with preferred affinity or anti-affinity, which attract or repel other pods.
    with_preferences: BTreeSet<Id>,
    by_owner: BTreeMap<String, BTreeSet<Id>>,
    /// How many groups have each priority.
    priorities: BTreeMap<i32, usize>,
}

impl PodsByShape {
    pub fn add(&mut self, shape: &PodShape, is_leaving: bool, row: usize) {
        let id = (shape.id(), is_leaving);
        let crowd = self.all.entry(id).or_insert_with(|| {
            if !shape.pod_anti_affinity.is_empty() {
                self.keep_apart.insert(id);
            }
            if !shape.preferred_pods.is_empty() {
                self.with_preferences.insert(id);
            }
            if let Some(owner) = &shape.owner {
                self.by_owner.entry(owner.clone()).or_default().insert(id);
            }
            *self.priorities.entry(shape.priority).or_insert(0) += 1;
            PodShapeGroup { shape: shape.clone(), is_leaving, rows: BTreeMap::new() }
        });
        *crowd.rows.entry(row).or_insert(0) += 1;
    }

    pub fn remove(&mut self, shape: &PodShape, is_leaving: bool, row: usize) {
        let id = (shape.id(), is_leaving);
        let Some(crowd) = self.all.get_mut(&id) else { return };
        if let Some(n) = crowd.rows.get_mut(&row) {
            *n -= 1;
            if *n == 0 {
                crowd.rows.remove(&row);
            }
        }
        if !crowd.rows.is_empty() {
            return;
        }
        self.all.remove(&id);
        self.keep_apart.remove(&id);
        self.with_preferences.remove(&id);
        if let Some(n) = self.priorities.get_mut(&shape.priority) {
            *n -= 1;
            if *n == 0 {
                self.priorities.remove(&shape.priority);
            }
        }
        if let Some(owner) = &shape.owner
            && let Some(ids) = self.by_owner.get_mut(owner)
        {
            ids.remove(&id);
            if ids.is_empty() {
                self.by_owner.remove(owner);
            }
        }
    }

    pub fn all(&self) -> impl Iterator<Item = &PodShapeGroup> {
        self.all.values()
    }

    pub fn keeping_apart(&self) -> impl Iterator<Item = &PodShapeGroup> {
        self.keep_apart.iter().filter_map(|id| self.all.get(id))
    }

    pub fn with_preferences(&self) -> impl Iterator<Item = &PodShapeGroup> {
        self.with_preferences.iter().filter_map(|id| self.all.get(id))
    }

    /// The lowest priority of all placed pods; `None` if there are none.
    pub fn lowest_priority(&self) -> Option<i32> {
        self.priorities.keys().next().copied()
    }

    pub fn of_owner(&self, owner: &str) -> impl Iterator<Item = &PodShapeGroup> {
        self.by_owner.get(owner).into_iter().flatten().filter_map(|id| self.all.get(id))
    }
}
