//! `/copepod/v1/manifests`: YAML as JSON. The console has no parser of its own, so a text means the same there as in
//! `copepod apply`.

use axum::{extract::Request, response::Response};
use copepod_api::{
    Status, StatusResult, User,
    decode::{self, DecodeLimits},
};
use serde_json::{Value, json};

use super::blocking;
use crate::{
    frontend::ApiFrontend,
    requests::{negotiation::Encoding, response},
};

pub async fn answer(front: &ApiFrontend, request: Request, user: User) -> StatusResult<Response> {
    let (parts, body) = request.into_parts();
    let body = front.bodies.read(&user, &parts.headers, body).await?;
    let bytes = body.bytes.clone();
    let answer = blocking(move || {
        let documents = decode::yaml_documents(&bytes, &DecodeLimits::default());
        let documents = documents.map_err(|error| Status::bad_request(error.to_string()))?;
        if let Some(field) = documents.iter().flat_map(|document| &document.duplicates).next() {
            return Err(Status::bad_request(format!("line {}: duplicate field {:?}", field.line, field.path)));
        }
        let documents: Value = documents.into_iter().map(|document| document.value).collect();
        Ok(json!({ "documents": documents }).to_string())
    });
    Ok(response::json(200, answer.await?, Encoding::Json))
}
