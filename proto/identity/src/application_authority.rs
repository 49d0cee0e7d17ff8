//! The certificate authority for applications: what nodes serve under names that no other authority has certified.
//!
//! People have their browsers trust it, so it is not the authority by which the cluster's machines know each other, and its
//! certificates are good for servers only. It is an ordinary Secret of the type `kubernetes.io/tls`, so that an authority of one's own
//! can take its place.

use std::time::Duration;

use base64::{Engine, prelude::BASE64_STANDARD};
use copepod_api::Timestamp;
use rcgen::{CertificateParams, DistinguishedName, ExtendedKeyUsagePurpose};
use serde_json::{Value, json};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::{
    CertificateAuthority, IdentityError, IssuedCertificate,
    certificate_authority::{der, subject},
};

/// Long enough that nobody notices a renewal that was late, and short enough that a stolen key is soon worth nothing.
const VALIDITY: Duration = Duration::from_secs(90 * 24 * 3600);

/// The longest common name that a certificate may have. Clients read the alternative names, people this one.
const COMMON_NAME_MAX: usize = 64;

pub struct ApplicationAuthority {
    authority: CertificateAuthority,
    /// What clients need besides a certificate to find a root that they trust: the authority's own certificate, if another one issued
    /// it.
    intermediates: String,
}

impl ApplicationAuthority {
    /// The Secret with a new authority.
    pub fn create(namespace: &str, name: &str, now: Timestamp) -> Result<Value, IdentityError> {
        let uses = [ExtendedKeyUsagePurpose::ServerAuth];
        let (certificate, key) = CertificateAuthority::create_for("copepod-applications", &uses, now)?.to_pem();
        Ok(json!({
            "apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/tls",
            "metadata": {"name": name, "namespace": namespace},
            "data": {"tls.crt": BASE64_STANDARD.encode(certificate), "tls.key": BASE64_STANDARD.encode(key)},
        }))
    }

    /// An authority from the content of its Secret.
    pub fn from_pem(certificate: &str, key: &str) -> Result<ApplicationAuthority, IdentityError> {
        let own = der(certificate)?;
        let unreadable = |error| IdentityError::Pem(format!("invalid CA certificate: {error}"));
        let (_, parsed) = X509Certificate::from_der(&own).map_err(unreadable)?;
        if !parsed.is_ca() {
            return Err(IdentityError::Pem("the certificate is not a CA certificate".to_owned()));
        }
        let is_root = parsed.subject() == parsed.issuer();
        let intermediates = if is_root { String::new() } else { certificate.to_owned() };
        Ok(ApplicationAuthority { authority: CertificateAuthority::from_pem(certificate, key)?, intermediates })
    }

    /// Issues a certificate for a server with these names. Returns it with the time at which it ends.
    pub fn issue(&self, hosts: &[String], now: Timestamp) -> Result<(IssuedCertificate, Timestamp), IdentityError> {
        let mut params = CertificateParams::new(hosts)?;
        let name = hosts.iter().find(|host| host.len() <= COMMON_NAME_MAX);
        params.distinguished_name = name.map_or_else(DistinguishedName::new, |name| subject(name, None));
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let issued = self.authority.issue(params, now, VALIDITY)?;
        let certificate_pem = issued.certificate_pem + &self.intermediates;
        Ok((IssuedCertificate { certificate_pem, ..issued }, now + VALIDITY))
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, process::Command};

    use super::*;

    fn read(secret: &Value) -> (String, String) {
        let text = |name: &str| BASE64_STANDARD.decode(secret["data"][name].as_str().unwrap()).unwrap();
        (String::from_utf8(text("tls.crt")).unwrap(), String::from_utf8(text("tls.key")).unwrap())
    }

    #[test]
    #[ignore = "needs openssl"]
    fn its_certificates_are_good_for_servers_and_nothing_else() {
        let now = Timestamp::now();
        let (certificate, key) = read(&ApplicationAuthority::create("kube-system", "a", now).unwrap());
        let authority = ApplicationAuthority::from_pem(&certificate, &key).unwrap();
        let (issued, end) = authority.issue(&["a.test".to_owned(), "*.b.test".to_owned()], now).unwrap();
        assert_eq!(end, now + VALIDITY);
        let place = tempfile::tempdir().unwrap();
        fs::write(place.path().join("authority"), &certificate).unwrap();
        fs::write(place.path().join("issued"), &issued.certificate_pem).unwrap();
        let is_good = |arguments: &str| {
            let mut openssl = Command::new("openssl");
            openssl.args(["verify", "-x509_strict", "-CAfile", "authority"]).args(arguments.split(' ')).arg("issued");
            openssl.current_dir(place.path()).output().unwrap().status.success()
        };
        assert!(is_good("-purpose sslserver -verify_hostname a.test"));
        assert!(is_good("-purpose sslserver -verify_hostname x.b.test"));
        assert!(!is_good("-purpose sslserver -verify_hostname c.test"));
        assert!(!is_good("-purpose sslclient"));
    }

    #[test]
    fn an_authority_of_ones_own_is_shown_with_its_certificates() {
        let now = Timestamp::now();
        let root = CertificateAuthority::create(now).unwrap();
        let mut params = CertificateParams::default();
        params.distinguished_name = subject("own", None);
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Constrained(0));
        let own = root.issue(params, now, VALIDITY).unwrap();
        let authority = ApplicationAuthority::from_pem(&own.certificate_pem, &own.key_pem).unwrap();
        let (issued, _) = authority.issue(&["a.test".to_owned()], now).unwrap();
        assert!(issued.certificate_pem.ends_with(&own.certificate_pem));

        let (server, _) = authority.issue(&["b.test".to_owned()], now).unwrap();
        let refusal = ApplicationAuthority::from_pem(&server.certificate_pem, &server.key_pem).err().unwrap();
        assert!(refusal.to_string().contains("not a CA certificate"), "{refusal}");
    }
}
