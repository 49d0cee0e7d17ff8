//! Carries orders to nodes, and executes the short ones.
//!
//! An order that the leader no longer waits for is *detached*. What it has sent may still arrive much later, unless the
//! agent restarts or has begun a later order for the same volume.

use copepod_api::{
    time::SignedDuration,
    volume_copies::{CopyOrder, StoredCopy},
};
use copepod_volume_operations::{
    FoundBackup, OrderAnswer, OrderFailure, RestoreOrder, VolumeEvent, VolumeOrder, WorkId,
};

use super::{VolumeNode, VolumeWorld, WorldEvent, faults::VolumeDisaster};
use crate::volumes::{
    VolumeMutation,
    objects::{HANDLES, NODE_NAMES, node_index, space_of, volume_index},
    storage::{NodeResult, SimCopy},
};

/// How long an agent waits for pods to exit.
const EXIT_TIMEOUT: u64 = 60_000;

pub(super) struct SimOrder {
    /// `None` once the order is detached.
    pub id: Option<WorkId>,
    pub order: VolumeOrder,
    /// The nodes that take part, the target first.
    pub nodes: Vec<usize>,
    pub staged: StagedCopies,
    stage: OrderStage,
    stage_began: u64,
    result: Option<Result<OrderAnswer, OrderFailure>>,
}

/// What a transfer holds on its target.
#[derive(Default)]
pub(super) struct StagedCopies {
    /// Each with the index of its volume.
    pub copies: Vec<(usize, SimCopy)>,
    /// For how many copies it has reserved room.
    pub n_reserved: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OrderStage {
    Begin,
    Filled,
    LastPass,
    Install,
    Answer,
    /// The node notices that the connection is closed.
    Close,
    /// The connection breaks.
    Break,
}

pub(super) enum OrderProgress {
    Next(OrderStage),
    /// The node waits for a pod or for another order.
    Blocked,
    Ended(OrderAnswer),
}

impl VolumeWorld {
    pub(super) fn start_order(&mut self, id: WorkId, order: VolumeOrder) {
        let ticket = self.next_id();
        let nodes = nodes_of(&order);
        self.trace(format_args!("order {ticket}: {order:?}"));
        if nodes.iter().any(|node| !self.nodes[*node].has_session) {
            self.trace(format_args!("order {ticket} cannot be sent"));
            let result = Err(OrderFailure::Unreachable("the node has no session".to_owned()));
            return self.observe(VolumeEvent::Ended { id, result });
        }

        let stage = OrderStage::Begin;
        let staged = StagedCopies::default();
        self.enter_stage(
            ticket,
            SimOrder { id: Some(id), order, nodes, staged, stage, stage_began: 0, result: None },
            stage,
        );
    }

    pub(super) fn finish_order(&mut self, id: WorkId) {
        let Some((ticket, order)) = self.ticket_of(id).and_then(|it| self.orders.remove_entry(&it)) else { return };
        assert_eq!(order.stage, OrderStage::Filled, "a transfer is finished once, after it is filled");
        self.enter_stage(ticket, order, OrderStage::LastPass);
    }

    pub(super) fn stop_order(&mut self, id: WorkId) {
        if let Some(ticket) = self.ticket_of(id) {
            self.detach(ticket);
        }
    }

    pub(super) fn break_order(&mut self, ticket: u64) {
        let Some(id) = self.orders.get(&ticket).and_then(|order| order.id) else { return };
        self.disturbed_at = self.now;
        self.detach(ticket);
        let result = Err(OrderFailure::Interrupted("the connection broke".to_owned()));
        self.observe(VolumeEvent::Ended { id, result });
    }

    pub(super) fn detach(&mut self, ticket: u64) {
        let Some(order) = self.orders.get_mut(&ticket).filter(|order| order.id.is_some()) else { return };
        order.id = None;
        let is_on_its_way = matches!(order.stage, OrderStage::Begin | OrderStage::Install);
        let stage = if is_on_its_way && self.dice.chance(700) { order.stage } else { OrderStage::Close };

        self.trace(format_args!("order {ticket} is detached"));
        self.queue.retain(|_, event| !matches!(event, WorldEvent::Order(own, _) if *own == ticket));
        let max = if self.fault_rate > 0 && self.dice.chance(400) { 20_000 } else { 200 };
        self.schedule_once(1, max, WorldEvent::Order(ticket, stage));
    }

