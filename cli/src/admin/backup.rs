//! `copepod backup`: a cluster, and the data of its volumes, in one file or in a repository.

mod catalog;
pub(crate) mod cluster;
pub(crate) mod location;
mod password;
mod replacement;

use std::{
    fs,
    io::{self, BufWriter, Write},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use clap::{Args, Subcommand};
use copepod_api::{
    Timestamp,
    backups::{BackupCoverage, RESTORES_NAMESPACE},
};
use copepod_archive::{CopyDisk, machine_disk};
use copepod_backup::{BackupReport, BackupRepository, BackupRetention, BackupScope, ClusterLineage};
use copepod_base::{AtomicFile, Durability};
use copepod_client::{
    connection::{Global, connect},
    error::{CliError, CliResult, ErrorContext},
    verbs::admin::backups::{
        self, BackupOptionArgs, KeepValue, RepositoryArgs, ScheduleCommand, password_needed, selector,
    },
};
use copepod_control_plane::BackupSummary;
use k8s_openapi::api::core::v1::Namespace;
use tokio::runtime::Handle;

use self::{cluster::RemoteCluster, location::is_repository, replacement::ReplacedBackup};
use super::{local_room::BoundedWriter, restore};

const EXAMPLES: &str = "Examples:
  copepod backup run nightly
  copepod backup cluster.backup --password-file password
  copepod backup state.backup --password-file password --volumes none
  copepod backup s3://backups/prod --password-file password --keep 14
  copepod backup s3://backups/prod --password-file password --volumes app=db";

#[derive(Args)]
#[command(args_conflicts_with_subcommands = true, after_help = EXAMPLES)]
pub struct Backup {
    #[command(subcommand)]
    pub verb: Option<BackupCommand>,
    /// File to write, - for standard output, or a repository (DIRECTORY/ or s3://BUCKET/PREFIX). A backup contains the
    /// cluster's CA key, so anyone who can read it can gain administrator access
    #[arg(required = true, value_name = "DESTINATION")]
    file: Option<PathBuf>,
    /// Volumes to back up, with the pushed images in use: `all`, a label selector such as app=db or metadata.name=data,
    /// or `none` to back up only the cluster state
    #[arg(long, value_name = "SELECTOR", default_value = "all")]
    volumes: String,
    /// After a backup to a repository, keep the newest N backups with the same selector and N good copies of each PVC,
    /// or all backups of a duration such as 3d, and delete older ones that no other --keep flag retains. The last good
    /// copy of a deleted PVC is also kept [default: keep all; with only other --keep flags, the omitted numbers are those
    /// of a new schedule]
    #[arg(long, value_name = "N|DURATION", value_parser = KeepValue::parse_positive)]
    keep: Vec<KeepValue>,
    #[command(flatten)]
    options: BackupOptionArgs,
    /// Read and store all data again, instead of only the changes
    #[arg(long)]
    full: bool,
    /// Do not encrypt the backup. A file or a new repository needs either this flag or --password-file
    #[arg(long, conflicts_with = "password_file")]
    no_password: bool,
    /// Accepts nothing. Scripts for the previous release pass it
    #[arg(long = "yes", hide = true)]
    _yes: bool,
    #[command(flatten)]
    repository: RepositoryArgs,
}

#[derive(Subcommand)]
pub enum BackupCommand {
    /// Verify every object and file in a backup
    #[command(
        after_help = "Examples:\n  copepod backup verify cluster.backup\n  copepod backup verify s3://backups/prod --password-file password"
    )]
    Verify(restore::BackupChoice),
    /// List a namespace's scheduled backups, or all backups in a repository
    #[command(
        after_help = "Examples:\n  copepod backup list -n shop\n  copepod backup list s3://backups/prod --password-file password\n  copepod backup list s3://backups/prod --password-file password --claims"
    )]
    List(catalog::BackupListArgs),
    /// Delete backups from a repository
    #[command(
        after_help = "Examples:\n  copepod backup delete s3://backups/prod --password-file password 20261127T001437.120Z-9f3c"
    )]
    Delete(catalog::BackupDeleteArgs),
    /// Recover deleted backups from a versioned bucket
    #[command(after_help = "Examples:\n  copepod backup undelete s3://backups/prod --password-file password")]
    Undelete(catalog::BackupUndeleteArgs),
    /// Change a repository's password and update its backup schedules
    #[command(
        after_help = "Examples:\n  copepod backup change-password s3://backups/prod --password-file old --new-password-file new"
    )]
    ChangePassword(password::PasswordChangeArgs),
    #[command(flatten)]
    Schedule(ScheduleCommand),
}

