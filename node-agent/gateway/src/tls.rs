//! Certificates, and who is trusted, on both sides of the gateway.

pub mod acme;
pub mod clients;
pub mod pods;

use std::io;

use copepod_routes::TlsCertificate;
use rustls::{
    RootCertStore,
    crypto::ring,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    sign::CertifiedKey,
};

/// Reads a certificate and its key, which must belong together.
pub fn certified_key(certificate: &TlsCertificate) -> Result<CertifiedKey, String> {
    let chain = CertificateDer::pem_slice_iter(certificate.chain.as_bytes()).collect::<Result<Vec<_>, _>>();
    let chain = chain.map_err(|error| format!("tls.crt: {error}"))?;
    if chain.is_empty() {
        return Err("tls.crt has no certificate".to_owned());
    }
    let key = PrivateKeyDer::from_pem_slice(certificate.key.as_bytes()).map_err(|error| format!("tls.key: {error}"))?;
    let key = ring::sign::any_supported_type(&key).map_err(|error| format!("tls.key: {error}"))?;
    let certified = CertifiedKey::new(chain, key);
    certified.keys_match().map_err(|error| format!("tls.key does not belong to tls.crt: {error}"))?;
    Ok(certified)
}

/// For hosts that have no certificate. Browsers warn of it, and the application can be tried all the same.
pub fn self_signed() -> io::Result<CertifiedKey> {
    let made = rcgen::generate_simple_self_signed(["copepod.invalid".to_owned()]).map_err(io::Error::other)?;
    let certificate = TlsCertificate { chain: made.cert.pem(), key: made.signing_key.serialize_pem() };
    certified_key(&certificate).map_err(io::Error::other)
}

/// Those of a text in PEM that can be read.
fn authorities(pem: &str) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    let certificates = CertificateDer::pem_slice_iter(pem.as_bytes()).filter_map(Result::ok);
    let (n_added, n_ignored) = roots.add_parsable_certificates(certificates);
    match n_added {
        0 => Err(format!("none of the {n_ignored} CA certificates is valid")),
        _ => Ok(roots),
    }
}
