//! TLS with clients: what a listener shows, and whom it lets in.

use std::sync::Arc;

use copepod_routes::{ClientValidation, Listener, ListenerProtocol};
use rustls::{
    DigitallySignedStruct, DistinguishedName, Error, ServerConfig, SignatureScheme,
    client::danger::HandshakeSignatureValid,
    client::verify_server_name,
    crypto::{CryptoProvider, ring, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, CertificateRevocationListDer, ServerName, UnixTime, pem::PemObject},
    server::{
        ClientHello, NoClientAuth, ParsedCertificate, ResolvesServerCert, WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
    sign::CertifiedKey,
};

/// The settings of a listener, without a certificate: that depends on the name that a client asks for.
pub fn settings(listener: &Listener) -> Result<Arc<ServerConfig>, String> {
    let provider = Arc::new(ring::default_provider());
    let verifier = match &listener.client_validation {
        Some(validation) => client_verifier(validation, &provider)?,
        None => Arc::new(NoClientAuth),
    };
    let builder = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let builder = builder.map_err(|error| error.to_string())?.with_client_cert_verifier(verifier);
    let mut config = builder.with_cert_resolver(Arc::new(NoCertificate));
    if listener.protocol == ListenerProtocol::Https {
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    }
    // Sessions are in the hands of clients, so whoever comes back needs no new handshake, however many there are.
    config.ticketer = ring::Ticketer::new().map_err(|error| error.to_string())?;
    Ok(Arc::new(config))
}

/// For one connection.
pub fn with_certificate(settings: &ServerConfig, certificate: Arc<CertifiedKey>) -> Arc<ServerConfig> {
    let mut config = settings.clone();
    config.cert_resolver = Arc::new(OneCertificate(certificate));
    Arc::new(config)
}

/// Of several certificates the first that is for the name and that the client can use; otherwise the first.
pub fn choose<'a>(certificates: &[&'a Arc<CertifiedKey>], hello: &ClientHello<'_>) -> Option<&'a Arc<CertifiedKey>> {
    let name = hello.server_name().and_then(|name| ServerName::try_from(name).ok());
    let is_for_name = |key: &CertifiedKey| {
        let parsed = key.end_entity_cert().ok().and_then(|certificate| ParsedCertificate::try_from(certificate).ok());
        parsed.zip(name.as_ref()).is_some_and(|(parsed, name)| verify_server_name(&parsed, name).is_ok())
    };
    let is_usable = |key: &CertifiedKey| key.key.choose_scheme(hello.signature_schemes()).is_some();
    let best = || certificates.iter().find(|key| is_usable(key) && is_for_name(key));
    let usable = || certificates.iter().find(|key| is_usable(key));
    match certificates {
        [] => None,
        [only] => Some(only),
        _ => best().or_else(usable).or(certificates.first()).copied(),
    }
}

#[derive(Debug)]
struct NoCertificate;

impl ResolvesServerCert for NoCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        None
    }
}

#[derive(Debug)]
struct OneCertificate(Arc<CertifiedKey>);

impl ResolvesServerCert for OneCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.clone())
    }
}

fn client_verifier(
    validation: &ClientValidation,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ClientCertVerifier>, String> {
    let roots = super::authorities(&validation.authorities)?;
    if validation.is_optional {
        return Ok(Arc::new(AnyCertificate { hints: roots.subjects(), provider: provider.clone() }));
    }
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone()).build();
    verifier.map_err(|error| error.to_string())
}

/// For CA certificates and revocation lists in one text.
pub fn verifier_with_revocations(pem: &str) -> Result<Arc<dyn ClientCertVerifier>, String> {
    let lists = CertificateRevocationListDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>();
    let builder =
        WebPkiClientVerifier::builder_with_provider(super::authorities(pem)?.into(), ring::default_provider().into());
    builder.with_crls(lists.map_err(|error| error.to_string())?).build().map_err(|error| error.to_string())
}

/// Takes what a client shows, and has pods look at it. That the client has the key of it is certain.
#[derive(Debug)]
struct AnyCertificate {
    hints: Vec<DistinguishedName>,
    provider: Arc<CryptoProvider>,
}

impl ClientCertVerifier for AnyCertificate {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signed, &self.provider.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signed, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
