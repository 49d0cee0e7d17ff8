//! Repeats a read-only request that a change of the leader has interrupted.

use std::time::{Duration, Instant};

use crate::{client::ObjectResult, error::CliResult};

/// How long after its first failure a request is repeated. It covers an election and the start of the leader's tasks.
const RETRY_WINDOW: Duration = Duration::from_secs(10);

const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Sends a request again while the server responds with 503 or 504. The request must not change anything, because a
/// failed attempt may have been executed.
pub async fn repeat_query<F>(send: impl FnMut() -> F) -> CliResult<ObjectResult>
where
    F: Future<Output = CliResult<ObjectResult>>,
{
    repeat_for(RETRY_WINDOW, send).await
}

async fn repeat_for<F>(window: Duration, mut send: impl FnMut() -> F) -> CliResult<ObjectResult>
where
    F: Future<Output = CliResult<ObjectResult>>,
{
    let mut first_failure: Option<Instant> = None;
    loop {
        let response = send().await?;
        let is_temporary = response.as_ref().is_err_and(|status| matches!(status.code(), 503 | 504));
        if !is_temporary || first_failure.get_or_insert_with(Instant::now).elapsed() >= window {
            return Ok(response);
        }

        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use copepod_api::Status;
    use serde_json::Value;

    use super::*;

    #[tokio::test]
    async fn only_temporary_failures_are_repeated_and_only_within_the_window() {
        for (window, failures, expected) in [
            (Duration::MAX, [503, 504], None),
            (Duration::MAX, [503, 409], Some(409)),
            (Duration::MAX, [403, 503], Some(403)),
            (Duration::ZERO, [503, 504], Some(503)),
        ] {
            let mut refusals = failures.into_iter().map(|code| Status::new(code, "Failure", "refused".to_owned()));
            let response = repeat_for(window, || std::future::ready(Ok(refusals.next().map_or(Ok(Value::Null), Err))));

            assert_eq!(response.await.unwrap().err().map(|status| status.code()), expected, "{failures:?}");
        }
    }
}
