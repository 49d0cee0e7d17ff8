//! The admin API, for the operators of a cluster: backups and their volumes, the list of servers and changes of it,
//! what an object waits for (`why`), and tokens for new servers.
//!
//! It is on the same port as the Kubernetes API, below `/copepod/v1/`. It is for administrators with a client
//! certificate only: a backup holds the authority's key, and whoever has that can pass for everybody. What every user
//! may ask below that path is served with the API (`apiserver/src/transactions.rs`).

mod backup;
mod backup_schedules;
pub(crate) mod plan;
mod servers;
mod tokens;
mod volume_moves;
mod volumes;

use std::sync::Arc;

use axum::{
    Router,
    body::Body,
    extract::State,
    middleware,
    response::Response,
    routing::{get, post},
};
use bytes::Bytes;
use copepod_api::Status;
use copepod_replica::{RaftMember, Replica};
use serde_json::Value;

use crate::{
    backups::ClusterBackups,
    caller_authorization,
    membership::{key_directory::KeyDirectory, live_authority::LiveAuthority},
    raft_cluster_store::RaftClusterStore,
};

pub use backup::{BackupError, BackupSummary, backup_beginning, check_backup, check_vacant, restore};
pub use volumes::VOLUME_PROTOCOL;

/// What the handlers need.
pub struct AdminApi {
    pub name: String,
    pub replica: Replica,
    pub store: Arc<RaftClusterStore>,
    pub keys: KeyDirectory,
    pub authority: Arc<LiveAuthority>,
    pub backups: Arc<ClusterBackups>,
    pub moves: Arc<crate::volume_moves::VolumeMoves>,
}

pub fn router(operations: AdminApi) -> Router {
    Router::new()
        .route("/copepod/v1/backup", get(backup::stream))
        .route("/copepod/v1/backup-schedules/seal", post(backup_schedules::seal))
        .route("/copepod/v1/volume", get(volumes::connect))
        .route("/copepod/v1/volume-moves", post(volume_moves::run))
        .route("/copepod/v1/volume-moves/plan", post(volume_moves::plan))
        .route("/copepod/v1/why", get(plan::why))
        .route("/copepod/v1/server", get(servers::server_status))
        .route("/copepod/v1/servers/{name}/remove", post(servers::remove))
        .route("/copepod/v1/servers/{name}/transfer", post(servers::transfer))
        .route("/copepod/v1/tokens/seal", post(tokens::seal))
        .route_layer(middleware::from_fn(caller_authorization::authorize_caller))
        .with_state(Arc::new(operations))
}

type AdminApiState = State<Arc<AdminApi>>;

fn refusal(status: &Status) -> Response {
    answer(status.code(), &status.to_value())
}

fn answer(code: u16, value: &Value) -> Response {
    let mut response = Response::new(Body::from(Bytes::from(value.to_string())));
    *response.status_mut() = http::StatusCode::from_u16(code).unwrap_or(http::StatusCode::INTERNAL_SERVER_ERROR);
    response.headers_mut().insert("content-type", http::HeaderValue::from_static("application/json"));
    response
}

fn member_to_json(member: &RaftMember) -> Value {
    serde_json::json!({
        "id": member.id, "name": member.name, "address": member.address, "learner": member.learner,
    })
}
