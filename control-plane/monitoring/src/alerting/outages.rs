//! Notices the times in which the cluster had no quorum, so that the next leader can record them.
//!
//! Nothing can be written to the cluster meanwhile. So each server remembers when it last saw it work, in memory and in
//! a file. A server that was away and returns as a follower has missed no outage: others have led.

use std::{
    path::Path,
    sync::Mutex,
    time::{Duration, Instant},
};

use copepod_alerts::{ALERTS_NAMESPACE, ControlPlaneOutage, PlannedWork};
use copepod_api::{
    Request, RequestAction, Timestamp, User, k8s_openapi::api::core::v1::ConfigMap, time::SignedDuration,
};
use copepod_base::{lock, task};
use copepod_replica::Replica;
use copepod_store::ClusterStore;
use serde_json::json;

use super::{last_quorum::LastQuorum, servers};

const INTERVAL: Duration = Duration::from_secs(5);

/// Elections, and the restart of a single server for an upgrade, take less.
const OUTAGE_MIN: SignedDuration = SignedDuration::from_secs(30);

pub struct OutageWatch {
    last_quorum: LastQuorum,
    /// The outage that has ended with this server as the leader, until it is recorded.
    unrecorded: Mutex<Option<ControlPlaneOutage>>,
}

impl OutageWatch {
    pub fn new(data_dir: &Path) -> OutageWatch {
        OutageWatch { last_quorum: LastQuorum::new(data_dir), unrecorded: Mutex::new(None) }
    }

    /// Runs on every server.
    pub(super) async fn run(&self, name: &str, replica: &Replica) {
        let last_quorum = self.last_quorum.clone();
        let mut before_start = task::blocking("last quorum", move || last_quorum.read()).await.ok().flatten();
        // A step of the clock is no outage.
        let mut last_seen: Option<Instant> = None;
        let (mut role, mut writing) = (replica.role(), None::<tokio::task::JoinHandle<()>>);
        loop {
            let is_leading = role.borrow_and_update().leading;
            let is_following = role.borrow().leader.as_ref().is_some_and(|leader| leader.name != name);
            if is_following || is_leading && replica.progress().is_ready() {
                let now = Timestamp::now();
                let seen_at = last_seen.and_then(|at| now.checked_sub(at.elapsed()).ok());
                let last = seen_at.or(before_start.take());
                if let Some(last) = last.filter(|last| is_leading && now.duration_since(*last) >= OUTAGE_MIN) {
                    let [since, until] = [last, now].map(|at| Timestamp::from_second(at.as_second()).unwrap_or(at));
                    let planned = PlannedWork::of(&replica.view(), &servers::known(replica), now).costs_quorum();
                    *lock(&self.unrecorded) =
                        Some(ControlPlaneOutage { since, until, server: name.to_owned(), planned });
                }
                last_seen = Some(Instant::now());
                if writing.as_ref().is_none_or(|write| write.is_finished()) {
                    let last_quorum = self.last_quorum.clone();
                    let n_servers = replica.members().len();
                    writing = Some(task::blocking("last quorum", move || record_quorum(&last_quorum, now, n_servers)));
                }
            }
            if let Ok(Err(_)) = tokio::time::timeout(INTERVAL, role.changed()).await {
                // The server is stopping.
                tokio::time::sleep(INTERVAL).await;
            }
        }
    }

    /// `renewed` is when the previous leader last renewed its Lease. It is later than the file if that leader was
    /// of a version that does not write the file.
    pub(super) async fn record(&self, store: &dyn ClusterStore, renewed: Option<Timestamp>) {
        let Some(mut outage) = lock(&self.unrecorded).clone() else { return };
        outage.since = outage.since.max(renewed.unwrap_or(outage.since));
        if outage.until.duration_since(outage.since) >= OUTAGE_MIN {
            let (view, key) = (store.view(), ControlPlaneOutage::key());
            let stored = view.object(&key);
            let earlier = stored.and_then(|map| ControlPlaneOutage::all_in(map)).unwrap_or_default();
            let metadata = json!({"namespace": ALERTS_NAMESPACE, "name": key.name()});
            let data = outage.appended_to(&earlier);
            let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data});
            let action =
                if stored.is_some() { RequestAction::Update { object } } else { RequestAction::Create { object } };
            let request =
                Request::of::<ConfigMap>(&User::system("system:alerts"), ALERTS_NAMESPACE, key.name(), "", action);
            if let Err(status) = store.submit(vec![request]).await {
                return tracing::warn!(%status, "failed to record an outage of the control plane; retrying");
            }
        }
        *lock(&self.unrecorded) = None;
    }
}

fn record_quorum(last_quorum: &LastQuorum, now: Timestamp, n_servers: usize) {
    if let Err(error) = last_quorum.record(now, n_servers) {
        tracing::debug!(%error, "failed to note the time of the last quorum");
    }
}
