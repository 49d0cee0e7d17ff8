//! Reports the objects that this node had to leave out, and tries again to store them.

use std::{collections::BTreeMap, time::Duration};

use copepod_assignments::{AssignedObjectKey, references};
use copepod_interfaces::{InvolvedObjectRef, ObjectWarning};
use tokio::time::Instant;

use super::Dispatcher;

const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Events expire, so each is repeated for as long as it is true.
const REPORT_INTERVAL: Duration = Duration::from_secs(120);

/// More events of a namespace wait for the next round, so that they do not displace those of others.
const EVENTS_PER_NAMESPACE_MAX: usize = 16;

/// When an object was last reported on itself (with an empty uid) or on a pod.
type Reported = BTreeMap<(AssignedObjectKey, String), Instant>;

impl Dispatcher {
    /// Runs for as long as the agent does.
    pub async fn keep_left_out(&self) {
        let mut reported = Reported::new();
        loop {
            if self.view.current().left_out().is_empty() {
                reported.clear();
                self.view.until(|view| !view.left_out().is_empty()).await;
            }
            self.report_left_out(&mut reported);
            tokio::time::sleep(RETRY_INTERVAL).await;
            if let Some(changes) = self.assignments.retry_left_out() {
                self.act_on(changes);
            }
        }
    }

    fn report_left_out(&self, reported: &mut Reported) {
        let (assignments, now, views) = (self.view.current(), Instant::now(), self.workers.views());
        let left_out = assignments.left_out();
        reported.retain(|(place, _), at| left_out.contains_key(place) && now < *at + REPORT_INTERVAL);
        let mut n_events: BTreeMap<String, usize> = BTreeMap::new();
        let mut is_due = |place: &AssignedObjectKey, uid: &str| {
            let (key, n_events) =
                ((place.clone(), uid.to_owned()), n_events.entry(place.namespace.clone()).or_default());
            let is_due = *n_events < EVENTS_PER_NAMESPACE_MAX && !reported.contains_key(&key);
            if is_due {
                *n_events += 1;
                reported.insert(key, now);
            }
            is_due
        };
        for view in &views {
            for place in references::all(&view.spec) {
                if let Some(object) = left_out.get(&place).filter(|_| is_due(&place, &view.pod.uid)) {
                    self.events.warning(&view.pod, None, object.reason(), object.message(&self.node.name, &place));
                }
            }
        }
        for (place, left) in left_out.iter().filter(|(place, _)| is_due(place, "")) {
            let message = left.message(&self.node.name, place);
            tracing::warn!(namespace = place.namespace, "{message}");
            let object = InvolvedObjectRef {
                api_version: left.header.api_version.clone(),
                kind: left.header.kind.clone(),
                namespace: place.namespace.clone(),
                name: place.name.clone(),
                uid: left.header.metadata.uid.clone(),
            };
            self.events.warn(ObjectWarning { object, reason: left.reason(), message });
        }
    }
}
