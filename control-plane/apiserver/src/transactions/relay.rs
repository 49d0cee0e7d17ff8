//! Passes on the answer of another server. The server that took the request records it in the audit log, with the
//! objects that this answer names.

use axum::{body::Body, response::Response};
use copepod_api::{Status, StatusResult, transactions::ObjectPlace};
use copepod_store::View;
use serde::Deserialize;

use super::blocking;
use crate::audit::AuditNotes;

/// More than a server answers.
const ANSWER_BYTES_MAX: usize = 256 << 20;

/// The answer of `apply` has `results`, and that of `undo` has `objects`.
#[derive(Deserialize)]
struct AnswerOutline {
    #[serde(alias = "objects")]
    results: Vec<ResultOutline>,
}

#[derive(Deserialize)]
struct ResultOutline {
    #[serde(flatten)]
    place: ObjectPlace,
    change: Option<String>,
}

pub async fn pass_on(view: View, response: Response) -> StatusResult<Response> {
    let notes = AuditNotes::current();
    if !notes.is_recorded() || !response.status().is_success() {
        return Ok(response);
    }
    let (parts, body) = response.into_parts();
    let cut_off = |_| Status::timeout("lost the connection to the server that answered; the request was carried out");
    let bytes = axum::body::to_bytes(body, ANSWER_BYTES_MAX).await.map_err(cut_off)?;
    blocking(move || {
        let answer = serde_json::from_slice::<AnswerOutline>(&bytes);
        notes.set_incomplete(answer.is_err());
        let results = answer.into_iter().flat_map(|answer| answer.results);
        let touched = results.filter(|result| result.change.as_deref() != Some("kept"));
        notes.objects(&view, touched.map(|result| result.place.key()));
        Ok(Response::from_parts(parts, Body::from(bytes)))
    })
    .await
}
