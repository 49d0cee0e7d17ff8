//! Tells planned outages from faults.
//!
//! An application may crash while its database is drained, and for a while afterwards. `nodes/outage_records.rs` records
//! drains and reboots on the Node. A move of a volume is its own record.
//!
//! A wrong rollback does more harm than a late one, so rollbacks use the cluster-wide `PlannedOutage`. A missed alert
//! does more harm than a needless one, so alerts use the `Maintenance` and the `AnnouncedDowntime` of each node.

use copepod_api::{
    Object, Timestamp,
    drain::{DrainState, DrainStatus, DrainedWorkload},
    json,
    k8s_openapi::api::core::v1::{ContainerStateTerminated, Pod},
    pod::status,
    reboots::{RebootPhase, RollingReboot},
    resource::NODES,
    volume_operations::{OperationPhase, OperationSource, StoredOperation, VOLUME_OPERATIONS},
};
use copepod_store::View;
use serde::{Deserialize, Serialize};

use crate::time;

/// The annotation of a Node that holds an `OutageRecord` as JSON.
pub const OUTAGE_ANNOTATION: &str = "copepod.io/planned-outage";

/// How often an outage that has not ended is checked again.
pub const RECHECK_SECONDS: i64 = 5;

/// How long an outage counts as planned. A node that somebody has left drained must not excuse faults forever.
pub(crate) const OUTAGE_SECONDS_MAX: i64 = 3600;

/// How long workloads get to start after their node is uncordoned. This is the default progress deadline.
pub(crate) const RECOVERY_SECONDS: i64 = 600;

/// How long the effects of an outage outlast it. A pod without a probe is available before it serves.
const SETTLING_SECONDS: i64 = 30;

/// The longest pause before a crashed container is started again.
const RESTART_DELAY_SECONDS_MAX: i64 = 300;

/// A drain or reboot of one machine that is within its time limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Maintenance {
    /// Whether the node returns to service automatically.
    pub is_reboot: bool,
    /// Whether its pods have left, so that the machine may be switched off.
    pub may_be_off: bool,
    pub until: Timestamp,
}

/// The workloads whose pods the latest drain or reboot of a node stops before their replacements run.
pub struct AnnouncedDowntime {
    pub workloads: Vec<DrainedWorkload>,
    pub outage: PlannedOutage,
}

/// The period in which the latest drain, reboot or move of a volume explains failures.
///
/// It applies to the whole cluster, because we cannot see which services an application depends on.
#[derive(Clone, Copy, Debug, Default)]
pub struct PlannedOutage {
    /// `None` if there was no outage recently. While an outage lasts, this is its time limit.
    pub until: Option<Timestamp>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct OutageRecord {
    /// When the outage has ended, or will end at the latest.
    pub until: Timestamp,
    /// The workloads that were on the node, and how many ready pods each had.
    pub workloads: Vec<(DrainedWorkload, usize)>,
    /// Those of them whose pods stop before their replacements run. This list is kept after the outage.
    #[serde(default)]
    pub interrupted: Vec<DrainedWorkload>,
}

impl Maintenance {
    /// `reboot` is the cluster's latest reboot.
    pub fn of(node: &Object, reboot: Option<&RollingReboot>, now: Timestamp) -> Option<Maintenance> {
        let reboot = reboot.filter(|reboot| reboot.is_active() && reboot.node() == node.key.name());
        let maintenance = match reboot {
            Some(reboot) if reboot.has_stopped() => return None,
            Some(reboot) if has_left_service(reboot) => {
                let until = time::after(reboot.since, reboot.request.timeout_seconds.into());
                Maintenance { is_reboot: true, may_be_off: true, until }
            }
            _ => {
                let drain = current_drain(node).filter(|drain| !matches!(drain.state, DrainState::Failed { .. }))?;
                let until = time::after(drain.started, OUTAGE_SECONDS_MAX);
                Maintenance { is_reboot: reboot.is_some(), may_be_off: drain.state == DrainState::Drained, until }
            }
        };

        (now < maintenance.until).then_some(maintenance)
    }
}

impl AnnouncedDowntime {
    /// Returns `None` if the drain or reboot has failed, because then the outage is not the one that was announced.
    pub fn of(node: &Object, reboot: Option<&RollingReboot>) -> Option<AnnouncedDowntime> {
        let record = OutageRecord::stored(node)?;
        let has_failed = reboot.is_some_and(|reboot| reboot.has_stopped() && reboot.node() == node.key.name())
            || current_drain(node).is_some_and(|drain| matches!(drain.state, DrainState::Failed { .. }));

        let outage = PlannedOutage { until: Some(time::after(record.until, SETTLING_SECONDS)) };
        (!has_failed).then_some(AnnouncedDowntime { workloads: record.interrupted, outage })
    }

    /// Returns whether a container that crashed during the outage may still be waiting for its next start.
    pub fn may_delay_restarts(&self, now: Timestamp) -> bool {
        self.outage.explains(time::after(now, -RESTART_DELAY_SECONDS_MAX))
    }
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

impl OutageRecord {
    pub fn stored(node: &Object) -> Option<OutageRecord> {
        serde_json::from_str(node.meta.annotations.get(OUTAGE_ANNOTATION)?).ok()
    }
}

/// Returns whether the current machine of a reboot is drained, off, or starting its pods.
pub(crate) fn has_left_service(reboot: &RollingReboot) -> bool {
    matches!(reboot.phase, RebootPhase::Drained | RebootPhase::Rebooting { .. } | RebootPhase::Recovering)
}

pub(crate) fn current_drain(node: &Object) -> Option<DrainStatus> {
    DrainStatus::current(&node.meta).filter(|_| json::at(node.value(), "spec.unschedulable") == true)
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
