//! Answers `copepod upgrade`. The API server has authorized the user, and has brought commands to the leader.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use copepod_api::{
    ClusterLevel, Status, StatusResult, Timestamp,
    volume_operations::{OperationPhase, OperationSource, StoredOperation, VOLUME_OPERATIONS},
};
use copepod_apiserver::UpgradeEndpoint;
use copepod_base::task;
use copepod_controllers::nodes::reboot;
use copepod_store::cluster_store::BoxFuture;
use copepod_upgrades::{
    MachineId, MachineOrder, MachineRole, ReleaseBinary, RolloutRequest, UpgradeCommand, UpgradeMachine, UpgradePhase,
    UpgradeReply, UpgradeRollout, UpgradeState, UpgradeStatus, decode_message, locked_out, next_level, preflight,
};
use futures::future::{join_all, try_join_all};
use serde_json::{Value, json};
use tokio::{task::JoinHandle, time::timeout};

use crate::{ClusterUpgrades, StoredUpgrade, machines::NodeAnswers, shared_claims};

/// How long a request waits for the checks. Then the client asks again, and they go on meanwhile.
const ANSWER_MAX: Duration = Duration::from_secs(10);

/// So many nodes run the new binary's check before anything restarts. The others do when it is their turn.
const CHECKED_NODES_MAX: usize = 50;

/// The checks before a rollout, which run on when the client is gone.
pub struct RolloutStart {
    id: u64,
    task: JoinHandle<StatusResult<Vec<String>>>,
}

pub struct UpgradeCommands(pub Arc<ClusterUpgrades>);

impl UpgradeEndpoint for UpgradeCommands {
    fn status(&self, asks_nodes: bool) -> BoxFuture<'_, Value> {
        Box::pin(async move {
            // The state is read first, so that the machines are never older than a rollout that has ended.
            let StoredUpgrade { level, state, .. } = StoredUpgrade::read(&self.0.store.view());
            let shared_claims = shared_claims(&self.0.store.view());
            let machines = match asks_nodes {
                true => self.0.survey_with_nodes(&mut NodeAnswers::new()).await,
                false => self.0.survey().await,
            };
            json!(UpgradeStatus { level, machines, state, shared_claims })
        })
    }

    fn command(&self, message: Bytes) -> BoxFuture<'_, StatusResult<Value>> {
        Box::pin(async move { Ok(json!(self.0.command(&message).await?)) })
    }

    fn reboot_status(&self) -> BoxFuture<'_, StatusResult<Value>> {
        Box::pin(async move {
            let view = self.0.store.linearizable_view().await?;
            Ok(json!(reboot::stored(&view)))
        })
    }

    fn reboot_command(&self, message: Bytes, user: String) -> BoxFuture<'_, StatusResult<Value>> {
        Box::pin(async move { self.0.obey_reboot_command(&message, &user).await })
    }
}

pub(crate) fn refusal(message: impl Into<String>) -> Status {
    Status::new(409, "Conflict", message)
}

/// Refuses while a volume is being copied. A restart of the leader or of a node would interrupt the transfer, perhaps
/// after hours.
pub(crate) fn require_no_transfer(view: &copepod_store::View) -> StatusResult<()> {
    let mut operations = view.objects(&VOLUME_OPERATIONS, None).filter_map(|object| StoredOperation::of(object));
    let Some(StoredOperation { metadata, spec, .. }) = operations.find(is_transferring) else { return Ok(()) };

    let namespace = metadata.namespace;
    let claim = spec.claims.first().map_or("", String::as_str);
    Err(refusal(format!(
        "a {} of PVC {namespace}/{claim} is in progress; wait for it, or run `copepod volume cancel {claim} -n {namespace}`",
        spec.noun()
    )))
}

/// Returns whether an operation copies files, or is about to.
fn is_transferring(operation: &StoredOperation) -> bool {
    let has_files_in_place = matches!(operation.spec.source, OperationSource::Standby | OperationSource::Copy { .. });
    !has_files_in_place && !operation.spec.repeats && operation.status.phase <= OperationPhase::Switch
}

pub(crate) fn require_no_reboot(view: &copepod_store::View) -> StatusResult<()> {
    let Some(active) = reboot::stored(view).filter(|stored| stored.is_active()) else { return Ok(()) };
    if let Some((message, _)) = active.failure() {
        return Err(refusal(format!(
            "{message}; bring that machine back, or run `copepod reboot --cancel` to continue without it"
        )));
    }

    Err(refusal(format!(
        "the reboot of {} has not ended; wait for it, or run `copepod reboot --cancel`",
        active.node()
    )))
}

pub(crate) fn require_idle(state: &UpgradeState) -> StatusResult<()> {
    let Some(running) = state.running() else { return Ok(()) };
    let other_way = if running.is_rollback { "" } else { ", or run `copepod upgrade rollback`" };
    Err(refusal(format!("the {} is in progress; wait for it{other_way}", running.title())))
}

