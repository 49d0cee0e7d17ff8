//! Requests a site's path from a new pod, and if that fails, from the site's other pods.
//!
//! `copepod_pods::site_check` decides what the result means. Redirects are not followed.

mod target;

use std::{net::IpAddr, time::Duration};

use copepod_api::{Timestamp, pod::site_check::is_takeover};
use copepod_interfaces::ClusterNetworkState;
use copepod_pods::site_check::{SiteCheck, SiteComparison};
use copepod_routes::BackendProtocol;
use copepod_transport::{Stream, tls::ServerTrust};
use futures::{StreamExt, stream::FuturesUnordered};
use http::{Request, StatusCode, header};
use http_body_util::Empty;
use k8s_openapi::api::core::v1::Pod;
use rustls::pki_types::ServerName;

use self::target::SiteTarget;
use super::{
    RunningContainer,
    http::{dial, exchange},
    port, shortened,
};
use crate::secret_masks::mask_output;

/// A front page may do real work, unlike a health endpoint.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The same when a release depends on the result, where a slow page must not count as a failing one. A new and an old pod
/// that both time out take less than the 90 s after which a release is rolled back.
const TAKEOVER_RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// How many of the site's other pods are asked.
const OLD_PODS_MAX: usize = 8;

pub async fn compare(
    of: &RunningContainer<'_>,
    pod: &Pod,
    state: &SiteCheck,
    cluster: &ClusterNetworkState,
) -> SiteComparison {
    let probe = of.wanted.readiness_probe.as_ref().and_then(|probe| probe.tcp_socket.as_ref());
    let port = probe.and_then(|probe| port(of.wanted, &probe.port).ok());
    let Some(site) = port.and_then(|port| SiteTarget::find(cluster, pod, port)) else { return SiteComparison::Alone };

    let own: Vec<IpAddr> = of.ips.iter().filter_map(|ip| ip.parse().ok()).collect();
    let others: Vec<IpAddr> = site.ready_addresses(cluster).filter(|it| !own.contains(it)).take(OLD_PODS_MAX).collect();
    let Some(address) = own.first().filter(|_| !others.is_empty() || state.is_held(pod)) else {
        return SiteComparison::Alone;
    };

    let timeout = if is_takeover(pod) { TAKEOVER_RESPONSE_TIMEOUT } else { RESPONSE_TIMEOUT };
    let Err(failure) = check(&site, *address, timeout).await else { return SiteComparison::Works };

    let old_asked_at = Timestamp::now();
    let responses: FuturesUnordered<_> = others.into_iter().map(|other| check(&site, other, timeout)).collect();
    let old_pod_works = responses.any(|response| std::future::ready(response.is_ok())).await;

    let what = format!("GET {}{} {failure}", site.host, site.path);
    SiteComparison::Fails { what: shortened(&mask_output(of.node, of.pod, &what)), old_pod_works, old_asked_at }
}

/// The error follows the request in a sentence.
async fn check(site: &SiteTarget, address: IpAddr, timeout: Duration) -> Result<(), String> {
    match tokio::time::timeout(timeout, request_status(site, address)).await {
        Ok(Ok(status)) if status < StatusCode::INTERNAL_SERVER_ERROR.as_u16() => Ok(()),
        Ok(Ok(status)) => Err(format!("returned status {status}")),
        Ok(Err(error)) => Err(format!("failed ({error})")),
        Err(_) => Err(format!("got no response within {} s", timeout.as_secs())),
    }
}

async fn request_status(site: &SiteTarget, address: IpAddr) -> Result<u16, String> {
    let stream = connect(site, address).await?;

    // Without these headers, many applications only redirect to HTTPS, which would pass.
    let mut request = Request::builder()
        .header(header::USER_AGENT, "copepod-site-check")
        .header(header::ACCEPT, "*/*")
        .header("x-forwarded-host", &site.host)
        .header("x-forwarded-port", "443")
        .header("x-forwarded-proto", "https")
        .header("x-forwarded-scheme", "https");

    if site.backend.protocol == BackendProtocol::Http1 {
        request = request.uri(&site.path).header(header::HOST, &site.pod_host).header(header::CONNECTION, "close");
        let request = request.body(Empty::new()).map_err(|error| error.to_string())?;
        return exchange(stream, request).await.map(|(response, _)| response.code);
    }

    let scheme = if site.backend.tls.is_some() { "https" } else { "http" };
    let request = request.uri(format!("{scheme}://{}{}", site.pod_host, site.path)).body(());
    exchange_http2(stream, request.map_err(|error| error.to_string())?).await.map_err(|error| error.to_string())
}

