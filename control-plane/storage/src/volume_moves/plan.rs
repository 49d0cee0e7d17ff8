//! Chooses the target of each move: the scheduler's choice for its pods among the nodes that have room for its files.

use std::collections::{BTreeMap, btree_map::Entry};

use copepod_api::{ClusterLevel, Key, NodeReadiness, resource::NODES};
use copepod_archive::{
    DiskSpace, FREE_SPACE_ADVICE, MoveRequest, NodeGreeting, PlannedMove, VolumeOperation, size_for_people,
};
use copepod_forecast::{StandbyNodeState, VolumeGroup, local_place};
use copepod_store::View;
use tokio::runtime::Handle;

use super::{VolumeMoves, leftovers};

/// So many nodes are asked for room for one group, in the scheduler's order.
const TARGETS_MAX: usize = 20;

struct MovePlanner<'a> {
    moves: &'a VolumeMoves,
    request: &'a MoveRequest,
    /// As if the moves that are planned so far were done.
    fork: View,
    rooms: BTreeMap<String, Result<DiskSpace, String>>,
}

impl VolumeMoves {
    /// Changes nothing. It blocks while nodes measure their volumes.
    pub fn plan(&self, request: &MoveRequest) -> Result<Vec<PlannedMove>, String> {
        let view = Handle::current().block_on(self.backups.store.linearizable_view());
        let view = view.map_err(|status| status.message().to_owned())?;
        // Older agents and schedulers would ignore the hold.
        view.level().require(ClusterLevel::TWO, "moving a volume")?;
        let upgrade = crate::restored_state::stored_upgrade(&view).filter(|_| request.lost.is_none());
        if let Some(rollout) = upgrade.as_ref().and_then(|(_, state)| state.running()) {
            return Err(format!("the {} is in progress, and would end a move; wait for it", rollout.title()));
        }
        let named = request.to.iter().chain(request.nodes.iter().filter(|_| request.lost.is_none()));
        for node in named {
            view.object(&Key::new(NODES, "", node.as_str())).ok_or_else(|| format!("node {node} does not exist"))?;
        }
        let groups: Vec<VolumeGroup> = match request.nodes.is_empty() {
            true => vec![VolumeGroup::of(&view, &request.namespace, &request.claims)?],
            false => request.nodes.iter().flat_map(|node| VolumeGroup::on(&view, node)).collect(),
        };
        let mut planner = MovePlanner { moves: self, request, fork: view.clone(), rooms: BTreeMap::new() };
        let plan = |group: &VolumeGroup| {
            let pods = group.pods.values().filter(|pod| pod.node.is_some());
            let mut planned = PlannedMove {
                namespace: group.namespace.clone(),
                claims: group.volumes.keys().cloned().collect(),
                volumes: group.volumes.values().map(|volume| volume.key().name().to_owned()).collect(),
                pods: pods.map(|pod| pod.key.name().to_owned()).collect(),
                from: group.node.clone(),
                to: String::new(),
                size: DiskSpace::default(),
                problem: None,
            };
            match planner.choose(&view, group, &mut planned.size) {
                Ok(to) => planned.to = to,
                Err(why) => planned.problem = Some(why),
            }
            planned
        };
        Ok(groups.iter().map(plan).collect())
    }
}

