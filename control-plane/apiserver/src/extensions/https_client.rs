//! The HTTPS client for webhooks and extension API servers, behind a service of the cluster or at any URL.
//!
//! Servers are not part of the pod network. A service is therefore reached through a tunnel to the node of one of its
//! pods, like the proxy subresources.

use std::{fmt, sync::Arc};

use copepod_api::resource::SERVICES;
use copepod_identity::IssuedCertificate;
use copepod_store::View;
use copepod_transport::{Stream, tls::ServerTrust};
use http::Uri;
use rustls::{
    ClientConfig,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
};
use serde_json::Value;
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};

use crate::{PortForwardQuery, Tunnels, tunnels::target};

const HTTPS: u16 = 443;

/// The address of a program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpsAddress {
    place: HostOrService,
    /// Path and query.
    pub path: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum HostOrService {
    Service { namespace: String, name: String, port: u16 },
    Host { name: String, port: u16 },
}

impl fmt::Display for HttpsAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "https://{}{}", self.authority(), self.path)
    }
}

impl HttpsAddress {
    /// Parses a `clientConfig`: a `url`, or a `service`.
    pub fn of(client: &Value) -> Result<HttpsAddress, String> {
        let service = &client["service"];
        if service.is_object() {
            let text = |field: &str| service[field].as_str().unwrap_or_default().to_owned();
            let port = service["port"].as_u64().and_then(|port| u16::try_from(port).ok()).unwrap_or(HTTPS);
            let path = text("path");
            return Ok(HttpsAddress {
                place: HostOrService::Service { namespace: text("namespace"), name: text("name"), port },
                path: if path.is_empty() { "/".to_owned() } else { path },
            });
        }
        let url = client["url"].as_str().unwrap_or_default();
        let uri: Uri = url.parse().map_err(|error| format!("invalid URL {url:?}: {error}"))?;
        let host = uri.host().ok_or_else(|| format!("URL {url:?} has no host"))?;
        Ok(HttpsAddress {
            place: HostOrService::Host { name: host.to_owned(), port: uri.port_u16().unwrap_or(HTTPS) },
            path: uri.path().to_owned(),
        })
    }

    /// The name that the program's certificate must contain.
    fn host(&self) -> String {
        match &self.place {
            HostOrService::Service { namespace, name, .. } => format!("{name}.{namespace}.svc"),
            HostOrService::Host { name, .. } => name.clone(),
        }
    }

    pub fn authority(&self) -> String {
        format!("{}:{}", self.host(), self.port())
    }

    fn port(&self) -> u16 {
        match self.place {
            HostOrService::Service { port, .. } | HostOrService::Host { port, .. } => port,
        }
    }

    /// The address of a program behind a port of a service.
    pub fn of_service(namespace: &str, name: &str, port: u16) -> HttpsAddress {
        let place = HostOrService::Service { namespace: namespace.to_owned(), name: name.to_owned(), port };
        HttpsAddress { place, path: "/".to_owned() }
    }

    /// One of the ready pods of a service, in turn; `None` for a URL.
    pub fn choose_pod(&self, view: &View) -> Result<Option<PortForwardQuery>, String> {
        let HostOrService::Service { namespace, name, port } = &self.place else { return Ok(None) };
        match target::resolve_service(view, namespace, name, *port) {
            Ok(target) => Ok(Some(target.query)),
            Err(status) if status.code() == 404 => Err(format!("{} {name:?} not found", SERVICES.plural)),
            Err(status) => Err(status.message().to_owned()),
        }
    }

    /// Connects to the program with a TLS configuration of the caller's.
    pub async fn connect_with(
        &self,
        view: &View,
        tunnels: &dyn Tunnels,
        tls: Arc<ClientConfig>,
    ) -> Result<TlsStream<Box<dyn Stream>>, String> {
        self.connect_to(self.choose_pod(view)?, tunnels, tls).await
    }

    /// The same with the result of `choose_pod`.
    pub async fn connect_to(
        &self,
        pod: Option<PortForwardQuery>,
        tunnels: &dyn Tunnels,
        tls: Arc<ClientConfig>,
    ) -> Result<TlsStream<Box<dyn Stream>>, String> {
        let connection: Box<dyn Stream> = match pod {
            Some(pod) => {
                let link = tunnels.forward(pod).await.map_err(|status| status.message().to_owned())?;
                Box::new(link.into_connection())
            }
            None => {
                let stream = TcpStream::connect((self.host().trim_matches(['[', ']']), self.port())).await;
                let stream = stream.map_err(|error| format!("dial tcp {}: {error}", self.authority()))?;
                // Without it a call is only slower.
                let _ = stream.set_nodelay(true);
                Box::new(stream)
            }
        };
        let host = self.host();
        let server = ServerName::try_from(host.trim_matches(['[', ']']).to_owned());
        let server = server.map_err(|_| format!("invalid TLS server name {host:?}"))?;
        let connector = TlsConnector::from(tls);
        connector
            .connect(server, connection)
            .await
            .map_err(|error| format!("tls: {}", copepod_transport::tls::explain(error)))
    }
}

/// A task that is aborted when this is dropped.
pub struct AbortOnDrop(pub tokio::task::JoinHandle<()>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The TLS configuration of a client with a certificate.
pub fn tls_config(trust: ServerTrust, own: &IssuedCertificate) -> Result<ClientConfig, String> {
    let certificate = CertificateDer::from_pem_slice(own.certificate_pem.as_bytes());
    let key = PrivateKeyDer::from_pem_slice(own.key_pem.as_bytes());
    let (Ok(certificate), Ok(key)) = (certificate, key) else {
        return Err("the front proxy certificate is invalid".to_owned());
    };
    trust.builder().with_client_auth_cert(vec![certificate], key).map_err(|error| error.to_string())
}

/// The CA certificates of a `caBundle` (PEM, in base64), or those that this machine trusts.
pub fn trust_roots(bundle: Option<&str>) -> Result<ServerTrust, String> {
    use base64::{Engine, engine::general_purpose::STANDARD};
    let Some(bundle) = bundle.filter(|bundle| !bundle.is_empty()) else { return Ok(ServerTrust::system()) };
    let pem = STANDARD.decode(bundle).map_err(|error| format!("caBundle is not base64: {error}"))?;
    ServerTrust::bundle(&pem).map_err(|why| format!("caBundle {why}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_address_is_a_service_or_a_url() {
        for (client, address) in [
            (json!({"service": {"namespace": "n", "name": "s"}}), "https://s.n.svc:443/"),
            (
                json!({"service": {"namespace": "n", "name": "s", "port": 8443, "path": "/a/b"}}),
                "https://s.n.svc:8443/a/b",
            ),
            (json!({"url": "https://example.com/x"}), "https://example.com:443/x"),
            (json!({"url": "https://[::1]:9443"}), "https://[::1]:9443/"),
        ] {
            assert_eq!(HttpsAddress::of(&client).unwrap().to_string(), address);
        }
        assert!(HttpsAddress::of(&json!({"url": "nowhere"})).is_ok_and(|address| address.port() == 443));
        assert!(HttpsAddress::of(&json!({})).is_err());
    }

    #[test]
    fn a_bundle_holds_certificates_or_is_refused() {
        assert!(trust_roots(Some("%")).unwrap_err().contains("base64"));
        assert!(trust_roots(Some("aGVsbG8=")).unwrap_err().contains("no certificate"));
    }
}
