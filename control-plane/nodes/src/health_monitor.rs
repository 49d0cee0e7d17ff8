//! Decides which nodes are alive. The leader gets the heartbeats, and writes a node's `Ready` condition only when it
//! changes. So it does with the condition of a node that is behind (`lag.rs`).

pub(crate) mod left_behind;

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use copepod_api::{
    Key, NodeReadiness, Object, Request, Revision, Timestamp, User,
    k8s_openapi::api::{coordination::v1::Lease, core::v1::Node},
    node::{LEASES_NAMESPACE, restriction::NODE_SERVICE_USER},
    resource::NODES,
    time::rfc3339,
};
use copepod_store::{ClusterStore, View, WatchEventKind};
use copepod_upgrades::BuildInfo;
use serde_json::{Value, json};

use self::left_behind::LeftBehind;
use crate::{
    NodeHub,
    health::{
        address_conflicts::AddressConflicts,
        heartbeats::SILENCE_MAX,
        lag::{Lag, lag_max},
    },
    reports::status::{self, Readiness},
};

/// How long a lease is valid that does not say so.
const LEASE_SECONDS: u64 = 40;

/// The minimum time between two checks of all nodes, so that a node close to its limit does not cause a busy loop.
const LOOK_INTERVAL_MIN: Duration = Duration::from_millis(50);

/// Watches the nodes' health while this server leads. To be dropped when it stops leading.
pub async fn watch(store: Arc<dyn ClusterStore>, hub: Arc<NodeHub>, mut left_behind: LeftBehind) {
    let user = User::system(NODE_SERVICE_USER);
    let mut nodes = store.watch(Some(NODES), store.view().revision());
    let mut noted = KnownReadiness::default();
    let mut unchecked = hub.unchecked.lock().await;
    let mut next = Instant::now();
    let (mut conflicts, mut conflicts_at) = (AddressConflicts::default(), Instant::now() + SILENCE_MAX);
    loop {
        let mut objects: Vec<Arc<Object>> = Vec::new();
        let mut names = Vec::new();
        tokio::select! {
            () = tokio::time::sleep_until(next.into()) => {
                objects.extend(store.view().objects(&NODES, None).cloned());
                next = Instant::now() + next_look(&hub, &objects);
            }
            // These nodes have caught up, or may be silent for less time from now on. Only they are checked: a thousand
            // may be lost, one after the other.
            _ = unchecked.recv_many(&mut names, BATCH_SIZE_MAX) => {
                let view = store.view();
                let nodes = names.into_iter().map(|node| Key::new(NODES, "", node));
                objects.extend(nodes.filter_map(|node| view.object(&node).cloned()));
                next = next.min(Instant::now() + next_look(&hub, &objects));
            }
            () = tokio::time::sleep_until(conflicts_at.into()) => (),
            events = nodes.next() => match events {
                Ok(events) => for event in events {
                    conflicts_at = conflicts_at.min(Instant::now() + hub.heartbeat());
                    if let Some(news) = event.previous.as_ref().and_then(|before| readiness_event(before, &event.object)) {
                        hub.news.add(user.clone(), news.to_string().into());
                    }
                    match event.kind {
                        WatchEventKind::Deleted => noted.forget(&hub, event.object.key.name()),
                        _ => objects.push(event.object),
                    }
                },
                Err(_) => {
                    nodes = store.watch(Some(NODES), store.view().revision());
                    next = Instant::now() + LOOK_INTERVAL_MIN;
                }
            },
        }
        let view = store.view();
        let now = Timestamp::now();
        let mut changed = Vec::new();
        for node in &objects {
            let Some(readiness) = readiness(&view, &hub, node, now) else { continue };
            let grace = left_behind.look(&hub, &user, node, readiness == Readiness::Silent);
            changed.extend(grace.or_else(|| noted.look(&view, &hub, &user, node, readiness, now)));
        }
        write_readiness(&*store, changed).await;
        if Instant::now() >= conflicts_at {
            conflicts_at = Instant::now() + SILENCE_MAX;
            let changed = conflicts.look(&store.view(), &user, &rfc3339(now));
            write_readiness(&*store, changed).await;
        }
    }
}

