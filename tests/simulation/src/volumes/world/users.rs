//! The commands of users, and what each of them agrees to lose. Users do not wait for each other.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    Timestamp,
    standby::{PlannedPromotion, PromotionRequest, STANDBY_ANNOTATION},
    time::rfc3339,
    volume_copies::CopyRole,
    volume_operations::{OperationPhase, OperationSource, OperationSpec, StoredOperation},
};
use copepod_volume_operations::{RestoreOrder, VolumeQuery, cancel_operation, create_operation, operations};
use serde_json::json;

use super::{FAULTS_END, VolumeWorld, WorldEvent, faults::VolumeFault, restores::RestoreChoice};
use crate::volumes::{
    objects::{
        CLAIMS, NAMESPACE, NODE_NAMES, SimVolume, capture_time, claim_key, common_node, node_index, schedule_key,
    },
    storage::{NodeResult, WriteSet},
};

#[derive(Debug, PartialEq)]
pub(super) enum SimVolumeCommand {
    Move,
    /// Asks for the plan of a promotion.
    Promote,
    Confirm(Box<PlannedPromotion>),
    Adopt,
    /// Stops the workload for a restore.
    ScaleDown,
    Restore(RestoreChoice),
    ScaleUp,
    Cancel,
    DeleteCopy,
    BackUp,
    SetStandby(&'static str),
}

#[derive(Default)]
pub(super) struct VolumeUsers {
    pub backups: Vec<SimBackup>,
    /// The IDs of the copies that users have asked to delete.
    pub deleted: BTreeSet<String>,
    pub is_scaled_down: bool,
    /// Whether faults and commands are added at random.
    interferes: bool,
    /// A user has asked to restore only one of two volumes, or to adopt a copy that has no clear counterpart.
    pub has_accepted_mix: bool,
    /// By the names of the operations. A request is removed when it is done, or cancelled in time.
    requests: BTreeMap<String, UserRequest>,
    /// The last phase of each operation, by its UID.
    phases: BTreeMap<String, OperationPhase>,
}

#[derive(Clone)]
pub(super) struct SimBackup {
    pub id: String,
    pub taken: Timestamp,
    /// One set for each volume.
    pub writes: Vec<WriteSet>,
}

/// What a user has asked for. The oracle relies on this record, and not on the stored operation.
#[derive(Clone)]
struct UserRequest {
    spec: OperationSpec,
    backup: Option<SimBackup>,
    /// The claims whose data the client has sent.
    sent: BTreeSet<String>,
    /// For an adoption: the copies that it has announced and not finished, by their claims.
    copies: BTreeMap<String, String>,
    at: u64,
    /// The user did not wait until the leader had verified a restored state.
    is_unverified: bool,
}

impl VolumeUsers {
    pub fn open_backup(&mut self, order: &RestoreOrder) -> NodeResult<&SimBackup> {
        if let OperationSource::Backup { id, .. } = &order.source {
            return self.backups.iter().find(|backup| backup.id == *id).ok_or("there is no such backup");
        }

        let request = self.requests.get_mut(&order.operation).ok_or("the client is gone")?;
        if !request.sent.insert(order.claim.clone()) {
            return Err("the client is gone");
        }
        request.backup.as_ref().ok_or("the client has no backup")
    }

    /// Returns whether a user has asked to adopt this copy.
    pub fn has_chosen(&self, copy: &str) -> bool {
        self.requests.values().any(|request| request.copies.values().any(|id| id == copy))
    }

    pub fn may_discard(&self, operation: &str) -> bool {
        self.requests.get(operation).is_some_and(|request| request.spec.consent.discard_old_files)
    }

    /// Returns whether a restore or the adoption of a group has failed after its switch, which leaves claims held.
    pub fn has_unfinished_restore(&self) -> bool {
        let mut sources = self.requests.values().map(|request| &request.spec.source);
        sources.any(|source| matches!(source, OperationSource::Backup { .. } | OperationSource::Client))
            || self.requests.values().any(|request| request.copies.keys().any(|it| !request.spec.claims.contains(it)))
    }