pub async fn run(mut backup: Backup, global: &Global) -> CliResult {
    match backup.verb.take() {
        Some(BackupCommand::Verify(choice)) => blocking(move |runtime| restore::verify(&choice, runtime)).await,
        Some(BackupCommand::List(wanted)) => match wanted.place.clone() {
            Some(place) => blocking(move |runtime| catalog::list(&wanted, &place, runtime)).await,
            None if wanted.needs_place() => Err(CliError::new("--claims and the repository flags need a REPOSITORY")),
            None => backups::list_scheduled(wanted.scheduled, global).await,
        },
        Some(BackupCommand::Delete(wanted)) => {
            let consent = global.consent.clone();
            blocking(move |runtime| catalog::delete(wanted, &consent, runtime)).await
        }
        Some(BackupCommand::Undelete(wanted)) => blocking(move |runtime| catalog::undelete(&wanted, runtime)).await,
        Some(BackupCommand::ChangePassword(wanted)) => password::run(wanted, global).await,
        Some(BackupCommand::Schedule(command)) => backups::run(command, global).await,
        None => {
            let selector = selector(Some(&backup.volumes), global.namespace.as_deref())?;
            if let Some(word) = backup.file.as_deref().filter(|path| !is_repository(path)).and_then(bare_word) {
                return Err(CliError::new(format!("`{word}` is not a subcommand; no backup was written"))
                    .hint(format!("for a file, write ./{word}; to run a schedule, use `copepod backup run {word}`")));
            }

            let client = connect(global).await?;
            let scope = BackupScope {
                volumes: selector,
                has_images: !backup.options.no_images,
                has_host_paths: !backup.options.no_host_paths,
                hook_timeout: backup.options.hook_timeout,
            };
            blocking(move |runtime| back_up(&RemoteCluster::new(&client, runtime), &backup, &scope)).await
        }
    }
}

/// Returns a name that has neither a directory nor an extension, and so could be a subcommand or a schedule.
fn bare_word(file: &Path) -> Option<&str> {
    file.to_str().filter(|name| *name != "-" && !name.contains(['/', '.']))
}

/// Runs work that blocks beside the runtime, which carries its requests meanwhile.
pub async fn blocking(work: impl FnOnce(Handle) -> CliResult + Send + 'static) -> CliResult {
    let runtime = Handle::current();
    tokio::task::spawn_blocking(move || work(runtime)).await.context("internal error")?
}

pub fn lineage(cluster: &RemoteCluster) -> CliResult<ClusterLineage> {
    let namespaces = cluster.client.api::<Namespace>(None);
    match cluster.runtime.block_on(namespaces.get(RESTORES_NAMESPACE))? {
        Err(status) if status.code() == 403 => Err(backups::for_administrators(status)),
        namespace => Ok(ClusterLineage::of(&namespace?)),
    }
}

