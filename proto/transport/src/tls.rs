//! Which servers a TLS client trusts. Servers and agents of the cluster verify each other in `copepod-identity`.
//!
//! Registries, webhooks and mail servers were mostly set up for clients in Go, so what Go accepts is accepted here: a
//! trusted certificate as the server's own, one that is marked as a CA (`chain`), and all NIST curves (`ecdsa`).

mod chain;
mod ecdsa;
mod failure;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeSet,
    sync::{Arc, LazyLock, Mutex, PoisonError},
    time::{Duration, Instant},
};

use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        WantsClientCert,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_name,
    },
    crypto::{CryptoProvider, ring, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime, pem::PemObject},
    server::ParsedCertificate,
};
use sha2::{Digest, Sha256};
use x509_parser::prelude::{ASN1Time, FromDer, GeneralName, X509Certificate};

pub use self::failure::{TlsFailure, TlsFailureKind, explain};

/// Reading the system's CA certificates takes longer than most requests. A CA that is added is trusted after this time.
const SYSTEM_ROOTS_KEPT: Duration = Duration::from_secs(30);

static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    let ring = ring::default_provider();
    let signature_verification_algorithms = ecdsa::added_to(ring.signature_verification_algorithms);
    Arc::new(CryptoProvider { signature_verification_algorithms, ..ring })
});

/// Gives the algorithms of this module to libraries that build their own TLS configuration.
pub fn install_default_provider() {
    // It fails only if that was done before.
    let _ = CryptoProvider::clone(&PROVIDER).install_default();
}

/// Certificates that are trusted as CAs, and also as a server's own.
#[derive(Clone, Debug)]
struct TrustedCertificates {
    roots: RootCertStore,
    fingerprints: BTreeSet<[u8; 32]>,
}

impl TrustedCertificates {
    fn none() -> TrustedCertificates {
        TrustedCertificates { roots: RootCertStore::empty(), fingerprints: BTreeSet::new() }
    }

    /// Skips certificates that cannot be parsed, and returns the number of the others.
    fn add(&mut self, certificates: Vec<CertificateDer<'static>>) -> usize {
        self.fingerprints.extend(certificates.iter().map(fingerprint));
        self.roots.add_parsable_certificates(certificates).0
    }
}

fn fingerprint(certificate: &CertificateDer<'_>) -> [u8; 32] {
    Sha256::digest(certificate).into()
}

/// How a server's certificate is verified. In every case the server has to prove that it holds the certificate's key.
#[derive(Clone, Debug)]
pub struct ServerTrust {
    /// `None` accepts any certificate.
    trusted: Option<Arc<TrustedCertificates>>,
    names: Vec<String>,
}

impl ServerTrust {
    /// Accepts any certificate: for probes, and where a user has turned verification off.
    pub fn any() -> ServerTrust {
        ServerTrust { trusted: None, names: Vec::new() }
    }

    /// Trusts what the operating system trusts, or `SSL_CERT_FILE` and `SSL_CERT_DIR`.
    pub fn system() -> ServerTrust {
        ServerTrust { trusted: Some(system_certificates()), names: Vec::new() }
    }

    /// Trusts only the certificates of a PEM bundle. An error continues a sentence about the bundle.
    pub fn bundle(pem: &[u8]) -> Result<ServerTrust, String> {
        ServerTrust::any().and_bundle(pem)
    }