    /// Returns the request that an operation serves. The leader repeats an interrupted adoption under another name.
    fn request_of(&self, operation: &StoredOperation) -> Option<(String, UserRequest)> {
        let repeated = self.requests.iter().find(|(_, it)| it.copies.values().any(|id| operation.adopts(id)));
        let (name, request) = self.requests.get_key_value(&operation.metadata.name).or(repeated)?;
        Some((name.clone(), request.clone()))
    }
}

impl VolumeWorld {
    pub(super) fn plan_commands(&mut self) {
        self.users.interferes = true;
        if self.dice.chance(600) {
            self.schedule(1000, WorldEvent::Command(SimVolumeCommand::SetStandby("15s")));
        }
        for latest in [5000, FAULTS_END] {
            let at = self.dice.between(1500, latest);
            self.schedule(at, WorldEvent::Command(SimVolumeCommand::BackUp));
        }

        for _ in 0..self.dice.between(2, 5) {
            let at = self.dice.between(2000, FAULTS_END);
            let command = self.random_command();
            self.schedule(at, WorldEvent::Command(command));
        }
    }

    pub(super) fn run_command(&mut self, command: SimVolumeCommand) {
        if self.leader.is_none() {
            return self.schedule_once(100, 2000, WorldEvent::Command(command));
        }

        self.trace(format_args!("user {command:?}"));
        let volume = self.pick(self.oracles.len());
        match command {
            SimVolumeCommand::Move => {
                let node = NODE_NAMES.get(self.pick(5)).map(|name| (*name).to_owned());
                self.request(
                    OperationSpec { claims: vec![CLAIMS[volume].to_owned()], node, ..Default::default() },
                    None,
                );
            }
            SimVolumeCommand::Promote => self.plan_promotion(),
            SimVolumeCommand::Confirm(plan) => {
                if let Some(spec) = OperationSpec::of_promotion(&plan) {
                    self.request(spec, None);
                }
            }
            SimVolumeCommand::Adopt => {
                if let Some(id) = self.pick_copy(volume) {
                    self.request(OperationSpec::of_adoption(CLAIMS[volume], &id), None);
                }
            }
            SimVolumeCommand::ScaleDown => {
                self.users.is_scaled_down = true;
                self.reconcile_pods();
                let restore = SimVolumeCommand::Restore(self.random_restore());
                self.schedule_once(1500, 4000, WorldEvent::Command(restore));
                self.schedule_once(3000, 8000, WorldEvent::Command(SimVolumeCommand::ScaleUp));
            }
            SimVolumeCommand::ScaleUp => {
                self.users.is_scaled_down = false;
                self.reconcile_pods();
            }
            SimVolumeCommand::Restore(choice) => self.request_restore(choice),
            SimVolumeCommand::Cancel => self.cancel(),
            SimVolumeCommand::DeleteCopy => self.delete_copy(volume),
            SimVolumeCommand::BackUp => self.back_up(),
            SimVolumeCommand::SetStandby(interval) => {
                self.store.merge(&claim_key(0), &json!({"metadata": {"annotations": {STANDBY_ANNOTATION: interval}}}));
            }
        }
    }

    /// Reacts to the operations that have changed their phases.
    pub(super) fn watch_operations(&mut self) {
        let view = self.store.view.clone();
        for operation in operations(&view, None).filter(|operation| !operation.spec.repeats) {
            let phase = operation.status.phase;
            let previous = self.users.phases.insert(operation.metadata.uid.clone(), phase);
            if previous == Some(phase) {
                continue;
            }

            if let Some(request) = self.users.requests.get_mut(&operation.metadata.name).filter(|_| !phase.has_ended())
            {
                request.copies.extend(operation.adoptions().map(|(claim, id)| (claim.to_owned(), id.to_owned())));
            }

            let request = self.users.request_of(&operation);
            let outcome = format!("{}: {phase:?}", kind_of(&operation));
            self.trace(format_args!("{} {outcome}: {}", operation.metadata.name, operation.status.message));
            self.report.outcomes.insert(outcome);
            if let Some((name, mut request)) = request {
                self.apply_consent(&request, &operation);
                let has_failed_early = phase.has_ended() && previous < Some(OperationPhase::Switch);
                if phase == OperationPhase::Done || has_failed_early && operation.spec.noun() != "adoption" {
                    self.users.requests.remove(&name);
                    // The leader may repeat the copies of a failed adoption one by one.
                    request.copies.retain(|claim, _| operation.copy_for(claim).is_none());
                    self.users.requests.extend((!request.copies.is_empty()).then_some((name, request)));
                }
            }

            if self.deposes_in.take_if(|wanted| *wanted == phase).is_some() {
                // Half of the runs leave no time for anything else to happen in this phase.
                let latest = if self.dice.chance(500) { 0 } else { 300 };
                self.schedule_once(0, latest, WorldEvent::Fault(VolumeFault::NewLeader));
                self.report.outcomes.insert(format!("new leader in {phase:?}"));
            } else if !phase.has_ended() && self.users.interferes {
                self.interfere();
            }
        }
    }

