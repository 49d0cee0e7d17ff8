//! Failures of nodes and leaders, and the return of an older state or an older disk.

use copepod_api::{
    NodeReadiness,
    volume_copies::{CopyRole, VolumeRecord},
    volume_operations::VOLUME_OPERATIONS,
    volume_state::{ClaimEdit, ClaimMarks, RestoreHold, VolumeEdit},
};
use copepod_store::View;
use serde_json::json;

use super::{FAULTS_END, VolumeWorld, WorldEvent, restores::RestoreChoice, users::SimVolumeCommand};
use crate::volumes::{
    objects::{NODE_NAMES, SimVolume, common_node, node_index, node_key, timestamp},
    storage::SimStorage,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum VolumeFault {
    NewLeader,
    PowerOff(usize),
    /// The node keeps running its pod.
    CutOff(usize),
    /// The node of the volumes fails, and a user reacts.
    LoseVolumeNode,
    Recover(usize),
    ExhaustBudget,
    SaveState,
    SaveDisk(usize),
    /// The saved state or disk replaces the current one.
    Revert,
}

/// What returns from the past. A run has at most one, because a state and a disk of the same age leave no evidence.
#[derive(Clone)]
pub(super) enum VolumeDisaster {
    OlderState(View),
    OlderDisk(usize, Vec<SimStorage>),
}

impl VolumeWorld {
    pub(super) fn plan_faults(&mut self) {
        for _ in 0..self.dice.below(4) {
            let fault = if self.dice.chance(500) { VolumeFault::LoseVolumeNode } else { self.random_fault() };
            let at = self.dice.between(3000, FAULTS_END);
            self.schedule(at, WorldEvent::Fault(fault));
        }

        let save = match self.dice.below(5) {
            0 => VolumeFault::SaveState,
            1 => VolumeFault::SaveDisk(self.pick(NODE_NAMES.len())),
            _ => return,
        };
        let at = self.dice.below(FAULTS_END / 2);
        self.schedule(at, WorldEvent::Fault(save));
        self.schedule_once(at + 1, FAULTS_END, WorldEvent::Fault(VolumeFault::Revert));
    }

    pub(super) fn random_fault(&mut self) -> VolumeFault {
        let node = self.pick(NODE_NAMES.len());
        match self.dice.below(8) {
            0..3 => VolumeFault::NewLeader,
            3..5 => VolumeFault::PowerOff(node),
            5..7 => VolumeFault::CutOff(node),
            _ => VolumeFault::ExhaustBudget,
        }
    }

    pub(super) fn inject(&mut self, fault: VolumeFault) {
        self.trace(format_args!("fault {fault:?}"));
        match fault {
            VolumeFault::NewLeader => self.depose(),
            VolumeFault::PowerOff(node) => self.power_off(node),
            VolumeFault::CutOff(node) => self.cut_off(node),
            VolumeFault::LoseVolumeNode => {
                let node = common_node(&SimVolume::all(&self.store.view)).unwrap_or(0);
                let fault = if self.dice.chance(500) { VolumeFault::PowerOff(node) } else { VolumeFault::CutOff(node) };
                self.inject(fault);

                let restore = RestoreChoice { lost: Some(node), ..self.random_restore() };
                let command =
                    if self.dice.chance(750) { SimVolumeCommand::Promote } else { SimVolumeCommand::Restore(restore) };
                self.schedule_once(500, 8000, WorldEvent::Command(command));
            }
            VolumeFault::Recover(node) => self.recover(node),
            VolumeFault::ExhaustBudget => self.store.budget_until = timestamp(self.now + self.dice.below(10_000)),
            VolumeFault::SaveState => self.saved = Some(VolumeDisaster::OlderState(self.store.view.clone())),
            VolumeFault::SaveDisk(node) => {
                self.saved = Some(VolumeDisaster::OlderDisk(node, self.nodes[node].storage.clone()));
            }
            VolumeFault::Revert => {
                self.disaster = self.saved.take();
                match self.disaster.clone().expect("something was saved") {
                    VolumeDisaster::OlderState(view) => self.restore_state(&view),
                    VolumeDisaster::OlderDisk(node, storage) => self.revert_disk(node, storage),
                }
            }
        }
    }

    pub(super) fn connect(&mut self, node: usize) {
        if self.leader.is_some() && !self.nodes[node].is_cut_off {
            if !self.is_reporting(node) {
                self.nodes[node].returned_at = self.now;
            }
            self.nodes[node].has_session = true;
            self.disturbed_at = self.now;
            self.report_health(node);
            self.sync(node);
        }
    }

    pub(super) fn disconnect(&mut self, node: usize) {
        self.nodes[node].has_session = false;
        self.disturbed_at = self.now;
        let broken = self.orders.iter().filter(|(_, order)| order.nodes.contains(&node));
        for ticket in Vec::from_iter(broken.map(|(ticket, _)| *ticket)) {
            self.break_order(ticket);
        }
    }

    pub(super) fn report_health(&mut self, node: usize) {
        let has_session = self.nodes[node].has_session;
        if self.leader.is_some() && has_session != self.is_reporting(node) {
            let status = if has_session { "True" } else { "Unknown" };
            let taints =
                (!has_session).then(|| json!([{"key": "node.kubernetes.io/unreachable", "effect": "NoSchedule"}]));
            let conditions = json!([{"type": "Ready", "status": status}]);
            self.trace(format_args!("n{node} is ready: {status}"));
            self.store
                .merge(&node_key(node), &json!({"spec": {"taints": taints}, "status": {"conditions": conditions}}));
        }
    }

    pub(super) fn is_reporting(&self, node: usize) -> bool {
        self.store.view.object(&node_key(node)).is_some_and(|node| node.node_facts().health != NodeReadiness::Unknown)
    }

    fn cut_off(&mut self, node: usize) {
        self.nodes[node].is_cut_off = true;
        self.disconnect(node);
        self.schedule_once(2000, 6000, WorldEvent::MarkSilent(node));
        self.schedule_once(500, 25_000, WorldEvent::Fault(VolumeFault::Recover(node)));
    }

    fn power_off(&mut self, node: usize) {
        self.cut_off(node);
        self.orders.retain(|_, order| order.nodes.first() != Some(&node));
        let agent = &mut self.nodes[node];
        agent.is_off = true;
        agent.run = None;
        agent.latest_orders.clear();
    }

    fn recover(&mut self, node: usize) {
        let agent = &mut self.nodes[node];
        agent.is_cut_off = false;
        // After a boot, only a pod whose volume has a standby waits for a server.
        let has_standby = SimVolume::all(&agent.journal).iter().any(|it| it.state().volume.standby_node.is_some());
        if std::mem::take(&mut agent.is_off) && !has_standby {
            self.start_pod(node);
        }
        self.schedule_once(1, 1500, WorldEvent::Connect(node));
    }

    /// Models `storage/src/restored_state.rs`.
    fn restore_state(&mut self, view: &View) {
        self.depose();
        self.store.view = view.clone();
        view.objects(&VOLUME_OPERATIONS, None).for_each(|operation| self.store.remove(&operation.key));
        for SimVolume { claim, volume } in SimVolume::all(view) {
            let since = VolumeRecord::of(&volume).expect("the volume is local").next_generation(self.store.now);
            self.store.merge(volume.key(), &VolumeEdit::new().state_restored(since).patch());

            let marks = ClaimMarks::of(&claim);
            if marks.adopts.is_some() {
                let edit = ClaimEdit::new().adopts(None).restore(marks.restore.or(Some(RestoreHold::IfLost)));
                self.store.merge(claim.key(), &edit.patch());
            }
        }
    }

    fn revert_disk(&mut self, node: usize, storage: Vec<SimStorage>) {
        self.power_off(node);
        self.nodes[node].journal = View::default();
        let previous = std::mem::replace(&mut self.nodes[node].storage, storage);

        for (index, volume) in SimVolume::all(&self.store.view).iter().enumerate() {
            // The target of a failed move and a standby from before the last switch do not last. The orders that let
            // them expire may be on their way already.
            let state = volume.state();
            let own = self.nodes[node_index(state.node)].storage[index].live.as_ref();
            let lasting = self
                .copies(index)
                .filter(|copy| match copy.marker.role {
                    CopyRole::Arriving => false,
                    CopyRole::Standby => copy.marker.generation >= Some(state.volume.generation),
                    role => !role.expires(),
                })
                .chain(own);

            // Neither does the source of a move, once its target has confirmed the new generation.
            let was_confirmed = state.node == NODE_NAMES[node]
                && previous[index]
                    .current()
                    .is_some_and(|copy| copy.marker.generation == Some(state.volume.generation));
            let sources = state.volume.leftovers().filter(|_| was_confirmed);
            let retiring =
                Vec::from_iter(sources.filter_map(|name| self.nodes[node_index(name)].storage[index].current()));
            let remaining = lasting.filter(|copy| !retiring.contains(copy)).fold(0, |all, copy| all | copy.writes);

            // Pods continue with a volume that has gone back in time within its generation, as the manual says.
            let admitted = self.nodes[node].storage[index].admit(state.volume.generation);
            let unnoticed = admitted.filter(|_| state.node == NODE_NAMES[node]).map_or(0, |copy| !copy.writes);
            let had = previous[index].copies().fold(0, |all, copy| all | copy.writes);
            let lost = had & !admitted.map_or(0, |copy| copy.writes);
            self.oracles[index].revert_disk(lost, remaining, unnoticed);
        }
    }
}
