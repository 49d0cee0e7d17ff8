//! `copepod backup`: a cluster, and the data of its volumes, in one file or in a repository.

pub(crate) mod cluster;
pub(crate) mod location;
mod schedule;

use std::{
    fs,
    io::{self, BufWriter, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use clap::{Args, Subcommand};
use copepod_api::Timestamp;
use copepod_backup::{BackupReport, ClaimSelector, size_for_people};
use copepod_control_plane::BackupSummary;
use tokio::runtime::Handle;

use self::{
    cluster::RemoteCluster,
    location::{RepositoryArgs, is_repository},
};
use super::restore;
use crate::{
    Global, connect,
    error::{CliError, CliResult, ErrorContext},
};

#[derive(Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Backup {
    #[command(subcommand)]
    pub verb: Option<BackupCommand>,
    /// A file, - for standard output, or a repository: DIRECTORY/ or s3://BUCKET/PREFIX. It holds the cluster's keys: whoever can read it is administrator
    #[arg(required = true, value_name = "DESTINATION")]
    file: Option<PathBuf>,
    /// Also saves the data of these claims: all, or a selector such as app=db or metadata.name=data
    #[arg(long, value_name = "SELECTOR")]
    volumes: Option<String>,
    /// Then removes from the repository all but so many of the backups that were taken with this selector
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,
    /// Reads and stores everything again, whatever the repository has
    #[arg(long)]
    full: bool,
    #[command(flatten)]
    repository: RepositoryArgs,
}

#[derive(Subcommand)]
pub enum BackupCommand {
    /// Reads a backup to its end, and says what it holds
    Verify(restore::BackupChoice),
    /// Lists the backups of a repository
    List {
        /// DIRECTORY or s3://BUCKET/PREFIX
        place: PathBuf,
        #[command(flatten)]
        repository: RepositoryArgs,
    },
    /// Has the cluster take backups by itself; the first one at once
    Schedule(schedule::ScheduleArgs),
}

pub async fn run(mut backup: Backup, global: &Global) -> CliResult {
    match backup.verb.take() {
        Some(BackupCommand::Verify(choice)) => blocking(move |runtime| restore::verify(&choice, runtime)).await,
        Some(BackupCommand::List { place, repository }) => {
            blocking(move |runtime| list(&place, &repository, runtime)).await
        }
        Some(BackupCommand::Schedule(wanted)) => schedule::run(wanted, global).await,
        None => {
            let selector = selector(backup.volumes.as_deref(), global)?;
            let client = connect(global).await?;
            blocking(move |runtime| back_up(&RemoteCluster { client, runtime }, &backup, selector.as_ref())).await
        }
    }
}

/// Runs work that blocks beside the runtime, which carries its requests meanwhile.
pub async fn blocking(work: impl FnOnce(Handle) -> CliResult + Send + 'static) -> CliResult {
    let runtime = Handle::current();
    tokio::task::spawn_blocking(move || work(runtime)).await.context("it has failed unexpectedly")?
}

pub fn selector(text: Option<&str>, global: &Global) -> CliResult<Option<ClaimSelector>> {
    text.map(|text| ClaimSelector::parse(text, global.namespace.as_deref()).context("--volumes")).transpose()
}

fn back_up(cluster: &RemoteCluster, backup: &Backup, selector: Option<&ClaimSelector>) -> CliResult {
    let Some(path) = &backup.file else { return Err(CliError::new("no file is named")) };
    if is_repository(path) {
        return to_repository(cluster, backup, path, selector);
    }
    if backup.keep.is_some() || backup.repository.has_password() {
        return Err(CliError::new(format!(
            "{} is no repository, which --keep and --password-file are for",
            path.display()
        ))
        .hint("a slash at the end makes it a directory; to encrypt one stream, write to - and pipe it on"));
    }
    let Some(selector) = selector else {
        let summary = to_file(path, |out| cluster.copy_state(out))?;
        eprintln!("{}: {}", path.display(), describe(&summary));
        return Ok(());
    };
    let report = to_file(path, |out| copepod_backup::save_to_stream(cluster, selector, out))?;
    conclude(&path.display().to_string(), &report)
}

/// The file gets its name only once it is complete.
fn to_file<T>(path: &Path, write: impl FnOnce(&mut dyn Write) -> io::Result<T>) -> CliResult<T> {
    let beside = path.with_added_extension("new");
    let written = match path.as_os_str() == "-" {
        true => {
            let mut out = BufWriter::new(io::stdout());
            write(&mut out).and_then(|done| out.flush().map(|()| done))
        }
        false => {
            let mut out = BufWriter::new(private(&beside).context(beside.display())?);
            let keep = |mut out: BufWriter<fs::File>| {
                out.flush()?;
                out.get_ref().sync_all()?;
                fs::rename(&beside, path)
            };
            write(&mut out).and_then(|done| keep(out).map(|()| done)).inspect_err(|_| drop(fs::remove_file(&beside)))
        }
    };
    written.map_err(|error| not_written(path, &error))
}

fn to_repository(cluster: &RemoteCluster, backup: &Backup, path: &Path, selector: Option<&ClaimSelector>) -> CliResult {
    let repository = backup.repository.open_or_create(path, cluster.runtime.clone())?;
    let (id, report) =
        repository.save(cluster, selector, "", backup.full).map_err(|error| not_written(path, &error))?;
    let concluded = conclude(&format!("{} backup {id}", path.display()), &report);
    if let Some(n_kept) = backup.keep {
        let pruned =
            repository.prune(&id, n_kept as usize, Timestamp::now()).context("old backups cannot be removed")?;
        let freed = match pruned.is_put_off {
            true => "their data stays until no other backup is being written".to_owned(),
            false => format!("{} are free", size_for_people(pruned.n_bytes)),
        };
        eprintln!("{} old backups are removed; {freed}", pruned.n_backups);
    }
    concluded
}

fn not_written(path: &Path, error: &io::Error) -> CliError {
    CliError::new(format!("no backup was written to {}: {error}", path.display()))
        .hint("try again; the cluster is not changed")
}

/// A backup that lacks something is kept, and the command fails all the same, so that scripts notice.
fn conclude(name: &str, report: &BackupReport) -> CliResult {
    report.pending.iter().for_each(|claim| eprintln!("{claim}: has no volume yet"));
    let n_saved = report.volumes.iter().filter(|volume| volume.failure.is_none()).count();
    eprintln!("{name}: the state and {n_saved} of {} volumes", report.volumes.len());
    match report.problems() {
        problems if problems.is_empty() => Ok(()),
        problems => Err(CliError::new(format!("the backup is written, but:\n  {}", problems.join("\n  ")))
            .hint("the rest can be restored; --volumes leaves a claim out with metadata.name!=NAME")),
    }
}

fn list(place: &Path, repository: &RepositoryArgs, runtime: Handle) -> CliResult {
    let repository = repository.open(place, runtime)?;
    let row =
        |[id, by, volumes, data, selector]: [&str; 5]| println!("{id:<28}{by:<15} {volumes:<10}{data:<12}{selector}");
    row(["ID", "SCHEDULE", "VOLUMES", "DATA", "SELECTOR"]);
    for id in repository.ids().context(place.display())? {
        let manifest = match repository.manifest(&id) {
            Ok(manifest) => manifest,
            Err(error) => {
                eprintln!("warning: {error}");
                continue;
            }
        };
        let n_whole = manifest.volumes().filter(|volume| volume.problem().is_none()).count();
        let data = size_for_people(manifest.volumes().map(|volume| volume.totals.n_bytes).sum());
        let [by, selector] =
            [&manifest.schedule, &manifest.selector].map(|text| if text.is_empty() { "-" } else { text });
        row([&id, by, &format!("{n_whole}/{}", manifest.volumes().count()), &data, selector]);
    }
    Ok(())
}

pub fn describe(summary: &BackupSummary) -> String {
    let BackupSummary { cluster, taken, revision, n_objects, n_bytes } = summary;
    let taken = taken.strftime("%Y-%m-%d %H:%M:%S UTC");
    format!("{n_objects} objects of cluster {cluster} at revision {revision}, taken {taken}, {n_bytes} bytes, all well")
}

fn private(path: &Path) -> io::Result<fs::File> {
    // A leftover file would keep its own permissions.
    let _ = fs::remove_file(path);
    fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)
}
