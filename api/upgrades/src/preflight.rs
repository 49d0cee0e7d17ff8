//! What must hold before a rollout starts, and before the cluster level is raised.

use copepod_api::{ClusterLevel, Timestamp};

use crate::{
    machines::{MachineContact, ReleaseBinary, UpgradeMachine, first_few},
    rollout::{UpgradeRollout, UpgradeState, skip_reason},
};

/// The machines that a rollout would restart, in order and with their new binaries; or all reasons against it.
pub fn preflight<'a>(
    rollout: &'a UpgradeRollout,
    machines: &'a [UpgradeMachine],
    level: ClusterLevel,
) -> Result<Vec<(&'a UpgradeMachine, &'a ReleaseBinary)>, String> {
    let mut faults = Vec::new();
    for (place, binary) in rollout.binaries.iter().enumerate().filter(|_| !rollout.is_rollback) {
        let (build, first) = (&binary.build, &rollout.binaries[0].build);
        if let Err(why) = build.check_level(level) {
            let remedy = match build.oldest_level > level {
                true => "upgrade to an earlier version first, and finalize that upgrade",
                false => "the level cannot be lowered",
            };
            faults.push(format!("{why}; {remedy}"));
        }
        if build.name() != first.name() {
            faults.push(format!("the files are of different builds: {} and {}", first.name(), build.name()));
        } else if rollout.binaries[..place].iter().any(|other| other.build.architecture == build.architecture) {
            faults.push(format!("two files are for {}; pass one for each architecture", build.architecture));
        }
    }
    let faults_of_machines = machines.iter().filter_map(|it| Some(format!("{} {}", it.id, fault(rollout, it, level)?)));
    faults.extend(faults_of_machines);
    if !faults.is_empty() {
        return Err(first_few(faults, "\n"));
    }
    Ok(rollout.remaining(machines))
}

fn fault(rollout: &UpgradeRollout, machine: &UpgradeMachine, level: ClusterLevel) -> Option<String> {
    if machine.is_server() && machine.contact == MachineContact::Silent {
        // Nodes may roll back meanwhile. The rollback stops before it would restart a server.
        let name = &machine.id.name;
        let why =
            format!("does not respond or has no quorum; start it, or remove it with `copepod server remove {name}`");
        return (!rollout.is_rollback).then_some(why);
    }
    let skipped = skip_reason(rollout, machine);
    if let Some(why) = skipped.filter(|_| machine.is_server() && !rollout.is_rollback) {
        return Some(format!("{why}; replace its binary by hand first"));
    }
    let report = machine.report().filter(|_| skipped.is_none())?;
    let architecture = &report.running.build.architecture;
    if !rollout.is_rollback && rollout.binary_for(architecture).is_none() {
        return Some(format!("needs a binary for {architecture}; pass one file for each architecture"));
    }
    let binary = rollout.target(machine)?;
    if rollout.is_rollback {
        let why = binary.build.check_level(level).err()?;
        return Some(format!("cannot be rolled back, because the upgrade was finalized: {why}"));
    }
    if report.requires_signature && binary.signature.is_none() {
        return Some("requires a signature (upgradeKey), and the file has no .minisig beside it".to_owned());
    }
    let missing = binary.size.checked_sub(report.room_bytes).filter(|missing| *missing > 0)?;
    let missing = missing.div_ceil(1 << 20);
    (!report.stored.contains(&binary.sha256))
        .then(|| format!("needs {missing} MiB more disk space in its data directory"))
}

/// The highest level that all servers and all living nodes support, or why that is not known. It may be `level` itself.
pub fn next_level(level: ClusterLevel, machines: &[UpgradeMachine]) -> Result<ClusterLevel, String> {
    let living = || machines.iter().filter(|machine| machine.contact != MachineContact::Absent);
    let newest = |machine: &UpgradeMachine| machine.build.as_ref().map_or(level, |build| build.newest_level);
    if living().all(|machine| newest(machine) <= level) {
        return Ok(level);
    }
    let faults = living().filter_map(|machine| match (&machine.contact, &machine.build) {
        (MachineContact::Silent, _) | (_, None) => Some(format!("{} does not respond", machine.id)),
        (MachineContact::Reported(report), _) if report.is_on_trial => Some(format!("{} is restarting", machine.id)),
        (_, Some(build)) => (build.newest_level <= level).then(|| format!("{} runs {}", machine.id, build.name())),
    });
    match first_few(faults, ", ") {
        faults if faults.is_empty() => Ok(living().map(newest).min().unwrap_or(level)),
        faults => Err(faults),
    }
}

/// Names the nodes that `level` locks out: they are absent, so they do not keep the level down.
pub fn locked_out(level: ClusterLevel, machines: &[UpgradeMachine]) -> Option<String> {
    let absent = machines.iter().filter(|machine| machine.contact == MachineContact::Absent);
    let too_old = absent.filter(|machine| machine.build.as_ref().is_some_and(|build| build.newest_level < level));
    let names = first_few(too_old.map(|machine| &machine.id), ", ");
    (!names.is_empty()).then(|| {
        format!("not connected, and refused at level {level} until you install the new version there: {names}")
    })
}

/// One check of the day before an automatic finalization: the level to store, and `UpgradeState::ready_since`.
///
/// The day counts only if the leader's process, which began at `started`, has lived through it. Otherwise the cluster
/// may have been off, which leaves the stored time as it is.
pub fn watch_health(
    level: ClusterLevel,
    state: &UpgradeState,
    mut machines: Vec<UpgradeMachine>,
    started: Timestamp,
    now: Timestamp,
) -> (ClusterLevel, Option<Timestamp>) {
    let higher = |machines: &[UpgradeMachine]| next_level(level, machines).ok().filter(|next| *next > level);
    let since = state.ready_since.filter(|since| *since >= started);
    let is_due = since.is_some() && state.finalizes_at().is_some_and(|at| at <= now);
    if let Some(next) = higher(&machines).filter(|_| is_due) {
        return (next, None);
    }
    // In a large cluster some node is always reconnecting. That does not start the day again.
    machines.retain(|machine| machine.is_server() || machine.contact != MachineContact::Silent);
    (level, higher(&machines).map(|_| since.unwrap_or(now)))
}
