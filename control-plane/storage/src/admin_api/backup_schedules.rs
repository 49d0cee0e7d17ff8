//! Checks and seals the spec of a BackupSchedule that an administrator is about to write.

use axum::{Json, extract::State, response::Response};
use copepod_api::{
    Status, Timestamp,
    backups::{BackupScheduleSpec, RepositoryAccess, ScheduleProposal},
};
use copepod_backup::BackupDestination;
use copepod_base::task;
use copepod_rpc::{answer, refusal};
use serde::Deserialize;
use serde_json::json;
use tokio::runtime::Handle;

use super::AdminApiState;
use crate::{backup_schedules::proposals, backups};

#[derive(Deserialize)]
pub struct UnsealedSchedule {
    name: String,
    spec: BackupScheduleSpec,
    access: RepositoryAccess,
}

/// Seals a schedule if this server can open its repository.
pub async fn check(State(backups): AdminApiState, Json(proposal): Json<ScheduleProposal>) -> Response {
    match task::blocking("backup schedule check", move || proposals::check(&backups, proposal)).await {
        Ok(Ok(checked)) => answer(200, &json!(checked)),
        Ok(Err(status)) => refusal(&status),
        Err(error) => refusal(&Status::internal(error)),
    }
}

/// Seals a schedule without opening its repository, for clients up to version 0.3.0.
pub async fn seal(State(backups): AdminApiState, Json(schedule): Json<UnsealedSchedule>) -> Response {
    let UnsealedSchedule { name, spec, access } = schedule;
    let destination = BackupDestination { place: &spec.destination, access: &access, runtime: Handle::current() };
    let has_store = || destination.store_to_write().map_err(|error| error.to_string());
    if let Err(why) = spec.check(backups.store.view().level(), Timestamp::now()).and_then(|()| has_store()) {
        return refusal(&Status::bad_request(why));
    }
    match backups::seal::seal(&spec, &name, &access, &backups.keys) {
        Ok(sealed) => answer(200, &json!({ "sealed": sealed })),
        Err(error) => refusal(&Status::internal(error)),
    }
}
