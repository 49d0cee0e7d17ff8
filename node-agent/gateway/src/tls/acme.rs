//! The handshake in which a certificate authority checks that a host is the cluster's (TLS-ALPN-01, RFC 8737).

use std::{error::Error, sync::Arc};

use rcgen::{CertificateParams, CustomExtension, KeyPair};
use rustls::{
    ServerConfig,
    crypto::ring,
    pki_types::PrivatePkcs8KeyDer,
    server::ClientHello,
    sign::{CertifiedKey, SingleCertAndKey},
};
use sha2::{Digest, Sha256};

const PROTOCOL: &[u8] = b"acme-tls/1";

pub fn is_challenge(hello: &ClientHello<'_>) -> bool {
    hello.alpn().is_some_and(|protocols| protocols.eq([PROTOCOL]))
}

/// Settings with a certificate that carries the proof.
pub fn settings(host: &str, key_authorization: &str) -> Result<Arc<ServerConfig>, Box<dyn Error + Send + Sync>> {
    let mut wanted = CertificateParams::new([host.to_owned()])?;
    wanted.custom_extensions.push(CustomExtension::new_acme_identifier(&Sha256::digest(key_authorization)));
    let key = KeyPair::generate()?;
    let signer = ring::sign::any_supported_type(&PrivatePkcs8KeyDer::from(key.serialize_der()).into())?;
    let certified = CertifiedKey::new(vec![wanted.self_signed(&key)?.into()], signer);
    let builder =
        ServerConfig::builder_with_provider(ring::default_provider().into()).with_safe_default_protocol_versions()?;
    let mut config = builder.with_no_client_auth().with_cert_resolver(Arc::new(SingleCertAndKey::from(certified)));
    config.alpn_protocols = vec![PROTOCOL.to_vec()];
    Ok(Arc::new(config))
}
