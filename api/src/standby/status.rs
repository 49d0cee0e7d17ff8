//! What a claim says of its standby: the condition `Standby`, and two annotations for what a condition has no field for.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::format_interval;
use crate::{
    Object, Timestamp,
    json::{list_at, text_at},
    time,
    volume_state::{ClaimEdit, ClaimMarks},
};

/// Its `lastProbeTime` is the time of the standby's data.
pub const STANDBY_CONDITION: &str = "Standby";

/// A standby that is so many intervals old has fallen behind.
const INTERVALS_BEHIND: u32 = 3;

/// The first copy takes as long as the volume is large.
const FIRST_COPY_MAX: Duration = Duration::from_secs(60 * 60);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum StandbyReason {
    UpToDate,
    /// Up to date, at a longer interval than the claim asks for.
    IntervalLengthened,
    FirstCopy,
    /// The volume has no directory yet, or a move, a restore or a hold is under way.
    Waiting,
    /// The interval is not valid, or the volume is not a local one.
    InvalidRequest,
    /// No other node could run its pods and has room.
    NoNode,
    NoRoom,
    SourceUnreachable,
    StandbyUnreachable,
    /// The volume's directory is missing, or was emptied.
    SourceLost,
    /// The volume's disk has gone back in time.
    SourceOlder,
    #[serde(other)]
    RoundFailed,
}

impl StandbyReason {
    pub fn is_up_to_date(self) -> bool {
        matches!(self, StandbyReason::UpToDate | StandbyReason::IntervalLengthened)
    }

    /// Whether the standby may have data that the volume has lost.
    pub fn doubts_source(self) -> bool {
        matches!(self, StandbyReason::SourceLost | StandbyReason::SourceOlder)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StandbyStatus {
    pub node: Option<String>,
    /// `None` without a whole copy.
    pub taken: Option<Timestamp>,
    pub interval: Option<Duration>,
    pub reason: StandbyReason,
    pub message: String,
    /// When the standby last became up to date, stopped being up to date, or began to doubt its source.
    pub since: Timestamp,
}

impl StandbyStatus {
    /// `None` for a claim without a standby.
    pub fn of(claim: &Object) -> Option<StandbyStatus> {
        // Most claims are not decoded for this.
        let marks = ClaimMarks::of(claim);
        let interval = marks.standby_interval?;
        let value = claim.to_value();
        let condition = list_at(&value, "status.conditions").iter().find(|it| it["type"] == STANDBY_CONDITION)?;
        Some(StandbyStatus {
            node: marks.standby_node.map(str::to_owned),
            taken: text_at(condition, "lastProbeTime").parse().ok(),
            interval: time::parse_duration(interval),
            reason: StandbyReason::deserialize(&condition["reason"]).ok()?,
            message: text_at(condition, "message").to_owned(),
            since: text_at(condition, "lastTransitionTime").parse().ok()?,
        })
    }

    pub fn condition(&self) -> Value {
        let mut condition = json!({
            "type": STANDBY_CONDITION, "status": if self.reason.is_up_to_date() { "True" } else { "False" },
            "reason": self.reason, "message": self.message, "lastTransitionTime": time::rfc3339(self.since),
        });
        if let Some(taken) = self.taken {
            condition["lastProbeTime"] = json!(time::rfc3339(taken));
        }
        condition
    }

    /// Returns the edit that stores what the condition has no field for.
    pub fn marks(&self) -> ClaimEdit {
        let interval = self.interval.map_or("none".to_owned(), format_interval);
        ClaimEdit::new().standby_node(self.node.as_deref()).standby_interval(Some(&interval))
    }

    /// `n2 (40s old)`, `n2 (7m old, NoRoom)` or `none (NoNode)`.
    pub fn summary(&self, now: Timestamp) -> String {
        let Some((node, taken)) = self.node.as_ref().zip(self.taken) else {
            return format!("none ({:?})", self.reason);
        };
        let age = time::format_age(Some(taken), now);
        match self.reason {
            StandbyReason::UpToDate => format!("{node} ({age} old)"),
            reason => format!("{node} ({age} old, {reason:?})"),
        }
    }

    pub fn is_behind(&self, now: Timestamp) -> bool {
        let allowed = self.interval.unwrap_or_default().saturating_mul(INTERVALS_BEHIND);
        let (since, allowed) = match (self.taken, self.reason) {
            _ if self.reason.doubts_source() => return true,
            (Some(taken), _) => (taken, allowed),
            (None, StandbyReason::FirstCopy | StandbyReason::Waiting) => (self.since, allowed.max(FIRST_COPY_MAX)),
            (None, _) => return true,
        };
        // A time in the future is that of a wrong clock, and says nothing.
        now.duration_since(since).unsigned_abs() > allowed
    }
}
