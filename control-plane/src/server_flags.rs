//! Reports this server's flags for the whole cluster to the leader, which stores those that have changed.

use std::{sync::Arc, time::Duration};

use axum::{Router, body::Bytes, extract::State, http::StatusCode, middleware, routing::post};
use copepod_api::{Backoff, StatusResult};
use copepod_apiserver::Forwarder;
use copepod_bootstrap::ClusterNaming;
use copepod_certificates::acme::AcmeSettings;
use copepod_controllers::server_flags::{RebalancingDelay, ServerFlag};
use copepod_replica::Replica;
use copepod_rpc::caller_authorization;
use copepod_store::{ClusterStore, LeaderLocation};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::config::ServerConfig;

const PATH: &str = "/copepod/v1/server-flags";

/// A cluster can be without a leader for a long time, so the pauses grow.
const RETRY: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(30));

/// A leader that has lost power closes no connection.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Serialize, Deserialize)]
pub struct ClusterFlags {
    pub naming: ClusterNaming,
    pub acme: ServerFlag<AcmeSettings>,
    pub rebalancing: ServerFlag<RebalancingDelay>,
}

#[derive(Clone)]
pub struct FlagReports {
    pub store: Arc<dyn ClusterStore>,
    pub replica: Replica,
    pub servers: Forwarder,
}

impl ClusterFlags {
    pub fn of(config: &ServerConfig) -> ClusterFlags {
        let server = &config.member.name;
        ClusterFlags {
            naming: ClusterNaming { server: server.clone(), setting: config.cluster_name.clone() },
            acme: ServerFlag { server: server.clone(), value: config.acme.clone() },
            rebalancing: ServerFlag { server: server.clone(), value: config.rebalancing_delay },
        }
    }
}

impl FlagReports {
    /// Returns the route at which the leader receives the reports of other servers.
    pub fn router(self) -> Router {
        async fn receive(State(reports): State<FlagReports>, body: Bytes) -> StatusCode {
            let Ok(flags) = serde_json::from_slice(&body) else { return StatusCode::BAD_REQUEST };
            if reports.store_flags(&flags).await { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }
        }

        let authorize = middleware::from_fn(caller_authorization::authorize_caller);
        Router::new().route(PATH, post(receive)).route_layer(authorize).with_state(self)
    }

    /// Returns when a leader has stored the flags.
    pub async fn report(self, flags: ClusterFlags) {
        let mut pause = RETRY.first;
        while tokio::time::timeout(REPORT_TIMEOUT, self.try_report(&flags)).await != Ok(true) {
            tokio::time::sleep(pause).await;
            pause = RETRY.after(pause);
        }
    }

    async fn try_report(&self, flags: &ClusterFlags) -> bool {
        match self.store.leader() {
            LeaderLocation::Here => self.store_flags(flags).await,
            LeaderLocation::At(leader) => {
                let response = self.servers.post(&leader, PATH, json!(flags).to_string().into()).await;
                response.is_some_and(|response| response.status().is_success())
            }
            LeaderLocation::Unknown => false,
        }
    }

    async fn store_flags(&self, flags: &ClusterFlags) -> bool {
        let stored = self.submit(flags).await;
        stored
            .inspect_err(
                |status| tracing::debug!(server = flags.naming.server, %status, "failed to store a server's flags"),
            )
            .is_ok()
    }

    async fn submit(&self, flags: &ClusterFlags) -> StatusResult<()> {
        let view = self.store.linearizable_view().await?;
        let servers = Vec::from_iter(self.replica.members().into_iter().map(|member| member.name));
        let requests = [
            flags.naming.request(&view),
            flags.acme.request(&view, &servers),
            flags.rebalancing.request(&view, &servers),
        ];
        let requests = Vec::from_iter(requests.into_iter().flatten());
        drop(view);

        if !requests.is_empty() {
            self.store.submit(requests).await?;
            tracing::info!(server = flags.naming.server, "stored the changed cluster settings of a server");
        }
        Ok(())
    }
}
