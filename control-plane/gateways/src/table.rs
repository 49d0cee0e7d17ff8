//! All that gateways serve, kept up to date change by change.
//!
//! A changed route costs the hosts that it names, however many others there are. What decides about many routes at once (Gateways,
//! classes, grants, policies) changes seldom, and has everything compiled anew and compared.
//!
//! There is one entry for each host, port and backend. Agents are sent the entries that changed and the Secrets with
//! certificates, and add the pods. For each request the gateway draws two pods and takes the one with fewer requests.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use copepod_api::{
    Key, Object, Resource,
    k8s_openapi::api::core::v1::ConfigMap,
    previews::PreviewMark,
    resource::{CONFIG_MAPS, INGRESS_CLASSES, INGRESSES, NAMESPACES, NETWORK_POLICIES, SECRETS, SERVICES},
};
use copepod_routes::{HostKey, PortListeners, RouteEntry, RouteEntryKey, StreamRoute};
use copepod_store::{View, WatchEvent, WatchEventKind};

use crate::{
    addresses::GATEWAY_NAME_LABEL,
    autoscaled::{self, AUTOSCALERS},
    claims::{HostClaims, NamedClaims, WEB, claims_of},
    destinations::{all_service_cidrs, policies_of},
    entry_points::entry_points,
    http_rules::route_name,
    index,
    ingress_outline::{INGRESS_LISTENER, IngressOutline},
    ingress_rules,
    limits::{self, ENTRY_BYTES_MAX, Excess, HOST_LIMIT, NAMESPACE_LIMIT, RouteCost},
    listeners::{self, KnownListeners},
    merging::merged,
    objects::{BACKEND_TLS_POLICIES, GATEWAY_CLASSES, GATEWAYS, LISTENER_SETS, REFERENCE_GRANTS, ROUTES, route_kind},
    parts::{self, HostContent, HostPart, HostShare, RouteAge, RouteParts, host_name},
    previews, request_logs, route_rules,
    settings::GatewaySettings,
    shared_limits,
};

/// Where the answers for certificate authorities stand, by token.
const CHALLENGES: (&str, &str) = ("kube-system", "acme-challenges");

/// Entries as nodes are sent them; `None` for one that is gone.
pub type EntryChanges = BTreeMap<RouteEntryKey, Option<RouteEntry>>;

#[derive(Debug, Default)]
pub struct RouteTable {
    routes: BTreeMap<Key, CompiledRoute>,
    claims: HostClaims,
    namespaces: BTreeMap<Arc<str>, NamespaceCosts>,
    /// The routes that have a part in a host, the oldest first.
    hosts: BTreeMap<HostKey, BTreeSet<RouteAge>>,
    /// The routes that have a backend or a file, by its entry.
    users: BTreeMap<RouteEntryKey, BTreeSet<Key>>,
    /// The routes that have an object in `RouteParts::reads`.
    readers: BTreeMap<Key, BTreeSet<Key>>,
    entries: BTreeMap<RouteEntryKey, RouteEntry>,
    /// The Secrets that entries name, and how often. Nodes get no others, so none whose use was not permitted.
    secret_uses: BTreeMap<Key, usize>,
    secrets: Arc<BTreeSet<Key>>,
    have_secrets_changed: bool,
    has_ingresses: bool,
    /// Secrets and ConfigMaps that were looked into, whether or not they are there.
    of_gateways: BTreeSet<Key>,
    /// Routes whose compilation has panicked since `take_panicked`.
    panicked: BTreeSet<Key>,
}

#[derive(Debug)]
struct CompiledRoute {
    age: RouteAge,
    parts: RouteParts,
    claims: NamedClaims,
    /// Its `RouteAction::route` and `RouteAction::log_owner`, if it has a request log.
    log: Option<(String, String)>,
}

#[derive(Debug, Default)]
struct NamespaceCosts {
    costs: BTreeMap<Key, RouteCost>,
    left_out: BTreeMap<Key, Excess>,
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