    /// Sometimes disturbs a phase that has just begun. Most phases are too short to be hit at a random time.
    fn interfere(&mut self) {
        let event = match self.dice.below(30) {
            _ if self.now >= FAULTS_END => return,
            0..3 => WorldEvent::Fault(self.random_fault()),
            3 => WorldEvent::Command(SimVolumeCommand::Cancel),
            4 => WorldEvent::Command(self.random_command()),
            _ => return,
        };
        self.schedule_once(0, 500, event);
    }

    /// Tells the oracles what a request gives up at its switch, and what it has brought back when it is done.
    fn apply_consent(&mut self, request: &UserRequest, operation: &StoredOperation) {
        let OperationSpec { claims, source, consent, .. } = &request.spec;
        let phase = operation.status.phase;
        for (volume, claim) in self.all_claims().iter().enumerate() {
            let chosen = match (source, request.copies.get(claim)) {
                (OperationSource::Copy { .. }, Some(id)) if operation.adopts(id) => {
                    self.copies(volume).find(|it| it.id == *id).map(|it| it.writes)
                }
                _ if claims.contains(claim) => request.backup.as_ref().map(|backup| backup.writes[volume]),
                _ => continue,
            };
            let oracle = &mut self.oracles[volume];
            match (phase, chosen, consent.loses_writes_since) {
                (OperationPhase::Switch, Some(writes), _) => oracle.give_up(!writes),
                (OperationPhase::Switch, None, Some(time)) => oracle.give_up(oracle.writes_since(time)),
                // A restore is complete before its pods arrive, and a later operation may begin meanwhile.
                (OperationPhase::Done, ..) if operation.status.n_expected_pods > 0 => (),
                (OperationPhase::Arrive | OperationPhase::Done, Some(writes), _) => {
                    oracle.require(writes, self.store.now)
                }
                _ => (),
            }
        }

        self.users.has_accepted_mix |= match source {
            OperationSource::Copy { id } => phase == OperationPhase::Hold && !self.has_counterparts(id),
            OperationSource::Live => false,
            _ => phase == OperationPhase::Switch && claims.len() < self.oracles.len(),
        };

        if phase != OperationPhase::Switch {
            return;
        }
        if let Some(node) = &consent.gives_up_node {
            self.nodes[node_index(node)].is_given_up = true;
        }

        // An adoption continues without silent nodes. Whoever replaces the volume of a restored state also continues
        // without the pods that this state does not know.
        let overrides_state = request.is_unverified && *source != OperationSource::Live;
        let skips_silent = overrides_state || matches!(source, OperationSource::Copy { .. });
        for node in &mut self.nodes {
            let was_silent = !node.has_session || node.returned_at > request.at;
            let has_unknown_pod = node
                .run
                .as_ref()
                .is_some_and(|run| self.store.view.object(&run.pod).is_none_or(|pod| pod.node.is_none()));
            node.is_given_up |= skips_silent && was_silent || overrides_state && has_unknown_pod;
        }
    }

    /// Returns whether an adoption must find the other volume's copy: the node has one copy of each volume with this
    /// copy's role, and they have the same writes.
    fn has_counterparts(&self, id: &str) -> bool {
        let is_moved = |role: CopyRole| matches!(role, CopyRole::Live | CopyRole::Moved);
        self.nodes.iter().any(|node| {
            let Some(chosen) = node.storage.iter().find_map(|storage| storage.find(id)) else { return false };
            let role = chosen.marker.role;
            node.storage.iter().all(|storage| {
                let alike =
                    storage.copies().filter(|it| it.marker.role == role || is_moved(it.marker.role) && is_moved(role));
                alike.map(|copy| copy.writes).eq([chosen.writes])
            })
        })
    }

