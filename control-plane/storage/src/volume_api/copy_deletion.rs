//! Deletes a copy of a volume. Many files take long to remove, so the response is a stream with one `MoveReport` per
//! line: `Alive` until the node has finished, and then the outcome.

use std::{convert::Infallible, time::Duration};

use axum::{Extension, Json, body::Body, extract::State, response::Response};
use copepod_api::{volume_copies::CopyDeletion, volume_moves::MoveReport};
use copepod_apiserver::VolumeCaller;
use copepod_base::task;
use copepod_volume_operations::VolumeQuery;
use futures::{StreamExt, stream};
use serde_json::json;
use tokio::sync::mpsc;

use super::VolumeApiState;

const ALIVE_INTERVAL: Duration = Duration::from_secs(2);

pub async fn delete(
    State(service): VolumeApiState,
    Extension(caller): Extension<VolumeCaller>,
    Json(request): Json<CopyDeletion>,
) -> Response {
    tracing::info!(user = caller.name, ?request, "a client asks to delete a copy of a volume");

    // The deletion continues if the client leaves.
    let (sender, outcome) = mpsc::channel(1);
    task::isolated("volume copy deletion", async move {
        let report = match service.ask(VolumeQuery::DeleteCopy(request.id)).await {
            Ok(_) => MoveReport::Done("deleted".to_owned()),
            Err(status) => MoveReport::Failed(status.message().to_owned()),
        };
        let _ = sender.send(report).await;
    });

    let reports = stream::unfold(outcome, |mut outcome| async move {
        let report = tokio::time::timeout(ALIVE_INTERVAL, outcome.recv()).await.unwrap_or(Some(MoveReport::Alive));
        Some((report?, outcome))
    });
    let lines = reports.map(|report| Ok::<_, Infallible>(format!("{}\n", json!(report))));
    Response::new(Body::from_stream(lines))
}
