//! Watches the certificates that gateways serve, whoever issued them, and warns on the objects that name them.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    CollectMap, Key, Object, Plan, Resource, Timestamp,
    certificates::{ServerCertificate, key_pair},
    k8s_openapi::api::{core::v1::Secret, networking::v1::Ingress},
    resource::{INGRESS_CLASSES, INGRESSES, SECRETS},
    time::rfc3339,
};
use copepod_gateways::{
    ingress_rules::{certificate_hosts, is_served},
    listeners::KnownListeners,
    objects::{GATEWAY_CLASSES, GATEWAYS, LISTENER_SETS, REFERENCE_GRANTS},
};
use copepod_store::{View, WatchEvent};

use super::{consumers::cert_manager_annotation, made_certificate::MadeCertificate};
use crate::{Controller, gateways::report, time::after};

pub const CONTROLLER: Controller =
    Controller { name: "certificate-watch-controller", wakes, all, reconcile, refused: crate::NO_REFUSAL_REPORT };

const USER: &str = "system:controller:certificate-watch-controller";

/// Warnings begin when a fifth of the lifetime is left: Copepod and cert-manager have renewed by then. But no earlier
/// than so many seconds before the end, or a certificate of ten years would be reported for two.
const WARNING_MAX: i64 = 21 * 24 * 3600;

/// A warning is repeated after so many seconds, so that its event stays recent.
const REPEAT: i64 = 3600;

const DEFINITIONS: Resource = Resource::known("apiextensions.k8s.io", "customresourcedefinitions");

fn all(view: &View) -> Vec<Key> {
    [INGRESSES, GATEWAYS, LISTENER_SETS].iter().flat_map(|kind| keys(view, kind, |_| true)).collect()
}

fn keys(view: &View, kind: &Resource, is_concerned: impl Fn(&Object) -> bool) -> Vec<Key> {
    view.objects(kind, None).filter(|object| is_concerned(object)).map(|object| object.key.clone()).collect()
}

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let (key, meta) = (&event.object.key, &event.object.meta);
    let with_listeners = |is_concerned: &dyn Fn(&Object) -> bool| {
        [keys(view, &GATEWAYS, is_concerned), keys(view, &LISTENER_SETS, is_concerned)].concat()
    };
    let is_edit = || {
        let before = event.previous.as_ref().map(|before| &before.meta);
        before.is_none_or(|before| before.generation != meta.generation || before.annotations != meta.annotations)
    };
    match &key.resource {
        kind if *kind == SECRETS => {
            let may_name = |ingress: &Ingress| {
                let mut entries = ingress.spec.iter().flat_map(|spec| spec.tls.iter().flatten());
                entries.any(|tls| tls.secret_name.as_deref().is_none_or(|name| name.is_empty() || name == key.name()))
            };
            let is_tls = |secret: &Object| contains(secret, "\"tls.crt\"");
            if !is_tls(&event.object) && !event.previous.as_deref().is_some_and(is_tls) {
                return Vec::new();
            }
            let ingresses = view.list::<Ingress>(Some(key.namespace())).filter(|ingress| may_name(ingress));
            let others = with_listeners(&|object| contains(object, key.name()));
            ingresses.map(|ingress| ingress.key().clone()).chain(others).collect()
        }
        kind if *kind == INGRESSES && is_edit() => vec![key.clone()],
        kind if *kind == INGRESS_CLASSES => keys(view, &INGRESSES, |_| true),
        kind if *kind == LISTENER_SETS && is_edit() => vec![key.clone()],
        kind if *kind == GATEWAYS && is_edit() => [vec![key.clone()], keys(view, &LISTENER_SETS, |_| true)].concat(),
        kind if *kind == GATEWAY_CLASSES || *kind == REFERENCE_GRANTS => with_listeners(&|_| true),
        kind if *kind == DEFINITIONS && *key == cert_manager() => all(view),
        _ => Vec::new(),
    }
}

fn contains(object: &Object, text: &str) -> bool {
    String::from_utf8_lossy(&object.bytes()).contains(text)
}

fn cert_manager() -> Key {
    Key::new(DEFINITIONS, "", "certificates.cert-manager.io")
}

/// Returns the Secrets that are served for an Ingress, a Gateway or a ListenerSet. They need not exist.
pub fn served_secrets(view: &View, key: &Key) -> impl Iterator<Item = Key> {
    served(view, key).unwrap_or_default().into_keys()
}

