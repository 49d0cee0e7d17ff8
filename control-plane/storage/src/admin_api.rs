//! The routes for administrators about backups and volumes.
//!
//! They require a client certificate: a backup holds the CA's key, and whoever has that can pass for everybody.

mod backup;
mod backup_schedules;
mod promotions;
mod volume_copies;
mod volume_moves;
mod volumes;

use std::sync::Arc;

use axum::{
    Router,
    extract::State,
    middleware,
    routing::{get, post},
};
use copepod_api::backups::SCHEDULE_CHECK_PATH;
use copepod_rpc::caller_authorization::authorize_caller;
pub use volumes::VOLUME_PROTOCOL;

use crate::{backups::ClusterBackups, volume_moves::VolumeMoves};

/// What the handlers need.
struct AdminApi {
    backups: Arc<ClusterBackups>,
    moves: Arc<VolumeMoves>,
}

type AdminApiState = State<Arc<AdminApi>>;

pub fn router(backups: Arc<ClusterBackups>, moves: Arc<VolumeMoves>) -> Router {
    Router::new()
        .route("/copepod/v1/backup", get(backup::stream))
        .route(SCHEDULE_CHECK_PATH, post(backup_schedules::check))
        .route("/copepod/v1/backup-schedules/seal", post(backup_schedules::seal))
        .route("/copepod/v1/volume", get(volumes::connect))
        .route("/copepod/v1/volume-copies", post(volume_copies::list))
        .route("/copepod/v1/volume-copies/adopt", post(volume_copies::adopt))
        .route("/copepod/v1/volume-copies/delete", post(volume_copies::delete))
        .route("/copepod/v1/volume-moves", post(volume_moves::run))
        .route("/copepod/v1/volume-moves/plan", post(volume_moves::plan))
        .route("/copepod/v1/volume-promotions", post(promotions::run))
        .route("/copepod/v1/volume-promotions/plan", post(promotions::plan))
        .route_layer(middleware::from_fn(authorize_caller))
        .with_state(Arc::new(AdminApi { backups, moves }))
}
