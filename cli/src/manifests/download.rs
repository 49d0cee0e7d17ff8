//! Downloads manifests, for `copepod apply -f https://…`.

use std::time::Duration;

use copepod_api::error_chain;
use copepod_transport::pool::{self, PooledClient, TcpConnector};
use http::{HeaderName, Request, Response, Uri, header};
use http_body_util::{BodyExt, Empty, Limited};
use hyper::body::Incoming;
use hyper_rustls::HttpsConnectorBuilder;
use hyper_util::client::{legacy::connect::proxy::Tunnel, proxy::matcher::Matcher};
use rustls::{ClientConfig, RootCertStore, crypto::ring};
use tokio::time::timeout;
use tower::{BoxError, ServiceExt};

use crate::error::{CliError, CliResult, ErrorContext};

/// Time for the whole download; somebody waits at a terminal.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Release downloads redirect once, to a content network. More than five redirects are a loop.
const REDIRECTS_MAX: usize = 5;

pub fn is_address(text: &str) -> bool {
    text.starts_with("http://") || text.starts_with("https://")
}

pub async fn read(address: &str, n_bytes_max: usize) -> CliResult<Vec<u8>> {
    let late = |_| CliError::new(format!("{address}: no response within {} s", TIMEOUT.as_secs()));
    timeout(TIMEOUT, follow(address, n_bytes_max)).await.map_err(late)?
}

async fn follow(address: &str, n_bytes_max: usize) -> CliResult<Vec<u8>> {
    let mut place: Uri = address.parse().context(address)?;
    for _ in 0..=REDIRECTS_MAX {
        let response = get(&place).await.map_err(|error| error_chain(&*error)).context(address)?;
        let header =
            |name: HeaderName| response.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let status = response.status();
        if status.is_redirection() {
            let there = next(&place, header(header::LOCATION))
                .context(format_args!("{address} returned an invalid redirect"))?;
            if is_laid_open(&place, &there) {
                return Err(CliError::new(format!("{address} redirects to the unencrypted URL {there}"))
                    .hint("pass that URL directly if you trust the network"));
            }
            place = there;
            continue;
        }
        if !status.is_success() {
            return Err(CliError::new(format!("{address}: the server returned {status}")));
        }
        if header(header::CONTENT_TYPE).starts_with("text/html") {
            return Err(CliError::new(format!("{address} is a web page, not a manifest"))
                .hint("use the URL of the raw file; on GitHub, click `Raw`"));
        }
        let body = Limited::new(response.into_body(), n_bytes_max).collect().await;
        let body = body.context(format_args!("{address} (the download limit is {} MiB)", n_bytes_max >> 20))?;
        return Ok(body.to_bytes().into());
    }
    Err(CliError::new(format!("{address}: too many redirects")))
}

/// Resolves a redirect, whose location may be a full URL or a path on the same server.
fn next(place: &Uri, location: &str) -> Result<Uri, http::Error> {
    let mut parts = location.parse::<Uri>()?.into_parts();
    parts.scheme = parts.scheme.or_else(|| place.scheme().cloned());
    parts.authority = parts.authority.or_else(|| place.authority().cloned());
    Ok(Uri::from_parts(parts)?)
}

/// Whether a redirect leaves HTTPS, so that somebody on the way could change the content.
fn is_laid_open(from: &Uri, to: &Uri) -> bool {
    from.scheme_str() == Some("https") && to.scheme_str() != Some("https")
}

/// HTTPS goes through the proxy that the environment names, if there is one.
fn connector(place: &Uri) -> TcpConnector {
    let proxy = Matcher::from_env().intercept(place).filter(|_| place.scheme_str() == Some("https"));
    let Some(proxy) = proxy else { return pool::direct(None) };
    let mut tunnel = Tunnel::new(proxy.uri().clone(), pool::direct(None));
    if let Some(login) = proxy.basic_auth() {
        tunnel = tunnel.with_auth(login.clone());
    }
    TcpConnector::new(tunnel.map_err(BoxError::from))
}

async fn get(place: &Uri) -> Result<Response<Incoming>, BoxError> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    let tls = ClientConfig::builder_with_provider(ring::default_provider().into());
    let tls = tls.with_safe_default_protocol_versions()?.with_root_certificates(roots).with_no_client_auth();
    let connector = HttpsConnectorBuilder::new()
        .with_tls_config(tls)
        .https_or_http()
        .enable_http1()
        .wrap_connector(connector(place));
    Ok(PooledClient::new(connector).request(Request::get(place).body(Empty::new())?).await?)
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
    };

    use super::*;

    /// Serves these responses, one after the other. Returns the server's address.
    async fn serve(answers: Vec<String>) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = format!("http://{}/web.yaml", listener.local_addr().unwrap());
        tokio::spawn(async move {
            for answer in answers {
                let (mut stream, _) = listener.accept().await.unwrap();
                let _ = stream.read(&mut [0; 1024]).await;
                stream.write_all(format!("HTTP/1.1 {answer}").as_bytes()).await.unwrap();
            }
        });
        address
    }

    fn answer(header: &str, body: &str) -> String {
        format!("200 OK\r\n{header}\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}", body.len())
    }

    #[tokio::test]
    async fn a_file_is_read_wherever_it_has_gone() {
        let moved = "302 Found\r\nlocation: /v2/web.yaml\r\nconnection: close\r\n\r\n";
        let address = serve(vec![moved.to_owned(), answer("x: y", "kind: Pod")]).await;
        assert_eq!(read(&address, 100).await.unwrap(), b"kind: Pod");
    }

    #[test]
    fn an_encrypted_way_stays_encrypted() {
        let is_laid_open = |from: &str, location: &str| {
            let from = from.parse().unwrap();
            is_laid_open(&from, &next(&from, location).unwrap())
        };
        assert!(is_laid_open("https://a/x", "http://a/x"));
        assert!(!is_laid_open("https://a/x", "https://b/x"));
        assert!(!is_laid_open("https://a/x", "/y"));
        assert!(!is_laid_open("http://a/x", "http://b/x"));
    }

    #[tokio::test]
    async fn what_is_no_manifest_is_refused() {
        let refusals = [
            (answer("content-type: text/html; charset=utf-8", "<html>"), "is a web page"),
            (answer("x: y", &"x".repeat(101)), "length limit exceeded"),
            ("404 Not Found\r\nconnection: close\r\n\r\n".to_owned(), "the server returned 404 Not Found"),
        ];
        for (answer, told) in refusals {
            let failure = read(&serve(vec![answer]).await, 100).await.unwrap_err();
            assert!(failure.message.contains(told), "{failure}");
        }
        let moved = "302 Found\r\nlocation: /\r\nconnection: close\r\n\r\n".to_owned();
        let failure = read(&serve(vec![moved; 6]).await, 100).await.unwrap_err();
        assert!(failure.message.contains("too many redirects"), "{failure}");
    }
}