/// Returns when the certificate in a Secret expires, if it was ordered from an ACME CA.
pub fn end_of_ordered(view: &View, secret: &Key) -> Option<Timestamp> {
    let made = MadeCertificate::read(view.object(secret)?)?;
    (!made.is_of_cluster()).then(|| made.end())
}

/// The Secrets that are served for an object, each with the hosts that it has to cover. A listener may have several
/// certificates and a wildcard for its host name, so nothing is asked of its certificates' names.
fn served(view: &View, key: &Key) -> Option<BTreeMap<Key, BTreeSet<String>>> {
    if key.resource == INGRESSES {
        let ingress = view.get::<Ingress>(key.namespace(), key.name()).filter(|ingress| is_served(view, ingress))?;
        let named = certificate_hosts(&ingress).into_iter();
        let named = named.map(|(name, hosts)| (Key::new(SECRETS, key.namespace(), name), hosts));
        return Some(named.collect_map::<BTreeMap<_, _>>()).filter(|named| !named.is_empty());
    }
    let gateway = KnownListeners::new(view).of(key)?;
    let listeners = gateway.listeners.iter().filter(|listener| listener.owner == *key);
    Some(listeners.flat_map(|listener| &listener.certificates).map(|key| (key.clone(), BTreeSet::new())).collect_map())
}

fn reconcile(view: &View, key: &Key, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let object = view.object(key).filter(|object| !object.meta.is_terminating());
    let Some((object, served)) = object.zip(served(view, key)) else { return plan };
    let mut warnings = Vec::new();
    if let Some(name) = cert_manager_annotation(object).filter(|_| view.object(&cert_manager()).is_none()) {
        let message = format!(
            "no certificate is issued or renewed: the annotation {name} leaves that to cert-manager, which is not \
             installed; install it, or remove the annotation"
        );
        warnings.push(("CertManagerMissing", message));
    }
    for (secret, hosts) in served.iter().filter_map(|(secret, hosts)| Some((view.object(secret)?, hosts))) {
        let Some((reason, fault)) = fault(&mut plan, secret, hosts, now) else { continue };
        let owner = Some(secret.key.namespace()).filter(|owner| *owner != key.namespace());
        let owner = owner.map(|owner| format!("{owner}/")).unwrap_or_default();
        warnings.push((reason, format!("the certificate in the Secret {owner}{} {fault}", secret.key.name())));
    }
    if report(&mut plan, view, USER, object, warnings.into_iter(), now) {
        plan.requeue_at(after(now, REPEAT));
    }
    plan
}

/// What clients reject about the certificate in a Secret, or soon will. Has the plan look again when that changes.
fn fault(plan: &mut Plan, secret: &Object, hosts: &BTreeSet<String>, now: Timestamp) -> Option<(&'static str, String)> {
    let data = secret.decoded::<Secret>().ok()?.data.unwrap_or_default();
    let [chain, key] = ["tls.crt", "tls.key"].map(|name| data.get(name).map_or(&[][..], |bytes| &bytes.0));
    let read = key_pair::check(chain, key).and_then(|()| ServerCertificate::read(&String::from_utf8_lossy(chain)));
    let certificate = match read {
        Ok(certificate) => certificate,
        Err(why) => return Some(("CertificateInvalid", format!("cannot be served: {why}"))),
    };
    let made = MadeCertificate::read(secret).filter(|made| made.is_in(secret));
    // CAs backdate certificates, which would make one of some minutes look old at once.
    let start = made.as_ref().and_then(MadeCertificate::start).unwrap_or(certificate.not_before);
    let end = certificate.not_after;
    let warning = after(end, -(end.duration_since(start).as_secs() / 5).min(WARNING_MAX));
    plan.requeue_at([start, warning, end].into_iter().filter(|at| now < *at).min());
    let way_out = match made {
        Some(_) => "Copepod has not been able to renew it",
        None => "Copepod did not issue it and does not renew it",
    };
    // Why a certificate of Copepod's lacks a host is reported where it is issued.
    let missing = hosts.iter().find(|host| made.is_none() && !certificate.is_for(host));
    match missing {
        _ if end <= now => Some(("CertificateExpired", format!("expired at {}; {way_out}", rfc3339(end)))),
        _ if warning <= now => Some(("CertificateExpiring", format!("expires at {}; {way_out}", rfc3339(end)))),
        _ if now < start && made.is_none() => {
            Some(("CertificateInvalid", format!("is not valid before {}", rfc3339(start))))
        }
        Some(host) => Some(("CertificateInvalid", format!("is not valid for the host {host}"))),
        None => None,
    }
}