fn back_up(cluster: &RemoteCluster, backup: &Backup, scope: &BackupScope) -> CliResult {
    let Some(path) = &backup.file else { return Err(CliError::new("the destination is missing")) };
    let has_chosen = backup.no_password || backup.repository.has_password();
    if !has_chosen && !location::has_repository(&backup.repository, path, cluster.runtime.clone())? {
        return Err(password_needed());
    }

    if is_repository(path) {
        return to_repository(cluster, backup, path, scope);
    }
    if !backup.keep.is_empty() || backup.options.has_tiers() {
        return Err(CliError::new(format!("--keep needs a repository, and {} is a file", path.display()))
            .hint("add a trailing slash for a directory"));
    }
    let password = backup.repository.password()?;
    let replaced = ReplacedBackup::read(path, password.as_deref(), scope);
    cluster.runtime.block_on(cluster.client.obtain_consent(Vec::from_iter(replaced.hazard(path, scope))))?;

    if scope.volumes.is_none() {
        // The state alone is small, and is often saved just before a nearly full machine is repaired.
        let (summary, _) = to_file(
            path,
            &CopyDisk::dedicated(path),
            password.as_deref(),
            |out| cluster.copy_state(out),
            |_| FileFate::Replaced,
        )?;
        eprintln!("{}: {}, all well", path.display(), describe(&summary));
        print_coverage(cluster, scope, &BackupReport::default(), password.is_some());
        warn_of_site(cluster, backup, path);
        return Ok(());
    }
    let save = |out: &mut dyn Write| copepod_backup::save_to_stream(cluster, scope, out);
    let fate = |report: &BackupReport| {
        if !report.problems().is_empty() {
            FileFate::Unchanged
        } else if replaced.has_more_than(&report.volumes, scope) {
            FileFate::Renamed
        } else {
            FileFate::Replaced
        }
    };
    let (report, written) = to_file(path, &machine_disk(path), password.as_deref(), save, fate)?;
    if written != *path {
        eprintln!("{} is unchanged, because this backup is incomplete", path.display());
    }
    let concluded = conclude(&written.display().to_string(), &report);
    print_coverage(cluster, scope, &report, password.is_some());
    warn_of_site(cluster, backup, path);
    concluded
}

/// What a new backup does to the file that is at its destination.
enum FileFate {
    Replaced,
    /// It becomes `FILE.previous`, with a number if that name is taken.
    Renamed,
    /// The new backup becomes `FILE.incomplete`.
    Unchanged,
}

/// The file gets its name only once it is durable. Returns that name.
fn to_file<T>(
    path: &Path,
    disk: &CopyDisk,
    password: Option<&str>,
    write: impl FnOnce(&mut dyn Write) -> io::Result<T>,
    fate: impl FnOnce(&T) -> FileFate,
) -> CliResult<(T, PathBuf)> {
    let write = |out: &mut dyn Write| -> io::Result<T> {
        let mut out = BufWriter::new(out);
        copepod_backup::write_backup_file(&mut out, password, write).and_then(|done| out.flush().map(|()| done))
    };
    if path.as_os_str() == "-" {
        return write(&mut io::stdout()).map(|done| (done, path.to_owned())).map_err(|error| not_written(path, &error));
    }
    let written = AtomicFile::create(path, 0o600).and_then(|mut file| {
        // A second backup to this file replaces the temporary one, and its content may be unfinished.
        let inode = || fs::metadata(path.with_added_extension("new")).map(|file| file.ino());
        let (own, done) = (inode()?, write(&mut BoundedWriter { file: &mut file, room: disk.claim() })?);
        if inode().ok() != Some(own) {
            // Dropping it would delete the other backup's file.
            std::mem::forget(file);
            return Err(io::Error::other("another backup to this file began meanwhile"));
        }
        let mut name = path.to_owned();
        match fate(&done) {
            FileFate::Unchanged if path.exists() => name = path.with_added_extension("incomplete"),
            FileFate::Renamed => {
                let kept = replacement::unused_name(path)?;
                fs::rename(path, &kept)?;
                eprintln!("the previous backup is now {}, because it may have volumes that are gone", kept.display());
            }
            _ => (),
        }
        file.commit_as(&name, Durability::PowerCuts).map(|()| (done, name))
    });
    written.map_err(|error| not_written(path, &error))
}

