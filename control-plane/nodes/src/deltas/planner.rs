//! Plans which node needs which changes, from the event log and with one reader for all nodes.
//!
//! Each event is looked at once, and not once per node. Events of pods go to the node of the pod. Events of objects
//! that pods refer to (ConfigMaps, Secrets, volumes) go to the nodes of these pods. Changes that concern all nodes are
//! gathered and encoded once (`shared_changes.rs`). The planner knows no clock and no sessions; `dispatcher.rs` does
//! what it says.
//!
//! A new session is synced to a view that is usually ahead of the position that the planner has read. So its node is a
//! newcomer until the planner has read beyond that view. Then it gets the rest of that round, and from there on the
//! same changes as all others.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use copepod_api::{
    Key, Revision,
    pushed_images::PUSHED_IMAGES,
    resource::{NETWORK_POLICIES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, PODS},
};
use copepod_gateways::RouteTable;
use copepod_proto::nodes::Delta;
use copepod_store::{View, WatchEvent, WatchEventKind};

use crate::{
    agent_duties::volume_cleanup_node,
    deltas::{
        echo::is_echo,
        history_mark,
        neighbours::NeighbourScope,
        node_feed::{NodeChanges, NodeFeed, holder, image_keepers, is_named_by_pods},
        peers::EncodedPeers,
        shared_changes::{EncodedDelta, SharedChanges, encode, parts},
        topology,
    },
};

pub use crate::deltas::shared_changes::Urgency;

pub type SharedNodeName = Arc<str>;

pub struct DeltaPlanner {
    /// Every event up to this revision has been looked at.
    position: Revision,
    peers: EncodedPeers,
    /// The pods whose labels and addresses all nodes get.
    neighbours: NeighbourScope,
    feeds: BTreeMap<SharedNodeName, NodeFeed>,
    /// The nodes that hold each object that pods refer to.
    holders: BTreeMap<Key, BTreeSet<SharedNodeName>>,
    /// Nodes that were synced to a later view than `position`.
    newcomers: BTreeMap<SharedNodeName, Newcomer>,
    /// What gateways serve, as of `position`.
    routes: RouteTable,
    /// Counts the changes of `routes`.
    routes_version: u64,
    common: SharedChanges,
    /// Changes that concern all nodes have been sent up to this revision.
    told: Revision,
}

/// The table is pure, so it can neither log its panics nor raise the alert.
fn report_panics(routes: &mut RouteTable) {
    for route in routes.take_panicked() {
        let _ = copepod_base::task::contain("route", route, || std::panic::resume_unwind(Box::new(())));
    }
}

/// What a new session was synced to.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Newcomer {
    view: Revision,
    routes_version: u64,
    neighbours_version: usize,
}

/// The messages for one node.
pub struct NodeDelta {
    pub node: SharedNodeName,
    pub delta: EncodedDelta,
    /// The node's data path changes with this delta, so the node must acknowledge its revision.
    pub data_path: bool,
}

impl DeltaPlanner {
    pub fn new(view: &View) -> DeltaPlanner {
        let mut routes = RouteTable::of(view);
        report_panics(&mut routes);
        DeltaPlanner {
            position: view.revision(),
            peers: EncodedPeers::default(),
            neighbours: NeighbourScope::of(view),
            feeds: BTreeMap::new(),
            holders: BTreeMap::new(),
            newcomers: BTreeMap::new(),
            routes,
            routes_version: 0,
            common: SharedChanges::default(),
            told: view.revision(),
        }
    }

    /// The first messages for nodes with new sessions, as of `view`. If `since` has the events that a node has missed,
    /// these are the changes; otherwise it is everything. Nodes that come together share the work.
    pub fn welcome(&mut self, nodes: &[SharedNodeName], view: &View, since: Option<&[WatchEvent]>) -> Vec<Vec<Bytes>> {
        let mut common = Delta { revision: view.revision().0, mark: history_mark::of(view), ..Delta::default() };
        let mut peers = Vec::new();
        // The view may be ahead of the events that have been read.
        if let Some(policy) = view.objects(&NETWORK_POLICIES, None).next() {
            self.common.meet_nodes(self.neighbours.grow(policy, view));
        }
        let scope = &self.neighbours;
        match since {
            None => {
                peers = self.peers.all(view);
                let mut everything = SharedChanges::everything(view, scope);
                everything.replace_routes(&self.routes);
                everything.flush(view, scope, &mut common);
            }
            Some(events) => {
                // It is not known whether the node has the pods of the others.
                let mut missed = SharedChanges::default();
                if !scope.is_empty() {
                    missed.meet_all(view);
                }
                // And its version of a slice may be one that no other node has, so slices are sent whole.
                events.iter().for_each(|event| missed.add(event, scope));
                missed.forget_before();
                // Its routes may be from a server of another release, which compiles the same objects differently.
                if !self.routes.entries().is_empty() || events.iter().any(RouteTable::may_change) {
                    missed.replace_routes(&self.routes);
                }
                missed.flush(view, scope, &mut common);
            }
        }
        let shared = parts(common, &peers, false);
        let told = nodes.iter().map(|node| {
            self.leave(node);
            let (feed, own) = NodeFeed::of(node, view, self.routes.secrets());
            self.note(node, &feed);
            let gone = since.map_or_else(Vec::new, |events| feed.gone(node, events, view));
            let changes = feed.changes(&own).chain(gone).chain(topology::at_start(node, view, since)).collect();
            self.feeds.insert(node.clone(), feed);
            let newcomer = Newcomer {
                view: view.revision(),
                routes_version: self.routes_version,
                neighbours_version: self.neighbours.version(),
            };
            self.newcomers.insert(node.clone(), newcomer);
            let head = Delta { revision: view.revision().0, reset: since.is_none(), changes, ..Delta::default() };
            parts(head, &[], true).into_iter().chain(shared.iter().cloned()).collect()
        });
        told.collect()
    }

