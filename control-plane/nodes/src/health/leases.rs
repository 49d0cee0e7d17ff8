//! A Lease for each living node, where kubelets have theirs. Nothing here depends on it: it is for programs that watch
//! nodes by their leases. The leader writes them from what it hears anyway.

use std::time::Duration;

use copepod_api::{
    Object, Request, RequestAction, Timestamp, User, k8s_openapi::api::coordination::v1::Lease, resource::NODES,
    time::rfc3339_micro,
};
use copepod_store::{ClusterStore, View};
use serde_json::json;

use crate::NodeHub;

pub const NAMESPACE: &str = "kube-node-lease";

/// How often kubelets renew their leases.
const RENEWAL_MIN: Duration = Duration::from_secs(10);

/// Renewals per second of all nodes together.
const RENEWALS: usize = 20;

/// The number of leases in one transaction.
const BATCH_SIZE_MAX: usize = 100;

/// Renews the leases of living nodes while this server leads. To be dropped when it stops leading.
pub async fn renew(store: &dyn ClusterStore, hub: &NodeHub) {
    let user = User::system("system:node-front");
    loop {
        let keys: Vec<_> = store.view().objects(&NODES, None).map(|node| node.key.clone()).collect();
        let interval = interval(keys.len());
        let n_batches = keys.len().div_ceil(BATCH_SIZE_MAX);
        if n_batches == 0 {
            tokio::time::sleep(interval).await;
        }
        for batch in keys.chunks(BATCH_SIZE_MAX) {
            tokio::time::sleep(interval / n_batches as u32).await;
            let (view, now) = (store.view(), Timestamp::now());
            let living = batch.iter().filter(|key| hub.remaining_grace(key.name()).is_some_and(|left| !left.is_zero()));
            let nodes = living.filter_map(|key| view.object(key));
            let requests: Vec<Request> = nodes.map(|node| renewal(&view, &user, node, interval, now)).collect();
            drop(view);
            // A lease outlasts two renewals that fail.
            if !requests.is_empty()
                && let Err(status) = store.submit(requests).await
            {
                tracing::debug!(%status, "leases of nodes could not be renewed");
            }
        }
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
        "metadata": {"name": name, "namespace": NAMESPACE, "ownerReferences": [owner]},
        "spec": {"holderIdentity": name, "leaseDurationSeconds": 4 * interval.as_secs(), "renewTime": rfc3339_micro(now)},
    });
    match view.get::<Lease>(NAMESPACE, name) {
        Some(_) => Request::merge::<Lease>(user, NAMESPACE, name, lease),
        None => Request::of::<Lease>(user, NAMESPACE, name, "", RequestAction::Create { object: lease }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leases_of_many_nodes_are_renewed_less_often() {
        assert_eq!([0, 3, 200, 201, 10_000].map(|n_nodes| interval(n_nodes).as_secs()), [10, 10, 10, 11, 500]);
    }
}
