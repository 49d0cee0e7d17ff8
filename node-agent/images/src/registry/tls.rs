//! TLS settings for connections to registries.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
};

use rustls::{
    ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject},
};

use crate::ImageError;

/// How the verification of a registry differs from the machine's defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RegistryTls {
    /// CA certificates that are trusted in addition to the machine's.
    pub authorities: Vec<PathBuf>,
    /// A certificate and its key, for registries that ask for one.
    pub client: Option<(PathBuf, PathBuf)>,
    /// The registry's certificate is not verified.
    pub skips_verification: bool,
}

/// The default configuration is cached, because reading the machine's certificates takes milliseconds.
pub(crate) fn client_config(trust: &RegistryTls) -> Result<ClientConfig, ImageError> {
    static USUAL: OnceLock<ClientConfig> = OnceLock::new();
    match *trust == RegistryTls::default() {
        true => Ok(USUAL.get_or_init(|| builder(machine_roots().clone(), false).with_no_client_auth()).clone()),
        false => particular(trust),
    }
}

fn particular(trust: &RegistryTls) -> Result<ClientConfig, ImageError> {
    let mut roots = machine_roots().clone();
    for path in &trust.authorities {
        for certificate in certificates(path)? {
            roots.add(certificate).map_err(malformed(path))?;
        }
    }
    let builder = builder(roots, trust.skips_verification);
    match &trust.client {
        None => Ok(builder.with_no_client_auth()),
        Some((certificate, key)) => {
            let private = PrivateKeyDer::from_pem_slice(&bytes(key)?).map_err(malformed(key))?;
            builder.with_client_auth_cert(certificates(certificate)?, private).map_err(malformed(certificate))
        }
    }
}

fn builder(
    roots: RootCertStore,
    skips_verification: bool,
) -> rustls::ConfigBuilder<ClientConfig, rustls::client::WantsClientCert> {
    let provider: Arc<CryptoProvider> = rustls::crypto::ring::default_provider().into();
    let algorithms = provider.signature_verification_algorithms;
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        // This fails only for a provider that lacks one of the default versions, and ring has both.
        .expect("the ring provider knows TLS 1.2 and 1.3");
    match skips_verification {
        true => builder.dangerous().with_custom_certificate_verifier(Arc::new(AcceptAnyCertificate(algorithms))),
        false => builder.with_root_certificates(roots),
    }
}

fn machine_roots() -> &'static RootCertStore {
    static ROOTS: OnceLock<RootCertStore> = OnceLock::new();
    ROOTS.get_or_init(|| {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        if roots.is_empty() {
            tracing::warn!("found no system CA certificates; only plain HTTP registries are reachable");
        }
        roots
    })
}

fn bytes(path: &Path) -> Result<Vec<u8>, ImageError> {
    fs::read(path).map_err(ImageError::io(path.display().to_string()))
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, ImageError> {
    let bytes = bytes(path)?;
    let certificates: Vec<CertificateDer<'static>> =
        CertificateDer::pem_slice_iter(&bytes).collect::<Result<_, _>>().map_err(malformed(path))?;
    match certificates.is_empty() {
        true => Err(ImageError::Malformed(format!("{} contains no certificate", path.display()))),
        false => Ok(certificates),
    }
}

fn malformed<E: std::fmt::Display>(path: &Path) -> impl Fn(E) -> ImageError {
    move |error| ImageError::Malformed(format!("{}: {error}", path.display()))
}

/// Accepts every certificate, because an administrator configured that. The server must still prove that it has the
/// key.
#[derive(Debug)]
struct AcceptAnyCertificate(WebPkiSupportedAlgorithms);

impl ServerCertVerifier for AcceptAnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signed, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signed, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}
