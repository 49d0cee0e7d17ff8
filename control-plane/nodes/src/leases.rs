//! A Lease for each living node, where kubelets have theirs. Nothing here depends on it: it is for programs that watch
//! nodes by their leases. The leader writes them from what it hears anyway.
//!
//! Each renewal is a sync on every server, and most clusters have no such program. So a small cluster renews the Leases
//! on demand: before a client reads them, and at the usual interval for as long as clients keep reading or watching.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use copepod_api::{
    Key, NodeReadiness, Object, Request, RequestAction, StatusResult, Timestamp, User,
    k8s_openapi::api::{coordination::v1::Lease, core::v1::Node},
    node::LEASES_NAMESPACE,
    resource::NODES,
    time::rfc3339_micro,
};
use copepod_base::lock;
use copepod_store::{ClusterStore, View};
use serde_json::json;
use tokio::time::Instant;

use crate::NodeHub;

/// How often kubelets renew their leases.
const RENEWAL_MIN: Duration = Duration::from_secs(10);

/// Renewals per second of all nodes together.
const RENEWALS: usize = 20;

/// The number of leases in one transaction.
const BATCH_SIZE_MAX: usize = 100;

/// How long renewals continue after a client has read the Leases.
const DEMAND_DURATION: Duration = Duration::from_secs(30);

/// Renews the Leases of living nodes.
pub struct NodeLeases {
    store: Arc<dyn ClusterStore>,
    hub: Arc<NodeHub>,
    read_at: Mutex<Option<Instant>>,
    /// When the last renewal on demand began. It is locked during a renewal, so that concurrent readers share one.
    renewed_at: tokio::sync::Mutex<Option<Instant>>,
}

impl NodeLeases {
    pub(crate) fn new(store: Arc<dyn ClusterStore>, hub: Arc<NodeHub>) -> NodeLeases {
        NodeLeases { store, hub, read_at: Mutex::default(), renewed_at: tokio::sync::Mutex::default() }
    }

    /// Returns whether the leader has to be notified of readers.
    pub fn are_renewed_on_demand(&self) -> bool {
        // A reader should not wait for more than one transaction.
        self.store.view().count(&NODES) <= BATCH_SIZE_MAX
    }

    /// Notes on the leader that a client reads the Leases, and returns when they are current.
    pub async fn note_reader(&self) {
        *lock(&self.read_at) = Some(Instant::now());
        self.renew_if_due().await;
    }

    /// Runs while this server leads. To be dropped when it stops leading.
    pub(crate) async fn run(&self) {
        loop {
            if !self.are_renewed_on_demand() {
                self.renew_in_batches().await;
                continue;
            }

            let pause = time_until_due(*self.renewed_at.lock().await);
            tokio::time::sleep(pause.unwrap_or(RENEWAL_MIN)).await;

            let has_readers = lock(&self.read_at).is_some_and(|at| at.elapsed() < DEMAND_DURATION);
            if has_readers {
                self.renew_if_due().await;
            } else {
                self.record_new_and_lost_nodes().await;
            }
        }
    }

    async fn renew_if_due(&self) {
        let mut renewed_at = self.renewed_at.lock().await;
        if time_until_due(*renewed_at).is_some() {
            return;
        }

        let requests = self.renewals(&self.node_keys(), RENEWAL_MIN);
        if !requests.is_empty() {
            *renewed_at = Some(Instant::now());
            self.submit(requests).await;
        }
    }

    /// Gives new nodes a Lease, and lost nodes their last renewal.
    async fn record_new_and_lost_nodes(&self) {
        let mut keys = self.node_keys();
        keys.retain(|key| {
            let view = self.store.view();
            renew_time(&view, key.name()).is_none() || view.object(key).is_some_and(|node| !self.is_alive(node))
        });
        self.submit(self.renewals(&keys, RENEWAL_MIN)).await;
    }