    pub fn leave(&mut self, node: &SharedNodeName) {
        self.newcomers.remove(node);
        let Some(feed) = self.feeds.remove(node) else { return };
        for key in feed.references() {
            self.forget(node, key);
        }
    }

    /// Assigns events to nodes. They must follow the position read so far, and `view` must contain them. Returns what
    /// single nodes are to be sent now. Changes that concern all nodes wait for `flush`.
    pub fn after(&mut self, events: &[WatchEvent], view: &View, position: Revision) -> Vec<NodeDelta> {
        let mut own: BTreeMap<SharedNodeName, NodeChanges> = BTreeMap::new();
        let mut zones = BTreeMap::new();
        for event in events {
            self.common.meet_nodes(self.neighbours.grow(&event.object, view));
            self.common.add(event, &self.neighbours);
            let key = &event.object.key;
            if let Some(zone) = topology::after(event) {
                let node = SharedNodeName::from(key.name());
                if self.feeds.contains_key(&node) && self.is_behind(&node, event.revision) {
                    own.entry(node.clone()).or_default();
                    zones.insert(node, zone);
                }
            }
            if key.resource == PODS {
                self.pod(event, view, &mut own);
            } else if is_named_by_pods(&key.resource) {
                self.named(event, view, &mut own);
            }
        }
        self.routes(events, view, &mut own);
        self.position = position;
        if self.common.is_empty() {
            self.told = position;
        }
        let revision = self.told.0;
        let told = own.into_iter().filter(|(node, own)| !own.is_empty() || zones.contains_key(node));
        let told = told.map(|(node, own)| {
            let revision = self.newcomers.get(&node).map_or(revision, |newcomer| newcomer.view.0);
            let changes = self.feeds.get(&node).into_iter().flat_map(|feed| feed.changes(&own));
            let changes = changes.chain(zones.get(&node).cloned()).collect();
            let delta = Delta { revision, changes, mark: history_mark::of(view), ..Delta::default() };
            NodeDelta { delta: encode(delta), node, data_path: false }
        });
        told.collect()
    }

    /// Handles an event of an object that pods refer to.
    fn named(&mut self, event: &WatchEvent, view: &View, own: &mut BTreeMap<SharedNodeName, NodeChanges>) {
        let key = &event.object.key;
        let mut holders: BTreeSet<SharedNodeName> = self.holders.get(key).cloned().unwrap_or_default();
        holders.extend(volume_cleanup_node(&event.object).map(SharedNodeName::from));
        holders.extend(image_keepers(&event.object).map(SharedNodeName::from));
        holders.retain(|node| self.feeds.contains_key(node) && self.is_behind(node, event.revision));
        for node in &holders {
            own.entry(node.clone()).or_default().take(event);
            self.refer(node, own, |feed, own| match event.kind {
                _ if key.resource == PERSISTENT_VOLUME_CLAIMS => feed.claim(key, view, own),
                WatchEventKind::Deleted => feed.release(key, own),
                _ if key.resource == PERSISTENT_VOLUMES => feed.volume(node, &event.object, own),
                _ if key.resource == PUSHED_IMAGES => feed.image(node, &event.object, own),
                _ => {}
            });
        }
        // A volume and its claim name each other, so a change of the volume concerns the nodes with the claim.
        let of_volume = [Some(&event.object), event.previous.as_ref()].into_iter().flatten();
        for claim in of_volume.filter_map(|volume| holder(volume)).collect::<BTreeSet<Key>>() {
            let mut holders: BTreeSet<SharedNodeName> = self.holders.get(&claim).cloned().unwrap_or_default();
            holders.retain(|node| self.is_behind(node, event.revision));
            for node in &holders {
                self.refer(node, own, |feed, own| feed.claim(&claim, view, own));
            }
        }
    }

    /// Brings what gateways serve up to date. Every node has one, and needs its certificates.
    fn routes(&mut self, events: &[WatchEvent], view: &View, own: &mut BTreeMap<SharedNodeName, NodeChanges>) {
        let former = self.routes.secrets().clone();
        let changes = self.routes.update(view, events);
        report_panics(&mut self.routes);
        if !changes.is_empty() {
            self.routes_version += 1;
            self.common.change_routes(changes);
        }
        let secrets = self.routes.secrets().clone();
        if !Arc::ptr_eq(&former, &secrets) {
            let nodes: Vec<SharedNodeName> = self.feeds.keys().cloned().collect();
            for node in &nodes {
                self.refer(node, own, |feed, own| feed.gateway(&secrets, view, own));
            }
        }
    }

