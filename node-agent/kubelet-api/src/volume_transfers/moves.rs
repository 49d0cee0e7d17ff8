//! The two nodes of a move. The leader asks the source for each pass, carries it to the target, and hears from there
//! how far it is (`storage/src/volume_orders/mirror.rs`).

use std::{io, sync::Weak, time::Duration};

use copepod_api::Timestamp;
use copepod_archive::{
    ArchiveRecord, DiskSpace, MirrorProgress, ProgressCheck, TreeMirror, VolumeLink, VolumePlace, VolumeTransfer,
    malformed, receive_pass,
};
use copepod_base::{ClockWatch, task};
use copepod_volume_manager::LocalVolumes;

use super::{VolumeTransfers, users_of};

/// With less room on the disk, which may be why a volume leaves, the mirror's manifests are kept in memory.
const SCRATCH_BYTES_MIN: u64 = 256 << 20;

/// A pod that was deleted by force is gone from the API before it has exited. It is waited for this long.
const EXIT_MAX: Duration = Duration::from_secs(60);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// As often as the node looks whether it has to evict pods for room.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(10);

/// The claims that move together, and the names of their directories.
pub fn volumes_of(request: &VolumeTransfer) -> io::Result<(Vec<&str>, Vec<&str>)> {
    let (mut claims, mut handles) = (Vec::new(), Vec::new());
    let companions = request.companions.iter().map(|companion| (&companion.claim, &companion.place));
    for (claim, place) in [(&request.claim, &request.place)].into_iter().chain(companions) {
        let VolumePlace::Local { handle } = place else { return Err(malformed("only local volumes can be moved")) };
        claims.push(claim.as_str());
        handles.push(handle.as_str());
    }
    Ok((claims, handles))
}

pub fn send(
    transfers: &VolumeTransfers,
    request: &VolumeTransfer,
    link: &mut VolumeLink,
    check: ProgressCheck<'_>,
) -> io::Result<()> {
    let ((claims, handles), storage) = (volumes_of(request)?, &transfers.storage);
    let has_room = storage.disk().room()?.n_bytes >= SCRATCH_BYTES_MIN;
    let scratch = if has_room { storage.dir() } else { transfers.node.memory_dir.as_path() };
    std::fs::create_dir_all(scratch)?;
    let mirrors = handles.iter().map(|handle| TreeMirror::new(&storage.existing(handle)?, scratch));
    let mut mirrors = mirrors.collect::<io::Result<Vec<_>>>()?;
    let unused = || match claims.iter().any(|claim| storage.is_restoring(&request.namespace, claim)) {
        true => Err(io::Error::other("a restore is writing to the volume")),
        false => check_unused(transfers, &request.namespace, &claims),
    };
    loop {
        let (is_last, mut progress) = (link.reader.read_document::<bool>()?, MirrorProgress::default());
        if is_last {
            until_unused(transfers, &request.namespace, &claims, check).and_then(|()| unused())?;
        }
        mirrors.iter_mut().try_for_each(|mirror| mirror.send_pass(link, &mut progress, is_last))?;
        if is_last {
            unused().and_then(|()| link.send(&ArchiveRecord::End))?;
            // The leader takes an early end of the tunnel for a failure, so it is the one to close it.
            let _ = link.reader.read();
            return Ok(());
        }
        link.send(&ArchiveRecord::Checkpoint)?;
    }
}

fn check_unused(transfers: &VolumeTransfers, namespace: &str, claims: &[&str]) -> io::Result<()> {
    match users_of(transfers, namespace, claims).first() {
        Some(user) => Err(io::Error::other(format!("pod {} is still using the volume", user.pod.name))),
        None => Ok(()),
    }
}

/// Waits for the pods of the claims to exit.
pub fn until_unused(
    transfers: &VolumeTransfers,
    namespace: &str,
    claims: &[&str],
    check: ProgressCheck<'_>,
) -> io::Result<()> {
    let began = std::time::Instant::now();
    loop {
        match check_unused(transfers, namespace, claims) {
            Err(_) if began.elapsed() < EXIT_MAX => check().map(|()| std::thread::sleep(EXIT_POLL_INTERVAL))?,
            outcome => return outcome,
        }
    }
}

pub fn receive(
    transfers: &VolumeTransfers,
    request: &VolumeTransfer,
    link: &mut VolumeLink,
    admit: ProgressCheck<'_>,
) -> io::Result<()> {
    transfers.storage.receive(&volumes_of(request)?.1, admit, &mut |roots| {
        // Only now has an interrupted attempt of the same move freed its room.
        let room = transfers.storage.disk().claim();
        room.reserve(request.size.unwrap_or_default(), DiskSpace::default())?;

        let mut unwritten = roots.iter();
        loop {
            match link.reader.read()? {
                record @ ArchiveRecord::Document(_) => link.send(&record)?,
                ArchiveRecord::Failed(why) => {
                    // The pods may be stopped, so the leader must not wait for the removal of the trees.
                    let _ = link.send(&ArchiveRecord::Failed(why.clone()));
                    return Err(io::Error::other(why));
                }
                ArchiveRecord::End if unwritten.as_slice().is_empty() => return Ok(()),
                ArchiveRecord::Checkpoint => {
                    unwritten = roots.iter();
                    link.send(&ArchiveRecord::Checkpoint)?;
                }
                first => {
                    let root = unwritten.next().ok_or_else(|| malformed("a tree is too many"))?;
                    receive_pass(link, first, root, &room)?;
                }
            }
        }
    })?;
    link.send(&ArchiveRecord::End)
}

/// Runs as long as the agent has its volumes.
pub async fn expire_old_copies(storage: Weak<LocalVolumes>) {
    let mut clock = ClockWatch::default();
    while let Some(storage) = storage.upgrade() {
        let now = clock.may_expire(LocalVolumes::OLD_COPY_TIME).then(|| Timestamp::now().as_second());
        let removal = Some(storage).filter(|storage| storage.is_used());
        let removal =
            removal.map(|storage| task::blocking("volume copy removal", move || storage.expire_old_copies(now)));
        if let Some(removal) = removal
            && let Ok(Err(error)) = removal.await
        {
            tracing::warn!(%error, "failed to remove an old copy of a volume; it is tried again");
        }
        tokio::time::sleep(EXPIRY_INTERVAL).await;
    }
}
