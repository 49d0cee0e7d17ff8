//! HTTP as the ACME client needs it: answers are bounded, and the pause that an authority asks for is kept.

use std::{
    future::Future,
    pin::Pin,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use copepod_identity::TrustedCertificates;
use copepod_transport::pool::{self, PooledClient};
use http::{Request, StatusCode, header::RETRY_AFTER};
use http_body_util::Limited;
use hyper_rustls::HttpsConnectorBuilder;
use instant_acme::{BodyWrapper, BytesResponse, HttpClient};
use tokio_rustls::rustls::{
    ClientConfig, RootCertStore,
    crypto::ring,
    pki_types::{CertificateDer, pem::PemObject},
};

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
        let tls = tls_config(authorities)?;
        let connector = HttpsConnectorBuilder::new()
            .with_tls_config(tls)
            .https_only()
            .enable_http1()
            .wrap_connector(pool::direct(None));
        Ok(AcmeHttpClient { client: PooledClient::new(connector), rest: Arc::default() })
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
        let (answer, rest) = (self.client.request(request), self.rest.clone());
        Box::pin(async move {
            let other = |error: Box<dyn std::error::Error + Send + Sync>| instant_acme::Error::Other(error);
            let answer = tokio::time::timeout(ANSWER_WAIT_MAX, answer).await.map_err(|_| other("timed out".into()))?;
            let answer = answer.map_err(|error| other(whole(&error).into()))?;
            if [StatusCode::TOO_MANY_REQUESTS, StatusCode::SERVICE_UNAVAILABLE].contains(&answer.status()) {
                let said = answer.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok());
                *rest.lock().unwrap_or_else(PoisonError::into_inner) = said.and_then(retry_after);
            }
            Ok(BytesResponse::from(answer.map(|body| Limited::new(body, ANSWER_BYTES_MAX))))
        })
    }
}

/// `authorities` (PEM) certify the server, or are its own certificate; without them, the machine's do.
pub fn tls_config(authorities: Option<&str>) -> Result<ClientConfig, String> {
    let trusted = match authorities {
        Some(pem) => {
            let certificates = CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>();
            let certificates = certificates.map_err(|error| format!("invalid PEM certificate: {error}"))?;
            if certificates.is_empty() {
                return Err("no PEM certificate found".to_owned());
            }
            TrustedCertificates::of(certificates)
        }
        None => {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
            TrustedCertificates::from_roots(roots)
        }
    };
    let trusted = trusted.map_err(|error| error.to_string())?;
    let tls = ClientConfig::builder_with_provider(ring::default_provider().into());
    let tls = tls.with_safe_default_protocol_versions().map_err(|error| error.to_string())?;
    Ok(tls.dangerous().with_custom_certificate_verifier(trusted).with_no_client_auth())
}

/// Seconds, or a date.
fn retry_after(said: &str) -> Option<SystemTime> {
    match said.trim().parse() {
        Ok(seconds) => SystemTime::now().checked_add(Duration::from_secs(seconds)),
        Err(_) => httpdate::parse_http_date(said).ok(),
    }
}

/// The error with all its causes, which say what went wrong.
pub fn whole(error: &(dyn std::error::Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |&error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}
