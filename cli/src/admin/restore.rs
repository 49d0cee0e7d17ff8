//! `copepod restore`: the state of a backup into the directory of a new server, and then its volumes to their nodes.

mod volumes;

use std::{
    fs,
    io::{self, BufReader, Read},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use clap::Args;
use copepod_archive::{RestoreOptions, TreeTotals};
use copepod_backup::{BackupReader, BackupStreamReader, ClaimSelector, STREAM_BEGINNING, SavedVolume};
use copepod_control_plane::BackupError;
use tokio::runtime::Handle;

use self::volumes::VolumeRestore;
use super::backup::{
    blocking,
    cluster::{RemoteCluster, print_notes},
    describe,
    location::{RepositoryArgs, is_repository},
    selector,
};
use crate::{
    Global, connect,
    error::{CliError, CliResult, ErrorContext},
    server::ServerIdentityArgs,
};

#[derive(Args)]
pub struct BackupChoice {
    /// A file, - for standard input, or a repository: DIRECTORY or s3://BUCKET/PREFIX
    #[arg(value_name = "BACKUP")]
    file: PathBuf,
    /// Which backup of the repository [default: the newest]
    #[arg(long)]
    id: Option<String>,
    #[command(flatten)]
    repository: RepositoryArgs,
}

#[derive(Args)]
pub struct Restore {
    /// Changes nothing: reads and verifies the backup, and says what would happen
    #[arg(long)]
    check: bool,
    /// Restores the data of these claims into the running cluster, and not the state: all, or a selector
    #[arg(long, value_name = "SELECTOR")]
    volumes: Option<String>,
    /// Replaces the files that a volume has
    #[arg(long, requires = "volumes")]
    overwrite: bool,
    /// Restores although a pod has the volume mounted, as one must for NFS and CSI drivers
    #[arg(long, requires = "volumes")]
    in_use: bool,
    /// Where claims without a volume get theirs [default: the node that the data came from]
    #[arg(long, requires = "volumes")]
    node: Option<String>,
    /// Restores into claims of the same names in this namespace
    #[arg(long, requires = "volumes", value_name = "NAMESPACE")]
    to_namespace: Option<String>,
    /// Writes the files to DIRECTORY/NAMESPACE/CLAIM on this machine, and needs no cluster
    #[arg(long, requires = "volumes", value_name = "DIRECTORY", conflicts_with_all = ["check", "in_use", "node", "to_namespace"])]
    to_directory: Option<PathBuf>,
    #[command(flatten)]
    pub itself: ServerIdentityArgs,
    #[command(flatten)]
    backup: BackupChoice,
}

pub async fn run(restore: Restore, global: &Global) -> CliResult {
    let Some(selector) = selector(restore.volumes.as_deref(), global)? else {
        return blocking(move |runtime| restore_state(&restore, runtime)).await;
    };
    let options =
        RestoreOptions { overwrite: restore.overwrite, in_use: restore.in_use, check: restore.check, n_bytes: 0 };
    if let Some(directory) = restore.to_directory.clone() {
        return blocking(move |runtime| {
            let mut backup = restore.backup.open(runtime)?;
            each_volume(&mut *backup, Some(&selector), &mut |backup, volume| {
                extract(backup, volume, &directory, &options)
            })
        })
        .await;
    }
    let client = connect(global).await?;
    blocking(move |runtime| {
        let mut backup = restore.backup.open(runtime.clone())?;
        let Restore { node, to_namespace: namespace, .. } = restore;
        let to_cluster = VolumeRestore { cluster: RemoteCluster { client, runtime }, options, node, namespace };
        each_volume(&mut *backup, Some(&selector), &mut |backup, volume| to_cluster.restore(backup, volume))
    })
    .await
}

pub fn verify(choice: &BackupChoice, runtime: Handle) -> CliResult {
    let mut backup = choice.open(runtime)?;
    let summary =
        copepod_control_plane::check_backup(&mut backup.state()).map_err(|error| unusable(&choice.file, &error))?;
    println!("{}: {}", choice.file.display(), describe(&summary));
    each_volume(&mut *backup, None, &mut |backup, _| {
        Ok((whole(copepod_backup::check_volume(backup)?)?, "all well".to_owned()))
    })
}

fn restore_state(Restore { check, itself, backup: choice, .. }: &Restore, runtime: Handle) -> CliResult {
    let (founder, failed) = (itself.founder()?, |error| unusable(&choice.file, &error));
    if *check {
        verify(choice, runtime)?;
        match copepod_control_plane::check_vacant(&itself.data_dir) {
            Ok(()) => println!("it can be restored into {}; nothing was changed", itself.data_dir.display()),
            Err(error) => println!("it can be restored, but {error}; nothing was changed"),
        }
        return Ok(());
    }
    let (name, mut backup) = (founder.name.clone(), choice.open(runtime)?);
    let claims = backup.claims();
    let (restored, schedules) =
        copepod_control_plane::restore(&mut backup.state(), &itself.data_dir, founder, &claims).map_err(failed)?;
    println!(
        "restored {} objects of cluster {} into {}",
        restored.n_objects,
        restored.cluster_id,
        itself.data_dir.display()
    );
    println!("  as of revision {}; the cluster goes on at {}", restored.found.0, restored.revision.0);
    println!("  start it:      {}", itself.command(&name));
    println!("  more servers:  copepod token create --role server");
    println!("  nodes:         come back by themselves where this server has an address that they know");
    if !claims.is_empty() {
        let id = choice.id.as_ref().map(|id| format!(" --id {id}")).unwrap_or_default();
        println!("  volumes:       copepod restore {}{id} --volumes all", choice.file.display());
        println!("                 for nodes that have lost theirs; pods wait for that");
    }
    for name in schedules {
        println!(
            "  last of all:   kubectl patch backupschedule {name} --type merge -p '{{\"spec\":{{\"suspend\":false}}}}'"
        );
    }
    Ok(())
}

/// Does something with the present volume of a backup. Returns what is in it, and what became of it.
type VolumeAction<'a> = &'a mut dyn FnMut(&mut dyn BackupReader, &SavedVolume) -> io::Result<(TreeTotals, String)>;

/// One volume that fails does not keep the others from being restored.
fn each_volume(backup: &mut dyn BackupReader, selector: Option<&ClaimSelector>, act: VolumeAction<'_>) -> CliResult {
    let is_chosen = |volume: &SavedVolume| selector.is_none_or(|selector| selector.matches(volume));
    let n_chosen = backup.claims().iter().filter(|volume| is_chosen(volume)).count();
    if let Some(selector) = selector.filter(|_| n_chosen == 0) {
        return Err(CliError::new(format!("the backup has no claim that matches {}", selector.as_str()))
            .hint("`copepod backup verify` names those that it has"));
    }
    let mut n_failed = 0;
    while let Some(volume) = backup.next_volume().context("the backup cannot be read on")? {
        let done = match &volume.failure {
            _ if !is_chosen(&volume) => continue,
            Some(why) => Err(io::Error::other(format!("it was not saved: {why}"))),
            None => act(backup, &volume),
        };
        match done {
            Ok((totals, outcome)) => {
                println!("{}: {}, {outcome}", volume.label(), SavedVolume::amount(&totals));
                print_notes(&totals);
            }
            Err(error) => {
                eprintln!("{}: {error}", volume.label());
                n_failed += 1;
            }
        }
    }
    if n_failed == 0 { Ok(()) } else { Err(CliError::new(format!("{n_failed} of {n_chosen} volumes have failed"))) }
}

fn whole(totals: TreeTotals) -> io::Result<TreeTotals> {
    match totals.losses.first() {
        Some(first) => {
            Err(io::Error::other(format!("it can be restored, but lacks {} files: {first}", totals.n_losses)))
        }
        None => Ok(totals),
    }
}

fn extract(
    backup: &mut dyn BackupReader,
    volume: &SavedVolume,
    directory: &Path,
    options: &RestoreOptions,
) -> io::Result<(TreeTotals, String)> {
    if [&volume.namespace, &volume.name]
        .iter()
        .any(|name| name.is_empty() || name.starts_with('.') || name.contains('/'))
    {
        return Err(copepod_archive::malformed("that is no name of a claim"));
    }
    // Closed to other users: the files keep their owners and modes, set-user-id included.
    let root = directory.join(&volume.namespace).join(&volume.name);
    copepod_archive::check_restore(
        &root,
        &root,
        &RestoreOptions { n_bytes: volume.totals.n_bytes, ..options.clone() },
    )?;
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&root)?;
    Ok((copepod_backup::extract_volume(backup, &root)?, format!("written to {}", root.display())))
}