    pub(super) fn advance_order(&mut self, ticket: u64, stage: OrderStage) {
        if stage == OrderStage::Break {
            return self.break_order(ticket);
        }
        let Some(mut order) = self.orders.remove(&ticket) else { return };
        if let Some(node) = order.nodes.first().filter(|_| order.order.changes().is_some()) {
            self.send(WorldEvent::Sync(*node));
        }

        match (stage, order.id) {
            (OrderStage::Filled, Some(id)) => {
                self.orders.insert(ticket, order);
                self.observe(VolumeEvent::Filled(id));
            }
            (OrderStage::Answer, Some(id)) => {
                self.observe(VolumeEvent::Ended { id, result: order.result.take().expect("the order has ended") });
            }
            (OrderStage::Begin | OrderStage::Install, _) | (OrderStage::LastPass, Some(_)) => {
                self.work_on(ticket, order)
            }
            _ => (),
        }
    }

    /// Returns for how many more copies a node has room.
    pub(super) fn room(&self, node: usize) -> u64 {
        let incoming = self.orders.values().filter(|order| order.nodes.first() == Some(&node));
        let n_reserved: u64 = incoming.map(|order| order.staged.n_reserved).sum();
        self.nodes[node].capacity.saturating_sub(self.nodes[node].n_copies() + n_reserved)
    }

    /// Returns the move or the restore that is writing a volume's directory.
    pub(super) fn occupant(&self, node: usize, volume: usize) -> Option<&VolumeOrder> {
        let incoming = self.orders.values().filter(|order| order.nodes.first() == Some(&node));
        let writing = incoming.filter(|order| order.staged.copies.iter().any(|(own, _)| *own == volume));
        writing.map(|order| &order.order).find(|order| {
            !matches!(order, VolumeOrder::Round { .. } | VolumeOrder::Restore(RestoreOrder { stages: true, .. }))
        })
    }

    /// Returns whether a restore is writing files that it will stage. Only other restores wait for that.
    pub(super) fn is_staging(&self, node: usize, volume: usize) -> bool {
        self.orders.values().any(|order| {
            matches!(&order.order, VolumeOrder::Restore(restore) if restore.stages)
                && order.nodes.first() == Some(&node)
                && order.staged.copies.iter().any(|(own, _)| *own == volume)
        })
    }

    pub(super) fn check_not_restoring(&self, node: usize, volume: usize) -> NodeResult<()> {
        match self.occupant(node, volume) {
            Some(VolumeOrder::Restore(_)) => Err("a restore of this PVC is in progress"),
            _ => Ok(()),
        }
    }

    fn ticket_of(&self, id: WorkId) -> Option<u64> {
        self.orders.iter().find(|(_, order)| order.id == Some(id)).map(|(ticket, _)| *ticket)
    }

    fn enter_stage(&mut self, ticket: u64, order: SimOrder, stage: OrderStage) {
        self.orders.insert(ticket, SimOrder { stage, stage_began: self.now, ..order });
        let event = WorldEvent::Order(ticket, stage);
        match stage {
            _ if self.is_unlucky() => self.send(WorldEvent::Order(ticket, OrderStage::Break)),
            OrderStage::Filled => self.schedule_once(100, 2000, event),
            OrderStage::Install => self.schedule_once(10, 500, event),
            _ => self.send(event),
        }
    }

    fn work_on(&mut self, ticket: u64, mut order: SimOrder) {
        let result = match self.admit_order(ticket, &order).and_then(|()| self.execute_stage(&mut order)) {
            Ok(OrderProgress::Next(_)) if order.id.is_none() => return,
            Ok(OrderProgress::Next(stage)) => return self.enter_stage(ticket, order, stage),
            Ok(OrderProgress::Blocked) if self.now < order.stage_began + EXIT_TIMEOUT => {
                self.schedule(300, WorldEvent::Order(ticket, order.stage));
                self.orders.insert(ticket, order);
                return;
            }
            Ok(OrderProgress::Blocked) => Err("the volume is still in use"),
            Ok(OrderProgress::Ended(answer)) => Ok(answer),
            Err(why) => Err(why),
        };

        self.trace(format_args!("order {ticket} ends: {}", result.as_ref().err().unwrap_or(&"done")));
        if order.id.is_some() {
            order.staged = StagedCopies::default();
            order.result = Some(result.map_err(|why| OrderFailure::Refused(why.to_owned())));
            self.enter_stage(ticket, order, OrderStage::Answer);
        } else if result.is_ok() && order.order.changes().is_some() {
            self.report.outcomes.insert("late order executed".to_owned());
        }
    }

