//! References from one object to another, which another namespace has to permit.

use copepod_api::{
    Key,
    certificates::pem,
    k8s_openapi::api::core::v1::{ConfigMap, Secret},
    resource::{CONFIG_MAPS, SECRETS},
};
use copepod_store::View;

use crate::{
    limits::{AUTHORITY_BYTES_MAX, Excess},
    objects::{self, GROUP, ObjectReference, REFERENCE_GRANTS, ReferenceGrant},
};

/// Why something of a Gateway or a route does not hold: a reason of Gateway API, and a sentence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GatewayFault {
    pub reason: &'static str,
    pub message: String,
}

impl GatewayFault {
    pub fn new(reason: &'static str, message: impl Into<String>) -> GatewayFault {
        GatewayFault { reason, message: message.into() }
    }
}

/// Who refers to something: an Ingress, or an object of this kind of Gateway API.
#[derive(Clone, Copy, Debug)]
pub struct Referrer<'a> {
    pub kind: &'a str,
    pub namespace: &'a str,
}

/// Whether an object may refer to another: in its own namespace always, elsewhere if a ReferenceGrant there says so.
/// No grant leads into or out of a preview.
pub fn is_permitted(view: &View, from: Referrer<'_>, group: &str, kind: &str, namespace: &str, name: &str) -> bool {
    if from.namespace == namespace {
        return true;
    }
    if view.preview(from.namespace).is_some() || view.preview(namespace).is_some() {
        return false;
    }
    view.objects(&REFERENCE_GRANTS, Some(namespace)).any(|grant| {
        let grant = objects::read::<ReferenceGrant>(grant);
        let is_from = |allowed: &ObjectReference| {
            allowed.group.as_deref() == Some(if from.kind == "Ingress" { "networking.k8s.io" } else { GROUP })
                && allowed.kind.as_deref() == Some(from.kind)
                && allowed.namespace.as_deref() == Some(from.namespace)
        };
        let mut targets = grant.spec.to.iter();
        grant.spec.from.iter().any(is_from)
            && targets.any(|target| {
                target.group == group
                    && target.kind == kind
                    && target.name.as_deref().is_none_or(|own| own.is_empty() || own == name)
            })
    })
}

/// The Secret with a certificate and its key. `reason` is for one that cannot be used.
pub fn certificate(
    view: &View,
    from: Referrer<'_>,
    reference: &ObjectReference,
    reason: &'static str,
) -> Result<Key, GatewayFault> {
    let (group, kind) = (reference.group.as_deref().unwrap_or_default(), reference.kind.as_deref().unwrap_or("Secret"));
    let namespace = reference.namespace.as_deref().unwrap_or(from.namespace);
    let name = &reference.name;
    if !group.is_empty() || kind != "Secret" {
        return Err(GatewayFault::new(reason, format!("unsupported certificate kind {kind}; use a Secret")));
    }
    if !is_permitted(view, from, group, kind, namespace, name) {
        return Err(not_permitted("Secret", namespace, name));
    }
    let Some(secret) = view.get::<Secret>(namespace, name) else {
        return Err(GatewayFault::new(reason, format!("there is no Secret {namespace}/{name}")));
    };
    let has = |key: &str, label: &str| {
        let bytes = secret.data.as_ref().and_then(|data| data.get(key));
        let text = bytes.and_then(|bytes| std::str::from_utf8(&bytes.0).ok());
        let blocks = text.and_then(|text| pem::blocks(text).ok()).unwrap_or_default();
        blocks.iter().any(|block| block.label.ends_with(label))
    };
    match has("tls.crt", "CERTIFICATE") && has("tls.key", "PRIVATE KEY") {
        true => Ok(Key::new(SECRETS, namespace, name.as_str())),
        false => Err(GatewayFault::new(
            reason,
            format!("the Secret {namespace}/{name} needs a certificate in tls.crt and its key in tls.key, both in PEM"),
        )),
    }
}

/// Reasons for authorities that cannot be used.
pub struct AuthorityReasons {
    pub wrong_kind: &'static str,
    pub invalid: &'static str,
}

/// The certificates of authorities in PEM, and what is wrong with those that cannot be used.
pub fn authorities(
    view: &View,
    from: Referrer<'_>,
    references: &[ObjectReference],
    reasons: &AuthorityReasons,
) -> (String, Vec<GatewayFault>) {
    let (mut text, mut faults) = (String::new(), Vec::new());
    for reference in references {
        match authority(view, from, reference, reasons) {
            Ok(own) => match Excess::size(
                "caCertificateRefs",
                "the CA certificates have",
                text.len() + own.len(),
                AUTHORITY_BYTES_MAX,
            ) {
                Ok(()) => text.push_str(&own),
                Err(excess) => faults.push(GatewayFault::new(reasons.invalid, excess.to_string())),
            },
            Err(fault) => faults.push(fault),
        }
    }
    (text, faults)
}

fn authority(
    view: &View,
    from: Referrer<'_>,
    reference: &ObjectReference,
    reasons: &AuthorityReasons,
) -> Result<String, GatewayFault> {
    let (group, kind) = (reference.group.as_deref().unwrap_or_default(), reference.kind.as_deref().unwrap_or_default());
    let namespace = reference.namespace.as_deref().unwrap_or(from.namespace);
    let name = &reference.name;
    if !group.is_empty() || !["ConfigMap", "Secret"].contains(&kind) {
        let message = format!("unsupported CA certificate kind {kind}; use a ConfigMap or a Secret");
        return Err(GatewayFault::new(reasons.wrong_kind, message));
    }
    if !is_permitted(view, from, group, kind, namespace, name) {
        return Err(not_permitted(kind, namespace, name));
    }
    let text = match kind {
        "Secret" => view.get::<Secret>(namespace, name).and_then(|secret| {
            let bytes = secret.data.as_ref()?.get("ca.crt")?.0.clone();
            String::from_utf8(bytes).ok()
        }),
        _ => view.get::<ConfigMap>(namespace, name).and_then(|map| map.data.as_ref()?.get("ca.crt").cloned()),
    };
    let has_certificate =
        |text: &String| pem::blocks(text).is_ok_and(|blocks| blocks.iter().any(|block| block.label == "CERTIFICATE"));
    text.filter(has_certificate).map(|text| format!("{}\n", text.trim())).ok_or_else(|| {
        GatewayFault::new(
            reasons.invalid,
            format!("there is no certificate in ca.crt of the {kind} {namespace}/{name}"),
        )
    })
}

fn not_permitted(kind: &str, namespace: &str, name: &str) -> GatewayFault {
    let message = format!("no ReferenceGrant in the namespace {namespace} permits this reference to the {kind} {name}");
    GatewayFault::new("RefNotPermitted", message)
}

/// The object that a reference to authorities or certificates means, whether or not it is there.
pub fn target(reference: &ObjectReference, namespace: &str) -> Key {
    let resource = if reference.kind.as_deref() == Some("ConfigMap") { CONFIG_MAPS } else { SECRETS };
    Key::new(resource, reference.namespace.as_deref().unwrap_or(namespace), reference.name.as_str())
}
