//! Requests to `/copepod/v1/apply`: a server's limits, and transactions.

use copepod_api::{
    ClusterLevel, StatusResult,
    transactions::{APPLY_PATH, ApplyRequest, ApplyResponse, ServerLimits},
};
use http::Method;
use serde::{Deserialize, Serialize};

use super::{Client, JSON};
use crate::error::{CliResult, ErrorContext};

impl Client {
    pub async fn transact<M: Serialize>(&self, request: &ApplyRequest<M>) -> CliResult<StatusResult<ApplyResponse>> {
        self.transact_encoded(encode(request)?).await
    }

    /// Sends a request that [`encode`] has returned.
    pub async fn transact_encoded(&self, request: String) -> CliResult<StatusResult<ApplyResponse>> {
        match self.send(Method::POST, APPLY_PATH, JSON, request.into()).await? {
            Ok(response) => serde_json::from_value(response).context("the response to a transaction").map(Ok),
            Err(status) => Ok(Err(status)),
        }
    }

    /// Returns `None` if the server has no transactions.
    pub async fn limits(&self) -> CliResult<Option<ServerLimits>> {
        let answer = match self.known_limits.get() {
            Some(known) => known.clone(),
            None => match self.get(APPLY_PATH).await? {
                Ok(answer) => answer,
                Err(status) if matches!(status.code(), 400 | 403..=405) => return Ok(None),
                Err(status) => return Err(status.into()),
            },
        };
        let limits = Option::<ServerLimits>::deserialize(&answer).context("the server's limits")?;

        // An apply asks several times. At a lower level, an upgrade or a new leader may change the response.
        if limits.as_ref().is_some_and(|limits| limits.level >= ClusterLevel::NEWEST) {
            self.known_limits.get_or_init(|| answer);
        }
        Ok(limits)
    }
}

pub fn encode<M: Serialize>(request: &ApplyRequest<M>) -> CliResult<String> {
    serde_json::to_string(request).context("failed to encode a transaction")
}
