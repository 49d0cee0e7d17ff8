//! `copepod backup verify` and `copepod restore --check`: reads a backup to its end, without a cluster.

use std::path::Path;

use copepod_archive::DiskSpace;
use copepod_backup::{SavedImage, SavedVolume, size_for_people};
use copepod_client::error::{CliError, CliResult, ErrorContext};
use copepod_control_plane::{BackupSummary, RestorePurpose};
use tokio::runtime::Handle;

use super::{
    choice::{BackupChoice, OpenedBackup, RestoreScope, unusable},
    deleted,
    outcomes::{each_volume, first_error, verified},
};
use crate::admin::{backup::describe, local_room};

/// Checks that one backup is as it was written.
pub fn verify(choice: &BackupChoice, runtime: Handle) -> CliResult {
    let mut backup = choice.open(RestoreScope::OneBackup, runtime)?;
    let summary = copepod_control_plane::check_backup(&mut backup.reader.state());
    print_state(choice, &backup, &summary.map_err(|error| unusable(&choice.file, &error))?);
    let volumes = each_volume(&mut backup, &|_| true, &mut verified);
    first_error([volumes, check_images(&mut backup, &|_| true, &mut Vec::new())])
}

/// Checks what a restore of the whole cluster would read, and compares it with what the saved workloads need.
pub(super) fn check_restore(
    choice: &BackupChoice,
    data_dir: &Path,
    purpose: RestorePurpose,
    runtime: Handle,
) -> CliResult {
    let mut backup = choice.open(RestoreScope::Cluster, runtime)?;
    let state = backup.state()?;
    state.check_restorable(&backup.all_claims(), purpose).map_err(|error| unusable(&choice.file, &error))?;
    print_state(choice, &backup, &state.summary);
    let mut volumes = Vec::new();
    // A PVC that was deleted without ever having a good copy is missed by nobody.
    let alive = deleted::claim_uids(&state).context("the saved state")?;
    let matters = |volume: &SavedVolume| volume.problem().is_none() || alive.contains(&volume.uid);
    let of_volumes = each_volume(&mut backup, &matters, &mut |reader, volume| {
        verified(reader, volume).inspect(|_| volumes.push(volume.clone()))
    });
    let needed = copepod_backup::images_in_use(&state.objects, &|_| true).context("the saved state")?;
    let mut images = Vec::new();
    let of_images = check_images(&mut backup, &|image| needed.iter().any(|it| it.is_same_as(image)), &mut images);
    // It may be a socket, or missing, or left out on purpose.
    for data in copepod_backup::unsaved_host_data(&state.objects, &volumes).context("the saved state")? {
        eprintln!("warning: {}: the backup does not have {data}", data.namespace);
    }
    let unmet = copepod_backup::unmet_needs(&state.objects, &volumes, &images).context("the saved state")?;
    unmet.iter().for_each(|need| eprintln!("warning: the backup is missing {need}"));
    first_error([of_volumes, of_images])?;
    let what = if unmet.is_empty() { "it" } else { "the rest" };
    match copepod_control_plane::check_vacant(data_dir) {
        Ok(()) => {
            let size = DiskSpace { n_bytes: state.summary.n_bytes, n_files: 0 };
            local_room::check(data_dir, size).context("the backup is readable, but cannot be restored here")?;
            println!("{what} can be restored into {}; nothing was changed", data_dir.display());
        }
        Err(error) => println!("{what} can be restored, but {error}; nothing was changed"),
    }
    if unmet.is_empty() {
        return Ok(());
    }

    let message = format!("the backup is missing {} of the volumes and images that its workloads need", unmet.len());
    Err(CliError::new(message).hint(
        "take a backup with --volumes all, or annotate a PVC with copepod.io/backup=not-needed; if a schedule saves no \
         images, run `copepod backup schedule NAME --images`",
    ))
}

/// It says "all well" only if no volume follows, as that would be taken to cover them.
fn print_state(choice: &BackupChoice, backup: &OpenedBackup, summary: &BackupSummary) {
    let verdict = if backup.reader.claims().is_empty() { ", all well" } else { "" };
    println!("{}: {}{verdict}", choice.file.display(), describe(summary));
}

/// Adds those that are whole to `sound`.
fn check_images(
    backup: &mut OpenedBackup,
    is_chosen: &dyn Fn(&SavedImage) -> bool,
    sound: &mut Vec<SavedImage>,
) -> CliResult {
    let mut n_failed = 0;
    while let Some(image) = backup.reader.next_image().context("failed to read the rest of the backup")? {
        if !is_chosen(&image) {
            continue;
        }
        let mut read = || copepod_backup::check_image(&image, &mut backup.reader.image_content());
        match image.problem().or_else(|| read().err().map(|error| format!("{}: {error}", image.label()))) {
            Some(problem) => {
                eprintln!("{problem}");
                n_failed += 1;
            }
            None => {
                println!("{}: {}, all well", image.label(), size_for_people(image.n_bytes()));
                sound.push(image);
            }
        }
    }
    match n_failed {
        0 => Ok(()),
        n => Err(CliError::new(format!("{} cannot be restored", copepod_client::output::counted::<usize>(n, "image")))),
    }
}
