//! Starts moves, promotions, adoptions and restores as stored operations, and follows them.
//!
//! The leader carries an operation out whether or not a command follows it. Ctrl-C cancels it; a closed terminal does not.

pub mod interruption;
mod watch;

use std::time::Duration;

use copepod_api::{
    Status,
    volume_operations::{
        OperationPhase, OperationRequest, OperationSource, OperationSpec, START_OPERATION_PATH, StartedOperation,
        StoredOperation,
    },
};
use serde_json::{Value, json};

use self::interruption::Interruption;
pub use self::watch::OperationWatch;
use crate::{
    connection::{Client, ObjectResult},
    error::{CliError, CliResult, ErrorContext, FailureCause},
    follow::{ProgressLine, Wait},
    output::{plain, with_progress},
};

/// How long a failed query is repeated. It covers an election and the start of the leader's tasks.
const QUERY_PATIENCE: Duration = Duration::from_secs(10);

/// What an interrupted command says if it does not know the outcome.
const MAY_CONTINUE: &str =
    "the operation may continue; check `copepod get volumeoperations`, or cancel it with `copepod volume cancel PVC`";

/// Sends the leader a request about volumes that changes nothing. If the leader changes, the new one is asked.
pub async fn query(client: &Client, path: &str, request: Value) -> CliResult<ObjectResult> {
    let attempt = async |server: &Client| match server.post(path, &request).await {
        Ok(Err(status)) if matches!(status.code(), 503 | 504) => Err(status.into()),
        // Without a connection to any server, there is no election to wait for.
        response => response.map_err(|error| error.caused_by(None)),
    };
    Wait::retrying(client, QUERY_PATIENCE).request(attempt).await
}

/// Creates an operation, and returns its name.
pub async fn start(client: &Client, namespace: &str, spec: &OperationSpec) -> CliResult<String> {
    Ok(submit(client, namespace, spec, false).await?.name)
}

/// Returns what an operation would do, or fails as it would.
pub async fn dry_run(client: &Client, namespace: &str, spec: &OperationSpec) -> CliResult<StartedOperation> {
    let doing = || format!("the leader is planning the {}", spec.noun());
    let plan = with_progress(doing, submit(client, namespace, spec, true)).await?;
    Ok(StartedOperation { message: plain(&plan.message), ..plan })
}

/// Creates an operation, and follows it to its end. `label` begins each line that is printed.
pub async fn run(client: &Client, namespace: &str, spec: &OperationSpec, label: &str) -> CliResult {
    // Ctrl-C must not end the process between the creation and the first look at the operation.
    let interruption = Interruption::catch();
    let name = start(client, namespace, spec).await?;
    follow_until(&interruption, OperationWatch::new(client, namespace, &name), label).await
}

/// Prints the steps and the outcome of an operation, and fails unless it succeeds.
pub async fn follow(client: &Client, namespace: &str, name: &str, label: &str) -> CliResult {
    let interruption = Interruption::catch();
    follow_until(&interruption, OperationWatch::new(client, namespace, name), label).await
}

/// Lists the operations of a namespace that have not ended, except those that keep standbys.
pub async fn unfinished(client: &Client, namespace: &str) -> CliResult<Vec<StoredOperation>> {
    let objects = watch::operations(client, namespace).all().await?;
    let mut operations: Vec<StoredOperation> =
        serde_json::from_value(Value::Array(objects)).context("the server's volume operations")?;
    operations.retain(|operation| !operation.spec.repeats && !operation.status.phase.has_ended());
    Ok(operations)
}

/// Returns whether an operation was requested for a claim, or takes it along.
pub fn involves(operation: &StoredOperation, claim: &str) -> bool {
    operation.spec.claims.iter().any(|name| name == claim)
        || operation.status.members.iter().any(|member| member.claim == claim)
}

/// Returns the error for an operation that had reached its switch before the request to cancel it.
pub fn too_late_to_cancel(operation: &StoredOperation, label: &str) -> CliError {
    let noun = operation.spec.noun();
    CliError::new(format!("the {noun} of {label} has reached its switch, and can no longer be cancelled"))
        .hint(watch::outcome_hint(&operation.metadata.namespace))
}

async fn submit(client: &Client, namespace: &str, spec: &OperationSpec, dry_run: bool) -> CliResult<StartedOperation> {
    let request = OperationRequest { namespace: namespace.to_owned(), spec: spec.clone(), dry_run };
    let response = if dry_run {
        query(client, START_OPERATION_PATH, json!(request)).await?
    } else {
        client.post(START_OPERATION_PATH, &json!(request)).await?
    };
    serde_json::from_value(response.map_err(refusal)?).context("the server's response")
}

/// Returns the error for a refused request about volumes. The message of a conflict needs no reason after it.
pub fn refusal(status: Status) -> CliError {
    if status.code() == 409 { CliError::new(status.message()) } else { status.into() }
}

async fn follow_until(interruption: &Interruption, mut watch: OperationWatch, label: &str) -> CliResult {
    let mut printer = StepPrinter { label, n_seen: 0, line: ProgressLine::default() };
    let ended = watch.until(|operation| {
        printer.print(operation);
        false
    });
    if let Some(operation) = interruption.token().run_until_cancelled(ended).await {
        return report_outcome(&operation?, label);
    }
    Err(cancel_interrupted(&mut watch, label).await)
}

/// Cancels an operation after Ctrl-C, and returns the error that says what has become of it.
pub async fn cancel_interrupted(watch: &mut OperationWatch, label: &str) -> CliError {
    eprintln!("{label}: cancelling; press Ctrl-C again to stop waiting");
    let error = match watch.cancel().await {
        Ok(operation) if operation.status.phase.has_ended() => {
            report_outcome(&operation, label).err().unwrap_or_else(|| CliError::new("interrupted"))
        }
        Ok(operation) => too_late_to_cancel(&operation, label),
        Err(error) if error.hint.is_none() => error.hint(MAY_CONTINUE),
        Err(error) => error,
    };
    error.caused_by(FailureCause::Interrupted)
}

fn report_outcome(operation: &StoredOperation, label: &str) -> CliResult {
    let status = &operation.status;
    let message = plain(&status.message);
    if status.phase == OperationPhase::Cancelled {
        return Err(CliError::new(format!("{label}: {message}")));
    }
    if status.phase != OperationPhase::Done {
        return Err(CliError::new(format!("failed to {} {label}: {message}", verb(&operation.spec))));
    }

    println!("{label} {message}");
    for note in &status.notes {
        eprintln!("  {}", plain(note));
    }
    Ok(())
}

fn verb(spec: &OperationSpec) -> String {
    match &spec.source {
        OperationSource::Live => "move".to_owned(),
        OperationSource::Copy { id } => format!("adopt copy {id} for"),
        _ if spec.is_promotion() => "promote".to_owned(),
        _ => "restore".to_owned(),
    }
}

/// Prints each step of an operation once, and the progress of a transfer in between.
struct StepPrinter<'a> {
    label: &'a str,
    n_seen: usize,
    line: ProgressLine,
}

impl StepPrinter<'_> {
    fn print(&mut self, operation: &StoredOperation) {
        let status = &operation.status;
        for step in status.steps_after(self.n_seen) {
            self.line.print(&format!("{}: {step}", self.label));
        }
        self.n_seen = self.n_seen.max(status.n_steps);

        if !status.progress.is_empty() && !status.phase.has_ended() {
            self.line.report(&format!("{}: {}", self.label, status.progress));
        }
    }
}
