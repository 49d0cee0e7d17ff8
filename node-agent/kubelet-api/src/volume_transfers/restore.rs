//! Receives the files of a restore, and either stages them or replaces the volume's files at the end of the stream.

use std::{io, path::Path};

use copepod_api::Gate;
use copepod_archive::{
    ProgressCheck, RestoreGreeting, RestoreOptions, TreeExtractor, VolumeLink, VolumePlace, VolumeTransfer,
};

use super::{VolumeTransfers, host_paths, restore_room::RestoreRoom, root_of, users_of};

pub fn receive(
    transfers: &VolumeTransfers,
    request: &VolumeTransfer,
    options: &RestoreOptions,
    link: &mut VolumeLink,
    admit: ProgressCheck<'_>,
) -> io::Result<()> {
    let storage = &transfers.storage;
    let handle = if let VolumePlace::Local { handle } = &request.place { Some(handle.as_str()) } else { None };
    let asked = options;

    // An obsolete copy is set aside whole, and is no reason to refuse. It may have writes that exist nowhere else.
    let is_obsolete = handle.is_some_and(|handle| storage.is_superseded(handle));
    let is_file = matches!(request.place, VolumePlace::HostPath { is_file: true, .. });
    let discards = asked.discards && asked.overwrite && !is_obsolete && !is_file;
    let options = &RestoreOptions { overwrite: asked.overwrite || is_obsolete, discards, ..asked.clone() };
    let root = root_of(transfers, &request.place)?;
    let stageable = handle.filter(|handle| !asked.discards && storage.can_stage(handle));
    let staging = stageable.zip(asked.staged_for.as_deref());

    // Staging leaves the volume alone, so pods may start and backups may read it meanwhile.
    let needs_lock = !options.check && staging.is_none();
    let lock = needs_lock.then(|| storage.lock(&request.namespace, &request.claim)).transpose()?;
    check_restore(transfers, request, options, &root)?;

    let room = RestoreRoom::measure(transfers, handle, &root, options)?;
    room.check(asked.overwrite && !is_obsolete && !is_file)?;
    let greeting = RestoreGreeting {
        node: transfers.node.name.clone(),
        discards: asked.discards && Gate::ImpliedCapabilities.is_needed(),
        stages: staging.is_some(),
        growth: room.growth(),
    };
    if options.check {
        return link.send_document(&greeting);
    }
    let claim = room.claim()?;
    link.send_document(&greeting)?;

    let mut write = |directory: &Path| {
        // A later order may have begun during the wait for the directory.
        admit()?;

        // If it discards the old files, the leader sends the first record only after it has marked the PVC.
        let extractor = copepod_archive::receive_tree(link, &claim, || {
            std::fs::create_dir_all(directory)?;
            if discards {
                check_restore(transfers, request, options, &root)?;
                tracing::warn!(
                    namespace = request.namespace,
                    claim = request.claim,
                    "discarding the files of a volume"
                );
                match handle.filter(|_| directory != root) {
                    Some(handle) => storage.discard(handle)?,
                    None => copepod_archive::empty_directory(&root)?,
                }
            }
            TreeExtractor::begin(directory)
        })?;
        // A pod that had the volume before the lock was taken may have started meanwhile.
        check_restore(transfers, request, options, &root)?;
        extractor.commit()
    };
    let keeps_files = handle.is_some()
        && !is_obsolete
        && !discards
        && copepod_archive::is_vacant(&root).is_ok_and(|is_vacant| !is_vacant);
    let mut totals = match (staging, handle) {
        (Some((handle, operation)), _) => storage.stage(handle, operation, admit, write)?,
        (None, Some(handle)) => storage.restore_into(handle, options, write)?,
        (None, None) if is_file => host_paths::replace_file(&root, write)?,
        (None, None) => write(&root)?,
    };
    if keeps_files {
        totals.n_notes += 1;
        totals.notes.push(
            "its previous files are kept for a day; a cluster administrator can find them with `copepod volume list`"
                .to_owned(),
        );
    }
    drop(lock);
    tracing::info!(
        namespace = request.namespace,
        claim = request.claim,
        totals.n_bytes,
        "received the files of a restore"
    );
    link.send_document(&totals)
}

