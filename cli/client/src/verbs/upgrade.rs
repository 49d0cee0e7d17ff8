//! `copepod upgrade` and `copepod version`. The leader carries out an upgrade; this starts it and shows its progress.

mod status;

use std::time::Duration;

use clap::{Args, Subcommand};
use copepod_api::Timestamp;
use copepod_upgrades::{
    BinaryChunk, CHUNK_BYTES, ReleaseBinary, RolloutRequest, UpgradeCommand, UpgradePhase, UpgradeReply, encode_message,
};
use http::Method;

pub use status::version;

use crate::{
    connection::{Client, Global, connect},
    error::{CliError, CliResult, FailureCause},
    flags,
    follow::Wait,
    output::with_progress,
    verbs::release_files::{self, ReleaseFile},
};
use status::RequestFailure;

/// How often a command is repeated after a failure that may pass, such as a change of leader.
const ATTEMPTS_MAX: u32 = 5;

/// A shorter timeout would end before a binary can have proved healthy.
const TIMEOUT_SECONDS_MIN: u32 = 10;

#[derive(Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
#[command(after_help = "Examples:
  copepod upgrade copepod_0.6.0_amd64.tar.gz --dry-run
  copepod upgrade copepod_0.6.0_amd64.tar.gz copepod_0.6.0_arm64.tar.gz
  copepod upgrade --hold /usr/bin/copepod")]
pub struct UpgradeArgs {
    #[command(subcommand)]
    verb: Option<UpgradeVerb>,
    /// Release archive or binary, one for each architecture in the cluster
    #[arg(required = true, value_name = "FILE|URL")]
    files: Vec<String>,
    /// Expected SHA-256 checksum; repeat for each file [default: read from SHA256SUMS in the file's directory]
    #[arg(long, value_name = "HEX")]
    sha256: Vec<String>,
    /// Do not finalize automatically after 24 hours
    #[arg(long)]
    hold: bool,
    #[command(flatten)]
    rollout: RolloutArgs,
}

#[derive(Args)]
struct RolloutArgs {
    /// Run all checks and print the plan without restarting anything
    #[arg(long)]
    dry_run: bool,
    /// Time to wait for a restarted server or agent to become healthy before reverting it to its previous binary
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = timeout_seconds)]
    timeout: u32,
}

#[derive(Subcommand)]
enum UpgradeVerb {
    /// Show the last upgrade and whether it can be finalized
    #[command(after_help = "Examples:\n  copepod upgrade status")]
    Status,
    /// Roll back all machines to their previous binaries
    #[command(after_help = "Examples:\n  copepod upgrade rollback")]
    Rollback(RolloutArgs),
    /// Raise the cluster level to enable new features
    ///
    /// An upgrade cannot be rolled back after it is finalized.
    #[command(after_help = "Examples:\n  copepod upgrade finalize")]
    Finalize,
    /// Prevent an upgrade from being finalized automatically
    ///
    /// The cluster stays at its current level until you run `copepod upgrade finalize`.
    #[command(after_help = "Examples:\n  copepod upgrade hold")]
    Hold,
}

fn timeout_seconds(text: &str) -> Result<u32, String> {
    let seconds = Some(flags::seconds(text)?).filter(|seconds| (TIMEOUT_SECONDS_MIN..=3600).contains(seconds));
    seconds.ok_or_else(|| format!("it must be between {TIMEOUT_SECONDS_MIN}s and 1h"))
}

pub async fn run(args: UpgradeArgs, global: &Global) -> CliResult {
    let client = connect(global).await?;
    match args.verb {
        None => {
            // A user without the permission is refused before a long download.
            with_retries(async || status::get(&client).await).await?;
            let files = release_files::read_all(&args.files, &args.sha256).await?;
            // Only now, because the server closes a connection that is idle during a download.
            roll_out(&client.keeping_connections(), &files, &args.rollout, args.hold).await
        }
        Some(UpgradeVerb::Rollback(rollout)) => roll_out(&client.keeping_connections(), &[], &rollout, false).await,
        Some(UpgradeVerb::Status) => status::show(&client).await,
        Some(UpgradeVerb::Finalize) => with_retries(async || command(&client, &UpgradeCommand::Finalize).await).await,
        Some(UpgradeVerb::Hold) => with_retries(async || command(&client, &UpgradeCommand::Hold).await).await,
    }
}

