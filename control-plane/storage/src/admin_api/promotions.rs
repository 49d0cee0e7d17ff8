//! Plans promotions of standbys, and carries one out.

use axum::{Extension, Json, extract::State, response::Response};
use copepod_api::{
    Key, User,
    resource::PERSISTENT_VOLUME_CLAIMS,
    standby::{PlannedPromotion, PromotionRequest},
};
use copepod_apiserver::AuditNotes;
use copepod_archive::MoveReport;
use copepod_base::task;
use copepod_rpc::{answer, refusal};
use serde_json::json;

use super::{AdminApiState, volume_moves::report_stream};
use crate::volume_copies;

pub async fn plan(State(context): AdminApiState, Json(request): Json<PromotionRequest>) -> Response {
    match volume_copies::plan_promotions(&context.moves, &request).await {
        Ok(plans) => answer(200, &json!(plans)),
        Err(status) => refusal(&status),
    }
}

/// Streams the reports of a move. The promotion goes on without its client.
pub async fn run(
    State(context): AdminApiState,
    Extension(user): Extension<User>,
    Json(planned): Json<PlannedPromotion>,
) -> Response {
    tracing::info!(user = &*user.name, ?planned, "a client asks to promote volumes");
    for claim in &planned.claims {
        AuditNotes::current().object(&Key::new(PERSISTENT_VOLUME_CLAIMS, &*planned.namespace, &**claim));
    }
    let (reports, response) = report_stream();
    task::isolated("volume promotion request", async move {
        let tell = |step: String| drop(reports.try_send(MoveReport::Step(step)));
        let last = match volume_copies::promote(&context.moves, &planned, &tell).await {
            Ok(outcome) => MoveReport::Done(outcome),
            Err(status) => MoveReport::Failed(status.message().to_owned()),
        };
        let _ = reports.send(last).await;
    });
    response
}
