//! Which routes and Ingresses name something, so that a change finds them without a search.

use std::{collections::BTreeSet, sync::Arc};

use copepod_api::{
    Key, Object, Resource,
    k8s_openapi::api::networking::v1::Ingress,
    resource::{INGRESSES, SERVICES},
};
use copepod_store::{CollectionIndex, View};
use imbl::{OrdMap, OrdSet};

use crate::{
    attachments::parent_key,
    ingress_outline::{self, IngressOutline},
    objects::{self, ROUTES, Route},
};

/// What the objects of one kind refer to.
#[derive(Clone, Default)]
struct ReferenceIndex {
    /// By Gateways, ListenerSets and Services.
    users: OrdMap<Key, OrdSet<Key>>,
    /// By host, as gateways name it. A route without host names is under the empty one.
    hosts: OrdMap<String, OrdSet<Key>>,
}

/// The objects and the hosts that a route or an Ingress names.
fn named_by(object: &Object) -> (BTreeSet<Key>, Vec<String>) {
    let namespace = object.key.namespace();
    if object.key.resource == INGRESSES {
        let services = object.typed::<Ingress>().into_iter().flat_map(ingress_outline::services);
        let hosts = IngressOutline::of(object).hosts.keys().cloned().collect();
        return (services.map(|name| Key::new(SERVICES, namespace, name)).collect(), hosts);
    }
    let route = objects::read::<Route>(object);
    let parents = route.spec.parent_refs.iter().filter_map(|parent| parent_key(parent, namespace));
    let services = route
        .services()
        .map(|backend| Key::new(SERVICES, backend.namespace.as_deref().unwrap_or(namespace), backend.name.as_str()));
    let hosts = if route.spec.hostnames.is_empty() { vec![String::new()] } else { route.spec.hostnames.clone() };
    (parents.chain(services).collect(), hosts)
}

fn forget<K: Ord + Clone>(users: &mut OrdMap<K, OrdSet<Key>>, named: &K, user: &Key) {
    if users.get_mut(named).is_some_and(|keys| keys.remove(user).is_some() && keys.is_empty()) {
        users.remove(named);
    }
}

impl CollectionIndex for ReferenceIndex {
    fn add(&mut self, object: &Object) {
        let (references, hosts) = named_by(object);
        for reference in references {
            self.users.entry(reference).or_default().insert(object.key.clone());
        }
        for host in hosts {
            self.hosts.entry(host).or_default().insert(object.key.clone());
        }
    }

    fn remove(&mut self, object: &Object) {
        let (references, hosts) = named_by(object);
        references.iter().for_each(|reference| forget(&mut self.users, reference, &object.key));
        hosts.iter().for_each(|host| forget(&mut self.hosts, host, &object.key));
    }
}

fn of(view: &View, resource: &Resource) -> Option<Arc<ReferenceIndex>> {
    view.index(resource)
}

fn listed(keys: Option<&OrdSet<Key>>) -> Vec<Key> {
    keys.into_iter().flatten().cloned().collect()
}

/// The routes that name a Gateway, a ListenerSet or a Service.
pub fn routes_naming(view: &View, named: &Key) -> Vec<Key> {
    let indexes = ROUTES.iter().filter_map(|(resource, _)| of(view, resource));
    indexes.flat_map(|index| listed(index.users.get(named))).collect()
}

/// The Ingresses that lead to a Service.
pub fn ingresses_naming(view: &View, service: &Key) -> Vec<Key> {
    of(view, &INGRESSES).map(|index| listed(index.users.get(service))).unwrap_or_default()
}

/// The Ingresses that name a host, whoever serves them.
pub fn ingresses_for_host(view: &View, host: &str) -> Vec<Key> {
    of(view, &INGRESSES).map(|index| listed(index.hosts.get(host))).unwrap_or_default()
}

/// The Ingresses or routes of a kind that name one of these hosts.
pub(crate) fn with_hosts<'a, 'h>(
    view: &'a View,
    resource: &Resource,
    hosts: impl IntoIterator<Item = &'h str>,
) -> Vec<&'a Arc<Object>> {
    let Some(index) = of(view, resource) else { return Vec::new() };
    let keys: BTreeSet<&Key> = hosts.into_iter().filter_map(|host| index.hosts.get(host)).flatten().collect();
    keys.into_iter().filter_map(|key| view.object(key)).collect()
}

/// The hosts with this prefix that Ingresses or routes of a kind name.
pub(crate) fn hosts_from(view: &View, resource: &Resource, prefix: &str) -> Vec<String> {
    let Some(index) = of(view, resource) else { return Vec::new() };
    let hosts = index.hosts.range(prefix.to_owned()..).map(|(host, _)| host);
    hosts.take_while(|host| host.starts_with(prefix)).cloned().collect()
}
