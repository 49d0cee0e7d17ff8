//! The restores that users request, and what a node does with their orders.

use copepod_api::volume_operations::{OperationSource, OperationSpec, RestoredClaim};
use copepod_volume_operations::{OrderAnswer, RestoreOrder, RestoreReceipt, operations};

use super::{
    VolumeWorld,
    orders::{OrderProgress, OrderStage, StagedCopies},
};
use crate::volumes::{
    VolumeInvariant, VolumeMutation,
    objects::{COPY_BYTES, NAMESPACE, NODE_NAMES, SCHEDULE, node_index, space_of, volume_index},
    storage::{NodeResult, SimCopy},
};

/// The flags of a user's command.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct RestoreChoice {
    pub is_from_client: bool,
    pub in_use: bool,
    pub discards: bool,
    /// The user names only this volume.
    pub only: Option<usize>,
    /// The node that the user gives up.
    pub lost: Option<usize>,
}

impl VolumeWorld {
    pub(super) fn random_restore(&mut self) -> RestoreChoice {
        let is_from_client = self.dice.chance(300);
        let is_partial = self.dice.chance(100);
        let only = is_partial.then(|| self.pick(self.oracles.len()));
        RestoreChoice { is_from_client, only, discards: self.dice.chance(250), ..RestoreChoice::default() }
    }

    pub(super) fn request_restore(&mut self, choice: RestoreChoice) {
        let index = self.pick(self.users.backups.len());
        let Some(backup) = self.users.backups.get(index).cloned() else { return };
        let mut spec = OperationSpec { claims: self.all_claims(), ..OperationSpec::default() };
        if let Some(volume) = choice.only {
            spec.claims = vec![spec.claims.remove(volume)];
        }
        spec.source = if choice.is_from_client {
            OperationSource::Client
        } else {
            OperationSource::Backup { schedule: SCHEDULE.to_owned(), id: backup.id.clone() }
        };

        for name in &spec.claims {
            let namespace = NAMESPACE.to_owned();
            let saved = RestoredClaim { namespace, name: name.clone(), size: space_of(1), ..Default::default() };
            spec.restored.insert(name.clone(), saved);
        }
        if let Some(lost) = choice.lost {
            spec.consent.gives_up_node = Some(NODE_NAMES[lost].to_owned());
            spec.node = Some(NODE_NAMES[(lost + 1 + self.pick(2)) % NODE_NAMES.len()].to_owned());
        } else {
            spec.consent.overwrite = true;
            spec.consent.in_use = choice.in_use;
            spec.consent.discard_old_files = choice.discards;
        }
        self.request(spec, Some(backup));
    }

    pub(super) fn restore(
        &mut self,
        order: &RestoreOrder,
        stage: OrderStage,
        staged: &mut StagedCopies,
    ) -> NodeResult<OrderProgress> {
        let node = node_index(&order.node);
        let volume = volume_index(order.handle.as_deref().expect("the volume is local"));
        let present = self.nodes[node].storage[volume].current().map(|copy| copy.writes);
        if self.sees_pod(node) && !order.in_use {
            return Err("a pod is using the volume");
        }
        if present.is_some() && !order.overwrite {
            return Err("the volume has files");
        }

        let stages = order.stages && !order.discards && self.mutation != Some(VolumeMutation::NeverStage);
        let discarded = present.filter(|_| order.discards);
        let n_freed = u64::from(discarded.is_some()) + u64::from(self.nodes[node].storage[volume].staged.is_some());
        let n_needed = (order.size.n_bytes / COPY_BYTES).saturating_sub(n_freed);
        match stage {
            OrderStage::Begin if order.check => {
                self.reserve(node, n_needed)?;
            }
            OrderStage::Begin => {
                self.check_not_restoring(node, volume)?;
                if self.occupant(node, volume).is_some() || self.is_staging(node, volume) {
                    return Ok(OrderProgress::Blocked);
                }

                self.reserve(node, n_needed)?;
                let writes = self.users.open_backup(order)?.writes[volume];
                self.check_pods_may_run(order);
                self.nodes[node].storage[volume].staged = None;
                staged.n_reserved = u64::from(discarded.is_none());
                let marker = self.nodes[node].storage[volume].restored_marker(order.generation);
                staged.copies.push((volume, self.new_copy(marker, writes)));
                return Ok(OrderProgress::Next(if stages { OrderStage::Install } else { OrderStage::Filled }));
            }
            OrderStage::LastPass => {
                if let Some(writes) = discarded {
                    self.check_no_pod(node);
                    self.nodes[node].storage[volume].live = None;
                    staged.n_reserved += 1;
                    if self.users.may_discard(&order.operation) {
                        self.oracles[volume].destroy(writes);
                    }
                }
                return Ok(OrderProgress::Next(OrderStage::Install));
            }
            _ if stages => {
                self.nodes[node].storage[volume].staged = Some((order.operation.clone(), staged.copies.remove(0).1));
            }
            _ => self.install_restored(node, volume, staged.copies.remove(0).1),
        }

        let receipt = RestoreReceipt { node: order.node.clone(), notes: Vec::new(), stages };
        Ok(OrderProgress::Ended(OrderAnswer::Restored(receipt)))
    }

    /// Models `CopyOrder::InstallStaged`, and returns the volume's generation.
    pub(super) fn install_staged(
        &mut self,
        node: usize,
        volume: usize,
        operation: &str,
        at_least: u64,
    ) -> NodeResult<u64> {
        if self.sees_pod(node) {
            return Err("a pod is still using the volume");
        }

        let storage = &mut self.nodes[node].storage[volume];
        if let Some(copy) = storage.take_staged(operation) {
            let marker = storage.restored_marker(at_least);
            self.install_restored(node, volume, SimCopy { marker, ..copy });
        }
        let installed = self.nodes[node].storage[volume].admit(at_least);
        installed.and_then(|copy| copy.marker.generation).ok_or("the restored files are gone")
    }

    fn install_restored(&mut self, node: usize, volume: usize, mut copy: SimCopy) {
        self.check_no_pod(node);
        let storage = &mut self.nodes[node].storage[volume];
        let replaced = storage.current().map_or(0, |copy| copy.writes);
        if self.mutation == Some(VolumeMutation::SkipSecondVolume) && volume == 1 {
            copy.writes |= replaced;
        }

        let marker = copy.marker.clone();
        storage.install(copy, marker);
        self.oracles[volume].allow_expiry(replaced);
    }

    fn sees_pod(&self, node: usize) -> bool {
        self.nodes[node].run.is_some() && self.mutation != Some(VolumeMutation::OverlookPods)
    }

    fn check_no_pod(&mut self, node: usize) {
        if self.nodes[node].run.is_some() {
            let details = format!("a restore replaces the files of the pod on n{node}");
            self.noticed = VolumeInvariant::NoSwitchUnderPod.violated(details).err();
        }
    }

    /// Checks that a transfer which begins does not add to the time for which its operation has stopped the pods.
    fn check_pods_may_run(&mut self, order: &RestoreOrder) {
        let view = &self.store.view;
        let has_stopped_pods = operations(view, None)
            .any(|it| it.metadata.name == order.operation && it.owns(&order.claim) && it.status.stopping.is_some());
        if has_stopped_pods && !order.discards {
            let details = format!("{} transfers {} while the pods are down", order.operation, order.claim);
            self.noticed = VolumeInvariant::ShortDowntime.violated(details).err();
        }
    }
}
