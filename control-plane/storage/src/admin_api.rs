//! The routes for administrators about backups and their schedules.
//!
//! They require a client certificate: a backup holds the CA's key, and whoever has that can pass for everybody.

mod backup;
mod backup_schedules;

use std::sync::Arc;

use axum::{
    Router,
    extract::State,
    middleware,
    routing::{get, post},
};
use copepod_api::backups::SCHEDULE_CHECK_PATH;
use copepod_rpc::caller_authorization::authorize_caller;

use crate::backups::ClusterBackups;

type AdminApiState = State<Arc<ClusterBackups>>;

pub fn router(backups: Arc<ClusterBackups>) -> Router {
    Router::new()
        .route("/copepod/v1/backup", get(backup::stream))
        .route(SCHEDULE_CHECK_PATH, post(backup_schedules::check))
        .route("/copepod/v1/backup-schedules/seal", post(backup_schedules::seal))
        .route_layer(middleware::from_fn(authorize_caller))
        .with_state(backups)
}
