//! `copepod backup list`, `delete` and `undelete`: what a repository has of each claim, and letting go of it.

use std::{
    collections::BTreeMap,
    io::{self, IsTerminal},
    path::{Path, PathBuf},
};

use clap::Args;
use copepod_api::{
    Timestamp,
    hazards::{Hazard, HazardKind},
    time::rfc3339,
};
use copepod_archive::size_for_people;
use copepod_backup::{BackupCatalog, BackupDestination, BackupManifest};
use copepod_client::{
    consent::Consent,
    error::{CliError, CliResult, ErrorContext},
    output::abridged,
    verbs::admin::backups::{RepositoryArgs, ScheduledBackupsArgs},
};
use tokio::runtime::Handle;

use super::location;

/// So many names of one mark fit a row at a terminal. Pipes get all.
const NAMES_MAX: usize = 4;

#[derive(Args)]
pub struct BackupListArgs {
    /// Repository to list (DIRECTORY or s3://BUCKET/PREFIX). If omitted, list the scheduled backups of the namespace's
    /// PVCs
    #[arg(value_name = "REPOSITORY", conflicts_with = "ScheduledBackupsArgs")]
    pub place: Option<PathBuf>,
    /// Print one row per PVC, showing the backup that `copepod restore` would use
    #[arg(long)]
    claims: bool,
    #[command(flatten)]
    pub scheduled: ScheduledBackupsArgs,
    #[command(flatten)]
    repository: RepositoryArgs,
}

impl BackupListArgs {
    /// Whether it has flags that apply only to a repository on the command line.
    pub fn needs_place(&self) -> bool {
        self.claims || !self.repository.as_flags().is_empty()
    }
}

#[derive(Args)]
pub struct BackupDeleteArgs {
    /// Repository to delete from (DIRECTORY or s3://BUCKET/PREFIX)
    #[arg(value_name = "REPOSITORY")]
    place: PathBuf,
    /// IDs of the backups to delete, as shown by `copepod backup list`
    #[arg(value_name = "ID", required = true)]
    ids: Vec<String>,
    /// Delete the backups even if they contain the last copy of a PVC (the hazard deletes-data)
    #[arg(long)]
    force: bool,
    /// Accepts nothing. Scripts for the previous release pass it
    #[arg(long = "yes", hide = true)]
    _yes: bool,
    #[command(flatten)]
    repository: RepositoryArgs,
}

#[derive(Args)]
pub struct BackupUndeleteArgs {
    /// Repository in a versioned bucket (s3://BUCKET/PREFIX)
    #[arg(value_name = "REPOSITORY")]
    place: String,
    #[command(flatten)]
    repository: RepositoryArgs,
}

/// Fails if a claim has copies and none of them is consistent, as only a restore would show that otherwise.
pub fn list(wanted: &BackupListArgs, place: &Path, runtime: Handle) -> CliResult {
    let repository = location::open(&wanted.repository, place, runtime)?;
    let catalog = repository.catalog().context(place.display())?;
    if wanted.claims {
        print_claims(&catalog)
    } else {
        print_backups(&catalog)
    }
    catalog.damaged.iter().for_each(|id| eprintln!("warning: backup {id} is damaged"));
    if let Some(damage) = repository.damage_in(&catalog) {
        eprintln!("warning: {damage}");
    }

    let mut claims = catalog.claims(None);
    claims.retain(|_, copies| copies[0].has_data() && copies[0].volume().totals.consistency().is_inconsistent());
    match claims.into_keys().collect::<Vec<_>>().join(", ") {
        names if names.is_empty() => Ok(()),
        names => Err(CliError::new(format!("the repository has no good copy of {names}: not consistent"))),
    }
}

fn print_backups(catalog: &BackupCatalog) {
    let width = catalog.manifests.iter().map(|manifest| manifest.selector.len()).fold(8, usize::max);
    let row = |[id, by, volumes, data, selector, taken, claims]: [&str; 7]| {
        println!("{id:<28}{by:<15} {volumes:<10}{data:<12}{selector:<width$}  {taken:<22}{claims}");
    };
    row(["ID", "SCHEDULE", "VOLUMES", "DATA", "SELECTOR", "TAKEN", "CLAIMS"]);
    let n_names = if io::stdout().is_terminal() { NAMES_MAX } else { usize::MAX };
    for manifest in catalog.manifests.iter().rev() {
        let volumes = format!("{}/{}", manifest.copies().filter(|it| it.is_good()).count(), manifest.copies().count());
        let data = size_for_people(manifest.volumes().map(|volume| volume.totals.n_bytes).sum());
        let claims = claims_by_mark(manifest, n_names);
        let [by, selector, claims] =
            [&manifest.schedule, &manifest.selector, &claims].map(|text| if text.is_empty() { "-" } else { text });
        row([&manifest.id, by, &volumes, &data, selector, &rfc3339(manifest.data_time()), claims]);
    }
}

