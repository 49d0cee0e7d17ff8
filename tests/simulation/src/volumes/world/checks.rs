//! Checks the invariants against the simulated disks and pods.

use copepod_api::{
    Revision, Timestamp,
    standby::{PlannedPromotion, STANDBY_ANNOTATION, StandbyReason, StandbyStatus},
    volume_state::{Annotated, VolumeActivity},
};
use copepod_volume_operations::operations;

use super::{AMPLE_CAPACITY, FAULTS_END, VolumeWorld, WorldEvent, faults::VolumeDisaster};
use crate::volumes::{
    VolumeInvariant, VolumeViolation,
    objects::{NODE_NAMES, SimVolume, common_node, node_index, timestamp},
};

/// The newest data with which all volumes could continue on another node at one moment.
pub(super) struct PromotionOffer {
    at: u64,
    taken: Option<Timestamp>,
    /// The revisions of the PVs.
    revisions: Vec<Revision>,
}

impl VolumeWorld {
    pub(super) fn check_data(&self) -> Result<(), VolumeViolation> {
        self.noticed.clone().map_or(Ok(()), Err)?;
        for (volume, oracle) in self.oracles.iter().enumerate() {
            let serving = self.nodes.iter().filter(|node| !node.is_given_up);
            let mounted =
                serving.filter_map(|node| Some(node.storage[volume].find(&node.run.as_ref()?.mounts[volume])));
            oracle.check_serving(&Vec::from_iter(mounted))?;
            oracle.check_kept(self.copies(volume))?;
        }

        self.check_same_moment()?;
        match self.nodes.iter().position(|node| node.n_copies() > node.capacity) {
            Some(node) => VolumeInvariant::RoomKept.violated(format!("the disk of n{node} is too full")),
            None => Ok(()),
        }
    }

    /// A pod makes every write to all of its volumes, so those from one moment have the same writes.
    fn check_same_moment(&self) -> Result<(), VolumeViolation> {
        for node in self.nodes.iter().filter(|node| !node.is_given_up && !self.users.has_accepted_mix) {
            let mounts = node.run.iter().flat_map(|run| run.mounts.iter().zip(&node.storage));
            let copies = Vec::from_iter(mounts.filter_map(|(id, storage)| storage.find(id)));
            if copies.iter().any(|copy| copy.writes != copies[0].writes) {
                return VolumeInvariant::SameMoment.violated(format!("a pod has mounted {copies:?}"));
            }
        }
        Ok(())
    }

    pub(super) fn offer(&self) -> PromotionOffer {
        let volumes = SimVolume::all(&self.store.view);
        let home = common_node(&volumes);
        let mut taken = None;
        if let Some(home) = home.filter(|home| self.nodes[*home].has_session && self.is_unverified()) {
            taken = self.standby_time(home, &volumes);
        }

        for (index, node) in self.nodes.iter().enumerate().filter(|(it, node)| node.has_session && Some(*it) != home) {
            taken = taken.max(self.standby_time(index, &volumes));

            // A backup of a disk that has gone back in time is newer than the standby, and worse. A restored state
            // does not know of the later backups.
            let is_vacant = node.storage.iter().all(|storage| storage.current().is_none());
            if is_vacant && self.room(index) >= volumes.len() as u64 && self.disaster.is_none() {
                taken = taken.max(self.users.backups.last().map(|backup| backup.taken));
            }
        }

        PromotionOffer {
            at: self.now,
            taken,
            revisions: volumes.iter().map(|it| it.volume.object().revision).collect(),
        }
    }

    /// Checks that a plan is as good as what was reachable from the user's question until the reply.
    pub(super) fn check_plan(&self, plan: &PlannedPromotion, before: &PromotionOffer) -> Result<(), VolumeViolation> {
        let after = self.offer();
        if self.disturbed_at >= before.at
            || before.revisions != after.revisions
            || plan.claims.len() < self.oracles.len()
        {
            return Ok(());
        }

        let available = before.taken.min(after.taken);
        let planned = plan.source.as_ref().map(|source| source.taken);
        let may_refuse = SimVolume::all(&self.store.view).iter().any(|it| it.is_held() || it.state().is_busy());
        if planned >= available || planned.is_none() && may_refuse {
            return Ok(());
        }
        VolumeInvariant::NewestSource.violated(format!("data of {available:?} is reachable, but the plan is {plan:?}"))
    }

