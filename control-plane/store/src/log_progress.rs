//! How well a server follows the replicated log. Every statement about a server's health is derived from this one
//! measure: probes, the endpoints of `kubernetes`, watches, `copepod server list` and alerts.

use std::{fmt, time::Duration};

/// The recent progress of one server's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogProgress {
    /// How long ago the server last had every committed entry and was in contact with a quorum. `None` if that has not
    /// been so since it started.
    pub age: Option<Duration>,
    /// How long the Raft thread has been in its present round.
    pub busy_for: Duration,
    pub has_leader: bool,
    pub is_disk_full: bool,
}

/// Why a server is not ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogStall {
    DiskFull,
    /// The Raft thread does not return, usually from a call to the disk.
    Stuck,
    NoLeader,
    /// There is a leader, but entries do not arrive or are not committed.
    Behind,
}

impl LogProgress {
    /// A server is ready below this age. An election fits in several times, and so do a few syncs of a second. Four
    /// seconds remain to take a failed server out of service within ten.
    pub const READY_AGE_MAX: Duration = Duration::from_secs(6);

    /// From this age on a server may have missed a revocation.
    pub const TRUSTED_AGE_MAX: Duration = Duration::from_secs(30);

    /// No disk that works takes this long for one round.
    pub const ALIVE_BUSY_MAX: Duration = Duration::from_secs(20);

    pub const CURRENT: LogProgress =
        LogProgress { age: Some(Duration::ZERO), busy_for: Duration::ZERO, has_leader: true, is_disk_full: false };

    /// How long the server stays ready if its log makes no further progress.
    pub fn ready_for(&self) -> Duration {
        let age = self.age.filter(|_| !self.is_disk_full);
        age.map_or(Duration::ZERO, |age| LogProgress::READY_AGE_MAX.saturating_sub(age))
    }

    pub fn is_ready(&self) -> bool {
        !self.ready_for().is_zero()
    }

    /// `None` if the server is ready.
    pub fn stall(&self) -> Option<LogStall> {
        if self.is_ready() {
            None
        } else if self.is_disk_full {
            Some(LogStall::DiskFull)
        } else if self.busy_for >= LogProgress::READY_AGE_MAX / 2 {
            Some(LogStall::Stuck)
        } else if self.has_leader {
            Some(LogStall::Behind)
        } else {
            Some(LogStall::NoLeader)
        }
    }

    /// A server that only lacks a leader or disk space is alive: a restart would not help it.
    pub fn is_alive(&self) -> bool {
        self.busy_for < LogProgress::ALIVE_BUSY_MAX
    }

    /// Whether the server's state is too old to tell who still has access.
    pub fn is_isolated(&self) -> bool {
        self.age.is_none_or(|age| age >= LogProgress::TRUSTED_AGE_MAX)
    }
}

impl LogStall {
    /// One word, for tables and for programs.
    pub fn name(self) -> &'static str {
        match self {
            LogStall::DiskFull => "disk-full",
            LogStall::Stuck => "stalled",
            LogStall::NoLeader => "no-leader",
            LogStall::Behind => "lagging",
        }
    }
}

impl fmt::Display for LogStall {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            LogStall::DiskFull => "its disk is full",
            LogStall::Stuck => "its Raft thread is blocked, probably by a disk that hangs",
            LogStall::NoLeader => "it has no leader",
            LogStall::Behind => "its Raft log does not keep up with the cluster",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn aged(seconds: u64) -> LogProgress {
        LogProgress { age: Some(Duration::from_secs(seconds)), ..LogProgress::CURRENT }
    }

    #[test]
    fn an_election_or_a_slow_sync_leaves_a_server_ready() {
        assert_eq!(LogProgress { has_leader: false, ..aged(2) }.stall(), None);
        assert_eq!(LogProgress { busy_for: Duration::from_secs(4), ..aged(5) }.stall(), None);
    }

    #[test]
    fn a_stall_has_a_cause_and_only_a_blocked_thread_is_not_alive() {
        let stalled = [
            (LogProgress { is_disk_full: true, ..aged(0) }, LogStall::DiskFull, true),
            (LogProgress { has_leader: false, ..aged(60) }, LogStall::NoLeader, true),
            (aged(6), LogStall::Behind, true),
            (LogProgress { busy_for: Duration::from_secs(6), ..aged(6) }, LogStall::Stuck, true),
            (LogProgress { busy_for: Duration::from_secs(20), ..aged(20) }, LogStall::Stuck, false),
        ];
        for (progress, stall, is_alive) in stalled {
            assert_eq!((progress.stall(), progress.is_alive()), (Some(stall), is_alive), "{progress:?}");
        }
    }

    #[test]
    fn a_server_starts_unready_and_isolated() {
        let started = LogProgress { age: None, ..LogProgress::CURRENT };
        assert!(!started.is_ready() && started.is_isolated());
        assert_eq!([aged(29).is_isolated(), aged(30).is_isolated()], [false, true]);
    }
}
