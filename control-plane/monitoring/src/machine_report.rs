//! The route at which `copepod report` gets this server's part.

use axum::{Router, response::Response, routing::get};
use copepod_api::Status;
use copepod_base::machine_report;
use copepod_rpc::{answer, refusal};
use serde_json::json;

pub fn router() -> Router {
    Router::new().route("/copepod/v1/report", get(report))
}

async fn report() -> Response {
    match machine_report::collect().await {
        Some(files) => answer(200, &json!(files)),
        None => refusal(&Status::internal("this server failed to examine its machine")),
    }
}
