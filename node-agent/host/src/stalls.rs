//! Work of the agent that keeps failing. After a while it shows as a condition of the node. `NetworkUnavailable` keeps
//! new pods away. With `DiskPressure`, the node gets only pods that fit nowhere else.
//!
//! Only Kubernetes' own conditions are used. Servers of every version take these from an agent and taint the node.

use std::{collections::BTreeMap, io};

use copepod_api::{Timestamp, time::SignedDuration};
use nix::errno::Errno;

/// Long enough for a change of leader or a restart of the firewall, short enough to strand few pods.
const STALL_MAX: SignedDuration = SignedDuration::from_secs(30);

/// The errors of a device that is broken or gone, and of a file system that is damaged or has become read-only.
const DISK_ERRORS: [Errno; 5] = [Errno::EIO, Errno::ENXIO, Errno::ENODEV, Errno::EUCLEAN, Errno::EROFS];

/// If several are shown in the same condition, the first wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AgentWork {
    /// Heartbeats have a thread of their own, so they go on when everything else hangs.
    Respond,
    /// Network rules come with the assignments, so they are outdated too.
    ApplyAssignments,
    ApplyNetworkRules,
    /// Assignments are not stored because the disk itself fails.
    UseDisk,
    StoreAssignments,
}

impl AgentWork {
    /// Returns the work that has failed if a write to the data directory ends with this error.
    pub fn of_write_error(error: &io::Error) -> AgentWork {
        let is_of_disk = error.raw_os_error().is_some_and(|code| DISK_ERRORS.contains(&Errno::from_raw(code)));
        if is_of_disk { AgentWork::UseDisk } else { AgentWork::StoreAssignments }
    }

    /// The type of the condition, its reason, and the start of its message.
    fn condition(self) -> (&'static str, &'static str, &'static str) {
        match self {
            AgentWork::Respond => ("NetworkUnavailable", "AgentNotResponding", "the agent starts and stops no pods"),
            AgentWork::ApplyAssignments => {
                ("NetworkUnavailable", "AssignmentsNotApplied", "the agent cannot apply updates from the server")
            }
            AgentWork::ApplyNetworkRules => {
                ("NetworkUnavailable", "NetworkRulesNotApplied", "the agent cannot apply Services and NetworkPolicies")
            }
            AgentWork::UseDisk => {
                ("DiskPressure", "DiskFailing", "the disk with the agent's data directory is failing")
            }
            AgentWork::StoreAssignments => {
                ("DiskPressure", "AssignmentsNotStored", "the agent cannot write to its data directory")
            }
        }
    }
}

struct Stall {
    since: Timestamp,
    /// When the cause is next put into the condition. One that always differs must not rewrite the Node each time.
    shown_next: Timestamp,
    shown: Option<String>,
}

#[derive(Default)]
pub struct Stalls(BTreeMap<AgentWork, Stall>);

impl Stalls {
    /// Records a failed attempt. Returns whether a condition has changed.
    pub fn failed(&mut self, work: AgentWork, cause: &str, now: Timestamp) -> bool {
        let stall = self.0.entry(work).or_insert(Stall { since: now, shown_next: now + STALL_MAX, shown: None });
        if now < stall.shown_next {
            return false;
        }
        stall.shown_next = now + STALL_MAX;
        let message = format!("{}: {}", work.condition().2, &cause[..cause.floor_char_boundary(1024)]);
        stall.shown.replace(message.clone()) != Some(message)
    }

    /// Returns the type of the condition that has changed.
    pub fn succeeded(&mut self, work: AgentWork) -> Option<&'static str> {
        self.0.remove(&work)?.shown.map(|_| work.condition().0)
    }

    /// The reason, message and transition time of a condition that holds because of a stall.
    pub fn shown_in(&self, condition: &str) -> Option<(&'static str, &str, Timestamp)> {
        let mut stalls = self.0.iter().filter(|(work, _)| work.condition().0 == condition);
        stalls.find_map(|(work, stall)| Some((work.condition().1, stall.shown.as_deref()?, stall.since + STALL_MAX)))
    }
}
