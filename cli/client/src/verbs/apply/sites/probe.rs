//! Asks a host that resolves to foreign addresses, such as those of a CDN, whether it forwards to the cluster.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use copepod_routes::SiteProbe;
use copepod_transport::{pool::PooledClient, read_body, redirect, tls::ServerTrust};
use http::{Request, Response, Uri};
use http_body_util::Empty;
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(3);

const HTTPS_PORT: u16 = 443;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeOutcome {
    /// The cluster's gateway has answered.
    Confirmed,
    /// An HTTPS URL redirects to itself.
    RedirectLoop,
    Unknown,
}

pub async fn send(host: &str, addresses: &[IpAddr], probe: &SiteProbe) -> ProbeOutcome {
    let addresses = addresses.iter().map(|address| SocketAddr::new(*address, HTTPS_PORT)).collect();
    // The request has no secret, and a load balancer may pass on a certificate of the cluster's own CA.
    let client = PooledClient::pinned(ServerTrust::any().config(), addresses);

    let exchange = async {
        let url: Uri = format!("https://{host}{}", probe.path()).parse().ok()?;
        let (head, body) = client.request(Request::get(&url).body(Empty::new()).ok()?).await.ok()?.into_parts();
        let body = read_body(body, SiteProbe::CONFIRMATION.len()).await.ok();
        Some(classify(&url, &Response::from_parts(head, body.as_deref())))
    };
    timeout(TIMEOUT, exchange).await.ok().flatten().unwrap_or(ProbeOutcome::Unknown)
}

/// The body is `None` if it is too long for a confirmation.
fn classify(url: &Uri, response: &Response<Option<&[u8]>>) -> ProbeOutcome {
    if *response.body() == Some(SiteProbe::CONFIRMATION.as_bytes()) {
        return ProbeOutcome::Confirmed;
    }

    let is_loop = response.status().is_redirection() && redirect::target(url, response.headers()).as_ref() == Ok(url);
    if is_loop { ProbeOutcome::RedirectLoop } else { ProbeOutcome::Unknown }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_confirmation_and_a_redirect_to_the_same_url_count() {
        for (status, location, body, expected) in [
            (200, "", SiteProbe::CONFIRMATION, ProbeOutcome::Confirmed),
            (200, "", "the previous server", ProbeOutcome::Unknown),
            (307, "https://shop.test/p", "", ProbeOutcome::RedirectLoop),
            (308, "https://www.shop.test/p", "", ProbeOutcome::Unknown),
            (302, "/login", "", ProbeOutcome::Unknown),
        ] {
            let response = Response::builder().status(status).header("location", location).body(Some(body.as_bytes()));
            assert_eq!(classify(&Uri::from_static("https://shop.test/p"), &response.unwrap()), expected, "{location}");
        }
    }
}
