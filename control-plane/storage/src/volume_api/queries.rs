//! Answers the requests that change nothing: plans, and the list of copies.

use axum::{Json, extract::State, response::Response};
use copepod_api::{standby::PromotionRequest, volume_copies::CopyQuery, volume_moves::MoveRequest};
use copepod_volume_operations::{VolumeQuery, VolumeReply};
use serde_json::{Value, json};

use super::{VolumeApiState, respond};

pub async fn plan_moves(State(service): VolumeApiState, Json(request): Json<MoveRequest>) -> Response {
    respond(service.ask(VolumeQuery::Moves(request)).await.map(content))
}

pub async fn plan_promotions(State(service): VolumeApiState, Json(request): Json<PromotionRequest>) -> Response {
    respond(service.ask(VolumeQuery::Promotions(request)).await.map(content))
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