    /// The routes that are not served because their compilation has panicked. Each is returned once.
    pub fn take_panicked(&mut self) -> BTreeSet<Key> {
        std::mem::take(&mut self.panicked)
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
        self.compile(&mut KnownListeners::new(view), changed, &mut changes);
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
            let is_only = *resource == INGRESSES && self.has_ingresses != (view.count(&INGRESSES) > 0);
            return match (is_same, is_only) {
                (true, _) => Effect::Nothing,
                (false, true) => Effect::Everything,
                (false, false) => Effect::Routes(vec![key.clone()]),
            };
        }
        let readers_of = |key: &Key| self.readers.get(key).into_iter().flatten().cloned().collect::<Vec<_>>();
        let users_of = |service: &Key| {
            let naming = index::routes_naming(view, service).into_iter().chain(index::ingresses_naming(view, service));
            naming.chain(readers_of(service))
        };
        if *resource == all_service_cidrs().resource {
            return Effect::Routes(readers_of(&all_service_cidrs()));
        }
        if *resource == NETWORK_POLICIES {
            return Effect::Routes(readers_of(&policies_of(key.namespace())));
        }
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
            let is_for_all = is_challenge || GatewaySettings::is_at(key) || self.of_gateways.contains(key);
            return if is_for_all { Effect::Everything } else { Effect::Routes(readers_of(key)) };
        }
        if *resource == NAMESPACES {
            // Request logs have the UID of the namespace.
            let is_other =
                event.kind == WatchEventKind::Deleted || previous.is_none_or(|it| it.meta.uid != object.meta.uid);
            let [old, new] = [previous, Some(&**object)]
                .map(|it| it.and_then(|it| PreviewMark::of(&it.meta)).map(|mark| (mark.parent, mark.host)));
            if (is_other || old != new) && self.namespaces.contains_key(key.name()) {
                return Effect::Everything;
            }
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
        let has_ingresses = view.count(&INGRESSES) > 0;
        let mut table = RouteTable {
            secrets: self.secrets.clone(),
            have_secrets_changed: true,
            has_ingresses,
            ..RouteTable::default()
        };
        let (mut known, mut ignored) = (KnownListeners::new(view), EntryChanges::new());
        for owner in view.objects(&GATEWAYS, None).chain(view.objects(&LISTENER_SETS, None)) {
            table.claims.add(claims_of(&mut known, owner));
        }
        let routes = ROUTES.iter().flat_map(|(resource, _)| view.objects(resource, None));
        let keys = routes.chain(view.objects(&INGRESSES, None)).map(|object| object.key.clone());
        table.compile(&mut known, keys.collect(), &mut ignored);
        let points = entry_points(view, &known.gateways());
        let settings = GatewaySettings::of(view);
        let ports = points.ports.into_iter().map(|(key, port)| {
            (format!("port {key}"), RouteEntry::Port(PortListeners { settings: settings.of_port(&key), ..port }.into()))
        });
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
        for (key, entry) in ports.chain(addresses).chain(datagrams).chain(challenges) {
            table.put(key, Some(entry), &mut ignored);
        }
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

    /// Compiles some routes anew, and the hosts that they name. What each costs is known before any is built.
    fn compile(&mut self, known: &mut KnownListeners<'_>, mut keys: BTreeSet<Key>, changes: &mut EntryChanges) {
        let view = known.view;
        for key in &keys {
            let cost = || view.object(key).and_then(|object| shared_limits::cost_of(known, object).ok());
            // `route` computes it again, and reports the panic.
            let cost = catch_unwind(AssertUnwindSafe(cost)).unwrap_or(None);
            let costs = &mut self.namespaces.entry(key.name.namespace.clone()).or_default().costs;
            match cost {
                Some(cost) => costs.insert(key.clone(), cost.total),
                None => costs.remove(key),
            };
        }
        for namespace in keys.iter().map(|key| key.name.namespace.clone()).collect::<BTreeSet<_>>() {
            let Some(own) = self.namespaces.get_mut(&namespace) else { continue };
            let costs = own.costs.iter().map(|(key, cost)| (key, *cost));
            let left_out = limits::overflow(costs, limits::namespace_subject(&namespace), NAMESPACE_LIMIT);
            let former = std::mem::replace(&mut own.left_out, left_out);
            keys.extend(former.keys().filter(|key| !own.left_out.contains_key(*key)).cloned());
            keys.extend(own.left_out.keys().filter(|key| !former.contains_key(*key)).cloned());
            if own.costs.is_empty() {
                self.namespaces.remove(&namespace);
            }
        }
        let mut hosts = BTreeSet::new();
        for key in keys {
            let route = catch_unwind(AssertUnwindSafe(|| view.object(&key).map(|object| self.route(known, object))));
            if route.is_err() {
                self.panicked.insert(key.clone());
            }
            let route = route.unwrap_or(None);
            self.replace(key, route, &mut hosts, changes);
        }
        hosts.iter().for_each(|host| self.merge(host, changes));
    }

    fn route(&self, known: &mut KnownListeners<'_>, object: &Object) -> CompiledRoute {
        let key = &object.key;
        let reason = self.namespaces.get(key.namespace()).filter(|own| own.left_out.contains_key(key));
        let cost = match reason {
            // Without the sum, which changes with every other route.
            Some(_) => Err("its namespace exceeds the limit for routes".to_owned()),
            None => shared_limits::cost_of(known, object).map_err(|excess| excess.to_string()),
        };
        let mut parts = match (key.resource == INGRESSES, cost.as_deref()) {
            (true, Ok(cost)) => ingress_rules::parts(known.view, object, cost),
            (true, Err(reason)) => ingress_rules::left_out(object, reason),
            (false, cost) => route_rules::parts(known, object, cost.map_err(String::as_str)),
        };
        if let Some(mark) = known.view.preview(key.namespace()) {
            previews::confine(known.view, mark, &mut parts);
        }
        let log = request_logs::owner(known.view, object).map(|owner| (route_name(object), owner));
        CompiledRoute { age: parts::age(object), parts, claims: claims_of(known, object), log }
    }

    /// Takes the parts of a route for those that it had. `hosts` gets those that have to be merged again.
    fn replace(
        &mut self,
        key: Key,
        route: Option<CompiledRoute>,
        hosts: &mut BTreeSet<HostKey>,
        changes: &mut EntryChanges,
    ) {
        let former = self.routes.remove(&key);
        let shared = route.as_ref().map(|route| route.parts.shared_entries()).unwrap_or_default();
        if let Some(former) = &former {
            for host in former.parts.hosts.keys() {
                if self.hosts.get_mut(host).is_some_and(|routes| routes.remove(&former.age) && routes.is_empty()) {
                    self.hosts.remove(host);
                }
                hosts.insert(host.clone());
            }
            for name in former.parts.shared_entries().into_keys().filter(|name| !shared.contains_key(name)) {
                if self.users.get_mut(&name).is_some_and(|users| users.remove(&key) && users.is_empty()) {
                    self.users.remove(&name);
                    self.put(name, None, changes);
                }
            }
            for read in &former.parts.reads {
                if self.readers.get_mut(read).is_some_and(|readers| readers.remove(&key) && readers.is_empty()) {
                    self.readers.remove(read);
                }
            }
        }
        let none = NamedClaims::new();
        let [old, new] = [&former, &route].map(|route| route.as_ref().map_or(&none, |route| &route.claims));
        old.difference(new).for_each(|(name, claim)| self.claims.remove(name, claim));
        self.claims.add(new.difference(old).cloned());
        for (name, _) in old.symmetric_difference(new) {
            hosts.insert(format!("{INGRESS_LISTENER} {name}"));
            for (name, claim) in self.claims.depending_on(name) {
                let of_claim = self.routes.get(&claim.object).into_iter().flat_map(|it| it.parts.hosts.keys());
                match claim.party.is_gateway {
                    true => hosts.extend(of_claim.filter(|host| host_name(host) == name).cloned()),
                    false => drop(hosts.insert(format!("{INGRESS_LISTENER} {name}"))),
                }
            }
        }
        let Some(route) = route else { return };
        for host in route.parts.hosts.keys() {
            self.hosts.entry(host.clone()).or_default().insert(route.age.clone());
            hosts.insert(host.clone());
        }
        for (name, entry) in shared {
            self.users.entry(name.clone()).or_default().insert(key.clone());
            self.put(name, Some(entry), changes);
        }
        for read in &route.parts.reads {
            self.readers.entry(read.clone()).or_default().insert(key.clone());
        }
        self.routes.insert(key, route);
    }

    /// Compiles one host from the parts of its routes.
    fn merge(&mut self, host: &HostKey, changes: &mut EntryChanges) {
        let name = host_name(host);
        let keys = self.hosts.get(host).into_iter().flatten().map(|(_, key)| key);
        let mut shares: Vec<(&Key, &HostShare)> =
            keys.filter_map(|key| Some((key, self.routes.get(key)?.parts.hosts.get(host)?))).collect();
        if shares.first().is_some_and(|(key, _)| key.resource == INGRESSES) {
            let holder = self.claims.holder(name, WEB).map(|holder| &holder.party).filter(|party| !party.is_gateway);
            shares.retain(|(key, _)| holder.is_some_and(|holder| *holder.namespace == *key.namespace()));
        }
        let is_refused =
            |share: &HostShare| share.claim.as_ref().is_some_and(|claim| self.claims.refusal(name, claim).is_some());
        let is_taken = shares.iter().all(|(_, share)| is_refused(share));
        let costs = shares.iter().map(|(key, share)| (*key, share.cost));
        let left_out = limits::overflow(costs, limits::host_subject(host), HOST_LIMIT);
        let (mut parts, mut stream) = (Vec::new(), None);
        let uses_regex = shares.iter().any(|(_, it)| matches!(&it.content, HostContent::Requests(it) if it.uses_regex));
        for (key, share) in &shares {
            match (&share.content, left_out.get(*key)) {
                (HostContent::Requests(part), None) => {
                    stream = stream.or(part.passthrough.as_ref());
                    parts.push(Cow::Borrowed(part.at_host(uses_regex)));
                }
                (HostContent::Requests(part), Some(excess)) => {
                    parts.push(Cow::Owned(part.at_host(uses_regex).left_out(&excess.to_string())))
                }
                (HostContent::Connections(route), _) => stream = stream.or(Some(route)),
            }
        }
        let stream =
            stream.map(|stream| RouteEntry::Stream(StreamRoute { is_taken, ..StreamRoute::clone(stream) }.into()));
        let entry = (!parts.is_empty()).then(|| {
            let mut made = merged(&parts.iter().map(AsRef::as_ref).collect::<Vec<_>>());
            let logs = shares.iter().filter_map(|(key, _)| self.routes.get(*key)?.log.as_ref());
            let owners: BTreeMap<&String, &String> = logs.map(|(route, owner)| (route, owner)).collect();
            for action in &mut made.actions {
                action.log_owner = owners.get(&action.route).map(|owner| (*owner).clone());
            }
            let estimate: usize = shares.iter().map(|(_, share)| share.cost.all_bytes().max(1024)).sum();
            if estimate > ENTRY_BYTES_MAX / 8 && limits::json_bytes(&made) > ENTRY_BYTES_MAX {
                let closed = HostPart::closed(
                    &limits::host_subject(host),
                    "its routes exceed the limit for a host",
                    [].into_iter(),
                );
                made = merged(&[&HostPart { certificate: made.certificate, ..closed }]);
            }
            made.is_taken = is_taken;
            RouteEntry::Host(made.into())
        });
        self.put(format!("host {host}"), entry, changes);
        self.put(format!("stream {host}"), stream, changes);
    }

    fn put(&mut self, key: RouteEntryKey, entry: Option<RouteEntry>, changes: &mut EntryChanges) {
        if self.entries.get(&key) == entry.as_ref() {
            return;
        }
        let former = match &entry {
            Some(entry) => self.entries.insert(key.clone(), entry.clone()),
            None => self.entries.remove(&key),
        };
        for secret in entry.iter().flat_map(secrets_of) {
            let n_uses = self.secret_uses.entry(secret).or_default();
            self.have_secrets_changed |= *n_uses == 0;
            *n_uses += 1;
        }
        for secret in former.iter().flat_map(secrets_of) {
            let n_uses = self.secret_uses.entry(secret).and_modify(|n_uses| *n_uses -= 1).or_default();
            self.have_secrets_changed |= *n_uses == 0;
        }
        changes.insert(key, entry);
    }

    fn collect_secrets(&mut self) {
        if std::mem::take(&mut self.have_secrets_changed) {
            self.secret_uses.retain(|_, n_uses| *n_uses > 0);
            if !self.secrets.iter().eq(self.secret_uses.keys()) {
                self.secrets = Arc::new(self.secret_uses.keys().cloned().collect());
            }
        }
    }
}

