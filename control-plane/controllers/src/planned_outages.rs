//! Tells planned outages from faults.
//!
//! An application may crash while its database is drained, and for a while afterwards. `nodes/outage_records.rs` records
//! drains and reboots on the Node. A move of a volume is its own record.

use copepod_api::{
    Object, Timestamp,
    drain::DrainedWorkload,
    k8s_openapi::api::core::v1::{ContainerStateTerminated, Pod},
    pod::status,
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