    /// Trusts the certificates of a PEM bundle too. An error continues a sentence about the bundle.
    pub fn and_bundle(mut self, pem: &[u8]) -> Result<ServerTrust, String> {
        let trusted = self.trusted.get_or_insert_with(|| TrustedCertificates::none().into());
        match Arc::make_mut(trusted).add(certificates(pem)?) {
            0 => Err("contains no valid CA certificate".to_owned()),
            _ => Ok(self),
        }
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

    /// For a library that makes the handshake itself. It must have verified the handshake's signature, and nothing
    /// private may be sent before this returns. `chain` begins with the server's own certificate.
    pub fn verify_chain(&self, chain: &[Vec<u8>], host: &str) -> Result<(), TlsFailure> {
        let invalid = |words: String| TlsFailure::new(TlsFailureKind::InvalidCertificate, words);
        let name = ServerName::try_from(host).map_err(|_| invalid(format!("no certificate is valid for {host:?}")))?;
        let chain: Vec<CertificateDer<'_>> = chain.iter().map(|der| der.as_slice().into()).collect();
        let (own, intermediates) =
            chain.split_first().ok_or_else(|| invalid("the server has no certificate".into()))?;
        let verified = self.verify_server_cert(own, intermediates, &name, &[], UnixTime::now());
        verified.map(drop).map_err(|error| TlsFailure::within(&error).unwrap_or_else(|| invalid(error.to_string())))
    }

    fn verify_name(&self, certificate: &CertificateDer<'_>, dialed: &ServerName<'_>) -> Result<(), Error> {
        let parsed = ParsedCertificate::try_from(certificate)?;
        if self.names.is_empty() {
            verify_server_name(&parsed, dialed)
        } else if self.has_name(certificate, &parsed) {
            Ok(())
        } else {
            Err(CertificateError::NotValidForName.into())
        }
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

fn system_certificates() -> Arc<TrustedCertificates> {
    static KEPT: Mutex<Option<(Instant, Arc<TrustedCertificates>)>> = Mutex::new(None);
    let mut kept = KEPT.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some((_, trusted)) = kept.as_ref().filter(|(read, _)| read.elapsed() < SYSTEM_ROOTS_KEPT) {
        return trusted.clone();
    }
    let mut trusted = TrustedCertificates::none();
    trusted.add(read_system_certificates());
    // Long-lived configurations share one copy while nothing changes.
    let unchanged = kept.take().map(|(_, before)| before).filter(|before| before.fingerprints == trusted.fingerprints);
    kept.insert((Instant::now(), unchanged.unwrap_or_else(|| Arc::new(trusted)))).1.clone()
}

#[cfg(not(target_os = "macos"))]
fn read_system_certificates() -> Vec<CertificateDer<'static>> {
    rustls_native_certs::load_native_certs().certs
}

/// The bundle that macOS ships. To read the keychain, the program would have to be linked with Apple's SDK.
#[cfg(target_os = "macos")]
fn read_system_certificates() -> Vec<CertificateDer<'static>> {
    let file = std::env::var_os("SSL_CERT_FILE").unwrap_or_else(|| "/etc/ssl/cert.pem".into());
    CertificateDer::pem_file_iter(file).into_iter().flatten().flatten().collect()
}

/// The certificates of a PEM file, at least one. An error continues a sentence about the file.
pub fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    match CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>() {
        Ok(certificates) if certificates.is_empty() => Err("contains no certificate".to_owned()),
        parsed => parsed.map_err(|error| format!("is not PEM: {error}")),
    }
}

fn check_validity(certificate: &CertificateDer<'_>, time: UnixTime) -> Result<(), Error> {
    let (_, parsed) = X509Certificate::from_der(certificate).map_err(|_| CertificateError::BadEncoding)?;
    let unix = |at: ASN1Time| UnixTime::since_unix_epoch(Duration::from_secs(at.timestamp().max(0).unsigned_abs()));
    let not_before = unix(parsed.validity().not_before);
    let not_after = unix(parsed.validity().not_after);
    if time < not_before {
        Err(CertificateError::NotValidYetContext { time, not_before }.into())
    } else if time > not_after {
        Err(CertificateError::ExpiredContext { time, not_after }.into())
    } else {
        Ok(())
    }
}

impl ServerCertVerifier for ServerTrust {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(trusted) = &self.trusted else { return Ok(ServerCertVerified::assertion()) };
        if trusted.roots.is_empty() {
            let words = "this machine has no CA certificates; install ca-certificates";
            return Err(TlsFailure::new(TlsFailureKind::UnknownAuthority, words).into());
        }
        let is_trusted = if trusted.fingerprints.contains(&fingerprint(certificate)) {
            check_validity(certificate, now)
        } else {
            let algorithms = PROVIDER.signature_verification_algorithms.all;
            chain::verify(certificate, intermediates, &trusted.roots, now, algorithms)
        };
        is_trusted
            .and_then(|()| self.verify_name(certificate, name))
            .map(|()| ServerCertVerified::assertion())
            .map_err(|error| TlsFailure::of_certificate(error, certificate))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signed, &PROVIDER.signature_verification_algorithms)
            .map_err(|error| TlsFailure::of_certificate(error, certificate))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signed, &PROVIDER.signature_verification_algorithms)
            .map_err(|error| TlsFailure::of_certificate(error, certificate))
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        PROVIDER.signature_verification_algorithms.supported_schemes()
    }
}
