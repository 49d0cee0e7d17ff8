//! The leader's side: it arms and disarms failover, and decides on a promotion.
//!
//! The death of the holder also looks like a reason to disarm: a server is missing, and nodes lose contact. So most
//! obstacles count only while the holder is still reporting.

use std::{collections::BTreeMap, time::Duration};

use crate::{
    gate::CONFIRMATION,
    loss::{FailoverPolicy, possible_loss},
    messages::{BootInstant, FailoverReport, GrantContact, GrantHistory},
    record::{FailoverNode, FailoverPhase, FailoverRecord},
};

/// A node is absent after this long without a report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// A server is down after this long. It exceeds `REPORT_TIMEOUT`, so a dead holder is absent before its server is down.
const SERVER_TIMEOUT: Duration = Duration::from_secs(8);

/// Outlasts `CONFIRMATION` on a slow clock, even if a fast clock measures it.
const GATE_WAIT: Duration = CONFIRMATION.saturating_add(Duration::from_millis(500));

/// One leader's memory of one group. A new leader starts with none.
#[derive(Debug, Default)]
pub struct FailoverArbiter {
    /// The latest report of each node, and when it arrived.
    reports: BTreeMap<FailoverNode, (FailoverReport, Duration)>,
}

/// What the leader knows apart from the reports.
#[derive(Clone, Copy, Debug)]
pub struct FailoverFacts<'a> {
    /// `None` if failover is turned off.
    pub policy: Option<FailoverPolicy>,
    /// The node that has the group's standbys.
    pub standby: Option<&'a FailoverNode>,
    /// When each volume's standby on that node was captured. It is `None` until the node has told this leader.
    pub captures: Option<&'a [Option<BootInstant>]>,
    /// All nodes of the cluster, including those that are down.
    pub nodes: &'a [FailoverNode],
    /// The nodes that are Ready, each with the version of the record that its data path has applied.
    pub connected: &'a [(FailoverNode, u64)],
    /// The voters, each with the time since this leader has heard from it or was elected.
    pub servers: &'a [(FailoverNode, Duration)],
    /// Whether a drain, a reboot, an upgrade or a volume operation affects the holder or the standby's node.
    pub has_planned_work: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FailoverDecision {
    /// The record stays. The obstacle is why failover is not armed.
    Keep(Option<FailoverObstacle>),
    /// Commit this record, on the condition that the stored one is unchanged.
    Write(FailoverRecord),
    /// Commit this record in the same way, in one transaction with the switch of the volumes to its holder.
    Promote { record: FailoverRecord, loss: Duration },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FailoverObstacle {
    TurnedOff,
    TooFewServers,
    PlannedWork,
    NoStandby,
    /// The loss of the holder or of the standby's node would also be the loss of the quorum.
    NoSpareServer,
    /// This node gets no grants from the standby's node.
    StandbyUnreachable(FailoverNode),
    /// A promotion could lose more than the bound. The loss is `None` if it is unknown.
    StandbyBehind(Option<Duration>),
    /// Arming needs every node, because one that has not heard of it would not hold responses.
    NodeAbsent(FailoverNode),
}

impl FailoverArbiter {
    pub fn hear(&mut self, report: FailoverReport, now: Duration) {
        self.reports.insert(report.node.clone(), (report, now));
    }

    /// Decides on the committed record. Call it after each report and each commit, and every second.
    pub fn decide(&self, record: &FailoverRecord, facts: &FailoverFacts<'_>, now: Duration) -> FailoverDecision {
        let review = Review { arbiter: self, record, facts, now };
        match record.phase {
            FailoverPhase::Disarmed => review.disarmed(),
            FailoverPhase::Arming => review.arming(),
            FailoverPhase::Armed | FailoverPhase::Fencing => review.armed(),
        }
    }
}

/// The inputs of one decision.
struct Review<'a> {
    arbiter: &'a FailoverArbiter,
    record: &'a FailoverRecord,
    facts: &'a FailoverFacts<'a>,
    now: Duration,
}

