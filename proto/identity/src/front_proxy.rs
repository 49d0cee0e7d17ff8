//! The certificate authority of the front proxy, which authenticates our servers to extension API servers.
//!
//! An extension API server trusts the user in a request's headers if the request comes with a certificate of this
//! authority. The authority issues nothing else. So no certificate that a client of the cluster can request, under
//! whatever name, passes for the front proxy, and the front proxy's certificate is worth nothing to our own servers.
//!
//! The authority is stored in a Secret in kube-system, so all servers have it. In clusters that were created without
//! it, the leader adds it. The Secret may hold several authorities: an annotation says which one issues, and extension
//! servers are told to trust all of them. So a new authority can be published before it issues, and an old one removed
//! when no certificate needs it.

use std::{collections::BTreeMap, time::Duration};

use base64::{Engine, prelude::BASE64_STANDARD};
use copepod_api::{CollectMap, Timestamp};
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose};
use serde_json::{Value, json};

use crate::{
    CertificateAuthority, FRONT_PROXY, IdentityError, IssuedCertificate,
    certificate_authority::{der, subject},
};

/// Each certificate is issued for one connection. It is valid for longer than that only because clocks differ.
const VALIDITY: Duration = Duration::from_secs(24 * 3600);

const CERTIFICATE: &str = ".crt";
const KEY: &str = ".key";

/// The authority that issues the front proxy's certificates, and all that are trusted.
pub struct FrontProxyAuthority {
    issuer: CertificateAuthority,
    bundle: String,
}

impl FrontProxyAuthority {
    pub const NAMESPACE: &str = "kube-system";
    pub const SECRET: &str = "front-proxy-authority";
    pub const SECRET_TYPE: &str = "copepod.io/front-proxy-authority";
    /// The annotation that names the issuing authority.
    pub const ACTIVE: &str = "copepod.io/issuing-authority";

    /// The Secret with one new authority.
    pub fn create(now: Timestamp) -> Result<Value, IdentityError> {
        let authority = CertificateAuthority::create(now)?;
        let (certificate, key) = authority.to_pem();
        let name = authority.fingerprint();
        let encode = |text: String| BASE64_STANDARD.encode(text);
        Ok(json!({
            "apiVersion": "v1", "kind": "Secret", "type": FrontProxyAuthority::SECRET_TYPE,
            "metadata": {
                "name": FrontProxyAuthority::SECRET, "namespace": FrontProxyAuthority::NAMESPACE,
                "annotations": {FrontProxyAuthority::ACTIVE: name},
            },
            "data": {format!("{name}{CERTIFICATE}"): encode(certificate), format!("{name}{KEY}"): encode(key)},
        }))
    }

    /// Reads the authorities in a Secret. Entries that are no certificates are skipped, so that one mistake does not
    /// cut off all extension servers. The issuing authority must be complete.
    pub fn read(secret: &Value) -> Result<FrontProxyAuthority, IdentityError> {
        let active = secret["metadata"]["annotations"][FrontProxyAuthority::ACTIVE].as_str().unwrap_or_default();
        let text = |entry: &Value| String::from_utf8(BASE64_STANDARD.decode(entry.as_str()?).ok()?).ok();
        let entries = secret["data"].as_object().into_iter().flatten();
        let entries: BTreeMap<&str, String> =
            entries.filter_map(|(name, entry)| Some((name.as_str(), text(entry)?))).collect_map();
        let part = |ending: &str| {
            let name = format!("{active}{ending}");
            let missing = || {
                IdentityError::Pem(format!(
                    "the Secret {}/{} has no {name:?}, although its annotation {} names {active:?}",
                    FrontProxyAuthority::NAMESPACE,
                    FrontProxyAuthority::SECRET,
                    FrontProxyAuthority::ACTIVE
                ))
            };
            entries.get(name.as_str()).ok_or_else(missing)
        };
        let issuer = CertificateAuthority::from_pem(part(CERTIFICATE)?, part(KEY)?)?;
        let is_certificate = |(name, pem): &(&&str, &String)| name.ends_with(CERTIFICATE) && der(pem).is_ok();
        let bundle: Vec<&str> = entries.iter().filter(is_certificate).map(|(_, pem)| pem.trim_end()).collect();
        Ok(FrontProxyAuthority { issuer, bundle: bundle.join("\n") + "\n" })
    }

    /// The certificates of all trusted authorities as PEM.
    pub fn bundle(&self) -> &str {
        &self.bundle
    }

    /// Issues a certificate for a server that is about to connect to an extension server.
    pub fn issue(&self, now: Timestamp) -> Result<IssuedCertificate, IdentityError> {
        let mut params = CertificateParams::default();
        params.distinguished_name = subject(FRONT_PROXY, None);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        self.issuer.issue(params, now, VALIDITY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn now() -> Timestamp {
        Timestamp::now()
    }

    #[test]
    fn programs_are_told_of_all_authorities_and_one_issues() {
        let (old, mut both) =
            (FrontProxyAuthority::create(now()).unwrap(), FrontProxyAuthority::create(now()).unwrap());
        let alone = FrontProxyAuthority::read(&both).unwrap();
        assert_eq!(alone.bundle(), alone.issuer.certificate_pem());
        // An authority that does not issue needs only its certificate.
        let (name, certificate) =
            old["data"].as_object().unwrap().iter().find(|(name, _)| name.ends_with(".crt")).unwrap();
        both["data"][name] = certificate.clone();
        both["data"]["mistake.crt"] = json!("aGVsbG8=");
        let read = FrontProxyAuthority::read(&both).unwrap();
        let old = FrontProxyAuthority::read(&old).unwrap();
        assert_eq!(read.bundle().matches("BEGIN CERTIFICATE").count(), 2);
        assert!(read.bundle().contains(old.bundle().trim()) && read.bundle().contains(alone.bundle().trim()));
        assert_eq!(read.issuer.fingerprint(), alone.issuer.fingerprint());
    }

    #[test]
    fn what_is_missing_is_named() {
        let mut secret = FrontProxyAuthority::create(now()).unwrap();
        let name = secret["metadata"]["annotations"][FrontProxyAuthority::ACTIVE].as_str().unwrap().to_owned();
        secret["data"].as_object_mut().unwrap().remove(&format!("{name}.key"));
        let error = FrontProxyAuthority::read(&secret).err().unwrap().to_string();
        assert!(error.contains("front-proxy-authority has no") && error.contains(&format!("{name}.key")), "{error}");
    }
}