/// Makes the files that an operation has staged a volume's directory, and returns its generation.
pub fn install_staged(
    transfers: &VolumeTransfers,
    (namespace, claim): (&str, &str),
    handle: &str,
    operation: &str,
    generation: u64,
    admit: ProgressCheck<'_>,
) -> io::Result<u64> {
    let _no_new_pods = transfers.storage.lock(namespace, claim)?;
    let root = root_of(transfers, &VolumePlace::Local { handle: handle.to_owned() })?;
    if let Some(pod) = pod_using(transfers, namespace, claim, &root) {
        return Err(io::Error::other(format!("pod {pod} is still using the volume")));
    }

    let generation = transfers.storage.install_staged(handle, operation, generation, admit)?;
    tracing::info!(namespace, claim, generation, "switched a volume to its restored files");
    Ok(generation)
}

fn check_restore(
    transfers: &VolumeTransfers,
    request: &VolumeTransfer,
    options: &RestoreOptions,
    root: &Path,
) -> io::Result<()> {
    if let Some(path) = host_paths::path_of(&request.place) {
        host_paths::check_unused(transfers, path, options)?;
    } else if let Some(pod) = pod_using(transfers, &request.namespace, &request.claim, root) {
        let is_lost = matches!(request.place, VolumePlace::Local { .. }) && !root.exists();
        let is_restarted = options.staged_for.is_some() && !matches!(request.place, VolumePlace::Mounted { .. });
        check_beside_pod(&request.namespace, &pod, options, is_lost, is_restarted).map_err(|in_use| {
            match check_overwrite(request, root, options) {
                Ok(()) => in_use,
                Err(has_files) => io::Error::other(format!("{in_use}. Also, {has_files}")),
            }
        })?;
    }
    if let Ok(root) = root.canonicalize() {
        if transfers.node.data_dir.canonicalize()?.starts_with(&root) {
            return Err(io::Error::other(format!("{} contains the agent's data directory", root.display())));
        }
        if let Some(mount) = copepod_volumes::mounts_below(&root)?.iter().find(|mount| **mount != root) {
            return Err(io::Error::other(format!("something is mounted at {}; unmount it first", mount.display())));
        }
    }
    check_overwrite(request, root, options)
}

/// Refuses to replace files unasked, and lists the other ways to get those of the backup.
fn check_overwrite(request: &VolumeTransfer, root: &Path, options: &RestoreOptions) -> io::Result<()> {
    match copepod_archive::check_overwrite(root, options) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists && host_paths::path_of(&request.place).is_none() => {
            Err(io::Error::other(format!(
                "PVC {} already has files. To replace them with those of the backup, add --overwrite. To keep them, \
                 restore into a new PVC with --to-claim NAME, or download the backup with --to-directory DIRECTORY",
                request.claim
            )))
        }
        checked => checked,
    }
}

/// A pod that has run before a reboot, and now waits for its lost or outdated volume, must not block the restore.
fn pod_using(transfers: &VolumeTransfers, namespace: &str, claim: &str, root: &Path) -> Option<String> {
    let mut users = users_of(transfers, namespace, &[claim]).into_iter();
    let user = users.find(|user| user.has_volumes && root.exists() || user.runs.values().any(|run| run.running))?;
    Some(user.pod.name.clone())
}

/// Whether a volume may be restored while this pod uses it. With `is_restarted`, the leader is known to stop the pod.
fn check_beside_pod(
    namespace: &str,
    pod: &str,
    options: &RestoreOptions,
    is_lost: bool,
    is_restarted: bool,
) -> io::Result<()> {
    // A pod keeps the directory that it has lost, and would not see the restored one.
    if options.in_use && (options.check || is_restarted || !is_lost) {
        return Ok(());
    }

    let way_out = if is_restarted {
        "pass --in-use to restart it with the restored files".to_owned()
    } else if is_lost {
        format!("run `copepod delete pod {pod} -n {namespace}`, and restore again")
    } else {
        "stop the pod first, or pass --in-use if it does not touch the files".to_owned()
    };
    Err(io::Error::other(format!("pod {pod} is using it: {way_out}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_is_restored_beside_its_pod_only_on_request_and_only_if_the_pod_would_see_the_files() {
        let refusal = |in_use: bool, is_lost: bool, is_restarted: bool| {
            let options = RestoreOptions { in_use, ..RestoreOptions::default() };
            check_beside_pod("shop", "db-0", &options, is_lost, is_restarted).err().map(|error| error.to_string())
        };
        assert_eq!(refusal(true, false, false), None);
        assert!(refusal(false, false, false).unwrap().contains("if it does not touch the files"));
        for in_use in [false, true] {
            assert!(refusal(in_use, true, false).unwrap().contains("`copepod delete pod db-0 -n shop`"));
        }
        for is_lost in [false, true] {
            assert_eq!(refusal(true, is_lost, true), None);
            assert!(refusal(false, is_lost, true).unwrap().contains("pass --in-use to restart it"));
        }
    }
}