fn secrets_of(entry: &RouteEntry) -> impl Iterator<Item = Key> {
    entry.secrets().filter_map(|name| name.split_once('/')).map(|(namespace, name)| Key::new(SECRETS, namespace, name))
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
    IngressOutline::of(object).secrets.iter().map(|name| Key::new(SECRETS, namespace, name.as_str())).collect()
}

/// All existing Secrets that a node may have been sent for its gateway. It has to drop those that it is not to hold any more, which
/// may be for a change of another object: a ReferenceGrant, a class, the holder of a host.
pub fn named_secrets(view: &View) -> impl Iterator<Item = Key> {
    let objects = [INGRESSES, GATEWAYS, LISTENER_SETS, BACKEND_TLS_POLICIES]
        .into_iter()
        .flat_map(|kind| view.objects(&kind, None));
    objects.flat_map(|object| secrets_named_by(object)).filter(|secret| view.object(secret).is_some())
}

/// Whether two versions of an object ask for the same. Reports about it do not count.
pub fn is_same(one: &Object, other: &Object) -> bool {
    one.meta.generation == other.meta.generation
        && one.meta.generation != 0
        && one.meta.uid == other.meta.uid
        && one.meta.annotations == other.meta.annotations
        && one.meta.is_terminating() == other.meta.is_terminating()
}
