//! Certificates that the leader issues. Applications get theirs from the cluster's own CA or by ACME.

pub mod acme;
pub mod authority_controllers;
pub mod commands;
mod stored_setting;

use copepod_api::{Key, Plan, Status, Timestamp, k8s_openapi::api::core::v1::Secret, resource::SECRETS};
use copepod_controllers::{
    Reconciler,
    server_flags::{FlagValue, ServerFlag},
    services::certificates::{self, AUTHORITY_NAMESPACE, AUTHORITY_SECRET, CertificateFiles},
};
use copepod_identity::{ApplicationAuthority, IssuedCertificate};
use copepod_store::{View, WatchEvent};

use crate::acme::AcmeSettings;

/// Makes what is missing, and renews it.
pub struct ApplicationCertificates {
    /// This server's own ACME flags.
    pub flags: ServerFlag<AcmeSettings>,
}

impl Reconciler for ApplicationCertificates {
    fn name(&self) -> &'static str {
        "certificate-controller"
    }

    fn wakes(&self, view: &View, event: &WatchEvent) -> Vec<Key> {
        if event.object.key.resource == SECRETS && event.object.key == AcmeSettings::key() {
            return certificates::all(view);
        }
        certificates::wakes(view, event)
    }

    fn all(&self, view: &View) -> Vec<Key> {
        certificates::all(view)
    }

    fn reconcile(&self, view: &View, key: &Key, now: Timestamp) -> Plan {
        let directory = AcmeSettings::in_effect(view, &self.flags).map(|settings| settings.directory);
        certificates::reconcile(view, key, &|hosts| sign(view, hosts, now), directory.as_ref(), now)
    }

    fn refused(&self, view: &View, key: &Key, why: &Status, now: Timestamp) -> Plan {
        certificates::refused(view, key, why, now)
    }
}

fn sign(view: &View, hosts: &[String], now: Timestamp) -> Result<CertificateFiles, String> {
    let secret =
        view.object(&Key::new(SECRETS, AUTHORITY_NAMESPACE, AUTHORITY_SECRET)).ok_or("the Secret does not exist")?;
    let data = secret.decoded::<Secret>().map_err(|error| error.to_string())?.data.unwrap_or_default();
    let text = |name: &str| {
        let bytes = data.get(name).map(|bytes| bytes.0.clone()).unwrap_or_default();
        String::from_utf8(bytes).map_err(|_| format!("its key {name} is not valid UTF-8"))
    };
    let authority = text("tls.crt")?;
    let issued = ApplicationAuthority::from_pem(&authority, &text("tls.key")?);
    let issued = issued.and_then(|authority| authority.issue(hosts, now)).map_err(|error| error.to_string())?;
    let (IssuedCertificate { certificate_pem, key_pem }, end) = issued;
    Ok(CertificateFiles { chain: certificate_pem, key: key_pem, authority: Some(authority), end })
}
