//! A Lease for each living node, where kubelets have theirs. Nothing here depends on it: it is for programs that watch
//! nodes by their leases. The leader writes them from what it hears anyway.

use std::time::Duration;

use copepod_api::{
    Object, Request, RequestAction, StatusResult, Timestamp, User, k8s_openapi::api::coordination::v1::Lease,
    node::LEASES_NAMESPACE, resource::NODES, time::rfc3339_micro,
};
use copepod_store::{ClusterStore, View};
use serde_json::json;

use crate::NodeHub;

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
            submit_each(requests, |requests| store.submit(requests)).await;
        }
    }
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

    use copepod_api::Status;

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
    fn leases_of_many_nodes_are_renewed_less_often() {
        assert_eq!([0, 3, 200, 201, 10_000].map(|n_nodes| interval(n_nodes).as_secs()), [10, 10, 10, 11, 500]);
    }
}
