//! The route with which an administrator raises this server's log level.

use std::collections::BTreeMap;

use axum::{Router, extract::Query, response::Response, routing::post};
use copepod_api::Status;
use copepod_base::log_level::LogLevelChange;
use copepod_rpc::{answer, refusal};
use serde_json::json;

pub fn router() -> Router {
    Router::new().route("/copepod/v1/log-level", post(change))
}

async fn change(Query(query): Query<BTreeMap<String, String>>) -> Response {
    let change = LogLevelChange::from_query(|name| query.get(name).map(String::as_str));
    match change.and_then(|change| change.apply()) {
        Ok(()) => answer(200, &json!({})),
        Err(error) => refusal(&Status::bad_request(error.to_string())),
    }
}