impl Review<'_> {
    fn disarmed(&self) -> FailoverDecision {
        let Review { record, facts, .. } = *self;
        let standby = facts.policy.and(facts.standby).filter(|node| **node != record.holder);
        let is_unaware = |node: &FailoverNode| facts.nodes.contains(node) && self.report(node).is_none();
        if standby != record.standby.as_ref() || !record.replaced.iter().all(is_unaware) {
            let mut next = record.next(FailoverPhase::Disarmed);
            next.standby = standby.cloned();
            next.replaced.retain(is_unaware);
            return FailoverDecision::Write(next);
        }

        match self.obstacle_to_arming() {
            None if self.is_ready() => self.enter(FailoverPhase::Arming),
            obstacle => FailoverDecision::Keep(obstacle),
        }
    }

    fn arming(&self) -> FailoverDecision {
        if self.obstacle_to_arming().is_some() {
            self.enter(FailoverPhase::Disarmed)
        } else if self.is_ready() {
            self.enter(FailoverPhase::Armed)
        } else {
            FailoverDecision::Keep(None)
        }
    }

    fn armed(&self) -> FailoverDecision {
        let Review { record, facts, .. } = *self;
        let standby = record.standby.as_ref().filter(|node| facts.standby == Some(node));
        let (Some(policy), Some(standby)) = (facts.policy, standby) else {
            return self.enter(FailoverPhase::Disarmed);
        };
        if self.lag().is_some() || (self.is_present(&record.holder) && self.obstacle().is_some()) {
            return self.enter(FailoverPhase::Disarmed);
        }

        let is_gone = self.grants().map(|grants| grants.holder_silence >= policy.delay());
        if record.phase == FailoverPhase::Armed {
            if is_gone == Some(true) && self.loss().is_some() {
                return self.enter(FailoverPhase::Fencing);
            }
            return FailoverDecision::Keep(None);
        }

        if is_gone == Some(false) || !self.is_present(standby) {
            return self.enter(FailoverPhase::Armed);
        }
        let are_gates_closed = self.grants().is_some_and(|grants| grants.silence >= GATE_WAIT);
        let are_nodes_fenced = facts.connected.iter().all(|(_, version)| *version == record.version);
        match self.loss() {
            Some(loss) if are_gates_closed && are_nodes_fenced => {
                FailoverDecision::Promote { record: record.promoted_to(standby.clone()), loss }
            }
            _ => FailoverDecision::Keep(None),
        }
    }

    fn enter(&self, phase: FailoverPhase) -> FailoverDecision {
        FailoverDecision::Write(self.record.next(phase))
    }

    /// Returns what makes the fences useless or harmful, even if they are in place.
    fn obstacle(&self) -> Option<FailoverObstacle> {
        let Review { record, facts, .. } = *self;
        if facts.policy.is_none() {
            return Some(FailoverObstacle::TurnedOff);
        }
        if facts.servers.len() < 3 {
            return Some(FailoverObstacle::TooFewServers);
        }
        if facts.has_planned_work {
            return Some(FailoverObstacle::PlannedWork);
        }
        let Some(standby) = record.standby.as_ref().filter(|node| facts.standby == Some(node)) else {
            return Some(FailoverObstacle::NoStandby);
        };

        let has_quorum_without = |lost: &FailoverNode| {
            let others = facts.servers.iter().filter(|(server, silence)| server != lost && *silence < SERVER_TIMEOUT);
            others.count() > facts.servers.len() / 2
        };
        if !has_quorum_without(&record.holder) || !has_quorum_without(standby) {
            return Some(FailoverObstacle::NoSpareServer);
        }

        let stranded = facts.nodes.iter().find(|node| self.contact(node) == Some(GrantContact::Lost));
        stranded.cloned().map(FailoverObstacle::StandbyUnreachable)
    }

    fn obstacle_to_arming(&self) -> Option<FailoverObstacle> {
        let absent = || self.facts.nodes.iter().find(|node| !self.is_present(node)).cloned();
        self.obstacle().or_else(|| absent().map(FailoverObstacle::NodeAbsent)).or_else(|| self.lag())
    }

    /// Returns an obstacle if the standby's node has answered, and the loss is unknown or exceeds the bound.
    fn lag(&self) -> Option<FailoverObstacle> {
        self.report(self.record.standby.as_ref()?)?;
        self.facts.captures?;
        let bound = self.facts.policy?.loss_bound();
        let loss = self.loss();
        loss.is_none_or(|loss| loss > bound).then_some(FailoverObstacle::StandbyBehind(loss))
    }

    /// Whether every node has got a grant under this version of the record.
    fn is_ready(&self) -> bool {
        self.loss().is_some() && self.facts.nodes.iter().all(|node| self.contact(node) == Some(GrantContact::Granted))
    }

    fn loss(&self) -> Option<Duration> {
        possible_loss(self.facts.captures?, self.grants()?.holder_sent)
    }

    fn grants(&self) -> Option<GrantHistory> {
        self.report(self.record.standby.as_ref()?)?.grants
    }

    fn contact(&self, node: &FailoverNode) -> Option<GrantContact> {
        Some(self.report(node)?.contact)
    }

    /// Returns the node's recent report on this version of the record.
    fn report(&self, node: &FailoverNode) -> Option<&FailoverReport> {
        self.recent_report(node).filter(|report| report.version == self.record.version)
    }

    fn is_present(&self, node: &FailoverNode) -> bool {
        self.recent_report(node).is_some()
    }

    fn recent_report(&self, node: &FailoverNode) -> Option<&FailoverReport> {
        let (report, arrived) = self.arbiter.reports.get(node)?;
        (self.now < *arrived + REPORT_TIMEOUT).then_some(report)
    }
}
