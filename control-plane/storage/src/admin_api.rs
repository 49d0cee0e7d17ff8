//! The routes for administrators about backups and their schedules.

mod backup;
mod backup_schedules;

use std::sync::Arc;

use axum::{
    Router,
    extract::State,
    routing::{get, post},
};
use copepod_api::backups::SCHEDULE_CHECK_PATH;

use crate::backups::ClusterBackups;

type AdminApiState = State<Arc<ClusterBackups>>;

pub fn router(backups: Arc<ClusterBackups>) -> Router {
    Router::new()
        .route("/copepod/v1/backup", get(backup::stream))
        .route(SCHEDULE_CHECK_PATH, post(backup_schedules::check))
        .with_state(backups)
}
