//! Writes the state of a backup into the directory of a new server, and says what to do next.

use std::path::Path;

use copepod_api::{
    backups::REHEARSAL_NOTICE,
    hazards::{Hazard, HazardKind},
};
use copepod_backup::SavedVolume;
use copepod_client::{
    error::{CliResult, ErrorContext},
    output::plain,
};
use copepod_control_plane::{OriginalServers, RestorePurpose};
use tokio::runtime::Handle;

use super::{
    choice::{BackupChoice, OpenedBackup, RestoreScope, unusable},
    deleted,
};
use crate::{admin::local_room::BoundedReader, settings::ServerIdentityArgs};

pub(super) fn restore(
    choice: &BackupChoice,
    itself: &ServerIdentityArgs,
    purpose: RestorePurpose,
    installs: bool,
    runtime: Handle,
) -> CliResult {
    let founder = itself.founder()?;
    let (name, mut backup) = (founder.name.clone(), choice.open(RestoreScope::Cluster, runtime.clone())?);
    let claims = backup.all_claims();
    let unmet = unmet_needs(&mut backup, &claims)?;

    let mut state = BoundedReader::new(backup.reader.state(), &itself.data_dir).context(itself.data_dir.display())?;
    let mut consent = Ok(());
    let mut may_replace = |servers: &OriginalServers| {
        consent = runtime.block_on(consent_to_replace(choice, servers));
        consent.is_ok()
    };
    let (directory, keys) = (&itself.data_dir, &itself.encryption_key);
    let outcome =
        copepod_control_plane::restore(&mut state, directory, founder, &claims, keys, purpose, &mut may_replace);
    consent?;
    if outcome.is_err() {
        state.check().context("nothing was restored")?;
    }
    drop(state);
    let (restored, stopped) = outcome.map_err(|error| unusable(&choice.file, &error))?;

    println!(
        "restored {} objects of cluster {} into {}",
        restored.n_objects,
        restored.generation.cluster_id,
        itself.data_dir.display()
    );
    println!("  as of revision {}; the cluster continues at {}", restored.found.0, restored.revision.0);
    if !installs {
        println!("  start it:      {}", itself.command(&name));
    }
    match purpose {
        RestorePurpose::Recovery => print_recovery_steps(choice, backup.has_data),
        RestorePurpose::Rehearsal => print_rehearsal_steps(choice, backup.has_data),
    }
    for (claim, source) in &backup.sources {
        println!("                 {claim}: {} ({})", source.backup, source.mark);
        source.notes.iter().for_each(|note| println!("                   {note}"));
    }
    for (volume, id) in &backup.elsewhere {
        println!("                 {}: not in this backup; use --id {id}", volume.label());
    }
    print_access(&itself.data_dir, installs, &stopped.users);
    match purpose {
        RestorePurpose::Recovery => {
            stopped.schedules.iter().for_each(|name| println!("  last of all:   copepod backup resume {name}"));
        }
        RestorePurpose::Rehearsal => println!("{REHEARSAL_NOTICE}"),
    }

    for job in &stopped.jobs {
        eprintln!("warning: job {job} was running when the backup was taken; it is marked as failed, and not repeated");
    }
    unmet.iter().for_each(|need| eprintln!("warning: the backup is missing {need}"));
    Ok(())
}

/// Fails if a server of the original cluster still answers, unless that hazard is accepted.
async fn consent_to_replace(choice: &BackupChoice, servers: &OriginalServers) -> CliResult {
    let mut hazards = Vec::new();
    for server in servers.answering().await {
        let effect = format!(
            "create a second production cluster while server {} of the first still answers at {}; both would run \
             your applications, and the copy can stop that server",
            server.name, server.address
        );
        let hazard = Hazard::new(HazardKind::StillRuns, format_args!("server/{}", server.name), effect);
        hazards.push(hazard.with_fix("stop the original servers first, or add --rehearsal for a test"));
    }

    choice.consent.obtain(hazards, async { choice.file.display().to_string() }).await
}

fn print_recovery_steps(choice: &BackupChoice, has_data: bool) {
    println!("                 it will act as production; for a test, restore again with --rehearsal");
    println!("  more servers:  copepod token create --role server");
    println!("  nodes:         reconnect automatically if they know this server's address");
    println!("  applications:  are as they were at the backup; apply your manifests again for later changes");
    println!("                 their tokens stay valid, so repeat any `copepod keys drop` since the backup");
    println!("  images:        imported ones are in no backup; on new nodes, import the same archives,");
    println!("                 or import rebuilt images and release them with `copepod apply`");
    if has_data {
        println!("  data:          {} --volumes all", choice.command());
        println!(
            "                 restores the volumes and images that the nodes are missing; their pods wait for that."
        );
        println!(
            "                 If the old nodes are gone, join new ones first, and add --yes to give the old ones up"
        );
    }
}

fn print_access(data_dir: &Path, has_agent: bool, suspended: &[String]) {
    let role = if has_agent { "both" } else { "server" };
    println!("  access:        earlier admin kubeconfigs, invitations and join tokens are revoked; use");
    println!("                 {}, or on your laptop run", data_dir.join("admin.kubeconfig").display());
    println!("                 `copepod install {role} --ssh USER@SERVER` (`copepod up` for a local cluster)");
    if !suspended.is_empty() {
        println!("  suspended:     {}", plain(&suspended.join(", ")));
        println!("                 any of them may have been removed after the backup; check `copepod user list`,");
        println!("                 and then run `copepod user resume NAME…` or `copepod user resume --all`");
    }
}

fn print_rehearsal_steps(choice: &BackupChoice, has_data: bool) {
    println!("  nodes:         join this machine or other spare ones; production's nodes are not part of it");
    if has_data {
        println!("  data:          {} --volumes all --rehearsal", choice.command());
    }
}

/// Also drops the sources of PVCs that the state no longer has. A file is read once, so only `--check` can do this.
fn unmet_needs(backup: &mut OpenedBackup, claims: &[SavedVolume]) -> CliResult<Vec<String>> {
    if !backup.is_repository {
        return Ok(Vec::new());
    }
    let state = backup.take_state()?;
    let mut images = Vec::new();
    while let Some(image) = backup.reader.next_image().context("failed to read the backup")? {
        images.push(image);
    }
    let present = deleted::claim_uids(&state).context("the saved state")?;
    for claim in claims.iter().filter(|claim| !claim.is_host_path() && !present.contains(&claim.uid)) {
        backup.sources.remove(&claim.label());
    }
    copepod_backup::unmet_needs(&state.objects, claims, &images).context("the saved state")
}
