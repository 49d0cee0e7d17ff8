//! Notifies the leader when a client of any server reads the Leases of nodes, so that the leader renews them.

use std::{sync::Arc, time::Duration};

use axum::{Router, body::Bytes, extract::State, middleware, routing::post};
use copepod_apiserver::{Forwarder, LeaseReaderHook};
use copepod_base::task;
use copepod_nodes::NodeLeases;
use copepod_rpc::caller_authorization;
use copepod_store::{ClusterStore, LeaderLocation};
use futures::FutureExt;

const PATH: &str = "/copepod/v1/lease-reader";

/// How long a read waits for the renewal. After that, it gets the Leases as they are.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub struct LeaseReaders {
    pub store: Arc<dyn ClusterStore>,
    pub leases: Arc<NodeLeases>,
    pub servers: Forwarder,
}

impl LeaseReaders {
    /// Returns the route at which the leader receives the reports of other servers.
    pub fn router(self) -> Router {
        async fn receive(State(leases): State<Arc<NodeLeases>>) {
            leases.note_reader().await;
        }

        let authorize = middleware::from_fn(caller_authorization::authorize_caller);
        Router::new().route(PATH, post(receive)).route_layer(authorize).with_state(self.leases)
    }

    pub fn hook(self) -> LeaseReaderHook {
        Arc::new(move || {
            // This is a task, because a client that stops reading must not suspend a renewal that others wait for.
            let report = tokio::time::timeout(RENEWAL_TIMEOUT, self.clone().report());
            task::isolated("lease reader", report).map(drop).boxed()
        })
    }

    async fn report(self) {
        if !self.leases.are_renewed_on_demand() {
            return;
        }

        // A consistent read waits for an election that is in progress.
        if self.store.linearizable_view().await.is_err() {
            return;
        }

        match self.store.leader() {
            LeaderLocation::Here => self.leases.note_reader().await,
            LeaderLocation::At(leader) => {
                self.servers.post(&leader, PATH, Bytes::new()).await;
                // The renewal has to arrive here before a read with `resourceVersion=0` is answered.
                let _ = self.store.linearizable_view().await;
            }
            LeaderLocation::Unknown => (),
        }
    }
}
