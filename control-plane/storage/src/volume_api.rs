//! The routes of the volume commands. The API server authorizes their requests, and calls them on the leader.

mod content;
mod copy_deletion;
mod operations;
mod queries;
mod running_nodes;

use std::sync::Arc;

use axum::{
    Json, Router,
    extract::State,
    response::{IntoResponse, Response},
    routing::{get, post},
};
pub use content::VOLUME_PROTOCOL;
use copepod_api::{
    Status, StatusResult,
    volume_operations::{START_OPERATION_PATH, cancellation_path},
};
use copepod_rpc::refusal;
use serde::Serialize;

use crate::volume_service::VolumeService;

type VolumeApiState = State<Arc<VolumeService>>;

/// Returns the routes for `ApiServerConfig::volume_commands`. They must not be served directly.
pub fn router(service: Arc<VolumeService>) -> Router {
    Router::new()
        .route(START_OPERATION_PATH, post(operations::start))
        .route(&cancellation_path("{namespace}", "{name}"), post(operations::cancel))
        .route("/copepod/v1/volume", get(content::connect))
        .route("/copepod/v1/volume-copies", post(queries::list_copies))
        .route("/copepod/v1/volume-copies/delete", post(copy_deletion::delete))
        .route("/copepod/v1/volume-moves/plan", post(queries::plan_moves))
        .route("/copepod/v1/volume-promotions/plan", post(queries::plan_promotions))
        .fallback(async || refusal(&Status::no_such_path()))
        .with_state(service)
}

fn respond(result: StatusResult<impl Serialize>) -> Response {
    match result {
        Ok(value) => Json(value).into_response(),
        Err(status) => refusal(&status),
    }
}
