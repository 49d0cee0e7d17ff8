//! Checks and seals the spec of a BackupSchedule that an administrator is about to write.

use axum::{Json, extract::State, response::Response};
use copepod_api::{Status, backups::ScheduleProposal};
use copepod_base::task;
use copepod_rpc::{answer, refusal};
use serde_json::json;

use super::AdminApiState;
use crate::backup_schedules::proposals;

/// Seals a schedule if this server can open its repository.
pub async fn check(State(backups): AdminApiState, Json(proposal): Json<ScheduleProposal>) -> Response {
    match task::blocking("backup schedule check", move || proposals::check(&backups, proposal)).await {
        Ok(Ok(checked)) => answer(200, &json!(checked)),
        Ok(Err(status)) => refusal(&status),
        Err(error) => refusal(&Status::internal(error)),
    }
}