/// `default/a, default/b (crash-consistent); default/c (not saved)`.
fn claims_by_mark(manifest: &BackupManifest, n_names: usize) -> String {
    let mut groups =
        BTreeMap::from([("Pending", manifest.pending.clone()), ("damaged", manifest.other_damaged_parts())]);
    for image in manifest.images() {
        let mark = if image.failure.is_none() { "image" } else { "image, not saved" };
        groups.entry(mark).or_default().push(format!("{}/{}", image.namespace, image.image));
    }
    for copy in manifest.copies() {
        groups.entry(copy.mark()).or_default().push(copy.volume().label());
    }
    let groups = groups.into_iter().filter(|(_, names)| !names.is_empty());
    let groups = groups.map(|(mark, names)| format!("{} ({mark})", abridged(names, n_names)));
    let remark = manifest.is_trimmed.then(|| "the rest has expired".to_owned());
    groups.chain(remark).collect::<Vec<_>>().join("; ")
}

fn print_claims(catalog: &BackupCatalog) {
    let claims = catalog.claims(None);
    let width = claims.keys().map(String::len).fold(5, usize::max);
    let row = |[claim, id, taken, data, n_good, mark]: [&str; 6]| {
        println!("{claim:<width$}   {id:<28}{taken:<23}{data:<12}{n_good:<14}{mark}");
    };
    row(["CLAIM", "BACKUP", "TAKEN", "DATA", "GOOD-COPIES", "CONSISTENCY"]);
    for (claim, copies) in &claims {
        let (best, n_good) = (copies[0], copies.iter().filter(|copy| copy.is_good()).count().to_string());
        let data = size_for_people(best.volume().totals.n_bytes);
        row([claim, &best.backup.id, &rfc3339(best.taken()), &data, &n_good, best.mark()]);
    }
}

pub fn delete(wanted: BackupDeleteArgs, consent: &Consent, runtime: Handle) -> CliResult {
    let BackupDeleteArgs { place, mut ids, force, repository, .. } = wanted;
    let repository = location::open(&repository, &place, runtime.clone())?;
    let catalog = repository.catalog().context(place.display())?;
    ids.sort();
    ids.dedup();
    if let Some(id) = ids.iter().find(|id| catalog.find(id).is_none() && !catalog.damaged.contains(id)) {
        return Err(
            CliError::new(format!("{}: no such backup: {id}", place.display())).hint("see `copepod backup list`")
        );
    }

    if force {
        consent.imply(&[HazardKind::DeletesData]);
    }
    let lost = catalog.lost_without(&ids).into_iter();
    let hazards = lost.map(|it| Hazard::new(HazardKind::DeletesData, &it, format!("delete the last copy of {it}")));
    runtime.block_on(consent.obtain(hazards.collect(), async { place.display().to_string() }))?;

    let summary = repository.delete(&ids, Timestamp::now()).context("failed to delete backups or their data")?;
    summary.lines().iter().for_each(|line| println!("{line}"));
    Ok(())
}

pub fn undelete(wanted: &BackupUndeleteArgs, runtime: Handle) -> CliResult {
    let place = &wanted.place;
    let destination = BackupDestination { place, access: &wanted.repository.access(place)?, runtime };
    let n_objects = destination.undelete().context(place)?;
    eprintln!("removed the delete markers of {}", copepod_client::output::counted::<usize>(n_objects, "object"));
    if n_objects > 0 {
        eprintln!("note: they may include expired backups");
    }

    let hint = "key headers of earlier passwords stay recovered until this command runs with the current password";
    let repository = destination.open().context(place).map_err(|error| error.hint(hint))?;
    match repository.delete_recovered_keys() {
        Ok(true) => eprintln!("note: the key headers of earlier passwords were deleted again"),
        Ok(false) => (),
        Err(error) => eprintln!("warning: the key headers of earlier passwords could not be deleted again: {error}"),
    }

    let catalog = repository.catalog().context(place)?;
    print_backups(&catalog);
    if let Some(damage) = repository.damage_in(&catalog) {
        eprintln!("warning: {damage}");
    }
    Ok(())
}
