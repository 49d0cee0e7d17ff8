//! What the core and its driver say to each other.

use copepod_api::{
    Request, Status,
    standby::{PlannedPromotion, PromotionRequest},
    volume_copies::{CopyQuery, CopyReport},
    volume_moves::{MoveRequest, PlannedMove},
    volume_operations::{OperationSpec, StartedOperation},
};

use crate::{
    errors::OperationError,
    orders::{OrderAnswer, OrderFailure, VolumeOrder},
};

/// Identifies a transaction, an order or a query within one leadership.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WorkId(pub u64);

#[derive(Debug)]
pub enum VolumeAction {
    /// Submits one transaction. Once `Submitted` has reported success, the next view must include it.
    Submit {
        id: WorkId,
        requests: Vec<Request>,
    },
    /// Writes Events. Nobody waits for the result.
    Record(Vec<Request>),
    /// Starts an order. `Ended` must follow, unless the order is stopped.
    Start {
        id: WorkId,
        order: Box<VolumeOrder>,
    },
    /// Lets a transfer complete that has reported `Filled`.
    Finish(WorkId),
    /// Closes the connections of an order.
    Stop(WorkId),
    Reply {
        id: WorkId,
        reply: Result<VolumeReply, OperationError>,
    },
}

#[derive(Debug)]
pub enum VolumeEvent {
    Submitted {
        id: WorkId,
        result: Result<(), Status>,
    },
    Progress {
        id: WorkId,
        text: String,
    },
    /// A transfer has sent the bulk of its data, and waits for `Finish`.
    Filled(WorkId),
    Ended {
        id: WorkId,
        result: Result<OrderAnswer, OrderFailure>,
    },
    /// The caller of a query has left.
    Abandoned(WorkId),
    /// A backup is reading from a node, and may find a directory missing there.
    BackupRead {
        node: String,
    },
}

/// A request that lasts only as long as its caller waits.
#[derive(Clone, Debug)]
pub enum VolumeQuery {
    Moves(MoveRequest),
    Promotions(PromotionRequest),
    DryRun { namespace: String, spec: Box<OperationSpec> },
    Copies(CopyQuery),
    DeleteCopy(String),
}

#[derive(Clone, Debug)]
pub enum VolumeReply {
    Moves(Vec<PlannedMove>),
    Promotions(Vec<PlannedPromotion>),
    DryRun(StartedOperation),
    Copies(CopyReport),
    Deleted,
}

impl WorkId {
    /// Increments a counter of ids, and returns the new id.
    pub(crate) fn advance(&mut self) -> WorkId {
        self.0 += 1;
        *self
    }
}
