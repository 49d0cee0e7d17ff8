//! Lists, adopts and deletes the copies of local volumes.

use axum::{Extension, Json, extract::State, response::Response};
use copepod_api::{
    User,
    volume_copies::{CopyAdoption, CopyDeletion, CopyQuery},
};
use copepod_archive::MoveReport;
use copepod_base::task;
use copepod_rpc::{answer, refusal};
use serde::Deserialize;
use serde_json::json;

use super::{AdminApiState, volume_moves::report_stream};
use crate::volume_copies;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AdoptionBody {
    #[serde(flatten)]
    request: CopyAdoption,
    #[serde(flatten)]
    options: volume_copies::AdoptionOptions,
}

pub async fn list(State(context): AdminApiState, Json(query): Json<CopyQuery>) -> Response {
    match volume_copies::report(&context.moves, &query).await {
        Ok(report) => answer(200, &json!(report)),
        Err(status) => refusal(&status),
    }
}

/// Streams the reports of a move. The adoption goes on without its client.
pub async fn adopt(
    State(context): AdminApiState,
    Extension(user): Extension<User>,
    Json(AdoptionBody { request, options }): Json<AdoptionBody>,
) -> Response {
    tracing::info!(
        user = &*user.name,
        ?request,
        dry_run = options.dry_run,
        "a client asks to adopt a copy of a volume"
    );
    let (reports, response) = report_stream();
    task::isolated("volume adoption request", async move {
        let tell = |step: String| drop(reports.try_send(MoveReport::Step(step)));
        let last = match volume_copies::adopt_for_admin(&context.moves, &request, options, &tell).await {
            Ok(outcome) => MoveReport::Done(outcome),
            Err(status) => MoveReport::Failed(status.message().to_owned()),
        };
        let _ = reports.send(last).await;
    });
    response
}

/// Streams too, as many files take long to remove.
pub async fn delete(
    State(context): AdminApiState,
    Extension(user): Extension<User>,
    Json(request): Json<CopyDeletion>,
) -> Response {
    tracing::info!(user = &*user.name, ?request, "a client asks to delete a copy of a volume");
    let (reports, response) = report_stream();
    task::isolated("volume copy deletion", async move {
        let last = match volume_copies::delete(&context.moves, &request.id).await {
            Ok(()) => MoveReport::Done("deleted".to_owned()),
            Err(status) => MoveReport::Failed(status.message().to_owned()),
        };
        let _ = reports.send(last).await;
    });
    response
}