impl BackupChoice {
    fn open(&self, runtime: Handle) -> CliResult<Box<dyn BackupReader>> {
        let place = self.file.display();
        if is_repository(&self.file) {
            let repository = self.repository.open(&self.file, runtime)?;
            let id = repository
                .ids()
                .context(&place)?
                .into_iter()
                .rfind(|id| self.id.as_ref().is_none_or(|wanted| wanted == id));
            let id = id.ok_or_else(|| {
                CliError::new(format!("{place}: there is no such backup")).hint("see `copepod backup list`")
            })?;
            eprintln!("reading backup {id}");
            return Ok(repository.reader(repository.manifest(&id).context(&place)?));
        }
        if self.id.is_some() {
            return Err(CliError::new(format!("--id: {place} is one backup, and no repository")));
        }
        let mut source: Box<dyn Read + Send> = match self.file.as_os_str() == "-" {
            true => Box::new(io::stdin()),
            false => Box::new(BufReader::new(fs::File::open(&self.file).context(&place)?)),
        };
        let mut beginning = Vec::new();
        source.by_ref().take(STREAM_BEGINNING.len() as u64).read_to_end(&mut beginning).context(&place)?;
        match beginning == STREAM_BEGINNING {
            true => Ok(Box::new(BackupStreamReader::new(source).context(&place)?)),
            false => Ok(Box::new(StateAlone(io::Cursor::new(beginning).chain(source)))),
        }
    }
}

/// A backup without volumes.
struct StateAlone<R>(R);

impl<R: Read + Send> BackupReader for StateAlone<R> {
    fn claims(&self) -> Vec<SavedVolume> {
        Vec::new()
    }

    fn state(&mut self) -> Box<dyn Read + '_> {
        Box::new(&mut self.0)
    }

    fn next_volume(&mut self) -> io::Result<Option<SavedVolume>> {
        Ok(None)
    }

    fn next_record(&mut self) -> io::Result<copepod_archive::ArchiveRecord> {
        Err(copepod_archive::malformed("the backup has no volumes"))
    }
}

fn unusable(file: &Path, error: &BackupError) -> CliError {
    match error {
        BackupError::NotEmpty { .. } => {
            CliError::new(error.to_string()).hint("name another with --data-dir, or move what is there out of the way")
        }
        BackupError::Damaged { .. } => CliError::new(format!("{}: {error}", file.display()))
            .hint("nothing was changed; take another backup, and see `copepod backup verify`"),
        _ => CliError::new(format!("{}: {error}", file.display())),
    }
}