    /// Returns whether the state was restored, and the leader has yet to find out where the volumes are.
    pub(super) fn is_unverified(&self) -> bool {
        SimVolume::all(&self.store.view).iter().any(|it| it.state().volume.unverified_since.is_some())
    }

    /// Returns what has yet to happen before the run may end.
    pub(super) fn unsettled(&self) -> Option<String> {
        if self.queue.values().any(|event| matches!(event, WorldEvent::Fault(_) | WorldEvent::Command(_)))
            || self.nodes.iter().any(|node| !node.has_session)
            || self.orders.values().any(|order| order.id.is_none() && order.order.changes().is_some())
            || self.now < self.disturbed_at + 3000
        {
            return Some("the faults have not ended".to_owned());
        }
        if let Some(it) = operations(&self.store.view, None).find(|it| !it.spec.repeats && !it.status.phase.has_ended())
        {
            return Some(format!("{} stays in {:?}: {}", it.metadata.name, it.status.phase, it.status.message));
        }

        let volumes = SimVolume::all(&self.store.view);
        if volumes.iter().enumerate().any(|(index, volume)| self.needs_person(index, volume)) {
            return None;
        }
        for volume in &volumes {
            let state = volume.state();
            if state.is_busy() || volume.is_held() || state.volume.leftovers().next().is_some() {
                return Some(format!("a volume keeps its marks: {state:?}"));
            }
        }

        // A user who adopts or restores one of two volumes on another node has to move the other.
        let home = common_node(&volumes)?;
        if self.nodes[home].run.as_ref().is_none_or(|run| run.is_stopping) {
            return Some(format!("no pod runs on n{home}"));
        }

        let wants_standby = volumes[0].claim.annotation(STANDBY_ANNOTATION).is_some_and(|interval| interval != "off");
        let newest = (0..NODE_NAMES.len()).filter_map(|node| self.standby_time(node, &volumes)).max();
        (wants_standby && !self.is_standby_hindered(&volumes[0]) && newest < Some(timestamp(FAULTS_END)))
            .then(|| format!("the standby is behind: {:?}", StandbyStatus::of(volumes[0].claim.object())))
    }

    /// Returns whether a claim reports why it has no recent standby, and the run has a cause for that.
    fn is_standby_hindered(&self, volume: &SimVolume) -> bool {
        match StandbyStatus::of(volume.claim.object()).map(|status| status.reason) {
            Some(StandbyReason::NoRoom) => self.nodes.iter().any(|node| node.capacity < AMPLE_CAPACITY),
            Some(reason) => reason.doubts_source() && self.disaster.is_some(),
            None => false,
        }
    }

    /// Returns whether a volume has a good reason to wait for a person, and reports that it does.
    fn needs_person(&self, index: usize, volume: &SimVolume) -> bool {
        let state = volume.state();
        if state.activity() == Some(VolumeActivity::Restoring) {
            return self.users.has_unfinished_restore() || matches!(self.disaster, Some(VolumeDisaster::OlderState(_)));
        }

        let is_reported = state.volume.held.is_some() || state.volume.missing_on.is_some();
        let is_lost = self.nodes[node_index(state.node)].storage[index].admit(state.volume.generation).is_none();
        let has_rival = self.nodes.iter().filter(|node| node.storage[index].current().is_some()).count() > 1;
        // The leader gets the time to resolve what it can.
        self.disaster.is_some() && is_reported && (is_lost || has_rival) && self.now > self.disturbed_at + 20_000
    }

    /// Returns the time of a node's standbys, if it has one of each volume that was made since the volume's last switch.
    fn standby_time(&self, node: usize, volumes: &[SimVolume]) -> Option<Timestamp> {
        let times = self.nodes[node].storage.iter().zip(volumes).map(|(storage, volume)| {
            let standby = storage.standby_marker()?;
            (standby.generation >= volume.state().volume.generation).then_some(standby.taken)
        });
        times.min().flatten()
    }
}
