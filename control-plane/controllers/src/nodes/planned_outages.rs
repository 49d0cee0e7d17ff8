//! Tells planned outages from faults.
//!
//! An application may crash while its database is drained, and for a while afterwards. The drain's status cannot explain
//! those crashes, because `uncordon` removes it before the database has started again. So this controller keeps a record
//! on the Node, which lasts until the node's workloads are available again. A move of a volume is its own record.

use copepod_api::{
    Key, Object, Plan, Timestamp, User,
    drain::{self, DrainStatus, DrainedWorkload},
    k8s_openapi::api::core::v1::{ContainerStateTerminated, Pod},
    pod::status,
    reboots::RebootPhase,
    resource::NODES,
    volume_operations::{OperationPhase, OperationSource, StoredOperation, VOLUME_OPERATIONS},
};
use copepod_problems::RebootRecord;
use copepod_store::{View, WatchEvent};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{
    drain::workload::{Replacer, WorkloadPods},
    reboot,
};
use crate::{Controller, requests, time, workloads::pod_moves};

pub const CONTROLLER: Controller =
    Controller { name: "planned-outage-controller", wakes, all, reconcile, refused: crate::NO_REFUSAL_REPORT };

/// The annotation of a Node that holds an `OutageRecord` as JSON.
pub const OUTAGE_ANNOTATION: &str = "copepod.io/planned-outage";

/// How often an outage that has not ended is checked again.
pub const RECHECK_SECONDS: i64 = 5;

/// How long an outage counts as planned. A node that somebody has left drained must not excuse faults forever.
const OUTAGE_SECONDS_MAX: i64 = 3600;

/// How long workloads get to start after their node is uncordoned. This is the default progress deadline.
const RECOVERY_SECONDS: i64 = 600;

/// How long the effects of an outage outlast it. A pod without a probe is available before it serves.
const SETTLING_SECONDS: i64 = 30;

/// How long a record is kept after its outage, because the statuses of pods still show their last crashes.
const RETENTION_SECONDS: i64 = 3600;

/// The period in which the latest drain, reboot or move of a volume explains failures.
///
/// It applies to the whole cluster, because we cannot see which services an application depends on.
#[derive(Clone, Copy, Debug, Default)]
pub struct PlannedOutage {
    /// `None` if there was no outage recently. While an outage lasts, this is its time limit.
    pub until: Option<Timestamp>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct OutageRecord {
    /// When the outage has ended, or will end at the latest.
    until: Timestamp,
    /// The workloads that were on the node, and how many ready pods each had.
    workloads: Vec<(DrainedWorkload, usize)>,
}

impl PlannedOutage {
    pub fn latest(view: &View) -> PlannedOutage {
        let of_nodes = view.objects(&NODES, None).filter_map(|node| Some(OutageRecord::stored(node)?.until));
        let of_volumes = view.objects(&VOLUME_OPERATIONS, None).filter_map(|operation| end_of_volume_move(operation));

        PlannedOutage { until: of_nodes.chain(of_volumes).max().map(|end| time::after(end, SETTLING_SECONDS)) }
    }

    /// Returns whether the outage explains the failure of something that began at this time.
    pub fn explains(self, began: Timestamp) -> bool {
        self.until.is_some_and(|until| began <= until)
    }

    /// Returns whether the outage explains the end of a container's run.
    pub fn explains_exit(self, end: &ContainerStateTerminated, now: Timestamp) -> bool {
        self.explains(time::timestamp(&end.started_at).unwrap_or(now))
    }

    /// Returns whether the pod has crashed, and the outage explains all crashes that its status shows.
    pub fn explains_crashes(self, pod: &Pod, now: Timestamp) -> bool {
        let ends = status::all_containers(pod).flat_map(|it| [status::terminated(it), status::last_terminated(it)]);
        let mut crashes = ends.flatten().filter(|end| end.exit_code != 0).peekable();
        crashes.peek().is_some() && crashes.all(|end| self.explains_exit(end, now))
    }

    /// Returns whether the outage explains a missed progress deadline. The deadline starts again after the outage.
    pub fn explains_missed_deadline(self, deadline_seconds: Option<i32>, now: Timestamp) -> bool {
        self.explains(time::after(now, -deadline_seconds.map_or(RECOVERY_SECONDS, i64::from)))
    }
}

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
    fn stored(node: &Object) -> Option<OutageRecord> {
        serde_json::from_str(node.meta.annotations.get(OUTAGE_ANNOTATION)?).ok()
    }

    /// The outage that a drain or reboot of the node is causing now.
    fn in_progress(view: &View, node: &Object) -> Option<OutageRecord> {
        let reboot = reboot::stored(view).filter(|reboot| {
            let is_due =
                matches!(reboot.phase, RebootPhase::Drained | RebootPhase::Rebooting { .. } | RebootPhase::Recovering);
            is_due && reboot.node() == node.key.name() && !reboot.has_stopped()
        });

        let (since, mut workloads) = match reboot {
            Some(reboot) => (reboot.since, reboot.ready_before),
            None => {
                let status = DrainStatus::current(&node.meta).filter(|_| pod_moves::is_cordoned(node))?;
                if status.has_ended() || status.is_waiting_for_jobs() {
                    return None;
                }
                let entries = status.workloads.into_iter();
                (status.started, entries.map(|entry| (entry.workload, entry.ready_before)).collect())
            }
        };

        workloads.retain(|(workload, n_ready)| *n_ready > 0 && workload.kind != "Job");
        (!workloads.is_empty()).then(|| OutageRecord { until: time::after(since, OUTAGE_SECONDS_MAX), workloads })
    }

    /// Adds the workloads of an earlier outage of the node that has not ended, such as that of a failed drain.
    fn continuing(mut self, earlier: Option<&OutageRecord>, now: Timestamp) -> OutageRecord {
        for entry in earlier.filter(|earlier| earlier.until > now).into_iter().flat_map(|it| &it.workloads) {
            if self.workloads.iter().all(|(workload, _)| *workload != entry.0) {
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

/// When the pods that a move of volumes has stopped were back, or its time limit if they are not back yet.
fn end_of_volume_move(operation: &Object) -> Option<Timestamp> {
    let StoredOperation { spec, status, .. } = StoredOperation::of(operation)?;
    if spec.source != OperationSource::Live || spec.repeats {
        return None;
    }

    if (OperationPhase::Hold..=OperationPhase::Arrive).contains(&status.phase) {
        return Some(time::after(status.since?, OUTAGE_SECONDS_MAX));
    }
    status.since.filter(|_| status.stopping.is_some_and(|pods| !pods.is_empty()))
}

fn node_of_reboot(view: &View) -> Option<Key> {
    let reboot = reboot::stored(view).filter(|reboot| reboot.is_active())?;
    Some(Key::new(NODES, "", reboot.node()))
}

fn has_annotations(node: &Object) -> bool {
    drain::is_requested(&node.meta) || node.meta.annotations.contains_key(OUTAGE_ANNOTATION)
}
