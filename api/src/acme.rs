//! The cluster's Let's Encrypt setting, and the state of a site's certificates, as clients and servers exchange them.

use std::{collections::BTreeSet, net::IpAddr};

use k8s_openapi::ByteString;
use serde::{Deserialize, Serialize};

pub const LETS_ENCRYPT_DIRECTORY: &str = "https://acme-v02.api.letsencrypt.org/directory";

/// GET returns the [`AcmeStatus`]. POST first stores an [`AcmeSetting`], and DELETE first removes it.
pub const ACME_PATH: &str = "/copepod/v1/acme";

/// GET returns the [`SiteReport`] of the Ingress in the parameters `namespace` and `name`. POST retries its failed orders.
pub const SITE_PATH: &str = "/copepod/v1/site";

/// The ACME CA that an administrator has chosen for the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AcmeSetting {
    pub directory: String,
    /// Empty if the account has no contact (`Gate::OptionalAcmeContact`).
    pub email: String,
    pub terms_agreed: bool,
    /// The CA certificates that verify the ACME server, instead of the system's.
    pub ca_pem: Option<String>,
}

impl AcmeSetting {
    /// The setting is stored as JSON in one key of a Secret.
    pub const NAMESPACE: &str = "kube-system";
    pub const SECRET: &str = "copepod-acme";
    pub const KEY: &str = "setting.json";
    /// The only user who may write that Secret.
    pub const WRITER: &str = "system:acme-setting";

    /// Checks the form of the directory's URL and of the email address.
    pub fn check(&self) -> Result<(), String> {
        let rest = self.directory.strip_prefix("https://").unwrap_or_default();
        if rest.is_empty() || rest.starts_with('/') || !rest.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(format!("the ACME directory {:?} must be a URL that starts with https://", self.directory));
        }

        if self.email.is_empty() {
            return Ok(());
        }

        // A contact is a mailto URL with one address and no header fields (RFC 8555, section 7.3).
        let (user, domain) = self.email.split_once('@').unwrap_or_default();
        let is_plain = user.bytes().all(|byte| byte.is_ascii_graphic() && !b",?#:<>".contains(&byte));
        let is_domain = crate::validation::names::dns_subdomain(&domain.to_ascii_lowercase()).is_ok();
        if user.is_empty() || !is_plain || !is_domain || !domain.contains('.') {
            return Err(format!("{:?} is not an email address of the form NAME@DOMAIN", self.email));
        }
        Ok(())
    }
}

/// Where the leader orders certificates.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct AcmeStatus {
    /// `None` if ACME is off.
    pub directory: Option<String>,
    pub email: Option<String>,
    pub is_rehearsal: bool,
    /// A sentence about each open order.
    pub orders: Vec<String>,
}

/// The hosts and certificates of an Ingress. It is empty if Copepod's gateway does not serve the Ingress.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SiteReport {
    pub hosts: BTreeSet<String>,
    pub addresses: Vec<IpAddr>,
    pub certificates: Vec<SiteCertificate>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SiteCertificate {
    /// The hosts that the certificate should cover.
    pub hosts: BTreeSet<String>,
    /// The certificates that the gateway is given, in DER. It is empty if the Secret is missing or unusable.
    pub chain: Vec<ByteString>,
    pub progress: CertificateProgress,
    /// Why there is no better certificate, if the cluster knows.
    pub reason: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum CertificateProgress {
    /// The controller is about to sign or order a certificate.
    Preparing,
    Ordering,
    /// The order waits for a later attempt.
    Failed,
    /// No other certificate is expected.
    #[default]
    #[serde(other)]
    Settled,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_valid(directory: &str, email: &str) -> bool {
        AcmeSetting { directory: directory.into(), email: email.into(), terms_agreed: true, ca_pem: None }
            .check()
            .is_ok()
    }

    #[test]
    fn a_setting_needs_an_https_url_and_at_most_one_email_address() {
        assert!(is_valid("https://ca.test/dir", ""));
        assert!(is_valid("https://127.0.0.1:14000/dir", "Ada+tls@Shop.test"));
        for directory in ["", "http://ca.test/dir", "https://", "https:///dir", "https://ca.test/a b"] {
            assert!(!is_valid(directory, "ada@shop.test"), "{directory}");
        }
        for email in ["y", "@shop.test", "ada@shop", "a@shop.test,b@shop.test", "mailto:ada@shop.test"] {
            assert!(!is_valid("https://ca.test/dir", email), "{email}");
        }
    }
}
