//! Which routes and Ingresses name something, so that a change finds them without a search.
//!
//! An index belongs to a collection of a view and is made when first asked for.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use copepod_api::{
    Key, Resource,
    k8s_openapi::api::networking::v1::Ingress,
    resource::{INGRESSES, SERVICES},
};
use copepod_store::View;

use crate::{
    attachments::parent_key,
    ingress_outline::{self, IngressOutline},
    objects::{self, ROUTES, Route},
};

/// What the objects of one kind refer to.
#[derive(Debug, Default)]
pub struct ReferenceIndex {
    /// By Gateways, ListenerSets and Services.
    users: BTreeMap<Key, BTreeSet<Key>>,
    /// Ingresses by host, as gateways name it.
    hosts: BTreeMap<String, BTreeSet<Key>>,
}

impl ReferenceIndex {
    /// Routes of a kind, or Ingresses.
    fn of(view: &View, resource: &Resource) -> Option<Arc<ReferenceIndex>> {
        view.derived(resource, |objects| {
            let mut index = ReferenceIndex::default();
            for object in objects {
                let namespace = object.key.namespace();
                let mut references = BTreeSet::new();
                if *resource == INGRESSES {
                    let Ok(ingress) = object.typed::<Ingress>() else { continue };
                    let services = ingress_outline::services(ingress);
                    references.extend(services.map(|name| Key::new(SERVICES, namespace, name)));
                    for host in IngressOutline::of(object).hosts.keys() {
                        index.hosts.entry(host.clone()).or_default().insert(object.key.clone());
                    }
                } else {
                    let route = objects::read::<Route>(object);
                    references.extend(route.spec.parent_refs.iter().filter_map(|parent| parent_key(parent, namespace)));
                    references.extend(route.services().map(|backend| {
                        let namespace = backend.namespace.as_deref().unwrap_or(namespace);
                        Key::new(SERVICES, namespace, backend.name.as_str())
                    }));
                }
                for reference in references {
                    index.users.entry(reference).or_default().insert(object.key.clone());
                }
            }
            index
        })
    }
}

/// The routes that name a Gateway, a ListenerSet or a Service.
pub fn routes_naming(view: &View, named: &Key) -> Vec<Key> {
    let indexes = ROUTES.iter().filter_map(|(resource, _)| ReferenceIndex::of(view, resource));
    indexes.flat_map(|index| index.users.get(named).cloned().unwrap_or_default()).collect()
}

/// The Ingresses that lead to a Service.
pub fn ingresses_naming(view: &View, service: &Key) -> Vec<Key> {
    let index = ReferenceIndex::of(view, &INGRESSES);
    index.and_then(|index| index.users.get(service).cloned()).into_iter().flatten().collect()
}

/// The Ingresses that name a host, whoever serves them.
pub fn ingresses_for_host(view: &View, host: &str) -> Vec<Key> {
    let index = ReferenceIndex::of(view, &INGRESSES);
    index.and_then(|index| index.hosts.get(host).cloned()).into_iter().flatten().collect()
}
