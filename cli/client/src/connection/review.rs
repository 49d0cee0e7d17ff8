//! Has the server review each write, and sends a refused one again once its hazards are accepted.
//!
//! The first attempt accepts nothing, so a write without hazards costs no further request. Each later attempt is
//! reviewed again, so a hazard that arose while a question was open is not accepted with the others.

use bytes::Bytes;
use copepod_api::{
    StatusResult,
    hazards::{Acceptance, Hazard},
};
use futures::future::BoxFuture;
use http::{Method, Request};

use super::Client;
use crate::{
    consent::{Consent, ConsentMode},
    error::{CliResult, ErrorContext},
};

impl Client {
    pub fn consent(&self) -> &Consent {
        &self.consent
    }

    /// Returns a client that takes its consent from a command's flags.
    pub fn with_consent(&self, consent: &Consent) -> Client {
        Client { consent: consent.clone(), ..self.clone() }
    }

    /// Returns a client for dry runs only. It collects their hazards in a consent of its own, so that a command can
    /// show its plan first, and ask about all hazards at once.
    pub fn previewing(&self) -> Client {
        self.with_consent(&Consent::of(Vec::new(), ConsentMode::Plan))
    }

    /// Returns a client for a command's own temporary objects, whose requests to the Kubernetes API are not reviewed.
    pub fn without_review(&self) -> Client {
        Client { asks_for_review: false, ..self.clone() }
    }

    /// Fails unless these hazards in the client's cluster are accepted.
    pub fn obtain_consent(&self, found: Vec<Hazard>) -> BoxFuture<'_, CliResult> {
        // The future is boxed, because the lookup of the cluster's name is itself a request.
        Box::pin(self.consent.obtain(found, async { format!("cluster {}", self.cluster().await) }))
    }

    pub(super) async fn reviewed<T, F: Future<Output = CliResult<StatusResult<T>>>>(
        &self,
        request: Request<Bytes>,
        send: impl Fn(Request<Bytes>) -> F,
    ) -> CliResult<StatusResult<T>> {
        if !self.asks_for_review {
            return send(request).await;
        }

        let mut acceptance = Acceptance::default();
        loop {
            let answer = send(with_acceptance(request.clone(), &acceptance)?).await?;
            let found = answer.as_ref().err().map(Hazard::listed_in).unwrap_or_default();
            if found.iter().all(|hazard| acceptance.0.contains(&hazard.id)) {
                return Ok(answer);
            }

            acceptance.0.extend(found.iter().map(|hazard| hazard.id.clone()));
            self.obtain_consent(found).await?;
        }
    }
}

/// Copepod's own endpoints review every request, and the Kubernetes API only those that ask for it.
fn with_acceptance(mut request: Request<Bytes>, acceptance: &Acceptance) -> CliResult<Request<Bytes>> {
    let uri = request.uri();
    if request.method() == Method::GET || acceptance.0.is_empty() && uri.path().starts_with("/copepod/") {
        return Ok(request);
    }

    let separator = if uri.query().is_some() { '&' } else { '?' };
    let extended = format!("{uri}{separator}{}", acceptance.to_query());
    *request.uri_mut() = extended.parse().context("failed to build the request")?;
    Ok(request)
}
