//! Keeps a clock that has stepped ahead from deleting all Events, or the pushed images of deleted projects, as old.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use copepod_api::{Key, Plan, Timestamp};
use copepod_base::{ClockWatch, lock};
use copepod_controllers::{Controller, Reconciler, cleanup::event_ttl, nodes::image_tags};
use copepod_store::{View, WatchEvent};

type Reconcile = fn(&View, &Key, Timestamp) -> Plan;

/// The controller as the manager runs it.
pub fn with_clock_watch(controller: &'static Controller) -> Arc<dyn Reconciler> {
    let (seconds, without_expiry): (i64, Reconcile) = if controller.name == event_ttl::CONTROLLER.name {
        (event_ttl::TTL_SECONDS, |view, _, now| event_ttl::delete_surplus(view, now))
    } else if controller.name == image_tags::CONTROLLER.name {
        (image_tags::DELETED_PROJECT_SECONDS, image_tags::reconcile_without_expiry)
    } else {
        return Arc::new(controller);
    };

    let age = Duration::from_secs(seconds.unsigned_abs());
    Arc::new(WatchedExpiry { controller, age, without_expiry, clock: Mutex::default() })
}

/// A controller that deletes objects at some age.
struct WatchedExpiry {
    controller: &'static Controller,
    age: Duration,
    /// Runs instead of the controller while the clock is in doubt.
    without_expiry: Reconcile,
    clock: Mutex<ClockWatch>,
}

impl Reconciler for WatchedExpiry {
    fn name(&self) -> &'static str {
        self.controller.name
    }

    fn wakes(&self, view: &View, event: &WatchEvent) -> Vec<Key> {
        (self.controller.wakes)(view, event)
    }

    fn all(&self, view: &View) -> Vec<Key> {
        (self.controller.all)(view)
    }

    fn reconcile(&self, view: &View, key: &Key, now: Timestamp) -> Plan {
        let may_expire = lock(&self.clock).may_expire(self.age);
        let reconcile = if may_expire { self.controller.reconcile } else { self.without_expiry };
        reconcile(view, key, now)
    }
}