/// Certificates are not checked, as in other probes.
async fn connect(site: &SiteTarget, address: IpAddr) -> Result<Box<dyn Stream>, String> {
    let stream = dial(&address.to_string(), site.backend.port).await?;
    let Some(tls) = &site.backend.tls else { return Ok(Box::new(stream)) };

    let mut config = ServerTrust::any().config();
    config.alpn_protocols = match site.backend.protocol {
        BackendProtocol::Http1 => vec![b"http/1.1".to_vec()],
        BackendProtocol::H2c => vec![b"h2".to_vec()],
    };
    let name = ServerName::try_from(tls.hostname.clone()).unwrap_or_else(|_| address.into());
    let stream = tokio_rustls::TlsConnector::from(std::sync::Arc::new(config)).connect(name, stream).await;
    Ok(Box::new(stream.map_err(|error| format!("TLS handshake: {error}"))?))
}

async fn exchange_http2(stream: Box<dyn Stream>, request: Request<()>) -> Result<u16, h2::Error> {
    let (sender, connection) = h2::client::handshake(stream).await?;
    let mut response = std::pin::pin!(async {
        let (response, _) = sender.ready().await?.send_request(request, true)?;
        Ok(response.await?.status().as_u16())
    });
    tokio::select! {
        status = &mut response => status,
        _ = connection => response.await,
    }
}

#[cfg(test)]
mod tests {
    use copepod_routes::BackendTarget;

    use super::*;
    use crate::probes_and_hooks::http::tests::serve;

    const LOCALHOST: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    fn site(port: u16, protocol: BackendProtocol, path: &str) -> SiteTarget {
        let backend = BackendTarget { port, protocol, ..BackendTarget::default() }.into();
        SiteTarget { backend, host: "shop.test".into(), pod_host: "shop.test".into(), path: path.into() }
    }

    #[tokio::test]
    async fn a_status_below_500_passes_and_no_redirect_is_followed() {
        let (port, mut requests) =
            serve(|_, path| format!("HTTP/1.1 {} Any\r\nLocation: /500\r\n\r\n", &path[1..])).await;

        for (status, passes) in [(200, true), (302, true), (404, true), (499, true), (500, false), (502, false)] {
            let result =
                check(&site(port, BackendProtocol::Http1, &format!("/{status}")), LOCALHOST, RESPONSE_TIMEOUT).await;
            assert_eq!(result, if passes { Ok(()) } else { Err(format!("returned status {status}")) });

            let request = requests.recv().await.unwrap();
            assert!(request.contains("Host: shop.test\r\n") && request.contains("X-Forwarded-Proto: https\r\n"));
        }
    }

    #[tokio::test]
    async fn an_http2_backend_is_asked_in_http2() {
        let listener = tokio::net::TcpListener::bind((LOCALHOST, 0)).await.unwrap();
        let site = site(listener.local_addr().unwrap().port(), BackendProtocol::H2c, "/api");
        tokio::spawn(async move {
            let mut connection = h2::server::handshake(listener.accept().await.unwrap().0).await.unwrap();
            while let Some(Ok((request, mut sender))) = connection.accept().await {
                let status = if request.uri() == "http://shop.test/api" { 503 } else { 404 };
                sender.send_response(http::Response::builder().status(status).body(()).unwrap(), true).unwrap();
            }
        });

        assert_eq!(check(&site, LOCALHOST, RESPONSE_TIMEOUT).await, Err("returned status 503".to_owned()));
    }
}