/// Without files, it rolls back.
async fn roll_out(client: &Client, files: &[ReleaseFile], args: &RolloutArgs, holds: bool) -> CliResult {
    let binaries: Vec<ReleaseBinary> = files.iter().map(|file| file.binary.clone()).collect();
    let (id, is_dry_run) = (Timestamp::now().as_millisecond().unsigned_abs(), args.dry_run);
    let request = RolloutRequest { id, binaries: binaries.clone(), timeout_seconds: args.timeout, is_dry_run, holds };
    let start = UpgradeCommand::Start(request);
    if is_dry_run {
        client.cluster().await.print_plan_heading();
    }
    let followed = with_retries(async || {
        let state = status::get(client).await?.state;
        if let Some(running) = state.running().filter(|it| !it.is_rollback && it.binaries == binaries && !is_dry_run) {
            println!("the {} is in progress", running.title());
            if holds {
                command(client, &UpgradeCommand::Hold).await?;
            }
            return Ok(running.id);
        }
        for file in files {
            with_progress(|| format!("uploading {}", file.name), upload(client, file, &binaries)).await?;
        }
        with_progress(|| "checking the machines".to_owned(), command(client, &start)).await.map(|()| id)
    });
    let unchanged =
        |error: CliError| CliError { hint: error.hint.or(Some("nothing was restarted".to_owned())), ..error };
    let id = followed.await.map_err(unchanged)?;
    if is_dry_run {
        println!("all checks passed; nothing was restarted (dry run)");
        return Ok(());
    }
    follow(client, id, Duration::from_secs(u64::from(args.timeout) + 60)).await
}

async fn upload(client: &Client, file: &ReleaseFile, all: &[ReleaseBinary]) -> Result<(), RequestFailure> {
    let keep: Vec<String> = all.iter().map(|binary| binary.sha256.clone()).collect();
    for (number, bytes) in file.bytes.chunks(CHUNK_BYTES).enumerate() {
        let (sha256, offset) = (file.binary.sha256.clone(), (number * CHUNK_BYTES) as u64);
        let chunk = UpgradeCommand::Upload(BinaryChunk { sha256, size: file.binary.size, offset, keep: keep.clone() });
        if send(client, &chunk, bytes).await? != UpgradeReply::Pending {
            break;
        }
    }
    Ok(())
}

/// Sends a command until it is done, and prints the reply.
async fn command(client: &Client, command: &UpgradeCommand) -> Result<(), RequestFailure> {
    loop {
        if let UpgradeReply::Done(lines) = send(client, command, &[]).await? {
            lines.iter().for_each(|line| println!("{}", status::printable(line)));
            return Ok(());
        }
    }
}

async fn send(client: &Client, command: &UpgradeCommand, bytes: &[u8]) -> Result<UpgradeReply, RequestFailure> {
    let message = encode_message(command, bytes).into();
    let request = client.send(Method::POST, status::PATH, "application/octet-stream", message);
    if bytes.is_empty() { status::answer(request).await } else { status::decode(client.while_running(request).await??) }
}

#[allow(clippy::disallowed_methods, reason = "attempts are counted, because one upload may outlast any patience")]
async fn with_retries<T>(attempt: impl AsyncFn() -> Result<T, RequestFailure>) -> CliResult<T> {
    for _ in 1..ATTEMPTS_MAX {
        match attempt().await {
            Err(failure) if failure.may_pass => eprintln!("warning: {}; trying again", failure.error.message),
            done => return done.map_err(|failure| failure.error),
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    attempt().await.map_err(|failure| failure.error)
}

/// Prints the progress of a rollout until it ends. The server that is asked restarts too, and may be away for `patience`.
async fn follow(client: &Client, id: u64, patience: Duration) -> CliResult {
    let continues = "the cluster continues without this command; see `copepod upgrade status`";
    let read = async |server: &Client| {
        status::get(server).await.map_err(|failure| failure.error.caused_by(FailureCause::Unavailable))
    };

    let mut wait = Wait::retrying(client, patience).hint(continues);
    let mut shown = String::new();
    let mut seen: Option<Duration> = None;
    loop {
        let status = &wait.poll_slowly(read).await?;
        let is_late = wait.elapsed() - seen.unwrap_or_default() > patience;
        match &status.state.rollout {
            Some(rollout) if rollout.id == id => match rollout.phase {
                UpgradePhase::Running => {
                    let line = status::printable(&rollout.message) + &status::awaited(rollout, status);
                    if !shown.starts_with(&line) {
                        println!("{line}");
                        shown = line;
                    }
                    seen = Some(wait.elapsed());
                }
                UpgradePhase::Complete => {
                    println!("{}\n{}", status::describe(rollout), status::describe_level(status));
                    return Ok(());
                }
                UpgradePhase::Incomplete => {
                    let hint = "run the command again when they are Ready, or replace their binaries by hand";
                    return Err(CliError::new(status::describe(rollout)).hint(hint));
                }
                UpgradePhase::Failed => {
                    let hint = "run the command again once the cause is fixed; `copepod upgrade rollback` returns the \
                                machines that have switched";
                    return Err(CliError::new(status::describe(rollout)).hint(hint));
                }
            },
            // A server that is catching up shows an earlier rollout.
            Some(other) if is_late || (seen.is_some() && other.id > id) => {
                return Err(CliError::new(format!("the {} has taken its place", other.title())).hint(continues));
            }
            _ => (),
        }
    }
}
