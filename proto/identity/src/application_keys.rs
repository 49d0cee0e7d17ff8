//! Keys of applications' certificates that another authority signs.

use rcgen::{CertificateParams, DistinguishedName, KeyPair};

use crate::IdentityError;

/// The key of a certificate that is being ordered.
pub struct ApplicationKey(KeyPair);

impl ApplicationKey {
    pub fn generate() -> Result<ApplicationKey, IdentityError> {
        Ok(ApplicationKey(KeyPair::generate()?))
    }

    pub fn from_pem(pem: &str) -> Result<ApplicationKey, IdentityError> {
        Ok(ApplicationKey(KeyPair::from_pem(pem)?))
    }

    pub fn to_pem(&self) -> String {
        self.0.serialize_pem()
    }

    /// A request (DER) for a certificate with these names.
    pub fn signing_request(&self, hosts: &[String]) -> Result<Vec<u8>, IdentityError> {
        let mut params = CertificateParams::new(hosts)?;
        params.distinguished_name = DistinguishedName::new();
        Ok(params.serialize_request(&self.0)?.der().to_vec())
    }
}
