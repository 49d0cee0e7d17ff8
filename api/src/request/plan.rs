//! The result of a controller's reconcile.

use crate::{Request, Timestamp};

/// What to change, when to reconcile again, and why nothing (more) happens now.
///
/// A plan is complete: it names every node, address and object, so carrying it out involves no further choice. A plan
/// is also conditional: its requests state the revisions that they are based on, and they succeed or fail together. A
/// refused plan is computed again from a newer view.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    pub requests: Vec<Request>,
    pub requeue_at: Option<Timestamp>,
    /// For `copepod why`: sentences that say what the controller is waiting for.
    pub reasons: Vec<String>,
    /// What people can do about the reasons.
    pub cures: Vec<String>,
    /// One of the reasons, if it means that requests do not reach the object's backends. `apply --wait` reports it.
    pub not_served: Option<String>,
    /// Those of the reasons that are worth knowing, but keep nothing from working.
    pub remarks: Vec<String>,
}

impl Plan {
    pub fn nothing() -> Plan {
        Plan::default()
    }

    pub fn is_nothing(&self) -> bool {
        self.requests.is_empty() && self.requeue_at.is_none()
    }

    pub fn push(&mut self, request: Request) {
        self.requests.push(request);
    }

    /// Requests another reconcile at `at`, or earlier if an earlier time was requested before.
    pub fn requeue_at(&mut self, at: impl Into<Option<Timestamp>>) {
        if let Some(at) = at.into() {
            self.requeue_at = Some(self.requeue_at.map_or(at, |known| known.min(at)));
        }
    }

    pub fn because(&mut self, reason: impl Into<String>) {
        self.reasons.push(reason.into());
    }

    pub fn advise(&mut self, cure: impl Into<String>) {
        let cure = cure.into();
        if !self.cures.contains(&cure) {
            self.cures.push(cure);
        }
    }
}
