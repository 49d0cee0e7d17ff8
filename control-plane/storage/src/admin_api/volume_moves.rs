//! Plans moves of local volumes, and carries one out while it streams its reports, one JSON value a line.

use std::{convert::Infallible, time::Duration};

use axum::{Extension, Json, body::Body, extract::State, response::Response};
use copepod_api::{
    Key, Status, User,
    resource::{NODES, PERSISTENT_VOLUME_CLAIMS},
};
use copepod_apiserver::AuditNotes;
use copepod_archive::{MoveReport, MoveRequest};
use copepod_base::task;
use copepod_rpc::{answer, refusal};
use futures::{StreamExt, stream};
use serde_json::json;
use tokio::sync::mpsc;

use super::AdminApiState;
use crate::volume_moves::OnBudgetRefusal;

/// Reports that wait for the client. Further ones are dropped, but for the last.
const REPORTS_AHEAD: usize = 64;

const ALIVE_INTERVAL: Duration = Duration::from_secs(2);

pub async fn plan(State(context): AdminApiState, Json(request): Json<MoveRequest>) -> Response {
    match task::blocking("volume move plan", move || context.moves.plan(&request)).await {
        Ok(Ok(moves)) => answer(200, &json!(moves)),
        Ok(Err(why)) => refusal(&Status::new(409, "Conflict", why)),
        Err(error) => refusal(&Status::internal(error)),
    }
}

pub async fn run(
    State(context): AdminApiState,
    Extension(user): Extension<User>,
    Json(request): Json<MoveRequest>,
) -> Response {
    tracing::info!(user = &*user.name, ?request, "a client asks to move volumes");
    note_objects(&request);
    let (reports, response) = report_stream();
    task::blocking("volume move", move || {
        let _ = reports.blocking_send(context.moves.run(&request, OnBudgetRefusal::Wait, &reports));
    });
    response
}

/// A response that has a line for each report, and ends when the sender is dropped.
pub fn report_stream() -> (mpsc::Sender<MoveReport>, Response) {
    let (sender, received) = mpsc::channel::<MoveReport>(REPORTS_AHEAD);
    let reports = stream::unfold(received, |mut received| async move {
        let report = tokio::time::timeout(ALIVE_INTERVAL, received.recv()).await.unwrap_or(Some(MoveReport::Alive));
        Some((report?, received))
    });
    let lines = reports.map(|report| Ok::<_, Infallible>(format!("{}\n", json!(report))));
    (sender, Response::new(Body::from_stream(lines)))
}

/// Tells the audit log what moves. The volumes of a node may be those of any claim.
fn note_objects(request: &MoveRequest) {
    let notes = AuditNotes::current();
    for claim in &request.claims {
        notes.object(&Key::new(PERSISTENT_VOLUME_CLAIMS, &*request.namespace, &**claim));
    }
    for node in &request.nodes {
        notes.object(&Key::new(NODES, "", &**node));
        notes.object(&Key::new(PERSISTENT_VOLUME_CLAIMS, "", ""));
    }
}