/// The Event for a node that has failed or is back. One that becomes ready for the first time has none.
fn readiness_event(before: &Object, after: &Object) -> Option<Value> {
    let (kind, reason) = match (before.node_facts().health, after.node_facts().health) {
        (NodeReadiness::Ready, NodeReadiness::NotReady | NodeReadiness::Unknown) => ("Warning", "NodeNotReady"),
        (NodeReadiness::Unknown, NodeReadiness::Ready) => ("Normal", "NodeReady"),
        _ => return None,
    };
    let (name, now) = (after.key.name(), rfc3339(Timestamp::now()));
    Some(json!({
        "apiVersion": "v1", "kind": "Event", "type": kind, "reason": reason, "count": 1,
        "metadata": {"namespace": "default", "name": format!("{name}.{}", after.revision)},
        "involvedObject": {"apiVersion": "v1", "kind": "Node", "name": name, "uid": after.meta.uid},
        "message": format!("Node {name} status is now: {reason}"), "source": {"component": "node-controller"},
        "firstTimestamp": now, "lastTimestamp": now,
    }))
}

/// Nodes whose stored readiness is up to date, so that they need not be read again. This is a cache only: each decision
/// is made from the view.
#[derive(Default)]
struct KnownReadiness(BTreeMap<Arc<str>, (Revision, Readiness, Option<Lag>)>);

impl KnownReadiness {
    /// The request that corrects one of the node's conditions, if this server knows better than the object.
    fn look(
        &mut self,
        view: &View,
        hub: &NodeHub,
        user: &User,
        node: &Object,
        readiness: Readiness,
        now: Timestamp,
    ) -> Option<Request> {
        let name = node.key.name();
        if readiness == Readiness::Silent {
            hub.forget_lag(name);
        }
        let lag = hub.lag(name);
        let known = (node.revision, readiness, lag);
        if self.0.get(name) == Some(&known) {
            return None;
        }
        let now = rfc3339(now);
        let request = status::ready(view, user, name, readiness, &now)
            .or_else(|| status::lag(view, user, name, lag?, lag_max(hub.heartbeat()), &now));
        if request.is_none() {
            self.0.insert(name.into(), known);
        }
        request
    }

    fn forget(&mut self, hub: &NodeHub, name: &str) {
        hub.forget(name);
        self.0.remove(name);
    }
}

/// Writes nodes that have changed together in one transaction. If that is refused, writes each on its own.
async fn write_readiness(store: &dyn ClusterStore, changed: Vec<Request>) {
    for together in changed.chunks(BATCH_SIZE_MAX) {
        if store.submit(together.to_vec()).await.is_ok() {
            let nodes: Vec<&str> = together.iter().map(|request| &*request.target.name).collect();
            tracing::info!(?nodes, "updated the conditions of nodes");
            continue;
        }
        for request in together {
            if let Err(status) = store.submit(vec![request.clone()]).await {
                let node = &*request.target.name;
                tracing::warn!(node, %status, "failed to update the conditions of the node; will retry");
            }
        }
    }
}

/// The number of nodes in one transaction.
const BATCH_SIZE_MAX: usize = 100;

/// Treats every node with a copepod agent as alive when this server begins to lead.
///
/// An agent that will be refused gets more time, even if no leader has refused it yet: without a session, it could not
/// make a failed node Ready again.
pub fn assume_alive(hub: &NodeHub, view: &View) {
    hub.adapt_heartbeat(view.count(&NODES));
    let level = view.level();
    for node in view.objects(&NODES, None).filter(|node| is_ours(node)) {
        hub.assume_alive(node.key.name());
        if !BuildInfo::named(node.meta.annotations.get(BuildInfo::ANNOTATION)).supports(level) {
            hub.note_refused(node.key.name());
        }
    }
}

/// Whether a copepod agent runs the node. Others, such as a kubelet, hold no session here.
fn is_ours(node: &Object) -> bool {
    // Asked for each foreign node at each look, and a search costs a fraction of decoding.
    if !str::from_utf8(&node.bytes()).is_ok_and(|text| text.contains("+copepod")) {
        return false;
    }
    let Ok(node) = node.decoded::<Node>() else { return false };
    let info = node.status.as_ref().and_then(|status| status.node_info.as_ref());
    info.is_some_and(|info| info.kubelet_version.contains("+copepod"))
}

