//! Keeps each local PV on the newest copy of its volume, and reports the copies that nothing uses.
//!
//! The kept answers of the nodes only raise a suspicion that a volume needs something. The survey then asks its nodes
//! again, and treats the volume if the new answers agree and neither the PV nor its claim has changed meanwhile. All
//! volumes share those answers, so a node with many volumes is not asked once for each.

mod listings;
mod repair;
mod unused;

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    time::Duration,
};

use copepod_api::volume_copies::{StoredCopy, VolumeRecord};

use self::{
    listings::{NodeListings, QuestionNumber},
    repair::{VolumeRepair, VolumeRevisions},
    unused::UnusedCopies,
};
use super::treatment::VolumeTreatment;
use crate::{
    inventory::{CopyInventory, CopyUsers},
    tasks::Tasks,
    turn::Turn,
};

/// The shortest time between two passes over all volumes.
const PASS_INTERVAL: Duration = Duration::from_millis(100);

/// The shortest time between two treatments of one volume.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

const REPAIRS_AT_ONCE: usize = 32;

#[derive(Default)]
pub struct CopySurvey {
    inventory: CopyInventory,
    listings: NodeListings,
    unused: UnusedCopies,
    /// The nodes whose copies may have changed since they were asked.
    changed_nodes: BTreeSet<String>,
    /// The next three are keyed by the names of PVs.
    suspicions: BTreeMap<String, (VolumeRevisions, QuestionNumber)>,
    repairs: BTreeMap<String, VolumeRepair>,
    resting_until: BTreeMap<String, Duration>,
    next_pass: Duration,
}

impl CopySurvey {
    pub fn run(&mut self, tasks: &mut Tasks<'_>) {
        self.run_repairs(tasks);

        for node in mem::take(&mut self.changed_nodes) {
            self.listings.expire(&node);
            tasks.wake("survey");
        }
        tasks.run("survey", |turn| self.pass(turn));
    }

    pub fn recheck(&mut self, node: String) {
        self.changed_nodes.insert(node);
    }

    /// Returns whether a node has reported a standby of a volume, or has yet to be heard.
    pub fn may_have_standby(&self, handle: &str) -> bool {
        self.inventory.0.is_empty()
            || self.listings.nodes().any(|node| !self.inventory.0.contains_key(node))
            || self.inventory.copies().any(|copy| copy.handle == handle && copy.marker.standby.is_some())
    }

    fn run_repairs(&mut self, tasks: &mut Tasks<'_>) {
        self.repairs.retain(|name, repair| {
            let task = format!("repair {name}");
            let mut has_ended = false;
            tasks.run(&task, |turn| has_ended = repair.advance(turn, name));

            if has_ended {
                tasks.remove(&task);
                tasks.wake("survey");
                self.changed_nodes.append(&mut repair.nodes);
                self.resting_until.insert(name.clone(), tasks.uptime + RETRY_INTERVAL);
            }
            !has_ended
        });
    }

    fn pass(&mut self, turn: &mut Turn<'_>) {
        if turn.uptime < self.next_pass {
            turn.keep_orders();
            return turn.wake_after(self.next_pass - turn.uptime);
        }
        self.next_pass = turn.uptime + PASS_INTERVAL;

        self.resting_until.retain(|_, until| *until > turn.uptime);
        if let Some(until) = self.resting_until.values().min() {
            turn.wake_after(*until - turn.uptime);
        }

        let users = CopyUsers::of(turn.view);
        self.listings.receive(turn, &users, &mut self.inventory);
        // A node that has neither answered nor failed would count as one without copies.
        if self.listings.nodes().all(|node| self.inventory.0.contains_key(node)) {
            self.judge(turn, &users);
        }
        unused::drop_standbys(turn, &users, &self.inventory, &mut self.listings);
        self.unused.annotate_nodes(turn, &users, &self.inventory, &mut self.listings);
        self.listings.ask_due(turn, &self.inventory);
    }

    fn judge(&mut self, turn: &mut Turn<'_>, users: &CopyUsers) {
        let copies = self.inventory.by_volume();
        let earlier = mem::take(&mut self.suspicions);
        for volume in users.volumes.values() {
            let name = volume.key().name();
            if self.repairs.contains_key(name) || self.resting_until.contains_key(name) {
                continue;
            }
            let Some(record) = VolumeRecord::of(volume) else { continue };
            let Some(treatment) = VolumeTreatment::of(turn.view, volume, &copies, turn.now) else { continue };

            let revisions = VolumeRevisions::of(turn.view, volume);
            let since = match earlier.get(name) {
                Some((suspected, since)) if *suspected == revisions => *since,
                _ => self.listings.latest_question(),
            };
            let nodes = self.witnesses(&record, copies.of(record.handle));
            if self.listings.confirm(&nodes, since) && self.repairs.len() < REPAIRS_AT_ONCE {
                self.repairs.insert(name.to_owned(), VolumeRepair::new(treatment, revisions, nodes));
                // The repair gets its first turn in the next step.
                turn.wake_after(Duration::ZERO);
            } else {
                self.suspicions.insert(name.to_owned(), (revisions, since));
            }
        }
    }

    /// Returns the nodes on whose answers the verdict on a volume depends.
    fn witnesses(&self, record: &VolumeRecord<'_>, copies: &[&StoredCopy]) -> BTreeSet<String> {
        if record.unverified_since.is_some() {
            return self.listings.nodes().cloned().collect();
        }

        let mut nodes = BTreeSet::from([record.node.to_owned()]);
        for copy in copies {
            nodes.insert(copy.node.clone());
            nodes.extend(copy.marker.successor.as_ref().map(|successor| successor.node.clone()));
        }
        nodes
    }
}
