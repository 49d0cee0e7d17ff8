//! What the leader asks of nodes and repositories, and what they answer. Every order can be repeated.

use std::{collections::BTreeMap, time::Duration};

use copepod_api::{
    Timestamp,
    standby::{StandbyFailure, StandbyMember},
    volume_copies::{CopyOrder, StoredCopy},
    volume_moves::DiskSpace,
    volume_operations::OperationSource,
};
use copepod_forecast::{VolumeGroup, local_place};

#[derive(Clone, Debug, PartialEq)]
pub enum VolumeOrder {
    /// Lists all copies of a node. The answer is `Copies`.
    List { node: String, sizes: bool },
    /// The answer is `Generation` for `Stamp`, `Adopt`, `InstallStaged` and `Promote`, `Standbys` for `Standbys`, and
    /// otherwise `Done`.
    Copy { node: String, order: CopyOrder },
    /// Measures volumes. The answer is `Space` with their sum.
    Measure { node: String, handles: Vec<String> },
    /// The answer is `Space` with the room that the node has for more volumes.
    Room { node: String },
    /// Fails if the node has a directory of the volume that may be its newest copy. The answer is `Done`.
    ConfirmAbsent { node: String, handle: String },
    /// Pulls the images of the pods of these claims (`images_of`). The answer is `Done`.
    PullImages { node: String, namespace: String, claims: Vec<String> },
    /// Copies volumes in passes, reports `Filled`, and keeps the copy close. After `Finish`, it makes the last pass, and
    /// the target names its copies. The answer is `Done`.
    Mirror { route: TransferRoute, size: DiskSpace },
    /// Updates standbys once. The answer is `Round`, also if the round fails after it has begun.
    Round { route: TransferRoute, members: Vec<StandbyMember>, is_first: bool, is_last: bool },
    /// Sends a backup to a node, and reports `Filled`. Only after `Finish` does the node replace the volume's files. The
    /// answer is `Restored`. With `discards`, it reports `Filled` before it sends anything. With `stages`, it ends
    /// without `Finish`, and the volume stays as it is.
    Restore(RestoreOrder),
    /// Finds, for each group of PV names, the newest backup with a good copy of all of them; or only the backup `id`. The
    /// answer is `Backups`, in the order of the groups.
    FindBackups { schedule: String, id: Option<String>, groups: Vec<Vec<String>> },
}

/// The volumes that one node sends to another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransferRoute {
    pub namespace: String,
    /// The handle of each volume, by the name of its claim.
    pub handles: BTreeMap<String, String>,
    pub from: String,
    pub to: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreOrder {
    pub namespace: String,
    /// The name of the operation, which a client with the data refers to.
    pub operation: String,
    pub claim: String,
    /// `Backup` or `Client`.
    pub source: OperationSource,
    /// The namespace and the name of the claim in the backup; `None` for the backup of the claim's own PV.
    pub saved_as: Option<(String, String)>,
    /// For a volume that is not local, this is only a preference.
    pub node: String,
    /// `None` for a volume that is not local.
    pub handle: Option<String>,
    pub generation: u64,
    pub size: DiskSpace,
    pub overwrite: bool,
    pub in_use: bool,
    pub discards: bool,
    /// The node keeps the files aside for `CopyOrder::InstallStaged`. In a check, the node says whether it can.
    pub stages: bool,
    /// The client sends other claims first, and says when it has reached this one.
    pub is_queued: bool,
    /// The node only says whether it would accept the restore. No data is read, and the answer comes without `Finish`.
    pub check: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub enum OrderAnswer {
    Done,
    Generation(u64),
    Copies(Vec<StoredCopy>),
    Standbys(Vec<Option<StoredCopy>>),
    Space(DiskSpace),
    Round(RoundOutcome),
    Restored(RestoreReceipt),
    Backups(Vec<Option<FoundBackup>>),
}

/// How a round has ended, and what it has cost.
#[derive(Clone, Debug, PartialEq)]
pub struct RoundOutcome {
    /// The time that the standbys have now.
    pub taken: Result<Timestamp, StandbyFailure>,
    pub pause: Duration,
    /// Why the pause had to read more than the changes.
    pub detour: Option<String>,
    pub has_captured: bool,
    pub n_bytes: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RestoreReceipt {
    pub node: String,
    pub notes: Vec<String>,
    /// Whether the node has staged the files, or would.
    pub stages: bool,
}

/// A backup with a good copy of each volume of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundBackup {
    pub id: String,
    /// When the first of those volumes was captured.
    pub taken: Timestamp,
    /// By the names of the PVs.
    pub sizes: BTreeMap<String, DiskSpace>,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OrderFailure {
    /// The order did not reach the node, which has no session with this leader.
    #[error("{0}")]
    Unreachable(String),
    /// The connection broke or timed out, so the order may have taken effect.
    #[error("{0}")]
    Interrupted(String),
    /// The node or the repository has answered with an error, or the client with the data is gone.
    #[error("{0}")]
    Refused(String),
}

/// The content of one variant of `OrderAnswer`. `()` accepts all of them.
pub trait AnswerContent: Sized {
    fn of(answer: &OrderAnswer) -> Option<Self>;
}

impl AnswerContent for () {
    fn of(_: &OrderAnswer) -> Option<()> {
        Some(())
    }
}

macro_rules! answer_contents {
    ($($variant:ident: $content:ty),*) => {$(
        impl AnswerContent for $content {
            fn of(answer: &OrderAnswer) -> Option<Self> {
                if let OrderAnswer::$variant(content) = answer { Some(Clone::clone(content)) } else { None }
            }
        }
    )*};
}

answer_contents!(
    Generation: u64, Copies: Vec<StoredCopy>, Standbys: Vec<Option<StoredCopy>>, Space: DiskSpace, Round: RoundOutcome,
    Restored: RestoreReceipt, Backups: Vec<Option<FoundBackup>>
);

impl VolumeOrder {
    pub fn copy(node: &str, order: CopyOrder) -> VolumeOrder {
        VolumeOrder::Copy { node: node.to_owned(), order }
    }

    /// Returns the node whose copies the order changes, and their handles. A deletion has the copy's id instead.
    pub fn changes(&self) -> Option<(&str, Vec<&str>)> {
        match self {
            VolumeOrder::Copy { node, order } => Some((node, vec![order.changed()?])),
            VolumeOrder::Mirror { route, .. } | VolumeOrder::Round { route, .. } => {
                Some((&route.to, route.handles.values().map(String::as_str).collect()))
            }
            VolumeOrder::Restore(order) if !order.check => Some((&order.node, Vec::from_iter(order.handle.as_deref()))),
            _ => None,
        }
    }
}

impl TransferRoute {
    pub fn of(group: &VolumeGroup, to: &str) -> TransferRoute {
        let mut handles = BTreeMap::new();
        for (claim, volume) in &group.volumes {
            handles.insert(claim.clone(), local_place(volume).unwrap_or_default().1.to_owned());
        }
        TransferRoute { namespace: group.namespace.clone(), handles, from: group.node.clone(), to: to.to_owned() }
    }
}

impl OrderFailure {
    /// Adds to the message which claim has failed.
    pub fn of_claim(mut self, claim: &str) -> OrderFailure {
        let (Self::Unreachable(why) | Self::Interrupted(why) | Self::Refused(why)) = &mut self;
        *why = format!("PVC {claim}: {why}");
        self
    }

    /// Returns whether the node has not answered, so that it is worth asking again.
    pub fn is_transient(&self) -> bool {
        matches!(self, OrderFailure::Unreachable(_) | OrderFailure::Interrupted(_))
    }
}
