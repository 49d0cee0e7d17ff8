//! The conditions of the node, and since when they hold.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Mutex,
    time::Duration,
};

use copepod_api::{Timestamp, json::set_field, time::rfc3339};
use copepod_base::{lock, task};
use copepod_interfaces::NetworkCondition;
use serde_json::{Value, json};
use tokio::sync::Notify;

use crate::{
    slow_disk::SLOW_MIN,
    stalls::{AgentWork, Stalls},
    thresholds::PressureCondition,
};

const NETWORK: &str = "NetworkUnavailable";

/// The condition of a node whose agent had a panic recently, and the reason of a pod's event about one.
pub const INTERNAL_ERROR: &str = "InternalError";

const PANICS_INTERVAL: Duration = Duration::from_secs(5);

/// The conditions that the agent sets.
pub struct NodeConditions {
    inner: Mutex<Inner>,
    changed: Notify,
}

struct Inner {
    all: BTreeMap<PressureCondition, (bool, Timestamp)>,
    /// `None` if the backend does not check its network.
    network: Option<(NetworkCondition, Timestamp)>,
    stalls: Stalls,
    /// The summary of recent panics, and since when there are some.
    panics: Option<(String, Timestamp)>,
    /// `None` as long as the disk has never been slow.
    slow_disk: Option<(bool, Timestamp)>,
    /// Conditions that a node has only while they hold, by their types: reason, message, and since when.
    problems: BTreeMap<&'static str, (&'static str, String, Timestamp)>,
    /// The images on this node. The scheduler prefers nodes that have a pod's images.
    images: Value,
    is_unsaid: bool,
}

impl NodeConditions {
    /// The node counts as healthy until the first check.
    pub fn new(now: Timestamp) -> NodeConditions {
        let all = PressureCondition::ALL.map(|condition| (condition, (false, now))).into();
        NodeConditions {
            inner: Mutex::new(Inner {
                all,
                network: None,
                stalls: Stalls::default(),
                panics: None,
                slow_disk: None,
                problems: BTreeMap::new(),
                images: Value::Null,
                is_unsaid: false,
            }),
            changed: Notify::new(),
        }
    }

    /// Records the current conditions. Returns those that changed.
    pub fn put(&self, holding: &BTreeSet<PressureCondition>, now: Timestamp) -> Vec<PressureCondition> {
        let mut inner = lock(&self.inner);
        let mut changed = Vec::new();
        for (condition, (holds, since)) in &mut inner.all {
            if *holds != holding.contains(condition) {
                (*holds, *since) = (!*holds, now);
                changed.push(*condition);
            }
        }
        if !changed.is_empty() {
            inner.is_unsaid = true;
            self.changed.notify_one();
        }
        changed
    }

    /// Records the state of the node's network.
    pub fn put_network(&self, condition: NetworkCondition, now: Timestamp) {
        let mut inner = lock(&self.inner);
        let before = inner.network.take();
        let is_same = |before: &&(NetworkCondition, Timestamp)| before.0.status() == condition.status();
        let since = before.as_ref().filter(is_same).map_or(now, |(_, since)| *since);
        if before.is_none_or(|(before, _)| before != condition) {
            inner.is_unsaid = true;
            self.changed.notify_one();
        }
        inner.network = Some((condition, since));
    }

    pub fn put_slow_disk(&self, is_slow: bool, now: Timestamp) {
        let mut inner = lock(&self.inner);
        if inner.slow_disk.is_some_and(|(was_slow, _)| was_slow) != is_slow {
            inner.slow_disk = Some((is_slow, now));
            inner.is_unsaid = true;
            self.changed.notify_one();
        }
    }

