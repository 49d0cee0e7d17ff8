//! What clients asked of a few objects and what they were told.
//!
//! Every write carries a token of its own and names the revision that it replaces. So each value that anybody sees
//! identifies its write, and revisions claim an order that the checker only has to verify.

use std::{fmt, time::Duration};

/// The number of an object.
pub type Register = usize;

/// Few enough that writers collide.
pub const N_REGISTERS: usize = 5;

/// When a request was sent and when its answer had arrived, since the start of the run.
#[derive(Clone, Copy, Debug)]
pub struct RequestSpan {
    pub began: Duration,
    pub ended: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RegisterValue {
    pub revision: u64,
    pub token: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteOutcome {
    /// With its revision, which the answer to a deletion lacks.
    Done(Option<u64>),
    /// Its precondition did not hold.
    Refused,
    /// It may take effect at any time after it began, or never.
    Unknown,
}

#[derive(Clone, Debug)]
pub struct RecordedWrite {
    pub register: Register,
    /// The revision that it replaces; `None` for a creation.
    pub base: Option<u64>,
    /// `None` for a deletion.
    pub token: Option<u64>,
    pub span: RequestSpan,
    pub outcome: WriteOutcome,
}

#[derive(Clone, Debug)]
pub struct RecordedRead {
    pub register: Register,
    pub value: Option<RegisterValue>,
    pub span: RequestSpan,
}

/// A list of all registers, read in pages.
#[derive(Clone, Debug)]
pub struct RecordedList {
    /// The revision of each page.
    pub revisions: Vec<u64>,
    pub items: Vec<(Register, RegisterValue)>,
    pub span: RequestSpan,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RegisterChange {
    pub register: Register,
    pub revision: u64,
    /// The token that was written, or the one that was deleted.
    pub token: u64,
    pub is_deletion: bool,
}

/// A watch that was resumed on any server whenever it ended.
#[derive(Clone, Debug)]
pub struct RecordedWatch {
    pub from: u64,
    /// The revision of its last event or bookmark.
    pub to: u64,
    /// With the times at which they arrived.
    pub events: Vec<(RegisterChange, Duration)>,
}

#[derive(Clone, Debug, Default)]
pub struct ClientHistory {
    pub writes: Vec<RecordedWrite>,
    pub reads: Vec<RecordedRead>,
    pub lists: Vec<RecordedList>,
    pub watches: Vec<RecordedWatch>,
}

impl fmt::Display for ClientHistory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = |outcome| self.writes.iter().filter(|write| write.outcome == outcome).count();
        let n_events: usize = self.watches.iter().map(|watch| watch.events.len()).sum();
        write!(f, "{} writes ({} refused, ", self.writes.len(), count(WriteOutcome::Refused))?;
        write!(f, "{} of unknown outcome), {} reads, ", count(WriteOutcome::Unknown), self.reads.len())?;
        write!(f, "{} lists, {n_events} events in {} watches", self.lists.len(), self.watches.len())
    }
}
