//! Answers the requests that change nothing: plans, and the list of copies.

use axum::{Json, extract::State, response::Response};
use copepod_api::{standby::PromotionRequest, volume_copies::CopyQuery, volume_moves::MoveRequest};
use copepod_volume_operations::{VolumeQuery, VolumeReply};
use serde_json::{Value, json};

use super::{VolumeApiState, respond, running_nodes};

pub async fn plan_moves(State(service): VolumeApiState, Json(request): Json<MoveRequest>) -> Response {
    respond(service.ask(VolumeQuery::Moves(request)).await.map(content))
}

pub async fn plan_promotions(State(service): VolumeApiState, Json(request): Json<PromotionRequest>) -> Response {
    let mut reply = service.ask(VolumeQuery::Promotions(request.clone())).await;

    // A restore asks only for standbys. It deletes the node, and the review of that has the hazard.
    if let Ok(VolumeReply::Promotions(plans)) = &mut reply
        && !request.standbys_only
    {
        running_nodes::add_to_promotions(&service.backups, request.node.as_deref(), plans).await;
    }
    respond(reply.map(content))
}

pub async fn list_copies(State(service): VolumeApiState, Json(query): Json<CopyQuery>) -> Response {
    respond(service.ask(VolumeQuery::Copies(query)).await.map(content))
}

fn content(reply: VolumeReply) -> Value {
    match reply {
        VolumeReply::Moves(moves) => json!(moves),
        VolumeReply::Promotions(promotions) => json!(promotions),
        VolumeReply::Copies(report) => json!(report),
        VolumeReply::DryRun(plan) => json!(plan.message),
        VolumeReply::Deleted => Value::Null,
    }
}