    /// Records the reason and the message of a condition that holds, or that it does not. Returns whether that is new.
    pub fn put_problem(
        &self,
        condition: &'static str,
        problem: Option<(&'static str, String)>,
        now: Timestamp,
    ) -> bool {
        let mut inner = lock(&self.inner);
        let before = inner.problems.remove(condition);
        let since = before.as_ref().map_or(now, |(.., since)| *since);
        let after = problem.map(|(reason, message)| (reason, message, since));
        let is_new = before != after;
        inner.problems.extend(after.map(|after| (condition, after)));
        if is_new {
            inner.is_unsaid = true;
            self.changed.notify_one();
        }
        is_new
    }

    /// Records a failed attempt. Call it for each one: that is when the time is checked.
    pub fn failed(&self, work: AgentWork, cause: &str, now: Timestamp) {
        let mut inner = lock(&self.inner);
        if inner.stalls.failed(work, cause, now) {
            inner.is_unsaid = true;
            self.changed.notify_one();
        }
    }

    pub fn succeeded(&self, work: AgentWork, now: Timestamp) {
        let inner = &mut *lock(&self.inner);
        let Some(condition) = inner.stalls.succeeded(work) else { return };
        // Servers keep a network condition that is not reported, so one that was set must be cleared.
        let network = (condition == NETWORK).then(|| inner.network.get_or_insert_with(|| (Default::default(), now)));
        let pressures = inner.all.iter_mut().filter(|(pressure, (holds, _))| pressure.name() == condition && !holds);
        pressures.for_each(|(_, (_, since))| *since = now);
        if let Some((_, since)) = network.filter(|(network, _)| network.is_available) {
            *since = now;
        }
        inner.is_unsaid = true;
        self.changed.notify_one();
    }

    /// Keeps `INTERNAL_ERROR` up to date with the panics of this process.
    pub async fn follow_panics(&self) {
        loop {
            tokio::time::sleep(PANICS_INTERVAL).await;
            let summary = task::panic_summary();
            let mut inner = lock(&self.inner);
            if inner.panics.as_ref().map(|(known, _)| known) != summary.as_ref() {
                let since = inner.panics.as_ref().map_or_else(Timestamp::now, |(_, since)| *since);
                inner.panics = summary.map(|summary| (summary, since));
                inner.is_unsaid = true;
                self.changed.notify_one();
            }
        }
    }

    /// Records the images on this node.
    pub fn put_images(&self, images: Value) {
        let mut inner = lock(&self.inner);
        if inner.images != images {
            inner.images = images;
            inner.is_unsaid = true;
            self.changed.notify_one();
        }
    }

    /// `Null` before the first listing.
    pub fn images(&self) -> Value {
        lock(&self.inner).images.clone()
    }

    pub fn holding(&self) -> BTreeSet<PressureCondition> {
        lock(&self.inner).all.iter().filter(|(_, (holds, _))| *holds).map(|(condition, _)| *condition).collect()
    }

    /// The conditions for the Node's status. They count as reported from now on.
    pub fn take(&self, now: Timestamp) -> Value {
        let mut inner = lock(&self.inner);
        inner.is_unsaid = false;
        let said = |name: &str, holds: bool, reason: &str, message: &str, since: Timestamp| {
            json!({
                "type": name, "status": if holds { "True" } else { "False" }, "reason": reason, "message": message,
                "lastHeartbeatTime": rfc3339(now), "lastTransitionTime": rfc3339(since),
            })
        };
        let stalled = |name: &str| {
            inner.stalls.shown_in(name).map(|(reason, message, since)| said(name, true, reason, message, since))
        };
        let one = |(condition, (holds, since)): (&PressureCondition, &(bool, Timestamp))| {
            let (reason, message) = condition.reason_and_message(*holds);
            stalled(condition.name())
                .unwrap_or_else(|| said(condition.name(), *holds, &format!("Kubelet{reason}"), message, *since))
        };
        let network = stalled(NETWORK).or_else(|| {
            let (network, since) = inner.network.as_ref()?;
            let mut condition = said(NETWORK, false, network.reason, &network.message, *since);
            set_field(&mut condition, ["status"], network.status().into());
            Some(condition)
        });
        let panics = inner.panics.iter().map(|(summary, since)| said(INTERNAL_ERROR, true, "Panic", summary, *since));
        let slow_disk = inner.slow_disk.map(|(is_slow, since)| match is_slow {
            true => {
                let message = format!(
                    "a write or sync in the agent's data directory took more than {} s; check the node's disk and its load",
                    SLOW_MIN.as_secs()
                );
                said("SlowDisk", true, "SlowSyncs", &message, since)
            }
            false => said("SlowDisk", false, "NoSlowSyncs", "no write or sync has been slow lately", since),
        });
        let problems =
            inner.problems.iter().map(|(name, (reason, message, since))| said(name, true, reason, message, *since));
        inner.all.iter().map(one).chain(panics).chain(problems).chain(network).chain(slow_disk).collect()
    }

    /// Returns when there is a change to report.
    pub async fn changed(&self) {
        loop {
            let changed = self.changed.notified();
            if lock(&self.inner).is_unsaid {
                return;
            }
            changed.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use nix::errno::Errno;

    use super::*;

    #[test]
    fn a_condition_keeps_the_time_since_when_it_is_so() {
        let at = |second: i64| Timestamp::from_second(second).unwrap();
        let conditions = NodeConditions::new(at(1));
        let disk = BTreeSet::from([PressureCondition::Disk]);
        assert_eq!(conditions.put(&disk, at(5)), [PressureCondition::Disk]);
        assert_eq!((conditions.put(&disk, at(9)), conditions.holding()), (vec![], disk));
        let said = conditions.take(at(9));
        let of = |place: usize, field: &str| said[place][field].as_str().unwrap().to_owned();
        assert_eq!([of(0, "status"), of(0, "lastTransitionTime")], ["False", "1970-01-01T00:00:01Z"]);
        assert_eq!(
            [of(1, "type"), of(1, "status"), of(1, "reason")],
            ["DiskPressure", "True", "KubeletHasDiskPressure"]
        );
        assert_eq!(
            [of(1, "lastHeartbeatTime"), of(1, "lastTransitionTime")],
            ["1970-01-01T00:00:09Z", "1970-01-01T00:00:05Z"]
        );
    }

    #[test]
    fn work_that_fails_for_thirty_seconds_is_a_condition_until_it_succeeds() {
        let at = |second: i64| Timestamp::from_second(second).unwrap();
        let failed_write = |code: Errno| AgentWork::of_write_error(&code.into());
        for (work, place, kind, reason) in [
            (AgentWork::ApplyAssignments, 3, NETWORK, "AssignmentsNotApplied"),
            (AgentWork::ApplyNetworkRules, 3, NETWORK, "NetworkRulesNotApplied"),
            (failed_write(Errno::ENOSPC), 1, "DiskPressure", "AssignmentsNotStored"),
            (failed_write(Errno::EMFILE), 1, "DiskPressure", "AssignmentsNotStored"),
            (failed_write(Errno::EIO), 1, "DiskPressure", "DiskFailing"),
            (failed_write(Errno::EROFS), 1, "DiskPressure", "DiskFailing"),
        ] {
            let conditions = NodeConditions::new(at(0));
            conditions.failed(work, "once", at(1));
            conditions.succeeded(work, at(2));
            [10, 39].into_iter().for_each(|second| conditions.failed(work, "early", at(second)));
            assert!(!lock(&conditions.inner).is_unsaid && conditions.take(at(39))[place]["status"] != "True");
            conditions.failed(work, "the cause", at(40));
            assert!(lock(&conditions.inner).is_unsaid);
            let said = &conditions.take(at(40))[place];
            assert_eq!([&said["type"], &said["status"], &said["reason"]], [kind, "True", reason]);
            assert!(said["message"].as_str().unwrap().ends_with(": the cause"), "{said}");
            conditions.failed(work, "another", at(41));
            assert!(!lock(&conditions.inner).is_unsaid);
            conditions.succeeded(work, at(50));
            let said = &conditions.take(at(51))[place];
            assert_eq!([&said["status"], &said["lastTransitionTime"]], ["False", "1970-01-01T00:00:50Z"]);
        }
    }

    #[test]
    fn a_network_that_pods_cannot_use_is_a_condition_of_the_node() {
        let at = |second: i64| Timestamp::from_second(second).unwrap();
        let conditions = NodeConditions::new(at(1));
        assert_eq!(conditions.take(at(2)).as_array().unwrap().len(), 3, "where nobody looks after it");
        let network = |is_available, message: &str| NetworkCondition {
            is_available,
            reason: "FirewallDropsPods",
            message: message.to_owned(),
        };
        for (second, condition) in [(3, network(false, "one")), (4, network(false, "two")), (5, network(false, "two"))]
        {
            conditions.put_network(condition, at(second));
        }
        let said = &conditions.take(at(6))[3];
        assert_eq!([&said["type"], &said["status"], &said["message"]], ["NetworkUnavailable", "True", "two"]);
        assert_eq!(said["lastTransitionTime"], "1970-01-01T00:00:03Z");
        conditions.put_network(network(true, ""), at(7));
        assert_eq!(conditions.take(at(8))[3]["lastTransitionTime"], "1970-01-01T00:00:07Z");
    }
}