    /// Renews each Lease once, spread over one interval.
    async fn renew_in_batches(&self) {
        let keys = self.node_keys();
        let interval = interval(keys.len());
        let n_batches = keys.len().div_ceil(BATCH_SIZE_MAX);
        if n_batches == 0 {
            tokio::time::sleep(interval).await;
        }

        for batch in keys.chunks(BATCH_SIZE_MAX) {
            tokio::time::sleep(interval / n_batches as u32).await;
            self.submit(self.renewals(batch, interval)).await;
        }
    }

    fn node_keys(&self) -> Vec<Key> {
        self.store.view().objects(&NODES, None).map(|node| node.key.clone()).collect()
    }

    fn renewals(&self, nodes: &[Key], interval: Duration) -> Vec<Request> {
        let user = User::system("system:node-front");
        let view = self.store.view();
        let now = Timestamp::now();

        let mut requests = Vec::new();
        for node in nodes.iter().filter_map(|key| view.object(key)) {
            let name = node.key.name();
            // The hub does not know the nodes of other agents, which renew their own Leases.
            if self.hub.remaining_grace(name).is_none() {
                continue;
            }

            if self.is_alive(node) {
                requests.push(renewal(&view, &user, node, interval, now));
            } else if let Some(at) = missed_renewal(node, renew_time(&view, name), interval) {
                requests.push(renewal(&view, &user, node, interval, at));
            }
        }
        requests
    }

    fn is_alive(&self, node: &Object) -> bool {
        let name = node.key.name();
        let has_grace = self.hub.remaining_grace(name).is_some_and(|left| !left.is_zero());
        // A new leader gives dead nodes a grace period too.
        has_grace && (self.hub.is_connected(name) || node.node_facts().health == NodeReadiness::Ready)
    }

    async fn submit(&self, requests: Vec<Request>) {
        submit_each(requests, |requests| self.store.submit(requests)).await;
    }
}

fn renew_time(view: &View, node: &str) -> Option<Timestamp> {
    Some(view.get::<Lease>(LEASES_NAMESPACE, node)?.spec.as_ref()?.renew_time.as_ref()?.0)
}

/// Returns when a node was marked as lost, if its Lease was not renewed until then. The time comes from the Node, because
/// the leader that had its heartbeats may have failed with it.
fn missed_renewal(node: &Object, renewed: Option<Timestamp>, interval: Duration) -> Option<Timestamp> {
    let conditions = node.decoded::<Node>().ok()?.status?.conditions?;
    let lost = conditions.into_iter().find(|it| it.type_ == "Ready" && it.status == "Unknown")?;
    let lost_at = lost.last_transition_time?.0;

    (renewed? < lost_at.checked_sub(interval).ok()?).then_some(lost_at)
}

/// Returns `None` if a renewal is due.
fn time_until_due(renewed_at: Option<Instant>) -> Option<Duration> {
    RENEWAL_MIN.checked_sub(renewed_at?.elapsed()).filter(|left| !left.is_zero())
}

/// Submits requests in one transaction, or singly if that is refused: one lease that is refused must not let the
/// others run out.
async fn submit_each<T, F>(requests: Vec<Request>, submit: impl Fn(Vec<Request>) -> F)
where
    F: Future<Output = StatusResult<T>>,
{
    if requests.is_empty() {
        return;
    }
    let Some(status) = submit(requests.clone()).await.err() else { return };
    // A store that is busy or has no majority would fail each of them as well.
    if matches!(status.code(), 429 | 503 | 504) {
        return tracing::warn!(%status, "failed to renew {} node Leases", requests.len());
    }
    let (mut n_refused, mut last) = (0, None);
    for request in requests {
        if let Some(status) = submit(vec![request]).await.err() {
            (n_refused, last) = (n_refused + 1, Some(status));
        }
    }
    if let Some(status) = last {
        tracing::warn!(%status, "failed to renew {n_refused} node Leases");
    }
}

/// The time between two renewals of a lease, for this number of nodes.
fn interval(n_nodes: usize) -> Duration {
    Duration::from_secs(n_nodes.div_ceil(RENEWALS) as u64).max(RENEWAL_MIN)
}

