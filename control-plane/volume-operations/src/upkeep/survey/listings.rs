//! Decides when the survey asks each node for its copies, and knows how recent each answer is.
//!
//! A node is asked when it returns, when one of its PVs or PVCs changes, on demand, and every ten minutes.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hash, Hasher},
    time::Duration,
};

use copepod_api::{
    persistent_volumes,
    resource::NODES,
    volume_copies::{HAS_VOLUMES_ANNOTATION, UNUSED_COPIES_ANNOTATION},
    volume_state::VolumeState,
};
use copepod_store::View;

use crate::{
    cluster::is_reporting,
    inventory::{CopyInventory, CopyUsers, list_copies},
    turn::Turn,
};

/// How long an answer counts: normally, if somebody may be working on the node's disk, after a failure, and after a
/// change of the node's volumes.
const ANSWER_LIFETIME: Duration = Duration::from_mins(10);
const TROUBLED_LIFETIME: Duration = Duration::from_secs(10);
const FAILED_LIFETIME: Duration = Duration::from_secs(2);
const CHANGED_LIFETIME: Duration = Duration::from_millis(500);

/// The position of a question among all that this leader has asked.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct QuestionNumber(u64);

#[derive(Default)]
pub struct NodeListings {
    nodes: BTreeMap<String, NodeListing>,
    latest: QuestionNumber,
}

#[derive(Default)]
struct NodeListing {
    state: SurveyedNode,
    /// The last question to the node, and the last one that it has answered or failed to answer.
    asked: QuestionNumber,
    answered: QuestionNumber,
    /// An answer to a later question than this one is needed.
    outdated: QuestionNumber,
    asked_at: Duration,
    has_changed: bool,
}

/// What the view says about a node that may have copies.
#[derive(Default)]
struct SurveyedNode {
    uid: String,
    is_reporting: bool,
    /// A hash of the revisions of its PVs and PVCs.
    objects: DefaultHasher,
    is_troubled: bool,
}

impl NodeListings {
    pub fn nodes(&self) -> impl Iterator<Item = &String> {
        self.nodes.keys()
    }

    pub fn latest_question(&self) -> QuestionNumber {
        self.latest
    }

    /// Has a node asked again.
    pub fn expire(&mut self, node: &str) {
        if let Some(listing) = self.nodes.get_mut(node) {
            listing.outdated = self.latest;
        }
    }

    /// Returns whether all of these nodes that report have answered a question after `since`. The others are asked.
    pub fn confirm<'a>(&mut self, nodes: impl IntoIterator<Item = &'a String>, since: QuestionNumber) -> bool {
        let mut is_confirmed = true;
        for node in nodes {
            if let Some(listing) = self.nodes.get_mut(node).filter(|listing| listing.state.is_reporting) {
                listing.outdated = listing.outdated.max(since);
                is_confirmed &= listing.answered > since;
            }
        }
        is_confirmed
    }

    /// Brings the set of nodes up to date, and adds the answers that have arrived to the inventory.
    pub fn receive(&mut self, turn: &mut Turn<'_>, users: &CopyUsers, inventory: &mut CopyInventory) {
        let surveyed = surveyed_nodes(turn.view, users, inventory, &self.nodes);
        self.nodes.retain(|name, NodeListing { state, .. }| {
            surveyed.get(name).is_some_and(|now| now.uid == state.uid && now.is_reporting == state.is_reporting)
        });
        inventory.0.retain(|name, _| self.nodes.contains_key(name));

        for (name, state) in surveyed {
            let listing = self.nodes.entry(name.clone()).or_default();
            listing.has_changed |= listing.state.objects.finish() != state.objects.finish();
            listing.state = state;

            if (listing.is_waiting() || !listing.state.is_reporting)
                && let Some(answer) = list_copies(turn, &listing.label(), &name, false)
            {
                listing.answered = listing.asked;
                inventory.0.insert(name, answer);
            }
        }
    }

    /// Asks the nodes whose answers no longer count, and wakes the survey for the next one.
    pub fn ask_due(&mut self, turn: &mut Turn<'_>, inventory: &CopyInventory) {
        for (name, listing) in &mut self.nodes {
            if listing.is_waiting() || !listing.state.is_reporting {
                continue;
            }
            let due = listing.asked_at + listing.lifetime(inventory.0.get(name).is_none_or(Result::is_err));
            if turn.uptime < due {
                turn.wake_after(due - turn.uptime);
                continue;
            }

            self.latest.0 += 1;
            listing.asked = self.latest;
            listing.asked_at = turn.uptime;
            listing.has_changed = false;
            list_copies(turn, &listing.label(), name, false);
        }
    }
}

impl NodeListing {
    fn is_waiting(&self) -> bool {
        self.asked > self.answered
    }

    fn label(&self) -> String {
        format!("question {}", self.asked.0)
    }

    fn lifetime(&self, has_failed: bool) -> Duration {
        if self.answered <= self.outdated {
            Duration::ZERO
        } else if self.has_changed {
            CHANGED_LIFETIME
        } else if has_failed {
            FAILED_LIFETIME
        } else if self.state.is_troubled {
            TROUBLED_LIFETIME
        } else {
            ANSWER_LIFETIME
        }
    }
}

/// Returns the nodes that may have a copy. After a restore of the state, any node may.
///
/// The nodes in `earlier` stay. One of them may have received a copy since its last answer, and its agent sets
/// `HAS_VOLUMES_ANNOTATION` only when it next connects.
fn surveyed_nodes(
    view: &View,
    users: &CopyUsers,
    inventory: &CopyInventory,
    earlier: &BTreeMap<String, NodeListing>,
) -> BTreeMap<String, SurveyedNode> {
    let copies = inventory.by_volume();
    let mut holders = BTreeMap::<&str, SurveyedNode>::new();
    let mut asks_all = false;
    for volume in users.volumes.values() {
        let Some(state) = VolumeState::of(volume, None) else { continue };
        asks_all |= state.volume.unverified_since.is_some();

        let claim = persistent_volumes::claim_of_volume(volume).and_then(|key| view.object(&key));
        let known = copies.of(state.handle).iter().map(|copy| copy.node.as_str());
        for name in BTreeSet::from_iter(known.chain([state.node]).chain(state.volume.standby_node)) {
            let node = holders.entry(name).or_default();
            (volume.object().revision, claim.map(|claim| claim.revision)).hash(&mut node.objects);
            node.is_troubled |= state.volume.held.is_some() || state.volume.missing_on.is_some();
        }
    }

    let mut nodes = BTreeMap::new();
    for object in view.objects(&NODES, None) {
        let name = object.key.name();
        let holder = holders.remove(name);
        let has_unused = object.meta.annotations.contains_key(UNUSED_COPIES_ANNOTATION);
        let has_had_copies = earlier.contains_key(name) || object.meta.annotations.contains_key(HAS_VOLUMES_ANNOTATION);
        if asks_all || has_unused || holder.is_some() || has_had_copies {
            let mut node = holder.unwrap_or_default();
            node.uid.clone_from(&object.meta.uid);
            node.is_reporting = is_reporting(view, name);
            node.is_troubled |= has_unused;
            nodes.insert(name.to_owned(), node);
        }
    }
    nodes
}
