//! `copepod backup run`: asks for a schedule's backup now, and follows it.
//!
//! The request is the field `spec.runRequested`. Changing it starts a new generation of the schedule, and the leader
//! backs up every generation that it has not backed up yet. So the request survives this command and the leader, and a
//! backup that was already running does not count as its result.

use copepod_api::{
    Timestamp,
    backups::{BackupCoverage, S3_SCHEME},
    shell_word,
};
use serde::Deserialize;
use serde_json::{Value, json};

use super::schedule::schedules;
use crate::{
    connection::{Client, Global, connect},
    error::{CliError, CliResult, ErrorContext},
    follow::{Wait, Watched},
    os::print_on_interrupt,
    output::plain,
};

/// The parts of a BackupSchedule that show the progress of a run.
#[derive(Default, Deserialize)]
#[serde(default)]
struct WatchedSchedule {
    metadata: WatchedMetadata,
    spec: WatchedSpec,
    status: WatchedStatus,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct WatchedMetadata {
    uid: String,
    generation: i64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct WatchedSpec {
    suspend: bool,
    destination: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct WatchedStatus {
    active: bool,
    observed_generation: i64,
    saving: String,
    conditions: Vec<WatchedCondition>,
    /// Missing if the last run wrote no backup.
    coverage: Option<BackupCoverage>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct WatchedCondition {
    r#type: String,
    status: String,
    reason: String,
    message: String,
    observed_generation: i64,
}

pub(super) async fn run(name: &str, global: &Global) -> CliResult {
    let client = connect(global).await?;
    let requested = request(&client, name).await?;

    let advice =
        format!("the backup continues in the cluster; `copepod describe backupschedule {name}` shows its result");
    print_on_interrupt(advice.clone());
    eprintln!("backupschedule/{name}: waiting for its backup");

    let mut wait = Wait::new(&client, format!("backupschedule/{name}")).hint(advice);
    let mut schedule = Watched::object(schedules(&client), name);
    loop {
        wait.next([&mut schedule]).await?;
        let WatchedSchedule { metadata, spec, status } = parse(name, schedule.find().ok_or_else(|| deleted(name))?)?;
        if metadata.uid != requested.uid {
            return Err(deleted(name));
        }
        if let Some(outcome) = status.outcome(requested.generation) {
            return conclude(name, &spec.destination, outcome, status.coverage.as_ref());
        }

        if !status.saving.is_empty() {
            wait.report(&format!("backupschedule/{name}: saving {}", status.saving));
        }
    }
}

impl WatchedStatus {
    /// Returns the result of the run for this generation or a later one, or `None` while it is still to come.
    fn outcome(&self, generation: i64) -> Option<&WatchedCondition> {
        let result = self.conditions.iter().find(|condition| condition.r#type == "BackedUp")?;
        // A new leader repeats an interrupted backup once, and marks that by resetting the observed generation.
        let is_repeated = result.reason == "Interrupted" && self.observed_generation < generation;
        (!self.active && !is_repeated && result.observed_generation >= generation).then_some(result)
    }
}

/// Stores the request, and returns the generation that it has started.
async fn request(client: &Client, name: &str) -> CliResult<WatchedMetadata> {
    let stored = super::schedule::stored_schedule(client, name).await?.ok_or_else(|| {
        CliError::new(format!("backupschedule/{name} does not exist"))
            .hint("`copepod get backupschedules` lists the schedules, and `copepod backup schedule` creates one")
    })?;
    let stored = parse(name, &stored)?;
    if stored.spec.suspend {
        return Err(CliError::new(format!("backupschedule/{name} is suspended, so no backup was started"))
            .hint(format!("resume it with `copepod backup resume {name}`")));
    }

    let now = Timestamp::now().to_string();
    let patch = json!({"metadata": {"uid": stored.metadata.uid}, "spec": {"runRequested": now}});
    Ok(parse(name, &schedules(client).merge(name, &patch).await??)?.metadata)
}

fn conclude(name: &str, destination: &str, outcome: &WatchedCondition, coverage: Option<&BackupCoverage>) -> CliResult {
    let message = format!("backupschedule/{name}: {}", plain(&outcome.message));
    let is_complete = outcome.status == "True";
    if is_complete {
        println!("{message}");
    }
    for line in coverage.into_iter().flat_map(BackupCoverage::lines) {
        eprintln!("{}", plain(&line));
    }
    if is_complete {
        return Ok(());
    }

    let error = CliError::new(message);
    if coverage.is_some() || !destination.starts_with(S3_SCHEME) {
        return Err(error);
    }
    Err(error.hint(format!(
        "the schedule uses its stored S3 keys; to replace them with the exported ones, run `copepod backup schedule \
         {name} {}`",
        shell_word(&plain(destination))
    )))
}

fn parse(name: &str, schedule: &Value) -> CliResult<WatchedSchedule> {
    WatchedSchedule::deserialize(schedule).context(format!("backupschedule/{name}"))
}

fn deleted(name: &str) -> CliError {
    CliError::new(format!("backupschedule/{name} was deleted before its backup ended"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_run_that_began_after_the_request_is_its_result() {
        const REQUESTED: i64 = 5;

        for (case, active, observed, reason, reported_for, has_ended) in [
            ("the previous result", false, 4, "Completed", 4, false),
            ("an earlier run is in progress", true, 4, "Completed", 3, false),
            ("the run is in progress", true, 5, "Completed", 4, false),
            ("it is complete", false, 5, "Completed", 5, true),
            ("a later request has joined it", false, 6, "Completed", 6, true),
            ("it has failed", false, 5, "BackupFailed", 5, true),
            ("the spec is invalid, so it never began", false, 4, "BackupFailed", 5, true),
            ("the schedule was suspended first", false, 0, "Suspended", 6, true),
            ("a new leader will repeat it", false, 0, "Interrupted", 5, false),
            ("a new leader is repeating it", true, 5, "Interrupted", 5, false),
            ("an earlier run was interrupted twice", false, 4, "Interrupted", 5, false),
            ("it was interrupted twice", false, 5, "Interrupted", 5, true),
        ] {
            let conditions = json!([
                {"type": "OffMachine", "observedGeneration": 9},
                {"type": "BackedUp", "reason": reason, "observedGeneration": reported_for},
            ]);
            let status = json!({"active": active, "observedGeneration": observed, "conditions": conditions});
            let status: WatchedStatus = serde_json::from_value(status).unwrap();

            assert_eq!(status.outcome(REQUESTED).map(|it| &*it.reason), has_ended.then_some(reason), "{case}");
        }
        assert!(WatchedStatus::default().outcome(REQUESTED).is_none());
    }
}
