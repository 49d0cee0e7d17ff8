//! Finds a node for a standby: the scheduler's choice for the pods among the nodes that have room for the files.

use std::{collections::BTreeMap, sync::Mutex};

use copepod_api::standby::{StandbyFailure, StandbyReason};
use copepod_archive::{DiskSpace, VolumeOperation};
use copepod_base::{lock, task};
use copepod_forecast::{VolumeGroup, local_place};

use crate::volume_moves::{VolumeMoves, take_room};

/// So many nodes are asked for room.
const TARGETS_MAX: usize = 20;

/// The room that first copies will take, and their nodes. Each goes by the first PV of its group.
pub(super) type PromisedRooms = Mutex<BTreeMap<String, (String, DiskSpace)>>;

pub(super) fn first_volume(group: &VolumeGroup) -> String {
    group.volumes.values().next().map(|volume| volume.key().name().to_owned()).unwrap_or_default()
}

pub(super) async fn choose(
    moves: &VolumeMoves,
    group: &VolumeGroup,
    not_on: Option<&str>,
    promised: &PromisedRooms,
) -> Result<String, StandbyFailure> {
    let mut excluded = Vec::from_iter(not_on.map(str::to_owned));
    let mut refusals = Vec::new();
    let mut measured = None;
    while refusals.len() < TARGETS_MAX {
        let (view, own, others) = (moves.store().view(), group.clone(), excluded.clone());
        let placed = task::blocking("standby placement", move || own.place_standby(&view, &others));
        let node = match placed.await.map_err(std::io::Error::from)? {
            Ok(node) => node,
            Err(why) if refusals.is_empty() => {
                return Err(StandbyFailure {
                    reason: StandbyReason::NoNode,
                    message: format!("no node can take a standby: {why}"),
                });
            }
            Err(_) => break,
        };
        let size = match measured {
            Some(size) => size,
            None => *measured.insert(measure(moves, group).await?),
        };
        let room = moves.ask::<DiskSpace>(&node, "", VolumeOperation::Room).await.map_err(|error| error.to_string());
        match room.and_then(|room| promise(promised, first_volume(group), &node, room, size)) {
            Ok(()) => return Ok(node),
            Err(why) => refusals.push(why),
        }
        excluded.push(node);
    }
    Err(StandbyFailure {
        reason: StandbyReason::NoRoom,
        message: format!("no node can take a standby: {}", refusals.join("; ")),
    })
}

async fn measure(moves: &VolumeMoves, group: &VolumeGroup) -> std::io::Result<DiskSpace> {
    let mut size = DiskSpace::default();
    for volume in group.volumes.values() {
        let handle = local_place(volume).unwrap_or_default().1;
        let own = moves.ask::<DiskSpace>(&group.node, handle, VolumeOperation::Measure).await?;
        size.n_bytes += own.n_bytes;
        size.n_files += own.n_files;
    }
    Ok(size)
}

fn promise(
    promised: &PromisedRooms,
    volume: String,
    node: &str,
    mut room: DiskSpace,
    size: DiskSpace,
) -> Result<(), String> {
    let mut promised = lock(promised);
    promised.remove(&volume);
    for (_, other) in promised.values().filter(|(other, _)| other == node) {
        room.n_bytes = room.n_bytes.saturating_sub(other.n_bytes);
        room.n_files = room.n_files.saturating_sub(other.n_files);
    }
    take_room(node, &mut room, size)?;
    promised.insert(volume, (node.to_owned(), size));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn room_that_a_first_copy_will_take_is_not_given_to_another() {
        let promised = PromisedRooms::default();
        let space = |n_bytes: u64| DiskSpace { n_bytes, n_files: n_bytes };
        let fits = |volume: &str, node: &str| promise(&promised, volume.to_owned(), node, space(10), space(6)).is_ok();
        assert_eq!([fits("a", "n2"), fits("a", "n2"), fits("b", "n2"), fits("b", "n3")], [true, true, false, true]);
    }
}
