//! When an authority wants its certificates renewed (ARI, RFC 9773): earlier than usual if it has to revoke them.

use std::time::Duration;

use copepod_api::Timestamp;
use copepod_controllers::services::certificates;
use instant_acme::{Account, CertificateIdentifier};
use rand::RngExt;
use tokio_rustls::rustls::pki_types::{CertificateDer, pem::PemObject};

use super::AcmeClient;

/// How often it is asked. Authorities revoke a day after they have said so at the earliest.
const INTERVAL: Duration = Duration::from_secs(6 * 3600);

/// How an authority knows the first certificate of a chain.
pub fn identifier(chain: &str) -> Option<CertificateIdentifier<'static>> {
    let certificate = CertificateDer::from_pem_slice(chain.as_bytes()).ok()?;
    CertificateIdentifier::try_from(&certificate).ok().map(CertificateIdentifier::into_owned)
}

/// A time that the authority suggests for a certificate; `known` if it still suits. `None` if it makes no suggestions.
pub async fn suggested(account: &Account, chain: &str, known: Option<Timestamp>) -> Option<Timestamp> {
    let (information, _) = account.renewal_info(&identifier(chain)?).await.ok()?;
    let window = information.suggested_window;
    let (start, end) = (window.start.unix_timestamp(), window.end.unix_timestamp());
    let is_within = |known: &Timestamp| (start..=end).contains(&known.as_second());
    // Any time of the window, so that not everybody comes at once.
    known.filter(is_within).or_else(|| Timestamp::from_second(rand::rng().random_range(start..=end.max(start))).ok())
}

/// Keeps the times of renewal at what the authority suggests, until dropped.
pub async fn keep(client: &AcmeClient) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        let made = certificates::made_by(&client.store.view(), &client.account.settings.directory.url);
        if made.is_empty() {
            continue;
        }
        let Ok((account, _)) = client.account.open().await else { continue };
        for (key, chain, known) in made {
            let Some(at) = suggested(&account, &chain, Some(known)).await.filter(|at| *at != known) else { continue };
            let request = certificates::renew_at(&client.store.view(), &key, &chain, at);
            if let Some(request) = request
                && let Err(status) = client.store.submit(vec![request]).await
            {
                tracing::debug!(%key, %status, "failed to store the renewal time that the CA suggests");
            }
        }
    }
}
