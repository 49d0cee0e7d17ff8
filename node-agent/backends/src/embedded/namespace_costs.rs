//! Keeps the objects of each namespace within a limit, whatever the API has let through.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use copepod_api::network_limits::NetworkLimit;

pub struct NamespaceCosts {
    limit: NetworkLimit,
    /// By namespace, and by `NAMESPACE/NAME`. Without objects that are exempt.
    costs: BTreeMap<String, BTreeMap<Arc<str>, u64>>,
    /// The objects that do not fit, and why.
    excess: BTreeMap<Arc<str>, String>,
    stale: BTreeSet<String>,
}

impl NamespaceCosts {
    pub fn new(limit: NetworkLimit) -> NamespaceCosts {
        NamespaceCosts { limit, costs: BTreeMap::new(), excess: BTreeMap::new(), stale: BTreeSet::new() }
    }

    /// An object that is gone costs 0.
    pub fn set(&mut self, key: &Arc<str>, cost: u64) {
        let namespace = key.split('/').next().unwrap_or_default();
        let new = Some(cost).filter(|cost| *cost > self.limit.exempt);
        if self.costs.get(namespace).and_then(|costs| costs.get(key)) == new.as_ref() {
            return;
        }
        let costs = self.costs.entry(namespace.to_owned()).or_default();
        match new {
            Some(cost) => costs.insert(key.clone(), cost),
            None => costs.remove(key),
        };
        if costs.is_empty() {
            self.costs.remove(namespace);
        }
        self.stale.insert(namespace.to_owned());
    }

    /// Follows the changes since the last call, and returns the objects that have begun or ceased to fit.
    pub fn settle(&mut self) -> Vec<Arc<str>> {
        let mut changed = Vec::new();
        for namespace in std::mem::take(&mut self.stale) {
            let is_own = |key: &Arc<str>, _: &mut String| key.split('/').next() == Some(&namespace);
            let before: BTreeSet<Arc<str>> = self.excess.extract_if(.., is_own).map(|(key, _)| key).collect();
            let costs = self.costs.get(&namespace).into_iter().flatten();
            let excess = self.limit.excess(costs.map(|(key, cost)| (*cost, key.clone())));
            let now: BTreeSet<Arc<str>> = excess.iter().map(|(key, _)| key.clone()).collect();
            changed.extend(before.symmetric_difference(&now).cloned());
            self.excess.extend(excess);
        }
        changed
    }

    pub fn excess(&self) -> &BTreeMap<Arc<str>, String> {
        &self.excess
    }
}