    /// Models the agent's `OrderSequence`. A round holds no lock during its transfer, so it is checked again at its commit.
    fn admit_order(&mut self, ticket: u64, order: &SimOrder) -> NodeResult<()> {
        let is_round = matches!(order.order, VolumeOrder::Round { .. });
        let Some(node) = order.nodes.first().filter(|_| order.stage == OrderStage::Begin || is_round) else {
            return Ok(());
        };
        let VolumeNode { storage, latest_orders, .. } = &mut self.nodes[*node];

        let (_, changed) = order.order.changes().unwrap_or_default();
        let mut names = Vec::from_iter(changed.into_iter().map(str::to_owned));
        match &order.order {
            VolumeOrder::Copy { order: CopyOrder::Standbys { handles }, .. } => {
                for handle in handles {
                    let latest = latest_orders.entry(standby_key(handle)).or_default();
                    *latest = ticket.max(*latest);
                }
            }
            VolumeOrder::Copy { order: CopyOrder::DropStandby { handle, .. }, .. } => names.push(standby_key(handle)),
            VolumeOrder::Copy { order: CopyOrder::Delete { id }, .. } => {
                for (storage, handle) in storage.iter().zip(HANDLES) {
                    let Some(copy) = storage.find(id) else { continue };
                    names.push(handle.to_owned());
                    if copy.marker.standby.is_some() {
                        names.push(standby_key(handle));
                    }
                }
            }
            _ => (),
        }

        if names.iter().any(|name| latest_orders.get(name) > Some(&ticket)) {
            return Err("a later order has begun");
        }
        latest_orders.extend(names.into_iter().map(|name| (name, ticket)));
        Ok(())
    }

    fn execute_stage(&mut self, work: &mut SimOrder) -> NodeResult<OrderProgress> {
        let SimOrder { order, nodes, staged, stage, .. } = work;
        let answer = match &*order {
            VolumeOrder::Copy { order, .. } => return self.change_copies(nodes[0], order),
            VolumeOrder::Mirror { route, size } => return self.mirror(route, *size, *stage, staged),
            VolumeOrder::Restore(order) => return self.restore(order, *stage, staged),
            VolumeOrder::Round { route, members, is_last, .. } => {
                return Ok(self.round(route, members, *is_last, *stage, staged));
            }
            VolumeOrder::List { .. } => OrderAnswer::Copies(self.list(nodes[0])),
            VolumeOrder::Measure { .. } if self.mutation == Some(VolumeMutation::MeasureNothing) => {
                OrderAnswer::Space(space_of(0))
            }
            VolumeOrder::Measure { handles, .. } => {
                for handle in handles {
                    self.nodes[nodes[0]].storage[volume_index(handle)].existing()?;
                }
                OrderAnswer::Space(space_of(handles.len() as u64))
            }
            VolumeOrder::Room { .. } => OrderAnswer::Space(space_of(self.room(nodes[0]))),
            VolumeOrder::ConfirmAbsent { handle, .. } => {
                if self.nodes[nodes[0]].storage[volume_index(handle)].current().is_some() {
                    return Err("it has another copy of the volume");
                }
                OrderAnswer::Done
            }
            VolumeOrder::PullImages { .. } => OrderAnswer::Done,
            VolumeOrder::FindBackups { id, groups, .. } => {
                OrderAnswer::Backups(groups.iter().map(|group| self.find_backup(id.as_deref(), group)).collect())
            }
        };
        Ok(OrderProgress::Ended(answer))
    }