/// The readiness of a node as the leader sees it; `None` if what is stored counts. A node with another agent says
/// itself that it is ready, and shows that it is alive by renewing its lease. One without a lease is believed.
fn readiness(view: &View, hub: &NodeHub, node: &Object, now: Timestamp) -> Option<Readiness> {
    let name = node.key.name();
    let remaining_grace = hub.remaining_grace(name);
    if remaining_grace.is_some() || is_ours(node) {
        let alive = remaining_grace.is_some_and(|remaining_grace| !remaining_grace.is_zero());
        // Grace keeps a node ready, but only a session makes it so. Otherwise each election would revive dead nodes.
        let is_credible = hub.is_connected(name) || node.node_facts().health == NodeReadiness::Ready;
        return if alive { is_credible.then_some(Readiness::Alive) } else { Some(Readiness::Silent) };
    }
    let lease = view.get::<Lease>(LEASES_NAMESPACE, name)?;
    let spec = lease.spec.as_ref()?;
    let renewed = spec.renew_time.as_ref()?.0;
    let good_for =
        Duration::from_secs(spec.lease_duration_seconds.and_then(|s| s.try_into().ok()).unwrap_or(LEASE_SECONDS));
    (renewed + good_for < now).then_some(Readiness::Silent)
}

/// How long it takes until one of these living nodes may have been silent for too long.
fn next_look(hub: &NodeHub, nodes: &[Arc<Object>]) -> Duration {
    let remaining_grace = nodes.iter().filter_map(|node| hub.remaining_grace(node.key.name()));
    remaining_grace
        .filter(|remaining_grace| !remaining_grace.is_zero())
        .min()
        .unwrap_or(SILENCE_MAX)
        .min(SILENCE_MAX)
        .max(LOOK_INTERVAL_MIN)
}

#[cfg(test)]
mod tests {
    use copepod_api::{ClusterLevel, EncodedObject, resource::CONFIG_MAPS};
    use copepod_binaries::running_build;

    use super::*;

    #[test]
    fn a_new_leader_takes_no_dead_node_for_ready_until_it_connects() {
        let node = |(name, ready): (&str, &str)| {
            let conditions = json!([{"type": "Ready", "status": ready}]);
            let value = json!({"metadata": {"name": name}, "status": {"conditions": conditions}});
            Object::store(Key::new(NODES, "", name), &EncodedObject::encode(&value), Revision(1)).unwrap()
        };
        let (hub, now) = (NodeHub::new(), Timestamp::UNIX_EPOCH);
        let view = View::restore(Revision(1), now, [("alive", "True"), ("dead", "Unknown")].map(node));
        let of = |name: &str| readiness(&view, &hub, view.object(&Key::new(NODES, "", name)).unwrap(), now);
        hub.excuse(["alive", "dead"].into_iter(), Duration::from_secs(3600));
        assert_eq!([of("alive"), of("dead")], [Some(Readiness::Alive), None]);
        let _session = hub.open("dead", tokio::sync::mpsc::channel(1).0);
        assert_eq!(of("dead"), Some(Readiness::Alive));
    }

    #[test]
    fn a_new_leader_waits_longer_for_an_agent_that_it_will_refuse_but_not_after_its_replacement() {
        let stored = |key, value: Value| Object::store(key, &EncodedObject::encode(&value), Revision(1)).unwrap();
        let node = |name: &str, build: Option<String>| {
            let annotations = BTreeMap::from_iter(build.map(|build| (BuildInfo::ANNOTATION, build)));
            let metadata = json!({"name": name, "annotations": annotations});
            let status = json!({"nodeInfo": {"kubeletVersion": "v1.36.0+copepod"}});
            let value = json!({"apiVersion": "v1", "kind": "Node", "metadata": metadata, "status": status});
            stored(Key::new(NODES, "", name), value)
        };
        let level = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": ClusterLevel::CONFIG_MAP},
            "data": {"level": ClusterLevel::OLDEST.to_string()}});
        let objects = [
            stored(Key::new(CONFIG_MAPS, ClusterLevel::NAMESPACE, ClusterLevel::CONFIG_MAP), level),
            node("unrecorded", None),
            node("old", Some("copepod 0.4.0 a amd64 1-4".to_owned())),
            node("current", Some(running_build().to_string())),
        ];
        let hub = NodeHub::new();

        assume_alive(&hub, &View::restore(Revision(1), Timestamp::UNIX_EPOCH, objects));
        let waits_longer = |name| hub.remaining_grace(name).unwrap() > Duration::from_secs(20);
        assert_eq!(["unrecorded", "old", "current"].map(waits_longer), [true, true, false]);

        hub.close(&hub.open("old", tokio::sync::mpsc::channel(1).0), true);
        assert_eq!(hub.remaining_grace("old"), Some(Duration::ZERO));
    }
}