    fn random_command(&mut self) -> SimVolumeCommand {
        match self.dice.below(16) {
            0..6 => SimVolumeCommand::Move,
            6..9 => SimVolumeCommand::Adopt,
            9 => SimVolumeCommand::ScaleDown,
            10..12 => SimVolumeCommand::Restore(RestoreChoice { in_use: true, ..self.random_restore() }),
            12..14 => SimVolumeCommand::Promote,
            14 => SimVolumeCommand::DeleteCopy,
            _ => SimVolumeCommand::SetStandby(if self.dice.chance(500) { "off" } else { "10s" }),
        }
    }

    pub(super) fn request(&mut self, mut spec: OperationSpec, backup: Option<SimBackup>) {
        let name = format!("op-{}", self.next_id());
        spec.requested_by = "user".to_owned();
        self.transact(&create_operation(&self.store.view, NAMESPACE, &name, &spec)).expect("the name is new");

        let mut copies = BTreeMap::new();
        if let OperationSource::Copy { id } = &spec.source {
            copies.insert(spec.claims[0].clone(), id.clone());
        }
        let request = UserRequest {
            spec,
            backup,
            sent: BTreeSet::new(),
            copies,
            at: self.now,
            is_unverified: self.is_unverified(),
        };
        self.users.requests.insert(name, request);
    }

    fn plan_promotion(&mut self) {
        let lost = common_node(&SimVolume::all(&self.store.view)).filter(|node| self.nodes[*node].is_cut_off);
        let request = match lost {
            Some(node) => PromotionRequest { node: Some(NODE_NAMES[node].to_owned()), ..Default::default() },
            None => {
                PromotionRequest { namespace: NAMESPACE.to_owned(), claims: self.all_claims(), ..Default::default() }
            }
        };

        let offer = self.offer();
        if let Some(leader) = &mut self.leader {
            leader.offers.insert(leader.core.query(VolumeQuery::Promotions(request)), offer);
            self.wake_leader();
        }
    }

    fn cancel(&mut self) {
        let found = operations(&self.store.view, None).find(|it| !it.spec.repeats && !it.status.phase.has_ended());
        let Some(operation) = found else { return };
        self.transact(&[cancel_operation(&operation)]).expect("the operation exists");
        if operation.status.phase < OperationPhase::Switch {
            self.users.requests.remove(&operation.metadata.name);
        }
    }

    fn delete_copy(&mut self, volume: usize) {
        if let Some(id) = self.pick_copy(volume)
            && let Some(leader) = &mut self.leader
        {
            leader.core.query(VolumeQuery::DeleteCopy(id.clone()));
            self.users.deleted.insert(id);
            self.wake_leader();
        }
    }

    fn back_up(&mut self) {
        let mut writes = Vec::new();
        for (index, volume) in SimVolume::all(&self.store.view).iter().enumerate() {
            let node = &self.nodes[node_index(volume.state().node)];
            let copy = node.storage[index].admit(volume.state().volume.generation);
            let Some(copy) = copy.filter(|_| node.has_session && !volume.is_held()) else { return };
            writes.push(copy.writes);
        }

        let backup = SimBackup { id: format!("b{}", self.next_id()), taken: capture_time(self.now), writes };
        self.store.merge(&schedule_key(), &json!({"status": {"lastDataTime": rfc3339(backup.taken)}}));
        self.users.backups.push(backup);
    }

    fn pick_copy(&mut self, volume: usize) -> Option<String> {
        let index = self.pick(self.copies(volume).count());
        self.copies(volume).nth(index).map(|copy| copy.id.clone())
    }

    pub(super) fn all_claims(&self) -> Vec<String> {
        CLAIMS[..self.oracles.len()].iter().map(|name| (*name).to_owned()).collect()
    }
}

fn kind_of(StoredOperation { spec, status, .. }: &StoredOperation) -> &'static str {
    match spec.source {
        OperationSource::Live if status.returns_because.is_some() => "move back",
        OperationSource::Live if status.uses_standby => "move to a standby",
        OperationSource::Copy { .. } if spec.requested_by != "user" => "adoption by the leader",
        OperationSource::Copy { .. } if status.members.len() > 1 => "adoption of a group",
        OperationSource::Backup { .. } if spec.is_promotion() => "promotion of a backup",
        OperationSource::Backup { .. } if spec.consent.gives_up_node.is_some() => "restore of a lost node",
        OperationSource::Client if spec.consent.in_use => "restore from a client in use",
        OperationSource::Client => "restore from a client",
        OperationSource::Backup { .. } if spec.consent.in_use => "restore in use",
        _ => spec.noun(),
    }
}
