//! The two nodes of a round. The leader asks the source for it, carries it to the standby's node, and hears from there how
//! it has ended (`volume-operations/src/upkeep/standbys.rs`).

use std::{io, sync::Arc, time::Instant};

use copepod_api::standby::{StandbyFailure, StandbyMessage, StandbyReason};
use copepod_archive::{ArchiveRecord, ProgressCheck, RoundRequest, VolumeLink, VolumeTransfer};
use copepod_base::task;
use copepod_volume_manager::{LocalVolumes, OutgoingRound};

use super::{
    VolumeTransfers, cgroups_of,
    moves::{until_unused, volumes_of},
    users_of, with_advice,
};

/// Cleans up after the rounds of an earlier agent. Called once, before any round begins.
pub fn recover(storage: &Arc<LocalVolumes>) {
    let abandoned = storage.abandoned_rounds();
    let storage = storage.clone();
    task::blocking("standby recovery", move || {
        let removed = abandoned.and_then(|paths| paths.iter().try_for_each(|path| copepod_archive::remove_tree(path)));
        if let Err(error) = storage.finish_rounds().and(removed) {
            tracing::warn!(%error, "failed to finish the last update of a standby; it is tried again before its use");
        }
    });
}

pub fn send(
    transfers: &VolumeTransfers,
    namespace: &str,
    link: &mut VolumeLink,
    check: ProgressCheck<'_>,
) -> io::Result<()> {
    let RoundRequest { round, takes_ahead } = link.reader.read_document()?;
    let began = Instant::now();
    let claims: Vec<&str> = round.members.iter().map(|member| member.claim.name.as_str()).collect();
    if round.is_last {
        until_unused(transfers, namespace, &claims, check)?;
    }
    let users = || cgroups_of(transfers, &users_of(transfers, namespace, &claims));
    let node = &transfers.node.name;
    OutgoingRound { storage: &transfers.storage, node, round: &round, takes_ahead, began, users: &users, check }
        .send(link)?;
    // The leader takes an early end of the tunnel for a failure, so it is the one to close it.
    let _ = link.reader.read();
    Ok(())
}

pub fn receive(
    transfers: &VolumeTransfers,
    request: &VolumeTransfer,
    link: &mut VolumeLink,
    check: ProgressCheck<'_>,
    admit: ProgressCheck<'_>,
) -> io::Result<()> {
    match transfers.storage.receive_round(&volumes_of(request)?.1, link, check, admit) {
        Ok(true) => link.send(&ArchiveRecord::End),
        Ok(false) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::StorageFull => {
            let message = format!("node {} has no room for the standby: {}", transfers.node.name, with_advice(&error));
            link.send_document(&StandbyMessage::Failed(StandbyFailure { reason: StandbyReason::NoRoom, message }))
        }
        Err(error) => Err(error),
    }
}
