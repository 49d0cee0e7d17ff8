//! A Lease that names the leader, for people: `kubectl get lease -n kube-system`.
//!
//! It decides nothing; Raft elects the leader. It is renewed often enough that revisions go on where nothing else
//! happens, as without nodes: clients take a list whose revision stands still for a stale one.

use std::{sync::Arc, time::Duration};

use copepod_api::{
    Patch, Request, RequestAction, Timestamp, User, k8s_openapi::api::coordination::v1::Lease, time::rfc3339_micro,
};
use copepod_replica::Replica;
use copepod_store::{ClusterStore, View};
use futures::future::BoxFuture;
use serde_json::json;

const NAMESPACE: &str = "kube-system";
const NAME: &str = "copepod-leader";

const RENEWAL: Duration = Duration::from_secs(5 * 60);

/// The pause after a refusal: the namespace may not exist yet, or something else may be in the way.
const RETRY: Duration = Duration::from_secs(1);

/// A time at which the cluster is known to have worked.
pub fn last_renewal(view: &View) -> Option<Timestamp> {
    Some(view.get::<Lease>(NAMESPACE, NAME)?.spec.as_ref()?.renew_time.as_ref()?.0)
}

/// Renews the lease while this server leads.
pub fn run(store: Arc<dyn ClusterStore>, replica: Replica) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let user = User::system("system:leader");
        loop {
            let leader = replica.role().borrow().leader.as_ref().map(|leader| leader.name.clone());
            let now = rfc3339_micro(Timestamp::now());
            let spec =
                json!({"holderIdentity": leader, "renewTime": now, "leaseDurationSeconds": 2 * RENEWAL.as_secs()});
            let action = match store.view().get::<Lease>(NAMESPACE, NAME) {
                Some(_) => RequestAction::Patch { patch: Patch::Merge(json!({ "spec": spec })) },
                None => RequestAction::Create {
                    object: json!({
                        "apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
                        "metadata": {"name": NAME, "namespace": NAMESPACE}, "spec": spec,
                    }),
                },
            };
            let request = Request::of::<Lease>(&user, NAMESPACE, NAME, "", action);
            let pause = match store.submit(vec![request]).await {
                Ok(_) => RENEWAL,
                Err(status) => {
                    tracing::debug!(%status, "who leads could not be said yet");
                    RETRY
                }
            };
            tokio::time::sleep(pause).await;
        }
    })
}
