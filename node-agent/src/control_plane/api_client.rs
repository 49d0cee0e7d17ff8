//! A client for the cluster's API over the session's connection. Nodes have few permissions there, and work without it.

use std::{fmt::Display, time::Duration};

use bytes::Bytes;
use http::{Method, Request};
use http_body_util::BodyExt;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tonic::{body::Body, transport::Channel};
use tower::ServiceExt;

/// The time limit of a request.
const ANSWER_MAX: Duration = Duration::from_secs(2);

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum ApiError {
    #[error("no server is reachable: {0}")]
    Unanswered(String),
    #[error("{message} ({code})")]
    Refused { code: u16, message: String },
}

/// Sends a GET request to `server`, the leader.
pub async fn get<T: DeserializeOwned>(server: Option<Channel>, path: &str) -> Result<T, ApiError> {
    ask(server, Method::GET, path, Body::empty()).await
}

pub async fn create<T: DeserializeOwned>(server: Option<Channel>, path: &str, object: &Value) -> Result<T, ApiError> {
    ask(server, Method::POST, path, Body::new(object.to_string())).await
}

/// Sends a JSON merge patch, and returns the object after it.
pub async fn merge(server: Option<Channel>, path: &str, patch: &Value) -> Result<Value, ApiError> {
    ask(server, Method::PATCH, path, Body::new(patch.to_string())).await
}

/// A request whose answer is no object, and may take its time.
pub async fn bytes(server: Option<Channel>, method: Method, path: &str, patience: Duration) -> Result<Bytes, ApiError> {
    exchange(server, method, path, Body::empty(), patience).await
}

async fn ask<T: DeserializeOwned>(
    server: Option<Channel>,
    method: Method,
    path: &str,
    body: Body,
) -> Result<T, ApiError> {
    let answer = exchange(server, method, path, body, ANSWER_MAX).await?;
    serde_json::from_slice(&answer).map_err(|error| ApiError::Unanswered(error.to_string()))
}

async fn exchange(
    server: Option<Channel>,
    method: Method,
    path: &str,
    body: Body,
    patience: Duration,
) -> Result<Bytes, ApiError> {
    let unanswered = |why: &dyn Display| ApiError::Unanswered(why.to_string());
    let server = server.ok_or_else(|| unanswered(&"the agent is not connected"))?;
    let content_type = if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
    let request = Request::builder().method(method).uri(path);
    let request = request.header("content-type", content_type).header("accept", "application/json");
    let request = request.body(body).map_err(|error| unanswered(&error))?;
    let answer = async {
        let answer = server.oneshot(request).await.map_err(|error| unanswered(&error))?;
        let status = answer.status();
        let body = answer.into_body().collect().await.map_err(|error| unanswered(&error))?.to_bytes();
        Ok::<_, ApiError>((status, body))
    };
    let (status, body) = tokio::time::timeout(patience, answer).await.map_err(|late| unanswered(&late))??;
    if !status.is_success() {
        let told: Value = serde_json::from_slice(&body).unwrap_or_default();
        let message = told["message"].as_str().unwrap_or("no reason was given").to_owned();
        return Err(ApiError::Refused { code: status.as_u16(), message });
    }
    Ok(body)
}