impl MovePlanner<'_> {
    fn choose(&mut self, view: &View, group: &VolumeGroup, size: &mut DiskSpace) -> Result<String, String> {
        let (moves, request) = (self.moves, self.request);
        let ask = |node: &str, handle: &str, operation: VolumeOperation| {
            Handle::current().block_on(moves.ask::<DiskSpace>(node, handle, operation)).map_err(|it| it.to_string())
        };
        if request.to.as_ref() == Some(&group.node) {
            return group.doubt_about_node(view).map_or_else(|| Ok(group.node.clone()), Err);
        }
        if let Some(why) = group.obstacle(view).filter(|_| request.lost.is_none()) {
            return Err(why);
        }
        *size = request.size.unwrap_or_default();
        for (claim, volume) in group.volumes.iter().filter(|_| request.size.is_none()) {
            let own = match &request.lost {
                Some(sizes) => sizes.get(&format!("{}/{claim}", group.namespace)).copied().unwrap_or_default(),
                None => ask(&group.node, local_place(volume).unwrap_or_default().1, VolumeOperation::Measure)
                    .map_err(|why| with_lost_node_hint(view, &group.node, why))?,
            };
            size.n_bytes += own.n_bytes;
            size.n_files += own.n_files;
        }
        if let Some(node) = self.choose_standby(view, group) {
            return Ok(node);
        }
        let (mut excluded, mut refusals) = (request.nodes.clone(), Vec::<String>::new());
        while refusals.len() < if request.to.is_some() { 1 } else { TARGETS_MAX } {
            let (node, fork) = match group.place(&self.fork, request.to.as_deref(), &excluded) {
                Ok(both) => both,
                Err(why) if refusals.is_empty() => return Err(why),
                Err(_) => break,
            };
            let vacant = self.check_vacant(group, &node);
            let room = match self.rooms.entry(node.clone()) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => new.insert(ask(&node, "", VolumeOperation::Room)),
            };
            let room = vacant.and(room.as_mut().map_err(|why| why.clone()));
            match room.and_then(|room| take_room(&node, room, *size)) {
                Ok(()) => {
                    self.fork = fork;
                    return Ok(node);
                }
                Err(why) => refusals.push(why),
            }
            excluded.push(node);
        }
        Err(refusals.join("; "))
    }

    /// The node of the standbys has most of the files, and so needs no room.
    fn choose_standby(&mut self, view: &View, group: &VolumeGroup) -> Option<String> {
        let MoveRequest { to, nodes, lost, .. } = self.request;
        let node = group.standby_node().filter(|node| lost.is_none() && to.as_ref().is_none_or(|to| to == node))?;
        if nodes.iter().any(|drained| drained == node)
            || StandbyNodeState::of(view, node) != Some(StandbyNodeState::Fit)
        {
            return None;
        }
        self.check_vacant(group, node).ok()?;
        (_, self.fork) = group.place(&self.fork, Some(node), &[]).ok()?;
        Some(node.to_owned())
    }

    /// A directory that no move has left on the target may have data that exists nowhere else: that of a lost node
    /// which has come back, or what was written after the backup that the cluster's state was restored from. For a
    /// volume that is lost, so may one that a move has left.
    fn check_vacant(&self, group: &VolumeGroup, node: &str) -> Result<(), String> {
        for volume in group.volumes.values() {
            if self.request.lost.is_none() && leftovers(volume.object()).any(|other| other == node) {
                continue;
            }
            let handle = local_place(volume).unwrap_or_default().1;
            let asked = self.moves.ask::<NodeGreeting>(node, handle, VolumeOperation::ConfirmAbsent);
            Handle::current().block_on(asked).map_err(|error| error.to_string())?;
        }
        Ok(())
    }
}

fn with_lost_node_hint(view: &View, node: &str, why: String) -> String {
    match view.object(&Key::new(NODES, "", node)).map(|node| node.node_facts().health) {
        None => format!("{why}. To go on without it, run `copepod volume promote --node {node}`"),
        Some(NodeReadiness::Unknown) => format!(
            "{why}. If it stays down, run `copepod volume promote --node {node}`, or the restore command from \
             `copepod why node/{node}`"
        ),
        _ => why,
    }
}

pub(crate) fn take_room(node: &str, room: &mut DiskSpace, size: DiskSpace) -> Result<(), String> {
    if room.n_bytes < size.n_bytes {
        let [room, size] = [room.n_bytes, size.n_bytes].map(size_for_people);
        return Err(format!("node {node} has room for {room}, and {size} are needed; {FREE_SPACE_ADVICE}"));
    }
    if room.n_files < size.n_files {
        return Err(format!("node {node} has inodes for {} files, and {} are needed", room.n_files, size.n_files));
    }
    room.n_bytes -= size.n_bytes;
    room.n_files -= size.n_files;
    Ok(())
}
