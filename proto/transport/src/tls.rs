//! Which servers a TLS client trusts. Servers and agents of the cluster verify each other in `copepod-identity`.

use std::{
    sync::{Arc, LazyLock, Mutex, PoisonError},
    time::{Duration, Instant},
};

use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        WantsClientCert,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::{CryptoProvider, ring, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime, pem::PemObject},
    server::ParsedCertificate,
};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

/// Reading the system's CA certificates takes longer than most requests. A CA that is added is trusted after this time.
const SYSTEM_ROOTS_KEPT: Duration = Duration::from_secs(30);

static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| Arc::new(ring::default_provider()));

/// How a server's certificate is verified. In every case the server has to prove that it holds the certificate's key.
#[derive(Clone, Debug)]
pub struct ServerTrust {
    /// `None` accepts any certificate.
    roots: Option<Arc<RootCertStore>>,
    /// Accepted without a chain, if their name and validity period are right.
    pinned: Vec<CertificateDer<'static>>,
    names: Vec<String>,
}

impl ServerTrust {
    /// Accepts any certificate: for probes, and where a user has turned verification off.
    pub fn any() -> ServerTrust {
        ServerTrust { roots: None, pinned: Vec::new(), names: Vec::new() }
    }

    pub fn system() -> ServerTrust {
        ServerTrust::roots(system_roots())
    }

    pub fn roots(roots: impl Into<Arc<RootCertStore>>) -> ServerTrust {
        ServerTrust { roots: Some(roots.into()), ..ServerTrust::any() }
    }

    /// Trusts the certificates of a PEM bundle as CAs, and also as server certificates: `openssl req -x509` creates a
    /// CA certificate, which servers then present as their own. An error continues a sentence about the bundle.
    pub fn bundle(pem: &[u8]) -> Result<ServerTrust, String> {
        let (pinned, mut roots) = (certificates(pem)?, RootCertStore::empty());
        for certificate in &pinned {
            roots.add(certificate.clone()).map_err(|error| format!("contains no valid CA certificate: {error}"))?;
        }
        Ok(ServerTrust { pinned, ..ServerTrust::roots(roots) })
    }

    /// Trusts the bundle that a user has configured, or else the system's CAs.
    pub fn bundle_or_system(pem: Option<&str>) -> Result<ServerTrust, String> {
        let Some(pem) = pem else { return Ok(ServerTrust::system()) };
        ServerTrust::bundle(pem.as_bytes()).map_err(|why| format!("the CA bundle {why}"))
    }

    /// The certificate must have one of these DNS names or URIs, if there are any, and not the name that was dialed.
    pub fn with_names(self, names: Vec<String>) -> ServerTrust {
        ServerTrust { names, ..self }
    }

    /// For a client without a certificate of its own.
    pub fn config(self) -> ClientConfig {
        self.builder().with_no_client_auth()
    }

    pub fn builder(self) -> ConfigBuilder<ClientConfig, WantsClientCert> {
        let builder = ClientConfig::builder_with_provider(PROVIDER.clone()).with_safe_default_protocol_versions();
        builder.expect("ring supports TLS 1.2 and 1.3").dangerous().with_custom_certificate_verifier(Arc::new(self))
    }

    fn has_name(&self, certificate: &CertificateDer<'_>, parsed: &ParsedCertificate<'_>) -> bool {
        let has_uri = |uri: &str| {
            let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
            let names = certificate.subject_alternative_name().ok()??;
            Some(names.value.general_names.iter().any(|name| matches!(name, GeneralName::URI(own) if *own == uri)))
        };
        self.names.iter().any(|name| match name.contains("://") {
            true => has_uri(name) == Some(true),
            false => ServerName::try_from(name.as_str()).is_ok_and(|name| verify_server_name(parsed, &name).is_ok()),
        })
    }
}

/// The CAs that the operating system trusts, or those of `SSL_CERT_FILE` and `SSL_CERT_DIR`.
pub fn system_roots() -> Arc<RootCertStore> {
    static KEPT: Mutex<Option<(Instant, Arc<RootCertStore>)>> = Mutex::new(None);
    let mut kept = KEPT.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some((_, roots)) = kept.as_ref().filter(|(read, _)| read.elapsed() < SYSTEM_ROOTS_KEPT) {
        return roots.clone();
    }
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    // Long-lived configurations share one copy while nothing changes.
    let unchanged = kept.take().map(|(_, before)| before).filter(|before| before.roots == roots.roots);
    kept.insert((Instant::now(), unchanged.unwrap_or_else(|| Arc::new(roots)))).1.clone()
}

