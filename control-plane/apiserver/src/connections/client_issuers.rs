//! Ends the connections whose client certificate is from a CA that a rotation has retired.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, PoisonError, Weak},
    time::Duration,
};

use copepod_base::task;
use rustls::pki_types::{CertificateDer, pem::PemObject};
use tokio_util::sync::CancellationToken;

use super::cut_off::CutOff;

/// How long requests in flight may take. Those that a server forwarded before it had its new certificate are among them.
const DRAIN_MAX: Duration = Duration::from_secs(1);

/// The open connections, by the name of the CA of their certificate.
#[derive(Default)]
pub struct ClientIssuers(Mutex<HashMap<Vec<u8>, IssuerConnections>>);

#[derive(Default)]
struct IssuerConnections {
    retired: CancellationToken,
    open: Vec<Weak<CutOff>>,
}

impl ClientIssuers {
    fn with<T>(&self, certificate: &CertificateDer<'_>, act: impl FnOnce(&mut IssuerConnections) -> T) -> T {
        let issuer = copepod_identity::issuer_name(certificate);
        act(self.0.lock().unwrap_or_else(PoisonError::into_inner).entry(issuer).or_default())
    }

    /// Returns what tells the connection to take no more requests.
    pub(super) fn enter(&self, certificate: &CertificateDer<'_>, connection: &Arc<CutOff>) -> CancellationToken {
        self.with(certificate, |IssuerConnections { retired, open }| {
            if retired.is_cancelled() {
                connection.cut();
            }
            if open.len() == open.capacity() {
                open.retain(|connection| connection.strong_count() > 0);
                open.reserve(open.len());
            }
            open.push(Arc::downgrade(connection));
            retired.clone()
        })
    }

    pub fn retire(&self, authority_pem: &str) {
        let Ok(authority) = CertificateDer::from_pem_slice(authority_pem.as_bytes()) else { return };
        let open = self.with(&authority, |connections| {
            connections.retired.cancel();
            std::mem::take(&mut connections.open)
        });
        task::isolated("connection drain", async move {
            tokio::time::sleep(DRAIN_MAX).await;
            open.iter().filter_map(Weak::upgrade).for_each(|connection| connection.cut());
        });
    }
}
