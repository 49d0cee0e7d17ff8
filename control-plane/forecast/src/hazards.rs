//! Reviews a write before it is committed, and finds the harm that it would do although nobody asked for it.
//!
//! Each rule compares the cluster before and after the requests. It returns at once unless a request concerns it, so
//! that an ordinary deploy pays nothing.

mod nodes;
mod second_writer;
mod sites;

use std::collections::BTreeSet;

use copepod_api::{
    Key, Request, Timestamp,
    hazards::{Hazard, HazardKind},
};
use copepod_registry::{TxnEnv, transact};
use copepod_store::View;

use crate::fork::Fork;

#[rustfmt::skip]
const RULES: &[fn(&Review) -> Vec<Hazard>] = &[
    // Data.

    // Writers.
    second_writer::hazards,

    // Sites.
    sites::opened,

    // Nodes.
    nodes::of_drains,
    nodes::of_deletions,
];

/// What a rule sees of a write.
pub struct Review<'a> {
    pub before: &'a View,
    /// With all requests applied. No controller has run.
    pub after: &'a View,
    /// For a release, those of all its steps.
    pub requests: &'a [Request],
    pub now: Timestamp,
    /// Whether the user may read an object. A hazard must not name any other.
    pub may_read: &'a dyn Fn(&Key) -> bool,
}

impl Review<'_> {
    /// Returns the hazards that all rules find, each ID once.
    pub fn hazards(&self) -> Vec<Hazard> {
        let mut ids = BTreeSet::new();
        RULES.iter().flat_map(|rule| rule(self)).filter(|hazard| ids.insert(hazard.id.clone())).collect()
    }

    /// Returns a hazard to a namespaced object, whose subject is `NAMESPACE/NAME`. If the user may not read the object,
    /// the subject is only the namespace, and `hidden_effect`, which names nothing, replaces the effect and the fix.
    fn hazard_to(
        &self,
        key: &Key,
        kind: HazardKind,
        effect: String,
        fix: Option<String>,
        hidden_effect: &str,
    ) -> Hazard {
        let namespace = key.namespace();
        if !(self.may_read)(key) {
            return Hazard::new(kind, namespace, format!("{hidden_effect} in the namespace {namespace}"));
        }

        Hazard { fix, ..Hazard::new(kind, format_args!("{namespace}/{}", key.name()), effect) }
    }

    /// Calls `play` with a fork on which the requests are committed, and on which no controller has run yet.
    fn with_fork<T>(&self, play: impl FnOnce(&mut Fork) -> T) -> T {
        let mut dice = dice(self.before);
        let mut fork = Fork::of(self.before, self.now, &mut dice);
        let _ = fork.commit(self.requests);
        play(&mut fork)
    }
}

/// Carries out requests on a copy of the view, and returns their hazards. Requests that are refused have none.
pub fn review(view: &View, requests: &[Request], now: Timestamp, may_read: &dyn Fn(&Key) -> bool) -> Vec<Hazard> {
    let Ok(done) = transact(view, requests, &mut TxnEnv { now, dice: &mut dice(view) }) else { return Vec::new() };

    Review { before: view, after: &done.view, requests, now, may_read }.hazards()
}

/// Returns numbers for the UIDs and names on a fork. They depend only on the view, so a review is repeatable.
fn dice(view: &View) -> impl FnMut() -> u64 + use<> {
    let mut state = !view.revision().0;
    move || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        state >> 7
    }
}
