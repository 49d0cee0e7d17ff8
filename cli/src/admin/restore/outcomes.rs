//! Goes through the volumes of a backup, and prints what became of each.

use std::{collections::BTreeMap, io};

use copepod_archive::TreeTotals;
use copepod_backup::{BackupReader, SavedVolume};
use copepod_client::error::{CliError, CliResult, ErrorContext};

use super::choice::{ClaimSource, OpenedBackup};
use crate::admin::backup::cluster::print_notes;

pub(super) enum VolumeOutcome {
    /// What is in it, and what was done with that.
    Read(TreeTotals, String),
    /// Why the cluster does not need it.
    Skipped(String),
}

/// Does something with the present volume of a backup.
pub(super) type SavedVolumeHandler<'a> =
    &'a mut dyn FnMut(&mut dyn BackupReader, &SavedVolume) -> io::Result<VolumeOutcome>;

/// One volume that fails does not keep the others from being read. A copy that is not good is read too, because it may
/// be all there is, and fails the command.
pub(super) fn each_volume(
    backup: &mut OpenedBackup,
    is_chosen: &dyn Fn(&SavedVolume) -> bool,
    act: SavedVolumeHandler<'_>,
) -> CliResult {
    let OpenedBackup { reader, sources, .. } = backup;
    let mut printer = OutcomePrinter::new(sources, reader.claims().iter().filter(|volume| is_chosen(volume)).count());
    while let Some(volume) = next_volume(&mut **reader)? {
        if is_chosen(&volume) {
            printer.print(&volume, check_saved(volume.failure.as_ref()).and_then(|()| act(&mut **reader, &volume)));
        }
    }
    printer.finish()
}

pub(super) fn next_volume(reader: &mut dyn BackupReader) -> CliResult<Option<SavedVolume>> {
    reader.next_volume().context("failed to read the rest of the backup")
}

/// Fails if a backup records why it has no data of a volume.
pub(super) fn check_saved(failure: Option<&String>) -> io::Result<()> {
    failure.map_or(Ok(()), |why| Err(io::Error::other(format!("it was not saved: {why}"))))
}

/// Prints the outcome of each volume, and counts the failures.
pub(super) struct OutcomePrinter<'a> {
    sources: &'a BTreeMap<String, ClaimSource>,
    n_chosen: usize,
    n_failed: usize,
}

impl<'a> OutcomePrinter<'a> {
    pub fn new(sources: &'a BTreeMap<String, ClaimSource>, n_chosen: usize) -> OutcomePrinter<'a> {
        OutcomePrinter { sources, n_chosen, n_failed: 0 }
    }

    pub fn print(&mut self, volume: &SavedVolume, done: io::Result<VolumeOutcome>) {
        let label = volume.label();
        let source = self.sources.get(&label);
        let from = source.map(|source| format!(" (from {})", source.backup)).unwrap_or_default();
        let problem = match done {
            Ok(VolumeOutcome::Skipped(why)) => return println!("{label}: skipped: {why}"),
            Ok(VolumeOutcome::Read(totals, outcome)) => {
                let mark = totals.consistency().level.as_str();
                println!("{label}: {}, {mark}, {outcome}{from}", SavedVolume::amount(&totals));
                print_notes(&totals);
                totals.problem(&label)
            }
            Err(error) => {
                let earlier = source.and_then(|source| source.earlier.as_ref()).filter(|_| volume.failure.is_none());
                let is_damage = matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::NotFound);
                let advice = earlier.filter(|_| is_damage).map(|id| format!("; for the previous copy, use --id {id}, unless `copepod backup list REPOSITORY` marks it as damaged"));
                Some(format!("{label}: {error}{from}{}", advice.unwrap_or_default()))
            }
        };
        self.n_failed += usize::from(problem.inspect(|problem| eprintln!("{problem}")).is_some());
        source.iter().flat_map(|source| &source.notes).for_each(|note| eprintln!("  {note}"));
    }

    pub fn finish(self) -> CliResult {
        let OutcomePrinter { n_failed, n_chosen, .. } = self;
        match n_failed {
            0 => Ok(()),
            _ => Err(CliError::new(format!(
                "{n_failed} of {n_chosen} volumes failed, or are incomplete or inconsistent"
            ))),
        }
    }
}

/// Reads the present volume and verifies it.
pub(super) fn verified(reader: &mut dyn BackupReader, volume: &SavedVolume) -> io::Result<VolumeOutcome> {
    let totals = copepod_backup::check_volume(reader)?;
    let verdict =
        if totals.problem(&volume.name).is_none() { "all well" } else { "readable, but incomplete or inconsistent" };
    Ok(VolumeOutcome::Read(totals, verdict.to_owned()))
}

/// The first error of several steps that have all run. The others are printed.
pub(super) fn first_error(results: impl IntoIterator<Item = CliResult>) -> CliResult {
    let mut errors = results.into_iter().filter_map(Result::err);
    let first = errors.next();
    errors.for_each(|error| eprintln!("{error}"));
    first.map_or(Ok(()), Err)
}
