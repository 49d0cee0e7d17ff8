//! All that gateways serve, kept up to date change by change.
//!
//! A changed route costs the hosts that it names, however many others there are. What decides about many routes at once (Gateways,
//! classes, grants, policies) changes seldom, and has everything compiled anew and compared.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use copepod_api::{
    Key, Object, Resource, ingress,
    k8s_openapi::api::{core::v1::ConfigMap, networking::v1::Ingress},
    resource::{CONFIG_MAPS, INGRESS_CLASSES, INGRESSES, NAMESPACES, SECRETS, SERVICES},
};
use copepod_routes::{HostKey, RouteEntry, RouteEntryKey, VirtualHost};
use copepod_store::{View, WatchEvent, WatchEventKind};

use crate::{
    attachments::listeners_of_parent,
    autoscaled::{self, AUTOSCALERS},
    canaries,
    entry_points::{GATEWAY_NAME_LABEL, entry_points},
    index, ingress_rules,
    listeners::{self, GatewayListeners},
    objects::{BACKEND_TLS_POLICIES, GATEWAY_CLASSES, GATEWAYS, LISTENER_SETS, REFERENCE_GRANTS, ROUTES, route_kind},
    parts::{HostPart, RankedMatch, RouteAge, RouteParts},
    route_rules,
};

/// Where the answers for certificate authorities stand, by token.
const CHALLENGES: (&str, &str) = ("kube-system", "acme-challenges");

/// Entries as nodes are sent them; `None` for one that is gone.
pub type EntryChanges = BTreeMap<RouteEntryKey, Option<RouteEntry>>;

#[derive(Debug, Default)]
pub struct RouteTable {
    routes: BTreeMap<Key, RouteParts>,
    /// The routes that have a part in a host, the oldest first.
    hosts: BTreeMap<HostKey, BTreeSet<RouteAge>>,
    /// The routes that lead to a backend.
    backends: BTreeMap<String, BTreeSet<Key>>,
    entries: BTreeMap<RouteEntryKey, RouteEntry>,
    /// Secrets that nodes need for it.
    secrets: Arc<BTreeSet<Key>>,
    /// Secrets and ConfigMaps that were looked into, whether or not they are there.
    of_gateways: BTreeSet<Key>,
}

/// What an event means for the table.
enum Effect {
    Nothing,
    /// These routes and Ingresses.
    Routes(Vec<Key>),
    Everything,
}

impl RouteTable {
    /// Everything as of a view.
    pub fn of(view: &View) -> RouteTable {
        let mut table = RouteTable::default();
        table.rebuild(view);
        table
    }

    pub fn entries(&self) -> &BTreeMap<RouteEntryKey, RouteEntry> {
        &self.entries
    }

    pub fn secrets(&self) -> &Arc<BTreeSet<Key>> {
        &self.secrets
    }

    /// Whether an event may change what gateways serve, without a look at what they do.
    pub fn may_change(event: &WatchEvent) -> bool {
        let resource = &event.object.key.resource;
        let is_changed = event.kind == WatchEventKind::Deleted
            || event.previous.as_deref().is_none_or(|former| !is_same(former, &event.object));
        (decides(resource) || *resource == INGRESSES || route_kind(resource).is_some()) && is_changed
            || [SERVICES, CONFIG_MAPS, NAMESPACES, AUTOSCALERS].contains(resource)
    }