fn to_repository(cluster: &RemoteCluster, backup: &Backup, path: &Path, scope: &BackupScope) -> CliResult {
    let repository =
        location::open_or_create(&backup.repository, path, cluster.runtime.clone())?.with_lineage(lineage(cluster)?);
    let (id, report) = repository.save(cluster, scope, "", backup.full).map_err(|error| not_written(path, &error))?;
    let concluded = conclude(&format!("{} backup {id}", path.display()), &report);
    print_coverage(cluster, scope, &report, repository.is_encrypted());
    warn_of_site(cluster, backup, path);

    let pruned = prune(&repository, backup, &id);
    match repository.damage() {
        Ok(None) => (),
        Ok(Some(damage)) => eprintln!("warning: {damage}"),
        Err(error) => eprintln!("warning: failed to check the repository for damage: {error}"),
    }
    concluded.and(pruned)
}

/// Applies the retention flags, if there are any, after the backup `id`.
fn prune(repository: &BackupRepository, backup: &Backup, id: &str) -> CliResult {
    const FAILURE: &str = "the backup was written, but old backups could not be deleted";

    let Some((last, tiers)) = backup.options.manual_retention(&backup.keep) else { return Ok(()) };
    let [hourly, daily, weekly] = tiers.map(|count| count as usize);
    let period = std::time::Duration::from_secs(KeepValue::seconds_of(&backup.keep).unwrap_or(0).into());
    let retention = BackupRetention { last: last as usize, period, hourly, daily, weekly };

    for line in repository.prune(id, retention, Timestamp::now()).context(FAILURE)?.lines() {
        eprintln!("{line}");
    }
    Ok(())
}

/// Prints what the backup has left out, and whether its CA key is encrypted.
fn print_coverage(cluster: &RemoteCluster, scope: &BackupScope, report: &BackupReport, encrypted: bool) {
    let coverage = BackupCoverage { left_out: copepod_backup::left_out(cluster, scope, report), encrypted };
    coverage.lines().iter().for_each(|line| eprintln!("{line}"));
}

/// Warns if the backup would be lost together with a machine of the cluster.
fn warn_of_site(cluster: &RemoteCluster, backup: &Backup, path: &Path) {
    let place = path.to_string_lossy();
    let endpoint = backup.repository.endpoint(&place);
    if place != "-"
        && let Some(warning) = copepod_control_plane::backup_site_warning(cluster, &place, endpoint.as_deref())
    {
        eprintln!("warning: {warning}");
    }
}

fn not_written(path: &Path, error: &io::Error) -> CliError {
    CliError::new(format!("no backup was written to {}: {error}", path.display()))
        .hint("the cluster and earlier backups are unchanged")
}

/// A backup that lacks something is kept, and the command fails all the same, so that scripts notice.
fn conclude(name: &str, report: &BackupReport) -> CliResult {
    for image in report.images.iter().filter(|image| image.failure.is_none()) {
        eprintln!("{}: {}", image.label(), copepod_backup::size_for_people(image.n_bytes()));
    }
    let n_good = report.volumes.iter().filter(|volume| volume.problem().is_none()).count();
    eprintln!("{name}: the state and {n_good} of {} volumes", report.volumes.len());
    match report.problems() {
        problems if problems.is_empty() => Ok(()),
        problems => Err(CliError::new(format!("the backup was written, but:\n  {}", problems.join("\n  ")))
            .hint("the rest can be restored; to leave a volume out, use --volumes metadata.name!=NAME")),
    }
}

/// The state alone. It says nothing of volumes.
pub fn describe(summary: &BackupSummary) -> String {
    let BackupSummary { cluster, taken, revision, n_objects, n_bytes } = summary;
    let taken = taken.strftime("%Y-%m-%d %H:%M:%S UTC");
    format!("{n_objects} objects of cluster {cluster} at revision {revision}, taken {taken}, {n_bytes} bytes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_name_without_a_directory_or_an_extension_is_doubtful() {
        for word in ["nightly", "ls", "before-upgrade"] {
            assert_eq!(bare_word(Path::new(word)), Some(word));
        }
        for file in ["./nightly", "cluster.backup", "/var/backups/nightly", "saved/", "-"] {
            assert_eq!(bare_word(Path::new(file)), None, "{file}");
        }
    }
}