    /// Changes a node's feed, and updates `holders` with the references that were added or removed.
    fn refer(
        &mut self,
        node: &SharedNodeName,
        own: &mut BTreeMap<SharedNodeName, NodeChanges>,
        change: impl FnOnce(&mut NodeFeed, &mut NodeChanges),
    ) {
        let Some(feed) = self.feeds.get_mut(node) else { return };
        let before: BTreeSet<Key> = feed.references().cloned().collect();
        change(feed, own.entry(node.clone()).or_default());
        let now: BTreeSet<Key> = feed.references().cloned().collect();
        for key in now.difference(&before) {
            self.holders.entry(key.clone()).or_default().insert(node.clone());
        }
        before.difference(&now).for_each(|key| self.forget(node, key));
    }

    fn pod(&mut self, event: &WatchEvent, view: &View, own: &mut BTreeMap<SharedNodeName, NodeChanges>) {
        let Some(node) = &event.object.node else { return };
        if !self.is_behind(node, event.revision) {
            return;
        }
        // Reading a pod is worth it only for nodes with a session.
        if self.feeds.contains_key(node) && !is_echo(event) {
            self.refer(node, own, |feed, own| feed.pod(event, view, own));
        }
    }

    /// Whether a node lacks a change of this revision. A newcomer has everything up to the view that it was synced to.
    fn is_behind(&self, node: &SharedNodeName, revision: Revision) -> bool {
        self.newcomers.get(node).is_none_or(|newcomer| revision > newcomer.view)
    }

    fn note(&mut self, node: &SharedNodeName, feed: &NodeFeed) {
        for key in feed.references() {
            self.holders.entry(key.clone()).or_default().insert(node.clone());
        }
    }

    fn forget(&mut self, node: &SharedNodeName, key: &Key) {
        if let Some(holders) = self.holders.get_mut(key) {
            holders.remove(node);
            if holders.is_empty() {
                self.holders.remove(key);
            }
        }
    }

    /// Whether changes for all nodes are pending, or a newcomer can be promoted.
    pub fn needs_flush(&self) -> bool {
        !self.common.is_empty() || self.newcomers.values().any(|newcomer| newcomer.view <= self.position)
    }

    /// How soon pending changes must be sent.
    pub fn urgency(&self) -> Urgency {
        self.common.urgency()
    }

    /// The pending changes for all nodes, encoded once; `None` if there are none. With them, everything up to
    /// `position` has been sent.
    pub fn flush(&mut self, view: &View) -> Option<EncodedDelta> {
        self.told = self.position;
        let common = std::mem::take(&mut self.common);
        (!common.is_empty()).then(|| common.encode(view, &self.neighbours, self.told))
    }

    /// The nodes that get the changes for all nodes: all but the newcomers.
    pub fn synced_nodes(&self) -> impl Iterator<Item = &SharedNodeName> {
        self.feeds.keys().filter(|node| !self.newcomers.contains_key(*node))
    }

    /// Promotes newcomers whose views have been reached, and returns what has changed since those views. Call this
    /// after `flush`, with all events since the oldest of these views.
    pub fn promote_newcomers(&mut self, recent: &[WatchEvent], view: &View) -> Vec<NodeDelta> {
        let reached = self.newcomers.iter().filter(|(_, newcomer)| newcomer.view <= self.position);
        let reached: Vec<(SharedNodeName, Newcomer)> = reached.map(|(node, at)| (node.clone(), *at)).collect();
        let mut by_view: BTreeMap<Newcomer, Option<EncodedDelta>> = BTreeMap::new();
        let mut told = Vec::new();
        for (node, at) in reached {
            self.newcomers.remove(&node);
            let delta = by_view.entry(at).or_insert_with(|| {
                let mut missed = SharedChanges::default();
                let since = recent.iter().filter(|event| event.revision > at.view);
                since.for_each(|event| missed.add(event, &self.neighbours));
                missed.forget_before();
                if at.neighbours_version != self.neighbours.version() {
                    missed.meet_all(view);
                }
                if at.routes_version != self.routes_version {
                    missed.replace_routes(&self.routes);
                }
                (!missed.is_empty()).then(|| missed.encode(view, &self.neighbours, self.told))
            });
            told.extend(delta.clone().map(|delta| NodeDelta { node, delta, data_path: true }));
        }
        told
    }

    pub fn newcomers(&self) -> impl Iterator<Item = &SharedNodeName> {
        self.newcomers.keys()
    }

    pub fn has_newcomers(&self) -> bool {
        !self.newcomers.is_empty()
    }

    /// Changes that concern all nodes have been sent up to this revision.
    pub fn told(&self) -> Revision {
        self.told
    }

    pub fn position(&self) -> Revision {
        self.position
    }
}

#[cfg(test)]
mod tests;