    /// Takes events into account that `view` has. Returns the entries that are otherwise than before.
    pub fn update<'e>(&mut self, view: &View, events: impl IntoIterator<Item = &'e WatchEvent>) -> EntryChanges {
        let mut changed: BTreeSet<Key> = BTreeSet::new();
        for event in events {
            match self.effect(view, event) {
                Effect::Nothing => (),
                Effect::Routes(routes) => changed.extend(routes),
                Effect::Everything => return self.rebuild(view),
            }
        }
        let mut changes = EntryChanges::new();
        // Most events are of no concern, and must not cost a look at all routes.
        if changed.is_empty() {
            return changes;
        }
        let mut known = KnownListeners { view, known: BTreeMap::new() };
        let mut hosts = BTreeSet::new();
        for key in changed {
            let parts = known.parts(&key);
            self.replace(key, parts, &mut hosts, &mut changes);
        }
        for host in hosts {
            self.merge(&host, &mut changes);
        }
        self.collect_secrets();
        changes
    }

    fn effect(&self, view: &View, event: &WatchEvent) -> Effect {
        let (object, previous) = (&event.object, event.previous.as_deref());
        let key = &object.key;
        let resource = &key.resource;
        if *resource == INGRESSES || route_kind(resource).is_some() {
            let is_same =
                event.kind != WatchEventKind::Deleted && previous.is_some_and(|former| is_same(former, object));
            // The first Ingress opens ports, and the last closes them.
            let is_only =
                *resource == INGRESSES && (self.entries.contains_key("port :80") != (view.count(&INGRESSES) > 0));
            return match (is_same, is_only) {
                (true, _) => Effect::Nothing,
                (false, true) => Effect::Everything,
                (false, false) => Effect::Routes(vec![key.clone()]),
            };
        }
        let users_of = |service: &Key| {
            index::routes_naming(view, service).into_iter().chain(index::ingresses_naming(view, service))
        };
        if *resource == SERVICES {
            if object.meta.labels.contains_key(GATEWAY_NAME_LABEL) {
                return Effect::Everything;
            }
            return Effect::Routes(users_of(key).collect());
        }
        if *resource == AUTOSCALERS {
            let services = event.previous.iter().chain([object]).flat_map(autoscaled::services_of);
            return Effect::Routes(services.flat_map(|service| users_of(&service)).collect());
        }
        if *resource == SECRETS || *resource == CONFIG_MAPS {
            let is_challenge = *resource == CONFIG_MAPS && (key.namespace(), key.name()) == CHALLENGES;
            return if is_challenge || self.of_gateways.contains(key) { Effect::Everything } else { Effect::Nothing };
        }
        if *resource == NAMESPACES {
            let labels = |object: &Object| object.meta.labels.clone();
            let is_same = previous.is_some_and(|former| labels(former) == labels(object));
            return if is_same || view.count(&GATEWAYS) == 0 { Effect::Nothing } else { Effect::Everything };
        }
        // Most events are none of these, and need no further look.
        let is_change =
            || event.kind == WatchEventKind::Deleted || previous.is_none_or(|former| !is_same(former, object));
        if decides(resource) && is_change() { Effect::Everything } else { Effect::Nothing }
    }

    /// Compiles everything anew. Returns the entries that are otherwise than before.
    fn rebuild(&mut self, view: &View) -> EntryChanges {
        let mut table = RouteTable::default();
        let mut known = KnownListeners { view, known: BTreeMap::new() };
        let (mut hosts, mut ignored) = (BTreeSet::new(), EntryChanges::new());
        let ingresses = INGRESSES;
        let resources = ROUTES.iter().map(|(resource, _)| resource).chain([&ingresses]);
        for object in resources.flat_map(|resource| view.objects(resource, None)) {
            let parts = known.parts(&object.key);
            table.replace(object.key.clone(), parts, &mut hosts, &mut ignored);
        }
        hosts.iter().for_each(|host| table.merge(host, &mut ignored));
        let mut gateways: Vec<&Object> = view.objects(&GATEWAYS, None).map(|gateway| &**gateway).collect();
        gateways.sort_by_key(|gateway| (gateway.meta.creation_timestamp, gateway.key.clone()));
        let gateways: Vec<Arc<GatewayListeners>> =
            gateways.into_iter().filter_map(|gateway| known.of(&gateway.key)).collect();
        let points = entry_points(view, &gateways);
        let ports = points.ports.into_iter().map(|(key, port)| (format!("port {key}"), RouteEntry::Port(port.into())));
        let addresses = points
            .addresses
            .into_iter()
            .map(|(key, name)| (format!("address {key}"), RouteEntry::Address(name.into())));
        let datagrams = points.datagrams.into_iter();
        let datagrams = datagrams.map(|(port, name)| (format!("datagrams {port}"), RouteEntry::Datagrams(name.into())));
        let challenges = view.get::<ConfigMap>(CHALLENGES.0, CHALLENGES.1);
        let challenges = challenges.and_then(|map| map.data.clone()).unwrap_or_default();
        let challenges = challenges
            .into_iter()
            .map(|(token, answer)| (format!("challenge {token}"), RouteEntry::Challenge(answer.into())));
        table.entries.extend(ports.chain(addresses).chain(datagrams).chain(challenges));
        table.of_gateways = listeners::references(view);
        table.collect_secrets();

        let mut changes = EntryChanges::new();
        let gone = self.entries.keys().filter(|key| !table.entries.contains_key(*key));
        changes.extend(gone.map(|key| (key.clone(), None)));
        let differing = table.entries.iter().filter(|(key, entry)| self.entries.get(*key) != Some(entry));
        changes.extend(differing.map(|(key, entry)| (key.clone(), Some(entry.clone()))));
        *self = table;
        changes
    }

    /// Takes the parts of a route for those that it had. `hosts` gets those that have to be merged again.
    fn replace(&mut self, key: Key, parts: RouteParts, hosts: &mut BTreeSet<HostKey>, changes: &mut EntryChanges) {
        let former = self.routes.remove(&key).unwrap_or_default();
        let names = |parts: &RouteParts| parts.hosts.keys().chain(parts.streams.keys()).cloned().collect::<Vec<_>>();
        for host in names(&former) {
            if let (Some(routes), Some(age)) = (self.hosts.get_mut(&host), &former.age) {
                routes.remove(age);
                if routes.is_empty() {
                    self.hosts.remove(&host);
                }
            }
            hosts.insert(host);
        }
        for host in names(&parts) {
            self.hosts.entry(host.clone()).or_default().extend(parts.age.clone());
            hosts.insert(host);
        }
        for name in former.backends.keys().filter(|name| !parts.backends.contains_key(*name)) {
            let users = self.backends.entry(name.clone()).or_default();
            users.remove(&key);
            if users.is_empty() {
                self.backends.remove(name);
                self.put(format!("backend {name}"), None, changes);
            }
        }
        for (name, target) in &parts.backends {
            self.backends.entry(name.clone()).or_default().insert(key.clone());
            self.put(format!("backend {name}"), Some(RouteEntry::Backend(target.clone().into())), changes);
        }
        if !parts.is_empty() {
            self.routes.insert(key, parts);
        }
    }

    /// Compiles one host from the parts of its routes.
    fn merge(&mut self, host: &HostKey, changes: &mut EntryChanges) {
        let ages = self.hosts.get(host).into_iter().flatten();
        let routes: Vec<(&RouteAge, &RouteParts)> =
            ages.filter_map(|age| Some((age, self.routes.get(&age.1)?))).collect();
        let parts: Vec<(&RouteAge, &HostPart)> =
            routes.iter().filter_map(|(age, parts)| Some((*age, parts.hosts.get(host)?))).collect();
        let stream = routes.iter().find_map(|(_, parts)| parts.streams.get(host)).cloned();
        let virtual_host = (!parts.is_empty()).then(|| RouteEntry::Host(merged(&parts).into()));
        self.put(format!("host {host}"), virtual_host, changes);
        self.put(format!("stream {host}"), stream.map(|stream| RouteEntry::Stream(stream.into())), changes);
    }

    fn put(&mut self, key: RouteEntryKey, entry: Option<RouteEntry>, changes: &mut EntryChanges) {
        if self.entries.get(&key) == entry.as_ref() {
            return;
        }
        match &entry {
            Some(entry) => drop(self.entries.insert(key.clone(), entry.clone())),
            None => drop(self.entries.remove(&key)),
        }
        changes.insert(key, entry);
    }

    fn collect_secrets(&mut self) {
        let of_routes = self.routes.values().flat_map(|parts| &parts.secrets);
        let of_gateways = self.of_gateways.iter().filter(|key| key.resource == SECRETS);
        let secrets: BTreeSet<Key> = of_routes.chain(of_gateways).cloned().collect();
        if *self.secrets != secrets {
            self.secrets = Arc::new(secrets);
        }
    }
}