fn renewal(view: &View, user: &User, node: &Object, interval: Duration, now: Timestamp) -> Request {
    let name = node.key.name();
    let owner = json!({"apiVersion": "v1", "kind": "Node", "name": name, "uid": node.meta.uid});
    let lease = json!({
        "apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
        "metadata": {"name": name, "namespace": LEASES_NAMESPACE, "ownerReferences": [owner]},
        "spec": {"holderIdentity": name, "leaseDurationSeconds": 4 * interval.as_secs(), "renewTime": rfc3339_micro(now)},
    });
    match view.get::<Lease>(LEASES_NAMESPACE, name) {
        Some(_) => Request::merge::<Lease>(user, LEASES_NAMESPACE, name, lease),
        None => Request::of::<Lease>(user, LEASES_NAMESPACE, name, "", RequestAction::Create { object: lease }),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use copepod_api::{EncodedObject, Revision, Status};

    use super::*;

    #[tokio::test]
    async fn a_refused_lease_holds_back_no_other() {
        let request = |name| Request::merge::<Lease>(&User::default(), LEASES_NAMESPACE, name, json!({}));
        let written = RefCell::new(Vec::new());
        let submit = |requests: Vec<Request>| {
            let names: Vec<_> = requests.iter().map(|request| &*request.target.name).collect();
            if names.contains(&"refused") {
                return std::future::ready(Err(Status::new(403, "Forbidden", "by a policy")));
            }
            written.borrow_mut().push(names.join("+"));
            std::future::ready(Ok(()))
        };
        submit_each(["a", "b"].map(request).into(), submit).await;
        submit_each(["c", "refused", "d"].map(request).into(), submit).await;
        assert_eq!(written.into_inner(), ["a+b", "c", "d"]);
    }

    #[tokio::test]
    async fn a_store_that_is_unavailable_is_asked_once() {
        let request = |name| Request::merge::<Lease>(&User::default(), LEASES_NAMESPACE, name, json!({}));
        let n_asked = Cell::new(0);
        let submit = |_| {
            n_asked.set(n_asked.get() + 1);
            std::future::ready(Err::<(), _>(Status::new(503, "ServiceUnavailable", "no leader")))
        };
        submit_each(["a", "b"].map(request).into(), submit).await;
        assert_eq!(n_asked.get(), 1);
    }

    #[test]
    fn a_node_that_is_lost_during_a_pause_gets_one_last_renewal() {
        for (ready, renewed, expected) in
            [("Unknown", 5, Some(600)), ("Unknown", 595, None), ("Unknown", 600, None), ("True", 5, None)]
        {
            let condition = json!({"type": "Ready", "status": ready, "lastTransitionTime": "1970-01-01T00:10:00Z"});
            let value = json!({
                "apiVersion": "v1", "kind": "Node", "metadata": {"name": "n1"}, "status": {"conditions": [condition]},
            });
            let node = Object::store(Key::new(NODES, "", "n1"), &EncodedObject::encode(&value), Revision(1)).unwrap();

            let missed = missed_renewal(&node, Timestamp::from_second(renewed).ok(), RENEWAL_MIN);
            assert_eq!(missed.map(Timestamp::as_second), expected, "{ready}, renewed at {renewed}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn readers_cause_one_renewal_in_ten_seconds() {
        assert_eq!(time_until_due(None), None);

        let renewed_at = Some(Instant::now());
        tokio::time::advance(Duration::from_secs(9)).await;
        assert_eq!(time_until_due(renewed_at), Some(Duration::from_secs(1)));

        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(time_until_due(renewed_at), None);
    }

    #[test]
    fn leases_of_many_nodes_are_renewed_less_often() {
        assert_eq!([0, 3, 200, 201, 10_000].map(|n_nodes| interval(n_nodes).as_secs()), [10, 10, 10, 11, 500]);
    }
}