impl ClusterUpgrades {
    async fn command(self: &Arc<Self>, message: &[u8]) -> StatusResult<UpgradeReply> {
        let (command, bytes) = decode_message(message)?;
        let mut stored = self.read().await?;
        let done = |line: String| UpgradeReply::Done(vec![line]);
        match command {
            UpgradeCommand::Upload(chunk) => {
                require_idle(&stored.state)?;
                let (id, sha256) =
                    (MachineId { role: MachineRole::Server, name: self.name.clone() }, chunk.sha256.clone());
                let is_complete = self.order(&id, &MachineOrder::Store(chunk), bytes).await?.stored.contains(&sha256);
                Ok(if is_complete { UpgradeReply::Done(Vec::new()) } else { UpgradeReply::Pending })
            }
            UpgradeCommand::Start(request) => self.await_start(request).await,
            UpgradeCommand::Hold => {
                stored.state.is_held = true;
                self.write(&stored).await?;
                Ok(done(format!("the cluster stays at level {} until `copepod upgrade finalize`", stored.level)))
            }
            UpgradeCommand::Finalize => {
                require_idle(&stored.state)?;
                let (before, machines) = (stored.level, self.survey().await);
                let level = next_level(before, &machines).map_err(|why| {
                    refusal(format!(
                        "the cluster stays at level {before}: {why}. If a machine has missed the upgrade, run the same \
                         `copepod upgrade` again"
                    ))
                })?;
                self.finalize(stored, level).await?;
                let outcome = match level == before {
                    true => format!("the cluster is at level {level}, the newest that its servers and nodes support"),
                    false => format!("the cluster is now at level {level}"),
                };
                Ok(UpgradeReply::Done([outcome].into_iter().chain(locked_out(level, &machines)).collect()))
            }
        }
    }

    async fn await_start(self: &Arc<Self>, request: RolloutRequest) -> StatusResult<UpgradeReply> {
        let mut starting = self.starting.lock().await;
        starting.take_if(|start| start.id != request.id && start.task.is_finished());
        let id = request.id;
        let start = starting.get_or_insert_with(|| RolloutStart {
            id,
            task: task::isolated("upgrade start", self.clone().start(request)),
        });
        if start.id != id {
            return Err(refusal("the checks of another `copepod upgrade` are running; try again in a moment"));
        }
        let Ok(ended) = timeout(ANSWER_MAX, &mut start.task).await else { return Ok(UpgradeReply::Pending) };
        *starting = None;
        ended.map_err(Status::internal)?.map(UpgradeReply::Done)
    }

    /// Checks, takes a backup, and stores the rollout. Returns the plan.
    async fn start(self: Arc<Self>, request: RolloutRequest) -> StatusResult<Vec<String>> {
        let StoredUpgrade { level, state, .. } = self.read().await?;
        if state.rollout.as_ref().is_some_and(|rollout| rollout.id == request.id) {
            // The answer to the client was lost.
            return Ok(Vec::new());
        }
        let mut rollout = new_rollout(&request, &state)?;
        require_no_transfer(&self.store.view())?;
        require_no_reboot(&self.store.view())?;
        let machines = self.survey_with_nodes(&mut NodeAnswers::new()).await;
        let plan = preflight(&rollout, &machines, level).map_err(refusal)?;
        let mut lines = describe(&rollout, &machines, &plan);
        if !rollout.is_rollback && !plan.is_empty() {
            // Any server may become the leader, and then has to send each of the binaries.
            for binary in &rollout.binaries {
                let servers = machines.iter().filter(|machine| machine.is_server());
                try_join_all(servers.map(|server| self.stage(server, binary, &rollout.binaries))).await?;
            }
        }
        self.check(&rollout, &plan).await?;
        if request.is_dry_run {
            return Ok(lines);
        }
        if !rollout.is_rollback && !plan.is_empty() {
            // A second run must not replace the backup by one of what the new binary has written.
            let n_servers_left = plan.iter().filter(|(machine, _)| machine.is_server()).count();
            let has_begun = n_servers_left < machines.iter().filter(|machine| machine.is_server()).count();
            let backup = match rollout.backup.take().filter(|_| has_begun) {
                Some(first) => first,
                None => self.back_up().await?,
            };
            lines.push(format!("the cluster state is backed up in {backup}"));
            rollout.backup = Some(backup);
        }
        self.record_start(rollout, level, request.holds).await.map(|()| lines)
    }

    async fn check(&self, rollout: &UpgradeRollout, plan: &[(&UpgradeMachine, &ReleaseBinary)]) -> StatusResult<()> {
        let (servers, nodes): (Vec<_>, Vec<_>) = plan.iter().partition(|(machine, _)| machine.is_server());
        let mut checks = Vec::new();
        for &(machine, binary) in servers.into_iter().chain(nodes.into_iter().take(CHECKED_NODES_MAX)) {
            checks.push(async move {
                if !machine.is_server() {
                    self.stage(machine, binary, &rollout.binaries).await?;
                }
                self.order(&machine.id, &MachineOrder::Check { binary: binary.clone() }, &[]).await.map(drop)
            });
        }
        join_all(checks).await.into_iter().collect()
    }

