//! The certificate of the kubelet API.
//!
//! It is requested when the first client connects, and renewed on a later connection when most of its lifetime is over.
//! A node without clients needs none. If no server issues one, the node signs its own, as a kubelet does: clients may
//! or may not check it.

use std::{net::IpAddr, sync::Arc, time::Duration};

use copepod_api::{Timestamp, certificates::ServerCertificate};
use copepod_cluster_client::{ApiClient, is_renewal_due};
use copepod_identity::IssuedCertificate;
use copepod_proto::nodes::{RenewRequest, nodes_client::NodesClient};
use rustls::ServerConfig;
use tokio::{sync::Mutex, time::Instant};
use x509_parser::{parse_x509_certificate, pem::parse_x509_pem};

/// The time limit of the request, because a client waits for it.
const ANSWER_MAX: Duration = Duration::from_secs(2);

/// The pause before servers are asked again after a failure.
const AGAIN: Duration = Duration::from_secs(60);

pub struct ServingCertificate {
    address: IpAddr,
    held: Mutex<Option<CurrentCertificate>>,
}

struct CurrentCertificate {
    tls: Arc<ServerConfig>,
    authority: String,
    certificate_pem: String,
    /// When to ask servers for a better certificate.
    ask_at: Instant,
}

impl ServingCertificate {
    pub fn new(address: IpAddr) -> ServingCertificate {
        ServingCertificate { address, held: Mutex::default() }
    }

    /// The TLS configuration for the next connection.
    pub async fn tls(&self, authority: &str, client: &ApiClient) -> Result<Arc<ServerConfig>, String> {
        // Connections that come meanwhile wait for the same certificate.
        let mut held = self.held.lock().await;
        held.take_if(|held| held.authority != authority);
        if let Some(held) = &*held
            && (Instant::now() < held.ask_at || !is_due(&held.certificate_pem, Timestamp::now()))
        {
            return Ok(held.tls.clone());
        }
        let key = rcgen::KeyPair::generate().map_err(|error| error.to_string())?;
        let (issued, is_given) = match self.ask(client, &key).await {
            Ok(certificate_pem) => (IssuedCertificate { certificate_pem, key_pem: key.serialize_pem() }, true),
            Err(why) => {
                tracing::info!(
                    why,
                    "failed to get a serving certificate from the CA; the kubelet API uses a self-signed one"
                );
                if let Some(held) = held.as_mut().filter(|held| !has_ended(&held.certificate_pem)) {
                    held.ask_at = Instant::now() + AGAIN;
                    return Ok(held.tls.clone());
                }
                (self.self_signed_certificate(&key)?, false)
            }
        };
        let mut tls = copepod_identity::server_config(authority, &issued).map_err(|error| error.to_string())?;
        // This API only uses HTTP/1.1.
        tls.alpn_protocols = vec![b"http/1.1".to_vec()];
        let tls = Arc::new(tls);
        // By a wrong clock the new one is due as well, which must not cost a request for each connection.
        let is_good = is_given && !is_due(&issued.certificate_pem, Timestamp::now());
        let ask_at = if is_good { Instant::now() } else { Instant::now() + AGAIN };
        // A self-signed certificate is replaced as soon as servers may be asked again. The empty text makes it count as
        // due.
        let certificate_pem = if is_given { issued.certificate_pem } else { String::new() };
        *held = Some(CurrentCertificate { tls: tls.clone(), authority: authority.to_owned(), certificate_pem, ask_at });
        Ok(tls)
    }

    /// Requests a certificate from the leader. There is none for the address of a server.
    async fn ask(&self, client: &ApiClient, key: &rcgen::KeyPair) -> Result<String, String> {
        let request = rcgen::CertificateParams::default().serialize_request(key).and_then(|request| request.pem());
        let certificate_request = request.map_err(|error| error.to_string())?;
        let leader = client.channel().ok_or("the node is not connected to a server")?;
        let asked = RenewRequest { certificate_request, serving_address: self.address.to_string() };
        let mut client = NodesClient::new(leader);
        let reply = tokio::time::timeout(ANSWER_MAX, client.renew(asked)).await.map_err(|_| "no response")?;
        Ok(reply.map_err(|status| status.message().to_owned())?.into_inner().certificate)
    }

    fn self_signed_certificate(&self, key: &rcgen::KeyPair) -> Result<IssuedCertificate, String> {
        let params = rcgen::CertificateParams::new(vec![self.address.to_string()]);
        let certificate = params.and_then(|params| params.self_signed(key)).map_err(|error| error.to_string())?;
        Ok(IssuedCertificate { certificate_pem: certificate.pem(), key_pem: key.serialize_pem() })
    }
}

/// One that is not valid yet is from a server whose clock was ahead.
fn is_due(certificate_pem: &str, now: Timestamp) -> bool {
    is_renewal_due(certificate_pem, now) || ServerCertificate::read(certificate_pem).is_ok_and(|it| it.not_before > now)
}

fn has_ended(certificate_pem: &str) -> bool {
    let Ok((_, pem)) = parse_x509_pem(certificate_pem.as_bytes()) else { return true };
    let Ok((_, certificate)) = parse_x509_certificate(&pem.contents) else { return true };
    certificate.validity().not_after.timestamp() < Timestamp::now().as_second()
}

#[cfg(test)]
mod tests {
    use copepod_identity::CertificateAuthority;

    use super::*;

    #[test]
    fn a_new_certificate_has_not_ended_and_a_missing_one_has() {
        let (authority, now, hour) =
            (CertificateAuthority::create(Timestamp::now()).unwrap(), Timestamp::now(), AGAIN * 60);
        let key = rcgen::KeyPair::generate().unwrap();
        let request = rcgen::CertificateParams::default().serialize_request(&key).unwrap().pem().unwrap();
        let server = authority.sign_serving(&request, ("n", "g"), [192, 0, 2, 1].into(), now, hour).unwrap();
        assert!(!has_ended(&server) && has_ended(""));
    }
}
