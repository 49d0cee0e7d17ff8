//! What nodes send to the standby's node and to the leader. The leader answers with the committed record.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::record::FailoverNode;

/// A reading of one machine's clock. Readings from different boots cannot be compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BootInstant {
    /// The first half of the kernel's random boot ID.
    pub boot: u64,
    pub uptime: Duration,
}

/// Asks whether the volumes have not been replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LeaseRequest {
    pub n_promotions: u64,
    /// The version of the sender's record.
    pub version: u64,
    pub sent: BootInstant,
}

/// The answer to a request. A refusal is not answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LeaseGrant {
    /// When the request was sent, on the sender's clock.
    pub sent: BootInstant,
    /// No promotion is possible until the sender has heard of a newer record, so it needs no further grants until then.
    pub is_unlimited: bool,
}

/// What each node tells the leader every second, and at once when `version` or `contact` changes. Under `Fencing`,
/// the standby's node reports five times a second, because the promotion waits for its report.
///
/// A node sends a server no report while its previous one is unanswered. Otherwise a holder that can send but not
/// receive would get failover disarmed, and freeze without a replacement.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailoverReport {
    pub node: FailoverNode,
    /// The version of the record that the node has on its disk. Its gateway and shims enforce this or a newer one.
    pub version: u64,
    pub contact: GrantContact,
    /// From `LeaseGranter::history`.
    pub grants: Option<GrantHistory>,
}

/// Whether the standby's node answers a node promptly.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GrantContact {
    /// No request has been granted since the record changed.
    Pending,
    Granted,
    Lost,
}

/// What the standby's node has granted since failover was last disarmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GrantHistory {
    /// When the holder sent the latest of its granted requests, on the holder's clock.
    pub holder_sent: BootInstant,
    /// The time since the last grant to the holder.
    pub holder_silence: Duration,
    /// The time since the last grant to any node.
    pub silence: Duration,
}
