//! The LoadBalancer Services through which Ingresses get an address from a pool.
//!
//! The Ingresses of a namespace that name the same pool share a Service there, so the pool's selectors and the namespace's quota
//! apply. The gateway's settings can ask for one that all other Ingresses share.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    CollectMap, DeleteOptions, Key, Object, Plan, Timestamp, User,
    resource::{INGRESS_CLASSES, INGRESSES, NODES, SERVICES},
    validation::names,
};
use copepod_gateways::{addresses::service_name, ingress_rules::is_served_object, settings::GatewaySettings};
use copepod_store::{View, WatchEvent};

use super::gateway_service::{self, ADDRESSES_ANNOTATION};
use crate::{Controller, node_addresses, requests};

pub const CONTROLLER: Controller =
    Controller { name: "ingress-address-controller", wakes, all, reconcile, refused: crate::NO_REFUSAL_REPORT };

const POOL: &str = "copepod.io/address-pool";

/// Marks the Services that this controller has made, and deletes.
const LABEL: &str = "copepod.io/ingress-addresses";

pub fn is_own(service: &Object) -> bool {
    service.meta.labels.contains_key(LABEL)
}

pub fn shared_service() -> Key {
    Key::new(SERVICES, GatewaySettings::key().namespace(), service_name("ingress"))
}

/// The Service that an Ingress asks for by its annotation, and the pool.
fn asked_by(ingress: &Object) -> Option<(Key, &str)> {
    let pool =
        ingress.meta.annotations.get(POOL).filter(|pool| *pool != "nodes" && names::dns_subdomain(pool).is_ok())?;
    Some((Key::new(SERVICES, ingress.key.namespace(), service_name(&format!("ingress-{pool}"))), pool))
}

/// The annotations of the shared Service; empty if there is to be none.
fn asked_by_settings(view: &View) -> BTreeMap<String, String> {
    let settings = GatewaySettings::of(view);
    let keys = [("address-pool", POOL), ("load-balancer-ip", ADDRESSES_ANNOTATION)].into_iter();
    let asked = keys.filter_map(|(key, name)| Some((name.to_owned(), settings.get(key)?.to_owned())));
    asked.filter(|(_, value)| value != "nodes").collect_map()
}

/// The Service whose addresses an Ingress has; `None` for those of nodes.
pub fn of_ingress(view: &View, ingress: &Object) -> Option<Key> {
    match ingress.meta.annotations.contains_key(POOL) {
        true => asked_by(ingress).map(|(key, _)| key),
        false => (!asked_by_settings(view).is_empty()).then(shared_service),
    }
}

fn existing(view: &View) -> impl Iterator<Item = Key> {
    view.objects(&SERVICES, None).filter(|service| is_own(service)).map(|service| service.key.clone())
}

fn all(view: &View) -> Vec<Key> {
    let asked = view.objects(&INGRESSES, None).filter_map(|ingress| asked_by(ingress).map(|(key, _)| key));
    let shared = (!asked_by_settings(view).is_empty()).then(shared_service);
    asked.chain(shared).chain(existing(view)).collect::<BTreeSet<Key>>().into_iter().collect()
}

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let key = &event.object.key;
    let versions = event.previous.iter().chain([&event.object]);
    match &key.resource {
        own if *own == INGRESSES => versions.filter_map(|ingress| asked_by(ingress).map(|(key, _)| key)).collect(),
        own if *own == SERVICES && key.name().contains("ingress-") => vec![key.clone()],
        own if *own == NODES && node_addresses::affects_gateways(event) => existing(view).collect(),
        own if *own == INGRESS_CLASSES || GatewaySettings::is_at(key) => all(view),
        _ => Vec::new(),
    }
}

fn reconcile(view: &View, key: &Key, _: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let annotations = if *key == shared_service() {
        asked_by_settings(view)
    } else {
        let served = view
            .objects(&INGRESSES, Some(key.namespace()))
            .filter(|it| asked_by(it).is_some() && is_served_object(view, it));
        let asked = served.filter_map(|ingress| asked_by(ingress)).find(|(own, _)| own == key);
        asked.map(|(_, pool)| (POOL.to_owned(), pool.to_owned())).into_iter().collect_map()
    };
    if annotations.is_empty() {
        if let Some(service) = view.object(key).filter(|service| is_own(service) && !service.meta.is_terminating()) {
            plan.push(requests::delete(&User::system(super::USER), service, DeleteOptions::default()));
        }
        return plan;
    }
    let ports = [("TCP", 80), ("TCP", 443)].into();
    let wanted = gateway_service::service(key, [(LABEL.to_owned(), "true".to_owned())].into(), annotations, &ports);
    gateway_service::keep(&mut plan, view, key, wanted, &ports, is_own);
    plan
}
