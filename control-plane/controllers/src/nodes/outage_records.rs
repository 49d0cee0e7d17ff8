//! Records on a Node the outage that its drain or reboot causes.
//!
//! The drain's status cannot explain the crashes of that outage, because `uncordon` removes it before the databases have
//! started again. This record lasts until the node's workloads are available again.

use copepod_api::{
    Key, Object, Plan, Timestamp, User,
    drain::{self, DrainedWorkload, MoveMethod},
    reboots::RollingReboot,
    resource::NODES,
};
use copepod_problems::RebootRecord;
use copepod_store::{View, WatchEvent};
use serde_json::json;

use super::{
    drain::workload::{Replacer, WorkloadPods},
    reboot,
};
use crate::{
    Controller,
    planned_outages::{
        OUTAGE_ANNOTATION, OUTAGE_SECONDS_MAX, OutageRecord, RECHECK_SECONDS, RECOVERY_SECONDS, current_drain,
        has_left_service,
    },
    requests, time,
    workloads::pod_moves,
};

pub const CONTROLLER: Controller =
    Controller { name: "planned-outage-controller", wakes, all, reconcile, refused: crate::NO_REFUSAL_REPORT };

/// How long a record is kept after its outage, because the statuses of pods still show their last crashes.
const RETENTION_SECONDS: i64 = 3600;

fn all(view: &View) -> Vec<Key> {
    let nodes = view.objects(&NODES, None).filter(|node| has_annotations(node)).map(|node| node.key.clone());
    nodes.chain(node_of_reboot(view)).collect()
}

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let key = &event.object.key;
    if RebootRecord::is_key(key) {
        return Vec::from_iter(node_of_reboot(view));
    }
    Vec::from_iter((key.resource == NODES && has_annotations(&event.object)).then(|| key.clone()))
}

fn reconcile(view: &View, key: &Key, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let Some(node) = view.object(key) else { return plan };
    let stored = OutageRecord::stored(node);

    let next = match OutageRecord::in_progress(view, node) {
        Some(current) => Some(current.continuing(stored.as_ref(), now)),
        None => stored.clone().and_then(|record| record.follow_recovery(view, node, now)),
    };
    match &next {
        Some(record) if record.until > now => plan.requeue_at(time::after(now, RECHECK_SECONDS)),
        Some(record) => plan.requeue_at(time::after(record.until.max(now), RETENTION_SECONDS)),
        None => {}
    }

    if next != stored {
        let text = next.map(|record| json!(record).to_string());
        let user = User::system("system:controller:planned-outage-controller");
        plan.push(requests::patch(&user, node, json!({"metadata": {"annotations": {OUTAGE_ANNOTATION: text}}})));
    }
    plan
}

impl OutageRecord {
    /// The outage that a drain or reboot of the node is causing now.
    fn in_progress(view: &View, node: &Object) -> Option<OutageRecord> {
        let reboot = reboot::stored(view)
            .filter(|reboot| has_left_service(reboot) && reboot.node() == node.key.name() && !reboot.has_stopped());

        let (since, mut entries): (Timestamp, Vec<(DrainedWorkload, usize, bool)>) = match reboot {
            Some(RollingReboot { request, since, ready_before, .. }) => {
                let entries = ready_before.into_iter().map(|(workload, n_ready)| {
                    let method = request.announced.get(&workload.id());
                    let is_interrupted = request.skips_drain || method.is_some_and(|it| *it != MoveMethod::StartFirst);
                    (workload, n_ready, is_interrupted)
                });
                (since, entries.collect())
            }
            None => {
                let status = current_drain(node).filter(|it| !it.has_ended() && !it.is_waiting_for_jobs())?;
                let entries = status.workloads.into_iter();
                let entries = entries.map(|it| (it.workload, it.ready_before, it.method != MoveMethod::StartFirst));
                (status.started, entries.collect())
            }
        };
        entries.retain(|(workload, n_ready, _)| *n_ready > 0 && workload.kind != "Job");

        let until = time::after(since, OUTAGE_SECONDS_MAX);
        let mut record = OutageRecord { until, workloads: Vec::new(), interrupted: Vec::new() };
        for (workload, n_ready, is_interrupted) in entries {
            record.interrupted.extend(is_interrupted.then(|| workload.clone()));
            record.workloads.push((workload, n_ready));
        }
        (!record.workloads.is_empty()).then_some(record)
    }

    /// Adds the workloads of an earlier outage of the node that has not ended, such as that of a failed drain.
    fn continuing(mut self, earlier: Option<&OutageRecord>, now: Timestamp) -> OutageRecord {
        let Some(earlier) = earlier.filter(|earlier| earlier.until > now) else { return self };
        for entry in &earlier.workloads {
            if self.workloads.iter().all(|(workload, _)| *workload != entry.0) {
                self.interrupted.extend(earlier.interrupted.iter().find(|workload| **workload == entry.0).cloned());
                self.workloads.push(entry.clone());
            }
        }
        self
    }

    /// Ends the outage once its workloads are back. Returns `None` when the record is no longer needed.
    fn follow_recovery(mut self, view: &View, node: &Object, now: Timestamp) -> Option<OutageRecord> {
        if self.until <= now {
            return (now < time::after(self.until, RETENTION_SECONDS)).then_some(self);
        }

        if self.workloads.iter().all(|(workload, n_before)| is_back(view, workload, *n_before, now)) {
            self.until = now;
            self.workloads.clear();
        } else if !pod_moves::is_cordoned(node) {
            self.until = self.until.min(time::after(now, RECOVERY_SECONDS));
        }
        Some(self)
    }
}

fn is_back(view: &View, workload: &DrainedWorkload, n_before: usize, now: Timestamp) -> bool {
    let pods = WorkloadPods::observe(view, workload, Vec::new(), now);
    let n_needed = match pods.replacer {
        // Any replica of a Deployment can serve, while each one of a StatefulSet may have data of its own.
        Replacer::Set if workload.kind != "StatefulSet" => pods.wanted.min(1),
        Replacer::Set => pods.wanted,
        _ => pods.placed.len() + pods.pending.len(),
    };
    pods.n_available() >= n_needed.min(n_before)
}

fn node_of_reboot(view: &View) -> Option<Key> {
    let reboot = reboot::stored(view).filter(|reboot| reboot.is_active())?;
    Some(Key::new(NODES, "", reboot.node()))
}

fn has_annotations(node: &Object) -> bool {
    drain::is_requested(&node.meta) || node.meta.annotations.contains_key(OUTAGE_ANNOTATION)
}