/// The certificates of a PEM file, at least one. An error continues a sentence about the file.
pub fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    match CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>() {
        Ok(certificates) if certificates.is_empty() => Err("contains no certificate".to_owned()),
        parsed => parsed.map_err(|error| format!("is not PEM: {error}")),
    }
}

fn check_validity(certificate: &CertificateDer<'_>, now: UnixTime) -> Result<(), CertificateError> {
    let (_, parsed) = X509Certificate::from_der(certificate).map_err(|_| CertificateError::BadEncoding)?;
    match i64::try_from(now.as_secs()).unwrap_or(i64::MAX) {
        now if now < parsed.validity().not_before.timestamp() => Err(CertificateError::NotValidYet),
        now if now > parsed.validity().not_after.timestamp() => Err(CertificateError::Expired),
        _ => Ok(()),
    }
}

impl ServerCertVerifier for ServerTrust {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(roots) = &self.roots else { return Ok(ServerCertVerified::assertion()) };
        if roots.is_empty() {
            return Err(Error::General("this machine has no CA certificates; install ca-certificates".to_owned()));
        }
        let parsed = ParsedCertificate::try_from(certificate)?;
        if self.pinned.iter().any(|pinned| pinned == certificate) {
            check_validity(certificate, now)?;
        } else {
            let algorithms = PROVIDER.signature_verification_algorithms.all;
            verify_server_cert_signed_by_trust_anchor(&parsed, roots, chain, now, algorithms)?;
        }
        if self.names.is_empty() {
            verify_server_name(&parsed, name)?;
        } else if !self.has_name(certificate, &parsed) {
            return Err(CertificateError::NotValidForName.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signed, &PROVIDER.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signed, &PROVIDER.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        PROVIDER.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, IsCa, KeyPair};

    use super::*;

    const JUNE: u64 = 20_600;

    /// The result of `openssl req -x509`: a certificate authority that a server presents as its own certificate.
    fn self_made(name: &str) -> rcgen::Certificate {
        let mut params = CertificateParams::new(vec![name.to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        params.not_before = rcgen::date_time_ymd(2026, 1, 1);
        params.not_after = rcgen::date_time_ymd(2027, 1, 1);
        params.self_signed(&KeyPair::generate().unwrap()).unwrap()
    }

    fn verified(trust: &ServerTrust, shown: &rcgen::Certificate, name: &str, day: u64) -> Result<(), String> {
        let name = ServerName::try_from(name.to_owned()).unwrap();
        let now = UnixTime::since_unix_epoch(Duration::from_secs(day * 24 * 3600));
        trust.verify_server_cert(shown.der(), &[], &name, &[], now).map(drop).map_err(|error| error.to_string())
    }

    #[test]
    fn a_certificate_that_the_bundle_holds_is_believed_in_its_time_and_name() {
        const TWO_YEARS_LATER: u64 = JUNE + 730;
        let own = self_made("hook.default.svc");
        let trust = ServerTrust::bundle(own.pem().as_bytes()).unwrap();
        verified(&trust, &own, "hook.default.svc", JUNE).unwrap();
        assert!(verified(&trust, &own, "other.default.svc", JUNE).unwrap_err().contains("not valid for name"));
        assert!(verified(&trust, &own, "hook.default.svc", TWO_YEARS_LATER).unwrap_err().contains("Expired"));
        assert!(verified(&trust, &own, "hook.default.svc", 0).unwrap_err().contains("NotValidYet"));
        assert!(verified(&trust, &self_made("hook.default.svc"), "hook.default.svc", JUNE).is_err());
    }

    #[test]
    fn configured_names_replace_the_dialed_one_and_only_any_trusts_a_stranger() {
        let own = self_made("a.test");
        let named = |name: &str| ServerTrust::bundle(own.pem().as_bytes()).unwrap().with_names(vec![name.to_owned()]);
        verified(&named("a.test"), &own, "b.test", JUNE).unwrap();
        assert!(verified(&named("b.test"), &own, "a.test", JUNE).is_err());
        assert!(verified(&named("spiffe://a.test"), &own, "a.test", JUNE).is_err());
        verified(&ServerTrust::any(), &own, "b.test", 0).unwrap();
        let no_roots = ServerTrust::roots(RootCertStore::empty());
        assert!(verified(&no_roots, &own, "a.test", JUNE).unwrap_err().contains("install ca-certificates"));
    }
}
