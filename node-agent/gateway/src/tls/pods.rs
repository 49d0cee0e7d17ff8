//! TLS with pods: whom the gateway believes to be one.

use std::{
    io,
    sync::{Arc, LazyLock},
};

use copepod_routes::{BackendProtocol, BackendTls};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        Resumption,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::{CryptoProvider, ring, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::ParsedCertificate,
    sign::{CertifiedKey, SingleCertAndKey},
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use crate::batched_stream::BatchedStream;
use x509_parser::{extensions::GeneralName, prelude::FromDer};

/// How the pods of a service are spoken to with TLS.
#[derive(Clone, Debug)]
pub struct PodTls {
    settings: Arc<ClientConfig>,
    name: ServerName<'static>,
}

/// The authorities that the machine trusts.
static MACHINE_AUTHORITIES: LazyLock<Arc<RootCertStore>> = LazyLock::new(|| {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    Arc::new(roots)
});

impl PodTls {
    pub fn new(
        wanted: &BackendTls,
        protocol: BackendProtocol,
        client_certificate: Option<&Arc<CertifiedKey>>,
    ) -> Result<PodTls, String> {
        if let Some(secret) = &wanted.client_certificate
            && client_certificate.is_none()
        {
            return Err(format!("the Secret {secret} with the gateway's client certificate does not exist"));
        }
        let name = ServerName::try_from(wanted.hostname.clone());
        let name = name.map_err(|_| format!("invalid TLS server name {:?}", wanted.hostname))?;
        let provider = Arc::new(ring::default_provider());
        let roots = match wanted.authorities.is_empty() {
            _ if wanted.is_unverified => Arc::new(RootCertStore::empty()),
            true => MACHINE_AUTHORITIES.clone(),
            false => Arc::new(super::authorities(&wanted.authorities)?),
        };
        let verifier = PodVerifier {
            roots,
            names: wanted.names.clone(),
            is_unverified: wanted.is_unverified,
            provider: provider.clone(),
        };
        let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let builder = builder.map_err(|error| error.to_string())?;
        let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
        let mut settings = match client_certificate {
            Some(key) => {
                let resolver = SingleCertAndKey::from((**key).clone());
                builder.with_client_cert_resolver(Arc::new(resolver))
            }
            None => builder.with_no_client_auth(),
        };
        settings.resumption = Resumption::in_memory_sessions(64);
        settings.alpn_protocols = match protocol {
            BackendProtocol::Http1 => vec![b"http/1.1".to_vec()],
            BackendProtocol::H2c => vec![b"h2".to_vec()],
        };
        Ok(PodTls { settings: Arc::new(settings), name })
    }

    pub async fn connect(&self, stream: BatchedStream) -> io::Result<TlsStream<BatchedStream>> {
        TlsConnector::from(self.settings.clone()).connect(self.name.clone(), stream).await
    }
}

#[derive(Debug)]
struct PodVerifier {
    roots: Arc<RootCertStore>,
    /// DNS names and URIs, of which the certificate has to have one. Empty for the name that is asked for.
    names: Vec<String>,
    is_unverified: bool,
    provider: Arc<CryptoProvider>,
}

impl PodVerifier {
    fn has_name(
        &self,
        certificate: &CertificateDer<'_>,
        parsed: &ParsedCertificate<'_>,
        asked: &ServerName<'_>,
    ) -> bool {
        if self.names.is_empty() {
            return verify_server_name(parsed, asked).is_ok();
        }
        let uris = uris(certificate);
        self.names.iter().any(|name| match name.contains("://") {
            true => uris.contains(name),
            false => ServerName::try_from(name.as_str()).is_ok_and(|name| verify_server_name(parsed, &name).is_ok()),
        })
    }
}

fn uris(certificate: &CertificateDer<'_>) -> Vec<String> {
    let Ok((_, certificate)) = x509_parser::certificate::X509Certificate::from_der(certificate) else {
        return Vec::new();
    };
    let names = certificate.subject_alternative_name().ok().flatten();
    let uri = |name: &GeneralName<'_>| match name {
        GeneralName::URI(uri) => Some((*uri).to_owned()),
        _ => None,
    };
    names.iter().flat_map(|names| &names.value.general_names).filter_map(uri).collect()
}

impl ServerCertVerifier for PodVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.is_unverified {
            return Ok(ServerCertVerified::assertion());
        }
        let parsed = ParsedCertificate::try_from(certificate)?;
        let algorithms = self.provider.signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, algorithms)?;
        match self.has_name(certificate, &parsed, name) {
            true => Ok(ServerCertVerified::assertion()),
            false => Err(CertificateError::NotValidForName.into()),
        }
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
