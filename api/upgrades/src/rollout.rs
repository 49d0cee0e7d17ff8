//! The stored state of an upgrade, and its next step.
//!
//! Servers restart one at a time, the leader last and after it has handed over. Then one node restarts, and then a tenth
//! of them at a time. A rollback takes the nodes first. Each batch is stored before it is told to switch.

use copepod_api::{Timestamp, time::SignedDuration};
use serde::{Deserialize, Serialize};

use crate::machines::{
    MachineContact, MachineId, MachineReport, MachineRole, ReleaseBinary, UpgradeMachine, first_few,
};

/// How long all machines must have supported a higher level before it is raised automatically: long enough for a
/// day's jobs and traffic to show a fault.
pub const FINALIZE_AFTER: SignedDuration = SignedDuration::from_hours(24);

/// How long a machine may take, beyond its timeout, to come back with its former binary.
const RETURN_MAX: SignedDuration = SignedDuration::from_secs(60);

/// The largest batch of nodes. The leader sends the binary to all of them at once.
const BATCH_MAX: usize = 100;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct UpgradeState {
    /// The last one.
    pub rollout: Option<UpgradeRollout>,
    /// The level is raised only by `copepod upgrade finalize`.
    pub is_held: bool,
    /// Since when the level could have been raised.
    pub ready_since: Option<Timestamp>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UpgradeRollout {
    pub id: u64,
    /// What machines switch to; in a rollback, what they leave.
    pub binaries: Vec<ReleaseBinary>,
    pub is_rollback: bool,
    /// How long a new binary may take to become healthy.
    pub timeout_seconds: u32,
    pub phase: UpgradePhase,
    /// The newest batch, and when it was begun or got its binary.
    pub batch: Vec<MachineId>,
    pub since: Timestamp,
    pub message: String,
    /// Where the backup from before the upgrade is.
    pub backup: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum UpgradePhase {
    Running,
    Complete,
    /// It has ended, and has skipped machines.
    Incomplete,
    Failed,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UpgradeStep {
    /// Store the rollout like this.
    Record(UpgradeRollout),
    /// Send these machines their binaries, and have them restart.
    Switch(Vec<(MachineId, ReleaseBinary)>),
    /// Transfer leadership: this server is the last.
    HandOver,
    Wait,
}

impl UpgradeState {
    /// The key of the ConfigMap that holds it, beside the level.
    pub const KEY: &str = "state";

    pub fn running(&self) -> Option<&UpgradeRollout> {
        self.rollout.as_ref().filter(|rollout| rollout.phase == UpgradePhase::Running)
    }

    /// When the level will be raised automatically.
    pub fn finalizes_at(&self) -> Option<Timestamp> {
        self.ready_since.filter(|_| !self.is_held && self.has_ended_well())?.checked_add(FINALIZE_AFTER).ok()
    }

    /// Skipped machines do not count here: those that live keep the level down by their own versions.
    pub fn has_ended_well(&self) -> bool {
        self.rollout.as_ref().is_none_or(|it| matches!(it.phase, UpgradePhase::Complete | UpgradePhase::Incomplete))
    }
}

impl UpgradeRollout {
    pub fn next(&self, machines: &[UpgradeMachine], now: Timestamp) -> UpgradeStep {
        let failure = |machine: &UpgradeMachine| {
            let failure = machine.report()?.failure.as_ref().filter(|failure| failure.rollout == self.id)?;
            Some(format!("{}: {}", machine.id, failure.message))
        };
        if let Some(message) = machines.iter().find_map(failure) {
            return UpgradeStep::Record(self.ended(UpgradePhase::Failed, message));
        }
        let wait = |machine: &UpgradeMachine, what: &str| match now > self.deadline() {
            true => UpgradeStep::Record(self.ended(UpgradePhase::Failed, format!("{} {what}", machine.id))),
            false => UpgradeStep::Wait,
        };
        let remaining = self.remaining(machines);
        let role = remaining.first().map(|(machine, _)| machine.id.role);
        let is_on_trial = |machine: &UpgradeMachine| machine.report().is_some_and(|report| report.is_on_trial);
        let is_in_batch = |machine: &UpgradeMachine| self.batch.contains(&machine.id);
        let is_missed = |machine: &&UpgradeMachine| match machine.contact {
            // A server that is down must not keep nodes from going back.
            MachineContact::Silent => !(self.is_rollback && machine.is_server() && role == Some(MachineRole::Node)),
            MachineContact::Absent => is_in_batch(machine),
            MachineContact::Reported(_) | MachineContact::Alive => false,
        };
        if let Some(machine) = machines.iter().find(is_missed) {
            return wait(machine, "does not respond; see its log");
        }
        if let Some(machine) = machines.iter().find(|machine| is_on_trial(machine)) {
            return wait(machine, "has not finished restarting; see its log");
        }
        let untold: Vec<_> = remaining.iter().filter(|(machine, _)| is_in_batch(machine)).collect();
        let has_peers = machines.iter().filter(|machine| machine.is_server()).count() > 1;
        match untold.first().copied().or(remaining.first()) {
            None => UpgradeStep::Record(self.finished(machines)),
            Some((machine, _)) if now > self.deadline() && (machine.is_leader || !untold.is_empty()) => {
                wait(machine, "could not be told to restart; see the leader's log")
            }
            Some((machine, _)) if machine.is_leader && has_peers => UpgradeStep::HandOver,
            Some(_) if untold.is_empty() => UpgradeStep::Record(self.with_next_batch(machines, &remaining, now)),
            Some(_) => UpgradeStep::Switch(untold.iter().map(|(it, to)| (it.id.clone(), (*to).clone())).collect()),
        }
    }

    /// Until when the batch may be silent.
    pub fn deadline(&self) -> Timestamp {
        let patience = SignedDuration::from_secs(self.timeout_seconds.into()) + RETURN_MAX;
        self.since.checked_add(patience).unwrap_or(Timestamp::MAX)
    }

    pub fn ended(&self, phase: UpgradePhase, message: String) -> UpgradeRollout {
        UpgradeRollout { phase, message, ..self.clone() }
    }

    /// `upgrade to VERSION` or `rollback from VERSION`.
    pub fn title(&self) -> String {
        let name = self.binaries.first().map(|binary| binary.build.name()).unwrap_or_default();
        format!("{} {name}", if self.is_rollback { "rollback from" } else { "upgrade to" })
    }

    fn with_next_batch(
        &self,
        machines: &[UpgradeMachine],
        remaining: &[(&UpgradeMachine, &ReleaseBinary)],
        now: Timestamp,
    ) -> UpgradeRollout {
        let role = remaining[0].0.id.role;
        let n_nodes = machines.iter().filter(|machine| !machine.is_server()).count();
        let is_proven = role == MachineRole::Node && self.batch.iter().any(|id| id.role == role);
        let size = if is_proven { (n_nodes / 10).clamp(1, BATCH_MAX) } else { 1 };
        let ids = remaining.iter().map(|(machine, _)| machine.id.clone());
        let batch: Vec<MachineId> = ids.take_while(|id| id.role == role).take(size).collect();
        let message =
            format!("restarting {} ({} more after that)", first_few(&batch, ", "), remaining.len() - batch.len());
        UpgradeRollout { batch, since: now, message, ..self.clone() }
    }

    /// The machines that still have to switch, in order.
    pub(crate) fn remaining<'a>(
        &'a self,
        machines: &'a [UpgradeMachine],
    ) -> Vec<(&'a UpgradeMachine, &'a ReleaseBinary)> {
        let willing = machines.iter().filter(|machine| skip_reason(self, machine).is_none());
        let mut remaining: Vec<_> = willing.filter_map(|machine| Some((machine, self.target(machine)?))).collect();
        remaining.sort_by_key(|(machine, _)| (machine.is_server() == self.is_rollback, machine.is_leader));
        remaining
    }

    pub(crate) fn binary_for(&self, architecture: &str) -> Option<&ReleaseBinary> {
        self.binaries.iter().find(|binary| binary.build.architecture == architecture)
    }

    /// The binary that a machine should run and does not.
    pub(crate) fn target<'a>(&'a self, machine: &'a UpgradeMachine) -> Option<&'a ReleaseBinary> {
        let report = machine.report().filter(|report| !self.is_done(report))?;
        match self.is_rollback {
            true => report.previous.as_ref().filter(|previous| !self.has(previous)),
            false => self.binary_for(&report.running.build.architecture),
        }
    }

    fn has(&self, binary: &ReleaseBinary) -> bool {
        self.binaries.iter().any(|own| own.sha256 == binary.sha256)
    }

    fn is_done(&self, MachineReport { running, previous, .. }: &MachineReport) -> bool {
        // Since the upgrade, a package may have brought the same build in another file. It has to go back too.
        let is_same_build = self.binaries.iter().any(|own| own.build == running.build)
            && previous.as_ref().is_none_or(|previous| previous.build != running.build);
        if self.is_rollback { !self.has(running) && !is_same_build } else { self.has(running) }
    }

    /// What was left out, because "complete" alone would hide it.
    pub fn left_out(&self, machines: &[UpgradeMachine]) -> Option<String> {
        let left_out = machines.iter().filter_map(|machine| {
            let is_stuck = machine.report().is_some_and(|it| !self.is_done(it)) && self.target(machine).is_none();
            let why = skip_reason(self, machine).or(is_stuck.then_some("has no binary to switch to"))?;
            Some(format!("{} {why}", machine.id))
        });
        Some(first_few(left_out, ", ")).filter(|text| !text.is_empty())
    }

    /// Names the machines that do not respond although it is not their turn. No server restarts meanwhile.
    pub fn awaited(&self, machines: &[UpgradeMachine]) -> Option<String> {
        let silent = machines.iter().filter(|it| it.contact == MachineContact::Silent && !self.batch.contains(&it.id));
        let names = first_few(silent.map(|machine| &machine.id), ", ");
        (!names.is_empty()).then(|| format!("no response from {names}"))
    }

    fn finished(&self, machines: &[UpgradeMachine]) -> UpgradeRollout {
        let all = if self.is_rollback { "no server or node runs it any more" } else { "all servers and nodes run it" };
        match self.left_out(machines) {
            Some(left_out) => self.ended(UpgradePhase::Incomplete, format!("some machines were skipped: {left_out}")),
            None => self.ended(UpgradePhase::Complete, all.to_owned()),
        }
    }
}

/// Why a rollout leaves a machine as it is.
pub(crate) fn skip_reason(rollout: &UpgradeRollout, machine: &UpgradeMachine) -> Option<&'static str> {
    match &machine.contact {
        MachineContact::Absent if machine.is_refused => {
            Some("is refused for its version, and must be upgraded by hand")
        }
        MachineContact::Absent => Some("is not Ready"),
        MachineContact::Reported(report) if !report.allows_remote_upgrades && !rollout.is_done(report) => {
            Some("has remoteUpgrades set to false")
        }
        _ => None,
    }
}
