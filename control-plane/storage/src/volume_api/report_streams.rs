//! The endpoints that respond with one `MoveReport` per line.
//!
//! Clients up to version 0.3.0 move, promote and adopt through them. Each such request creates an operation, and
//! streams its status.

use std::{convert::Infallible, sync::Arc, time::Duration};

use axum::{Extension, Json, body::Body, extract::State, response::Response};
use copepod_api::{
    Key, Status, StatusResult,
    standby::PlannedPromotion,
    volume_copies::{CopyAdoption, CopyDeletion},
    volume_moves::{MoveReport, MoveRequest},
    volume_operations::{
        OperationPhase, OperationRequest, OperationSource, OperationSpec, OperationStatus, VOLUME_OPERATIONS,
    },
};
use copepod_apiserver::VolumeCaller;
use copepod_base::task;
use copepod_rpc::refusal;
use copepod_volume_operations::VolumeQuery;
use futures::{StreamExt, stream};
use serde::Deserialize;
use serde_json::json;
use tokio::sync::mpsc;

use super::{VolumeApiState, operations::note_claims};
use crate::volume_service::VolumeService;

/// How many reports wait for the client. Further ones are dropped, except for the last.
const REPORTS_AHEAD: usize = 64;

const ALIVE_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AdoptionBody {
    #[serde(flatten)]
    request: CopyAdoption,
    #[serde(default)]
    dry_run: bool,
    /// The user has named a PV, and not this copy.
    #[serde(default)]
    only_last_files: bool,
}

pub async fn move_volumes(
    State(service): VolumeApiState,
    Extension(caller): Extension<VolumeCaller>,
    Json(request): Json<MoveRequest>,
) -> Response {
    let spec = OperationSpec::of_move(&request);
    stream_operation(service, caller, OperationRequest { namespace: request.namespace, spec, dry_run: false })
}

pub async fn promote(
    State(service): VolumeApiState,
    Extension(caller): Extension<VolumeCaller>,
    Json(planned): Json<PlannedPromotion>,
) -> Response {
    let Some(spec) = OperationSpec::of_promotion(&planned) else {
        return refusal(&Status::bad_request("the plan names no copy"));
    };
    stream_operation(service, caller, OperationRequest { namespace: planned.namespace, spec, dry_run: false })
}

pub async fn adopt(
    State(service): VolumeApiState,
    Extension(caller): Extension<VolumeCaller>,
    Json(AdoptionBody { request, dry_run, only_last_files }): Json<AdoptionBody>,
) -> Response {
    let mut spec = OperationSpec::of_adoption(&request.claim, &request.id);
    spec.consent.only_last_files = only_last_files;
    stream_operation(service, caller, OperationRequest { namespace: request.namespace, spec, dry_run })
}

/// Deletes a copy. This is no operation, but many files take long to remove.
pub async fn delete_copy(
    State(service): VolumeApiState,
    Extension(caller): Extension<VolumeCaller>,
    Json(request): Json<CopyDeletion>,
) -> Response {
    tracing::info!(user = caller.name, ?request, "a client asks to delete a copy of a volume");
    let (reports, response) = report_stream();
    task::isolated("volume copy deletion", async move {
        let deleted = service.ask(VolumeQuery::DeleteCopy(request.id)).await;
        let _ = reports.send(deleted.map_or_else(failure, |_| MoveReport::Done("deleted".to_owned()))).await;
    });
    response
}

fn stream_operation(service: Arc<VolumeService>, caller: VolumeCaller, request: OperationRequest) -> Response {
    note_claims(&request.namespace, &request.spec);
    let (reports, response) = report_stream();
    task::isolated("volume operation reports", async move {
        if let Some(last) = run_operation(&service, &caller.name, request, &reports).await.transpose() {
            let _ = reports.send(last.unwrap_or_else(failure)).await;
        }
    });
    response
}

/// Returns the last report, or `None` if the outcome is unknown. A client takes that for the loss of the leader.
async fn run_operation(
    service: &VolumeService,
    user: &str,
    request: OperationRequest,
    reports: &mpsc::Sender<MoveReport>,
) -> StatusResult<Option<MoveReport>> {
    let started = service.start(user, request.clone()).await?;
    if request.dry_run {
        return Ok(Some(MoveReport::Done(started.message)));
    }

    let key = Key::new(VOLUME_OPERATIONS, request.namespace.as_str(), started.name.as_str());
    let mut reported = OperationStatus::default();
    let followed = service.follow(&key, |status| {
        report_changes(&reported, status, reports);
        reported = status.clone();
    });

    tokio::select! {
        ended = followed => match ended {
            Ok(status) if status.phase == OperationPhase::Done => Ok(Some(MoveReport::Done(status.message))),
            Ok(status) => Ok(Some(MoveReport::Failed(status.message))),
            Err(status) if status.code() == 404 => Err(status),
            Err(_) => Ok(None),
        },
        () = reports.closed() => {
            // Closing the connection is how these clients cancel a move.
            if request.spec.source == OperationSource::Live {
                service.cancel(&service.find(&key).await?).await?;
            }
            Ok(None)
        }
    }
}

fn report_changes(before: &OperationStatus, now: &OperationStatus, reports: &mpsc::Sender<MoveReport>) {
    for step in now.steps_after(before.n_steps) {
        let _ = reports.try_send(MoveReport::Step(step.clone()));
    }
    if !now.progress.is_empty() && now.progress != before.progress {
        let _ = reports.try_send(MoveReport::Progress(now.progress.clone()));
    }
}

/// Returns a response that has a line for each report, and ends when the sender is dropped.
fn report_stream() -> (mpsc::Sender<MoveReport>, Response) {
    let (sender, received) = mpsc::channel::<MoveReport>(REPORTS_AHEAD);
    let reports = stream::unfold(received, |mut received| async move {
        let report = tokio::time::timeout(ALIVE_INTERVAL, received.recv()).await.unwrap_or(Some(MoveReport::Alive));
        Some((report?, received))
    });
    let lines = reports.map(|report| Ok::<_, Infallible>(format!("{}\n", json!(report))));
    (sender, Response::new(Body::from_stream(lines)))
}

fn failure(status: Status) -> MoveReport {
    MoveReport::Failed(status.message().to_owned())
}
