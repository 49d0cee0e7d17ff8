//! The objects of one resource.

use std::{
    any::Any,
    ops::Bound,
    sync::{Arc, OnceLock},
};

use copepod_api::{
    NamespacedName, Object, PodPhase,
    resource::{PERSISTENT_VOLUME_CLAIMS, PODS},
};
use imbl::OrdMap;

use crate::folded::Folded;

/// Ordered by namespace and then by name, so that a namespace is a range.
#[derive(Clone, Default)]
pub(crate) struct Collection {
    pub objects: OrdMap<NamespacedName, Arc<Object>>,
    /// The number of objects in each namespace. A page of a list says how many objects follow it.
    counts: OrdMap<Arc<str>, usize>,
    /// The sum of `generated_bytes` in each namespace.
    generated: OrdMap<Arc<str>, usize>,
    /// A value computed from these objects, shared by all views with the same state of the collection.
    pub derived: Arc<OnceLock<Arc<dyn Any + Send + Sync>>>,
    pub index: Folded,
}

impl Collection {
    /// Returns the object that was replaced.
    pub fn insert(&mut self, object: Arc<Object>) -> Option<Arc<Object>> {
        let name = object.key.name.clone();
        let namespace = name.namespace.clone();
        let added = generated_bytes(&object);
        let previous = self.change().insert(name, object.clone());
        self.index.change(previous.as_ref(), Some(&object));
        self.weigh(&namespace, added, previous.as_deref().map_or(0, generated_bytes));
        if previous.is_none() {
            *self.counts.entry(namespace).or_default() += 1;
        }
        previous
    }

    pub fn remove(&mut self, name: &NamespacedName) -> Option<Arc<Object>> {
        let previous = self.change().remove(name)?;
        self.index.change(Some(&previous), None);
        self.weigh(&name.namespace, 0, generated_bytes(&previous));
        if let Some(count) = self.counts.get_mut(&name.namespace) {
            *count -= 1;
            if *count == 0 {
                self.counts.remove(&name.namespace);
            }
        }
        Some(previous)
    }

    fn weigh(&mut self, namespace: &Arc<str>, added: usize, removed: usize) {
        if added != removed {
            match self.generated(namespace) + added - removed {
                0 => self.generated.remove(namespace),
                sum => self.generated.insert(namespace.clone(), sum),
            };
        }
    }

    pub fn generated(&self, namespace: &str) -> usize {
        self.generated.get(namespace).copied().unwrap_or(0)
    }

    /// The objects, for a change. It invalidates the derived value.
    fn change(&mut self) -> &mut OrdMap<NamespacedName, Arc<Object>> {
        if self.derived.get().is_some() || Arc::strong_count(&self.derived) > 1 {
            self.derived = Arc::default();
        }
        &mut self.objects
    }

    /// The number of objects in one namespace, or in all.
    pub fn count(&self, namespace: Option<&str>) -> usize {
        namespace.map_or(self.objects.len(), |namespace| self.counts.get(namespace).copied().unwrap_or(0))
    }

    pub fn in_namespace<'a>(&'a self, namespace: &'a str) -> impl Iterator<Item = &'a Arc<Object>> + 'a {
        let from = NamespacedName::new(namespace, "");
        self.objects
            .range((Bound::Included(from), Bound::Unbounded))
            .take_while(move |(name, _)| &*name.namespace == namespace)
            .map(|(_, object)| object)
    }
}

/// Objects are weighed in steps, because each costs keys and index entries beside its text. Most updates stay within a
/// step, and then leave the sums alone.
const WEIGHT_STEP: usize = 4096;

/// What an object adds to `View::generated_bytes`.
fn generated_bytes(object: &Object) -> usize {
    let is_generated = match &object.key.resource {
        own if *own == PODS => object.facts().phase == PodPhase::Pending && object.meta.controller().is_some(),
        // Those of a StatefulSet have no owner.
        own if *own == PERSISTENT_VOLUME_CLAIMS => true,
        _ => object.meta.controller().is_some(),
    };
    if is_generated { object.size().next_multiple_of(WEIGHT_STEP) } else { 0 }
}