/// Whether objects of a kind decide about many routes at once.
fn decides(resource: &Resource) -> bool {
    [GATEWAYS, LISTENER_SETS, GATEWAY_CLASSES, REFERENCE_GRANTS, BACKEND_TLS_POLICIES, INGRESS_CLASSES]
        .contains(resource)
}

/// The Secrets with certificates that an object names, if it is one that does. Nodes may have them because of it.
pub fn secrets_named_by(object: &Object) -> BTreeSet<Key> {
    let namespace = object.key.namespace();
    if object.key.resource != INGRESSES {
        return listeners::references_of(object).into_iter().filter(|key| key.resource == SECRETS).collect();
    }
    let Ok(ingress) = object.decoded::<Ingress>() else { return BTreeSet::new() };
    ingress::tls_secrets(&ingress).map(|name| Key::new(SECRETS, namespace, name)).collect()
}

/// Whether two versions of an object ask for the same. Reports about it do not count.
pub fn is_same(one: &Object, other: &Object) -> bool {
    one.meta.generation == other.meta.generation
        && one.meta.generation != 0
        && one.meta.uid == other.meta.uid
        && one.meta.annotations == other.meta.annotations
        && one.meta.is_terminating() == other.meta.is_terminating()
}

/// The most specific match first; of equal ones that of the oldest route.
fn merged(parts: &[(&RouteAge, &HostPart)]) -> VirtualHost {
    let owner = parts.iter().find(|(_, part)| !part.matches.is_empty()).map(|(age, _)| age.1.namespace());
    let is_let_in =
        |part: &HostPart, namespace: &str| !part.is_exclusive || owner.is_none_or(|owner| owner == namespace);
    let (mut host, mut ranked) = (VirtualHost::default(), Vec::<RankedMatch>::new());
    let parts = parts.iter().filter(|(age, part)| is_let_in(part, age.1.namespace())).map(|(_, part)| *part);
    for part in parts.clone().filter(|part| part.canary.is_none()) {
        let before = host.actions.len();
        host.actions.extend(part.actions.iter().cloned());
        host.certificate = host.certificate.take().or_else(|| part.certificate.clone());
        ranked.extend(part.matches.iter().cloned().map(|mut ranked| {
            ranked.matches.action += before;
            ranked
        }));
    }
    // A stable sort: what was first stays first.
    ranked.sort_by_key(|ranked| std::cmp::Reverse(ranked.rank));
    host.matches = ranked.into_iter().map(|ranked| ranked.matches).collect();
    canaries::share(&mut host, parts);
    host
}

/// The listeners of Gateways, each looked up once.
struct KnownListeners<'a> {
    view: &'a View,
    known: BTreeMap<Key, Option<Arc<GatewayListeners>>>,
}

impl KnownListeners<'_> {
    fn of(&mut self, parent: &Key) -> Option<Arc<GatewayListeners>> {
        let view = self.view;
        self.known.entry(parent.clone()).or_insert_with(|| listeners_of_parent(view, parent).map(Arc::new)).clone()
    }

    fn parts(&mut self, key: &Key) -> RouteParts {
        let view = self.view;
        let Some(object) = view.object(key) else { return RouteParts::default() };
        match key.resource == INGRESSES {
            true => ingress_rules::parts(view, object),
            false => route_rules::parts(view, object, &mut |parent| self.of(parent)),
        }
    }
}