    fn change_copies(&mut self, node: usize, order: &CopyOrder) -> NodeResult<OrderProgress> {
        let all = &self.nodes[node].storage;
        let volume = match order {
            CopyOrder::Standbys { handles } => {
                let volumes = handles.iter().map(|handle| volume_index(handle));
                let copies = volumes.map(|volume| Some(describe(node, volume, all[volume].standby.as_ref()?)));
                return Ok(OrderProgress::Ended(OrderAnswer::Standbys(copies.collect())));
            }
            CopyOrder::Delete { id } => {
                all.iter().position(|it| it.find(id).is_some()).ok_or("there is no such copy")?
            }
            CopyOrder::DropStaged { handle, .. } => volume_index(handle),
            _ => volume_index(order.changed().expect("the core lists copies with another order")),
        };
        if self.has_to_wait(node, volume, order)? {
            return Ok(OrderProgress::Blocked);
        }

        if let CopyOrder::InstallStaged { operation, generation, .. } = order {
            let reached = self.install_staged(node, volume, operation, *generation)?;
            return Ok(OrderProgress::Ended(OrderAnswer::Generation(reached)));
        }

        let storage = &mut self.nodes[node].storage[volume];
        let oracle = &mut self.oracles[volume];
        let mut reached = None;
        match order {
            CopyOrder::Stamp { generation, claim, .. } => reached = Some(storage.stamp(*generation, claim.clone())?),
            CopyOrder::Promote { generation, taken, .. } => reached = Some(storage.promote(*generation, *taken)?),
            CopyOrder::Adopt { id, generation, claim, .. } => {
                let replaced = storage.current().filter(|copy| copy.id != *id).map_or(0, |copy| copy.writes);
                reached = Some(storage.adopt(id, *generation, claim)?);
                if matches!(self.disaster, Some(VolumeDisaster::OlderDisk(reverted, _)) if reverted == node)
                    && self.users.has_chosen(id)
                {
                    oracle.accept_reverted(storage.existing()?.writes);
                }
                oracle.allow_expiry(replaced);
            }
            CopyOrder::Supersede { successor, retire, .. } => {
                storage.supersede(successor, *retire || self.mutation == Some(VolumeMutation::RetireAll))?;
            }
            CopyOrder::DropStandby { taken, .. } => storage.drop_standby(*taken),
            CopyOrder::Delete { id } => {
                let deleted = storage.delete_copy(id).filter(|_| self.users.deleted.contains(id));
                oracle.allow_deletion(deleted.map_or(0, |copy| copy.writes));
            }
            CopyOrder::DropStaged { operation, .. } => drop(storage.take_staged(operation)),
            CopyOrder::List { .. } | CopyOrder::Standbys { .. } | CopyOrder::InstallStaged { .. } => (),
        }
        Ok(OrderProgress::Ended(reached.map_or(OrderAnswer::Done, OrderAnswer::Generation)))
    }

    fn has_to_wait(&self, node: usize, volume: usize, order: &CopyOrder) -> NodeResult<bool> {
        let is_occupied = self.occupant(node, volume).is_some();
        Ok(match order {
            CopyOrder::Adopt { .. } => {
                self.check_not_restoring(node, volume)?;
                is_occupied || self.nodes[node].run.is_some()
            }
            CopyOrder::InstallStaged { .. } => is_occupied || self.is_staging(node, volume),
            CopyOrder::DropStaged { .. } => self.is_staging(node, volume),
            CopyOrder::Supersede { retire: true, .. } | CopyOrder::Promote { .. } | CopyOrder::Delete { .. } => {
                is_occupied
            }
            _ => false,
        })
    }

    fn list(&self, node: usize) -> Vec<StoredCopy> {
        let mut listed = Vec::new();
        for (volume, storage) in self.nodes[node].storage.iter().enumerate() {
            for copy in storage.copies() {
                listed.push(StoredCopy { covers_until: storage.covers_until(copy), ..describe(node, volume, copy) });
            }
        }
        listed
    }

    fn find_backup(&self, id: Option<&str>, group: &[String]) -> Option<FoundBackup> {
        let mut found = self.users.backups.iter().filter(|backup| id.is_none_or(|id| id == backup.id));
        let backup =
            if self.mutation == Some(VolumeMutation::OldestBackup) { found.next() } else { found.next_back() }?;
        let sizes = group.iter().map(|name| (name.clone(), space_of(1))).collect();
        Some(FoundBackup { id: backup.id.clone(), taken: backup.taken, sizes })
    }
}

fn standby_key(handle: &str) -> String {
    format!("{handle}/standby")
}

fn describe(node: usize, volume: usize, copy: &SimCopy) -> StoredCopy {
    StoredCopy {
        id: copy.id.clone(),
        node: NODE_NAMES[node].to_owned(),
        handle: HANDLES[volume].to_owned(),
        marker: copy.marker.clone(),
        since: Some(copy.created),
        expires: copy.marker.role.expires().then(|| copy.created + SignedDuration::from_hours(24)),
        ..StoredCopy::default()
    }
}

fn nodes_of(order: &VolumeOrder) -> Vec<usize> {
    match order {
        VolumeOrder::List { node, .. }
        | VolumeOrder::Copy { node, .. }
        | VolumeOrder::Measure { node, .. }
        | VolumeOrder::Room { node }
        | VolumeOrder::ConfirmAbsent { node, .. }
        | VolumeOrder::PullImages { node, .. } => vec![node_index(node)],
        VolumeOrder::Mirror { route, .. } | VolumeOrder::Round { route, .. } => {
            vec![node_index(&route.to), node_index(&route.from)]
        }
        VolumeOrder::Restore(order) => vec![node_index(&order.node)],
        VolumeOrder::FindBackups { .. } => Vec::new(),
    }
}