    async fn record_start(&self, rollout: UpgradeRollout, level: ClusterLevel, holds: bool) -> StatusResult<()> {
        let stored = self.read().await?;
        require_no_reboot(&self.store.view())?;
        if stored.level != level {
            return Err(Status::unavailable("the cluster level has just changed; try again"));
        }
        // Nodes that are restarting stay excused.
        let mut batch = stored.state.running().map(|running| running.batch.clone()).unwrap_or_default();
        batch.retain(|id| id.role == MachineRole::Node);
        let rollout = Some(UpgradeRollout { since: Timestamp::now(), batch, ..rollout });
        let state = UpgradeState { rollout, is_held: stored.state.is_held || holds, ready_since: None };
        self.write(&StoredUpgrade { state, ..stored }).await
    }

    /// Returns where the backup is.
    async fn back_up(&self) -> StatusResult<String> {
        let place = format!("{}:{}", self.name, self.backup_path.display());
        let view = self.store.linearizable_view().await?;
        let path = self.backup_path.clone();
        let back_up = self.back_up.clone();
        let written = task::blocking("backup before an upgrade", move || back_up(&view, &path));
        match written.await.map_err(Status::internal)? {
            Ok(()) => Ok(place),
            Err(error) => Err(refusal(format!("cannot write the backup {place}: {error}"))),
        }
    }
}

fn new_rollout(request: &RolloutRequest, state: &UpgradeState) -> StatusResult<UpgradeRollout> {
    let is_rollback = request.binaries.is_empty();
    let binaries = match &state.rollout {
        _ if !is_rollback => require_idle(state).map(|()| request.binaries.clone())?,
        Some(last) => last.binaries.clone(),
        None => {
            return Err(refusal(
                "`copepod upgrade` has not upgraded this cluster, or its state is from before that; reinstall the former \
                 binary by hand. Where a data directory has binaries/state.json, delete that and restart",
            ));
        }
    };
    Ok(UpgradeRollout {
        id: request.id,
        backup: state.rollout.as_ref().filter(|last| last.binaries == binaries).and_then(|last| last.backup.clone()),
        binaries,
        is_rollback,
        timeout_seconds: request.timeout_seconds,
        phase: UpgradePhase::Running,
        batch: Vec::new(),
        since: Timestamp::now(),
        message: "starting".to_owned(),
    })
}

fn describe(
    rollout: &UpgradeRollout,
    machines: &[UpgradeMachine],
    plan: &[(&UpgradeMachine, &ReleaseBinary)],
) -> Vec<String> {
    let n_servers = plan.iter().filter(|(machine, _)| machine.is_server()).count();
    let count = |n: usize, what: &str| format!("{n} {what}{}", if n == 1 { "" } else { "s" });
    let (servers, nodes) = (count(n_servers, "server"), count(plan.len() - n_servers, "node"));
    let mut lines = vec![format!("{}: {servers} and {nodes} to restart", rollout.title())];
    if let Some((first, former)) = plan.first().filter(|_| rollout.is_rollback) {
        lines.push(format!(
            "{} goes first, back to {} with the SHA-256 {}",
            first.id,
            former.build.name(),
            former.sha256
        ));
    }
    for (machine, binary) in plan.iter().take(1).filter(|_| !rollout.is_rollback) {
        let newer = machine.build.as_ref().filter(|running| binary.build.is_older_than(running));
        lines.extend(newer.map(|running| format!("this is a downgrade: {} runs {}", machine.id, running.name())));
    }
    let waits = "which this count leaves out; the rollout waits for a response, and stops if none comes";
    lines.extend(rollout.awaited(machines).map(|awaited| format!("{awaited}, {waits}")));
    lines.extend(rollout.left_out(machines).map(|left_out| format!("to be skipped: {left_out}")));
    match machines.iter().filter(|machine| machine.is_server()).count() {
        1 | 2 if n_servers > 0 => {
            lines.push("with fewer than three servers, the API pauses while one restarts".to_owned())
        }
        _ => (),
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_blocks_an_upgrade_from_its_creation_and_a_standby_never_does() {
        for (source, repeats, phase, expected) in [
            (OperationSource::Client, false, OperationPhase::Pending, true),
            (OperationSource::Client, false, OperationPhase::Switch, true),
            (OperationSource::Client, false, OperationPhase::Failed, false),
            (OperationSource::Live, true, OperationPhase::Fill, false),
        ] {
            let mut operation = StoredOperation::default();
            operation.spec.source = source;
            operation.spec.repeats = repeats;
            operation.status.phase = phase;
            assert_eq!(is_transferring(&operation), expected, "{operation:?}");
        }
    }
}
