//! HTTP as the ACME client needs it: answers are bounded, and the pause that an authority asks for is kept.

use std::{
    future::Future,
    pin::Pin,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use copepod_api::error_chain;
use copepod_transport::{pool::PooledClient, redirect::is_tls, retry_after, tls::ServerTrust};
use http::{Request, StatusCode};
use http_body_util::Limited;
use instant_acme::{BodyWrapper, BytesResponse, HttpClient};

/// A chain of certificates has some ten thousand bytes.
const ANSWER_BYTES_MAX: usize = 1 << 20;

/// Until an answer begins.
const ANSWER_WAIT_MAX: Duration = Duration::from_secs(30);

#[derive(Clone)]
pub struct AcmeHttpClient {
    client: PooledClient,
    rest: Arc<Mutex<Option<SystemTime>>>,
}

impl AcmeHttpClient {
    pub fn new(authorities: Option<&str>) -> Result<AcmeHttpClient, String> {
        let client = PooledClient::external(ServerTrust::bundle_or_system(authorities)?.config(), None);
        Ok(AcmeHttpClient { client, rest: Arc::default() })
    }

    /// How many seconds the authority wants to be left alone.
    pub fn rest(&self) -> Option<i64> {
        let until = *self.rest.lock().unwrap_or_else(PoisonError::into_inner);
        let rest = until?.duration_since(SystemTime::now()).ok()?;
        i64::try_from(rest.as_secs()).ok()
    }
}

impl HttpClient for AcmeHttpClient {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, instant_acme::Error>> + Send>> {
        if !is_tls(request.uri()) {
            return Box::pin(std::future::ready(Err(instant_acme::Error::Other(
                "ACME requires an https:// URL".into(),
            ))));
        }
        let (answer, rest) = (self.client.request(request), self.rest.clone());
        Box::pin(async move {
            let other = |error: Box<dyn std::error::Error + Send + Sync>| instant_acme::Error::Other(error);
            let answer = tokio::time::timeout(ANSWER_WAIT_MAX, answer).await.map_err(|_| other("timed out".into()))?;
            let answer = answer.map_err(|error| other(error_chain(&error).into()))?;
            if [StatusCode::TOO_MANY_REQUESTS, StatusCode::SERVICE_UNAVAILABLE].contains(&answer.status()) {
                let until = retry_after(answer.headers()).and_then(|wait| SystemTime::now().checked_add(wait));
                *rest.lock().unwrap_or_else(PoisonError::into_inner) = until;
            }
            Ok(BytesResponse::from(answer.map(|body| Limited::new(body, ANSWER_BYTES_MAX))))
        })
    }
}
