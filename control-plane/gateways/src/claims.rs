//! Who holds a host name.
//!
//! Objects that name the same host form a queue. The registry gives a new claim its position behind all that it contests, and keeps it
//! in an annotation that clients cannot change (`positions.rs`). A claim that contested nothing has position 0 and needs no record.
//! So have all claims that are older than this rule, and among them Ingresses come first and then the age of the object decides.
//!
//! Names are host patterns as gateways have them: `+.example.org` for one more label, `*.example.org` for any number.

mod positions;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use copepod_api::{CollectMap, Key, Object, Timestamp, resource::INGRESSES};
use copepod_store::View;
pub use positions::order_after;

use crate::{
    attachments::attachments_of,
    claim_order::ClaimOrder,
    index,
    ingress_outline::IngressOutline,
    listeners::{GatewayListener, GatewayListeners, KnownListeners},
    objects::{GATEWAYS, LISTENER_SETS, ROUTES},
};

/// Where a claim counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HostScope {
    /// For certificates. Every claim counts here, also that of a Gateway with addresses of its own.
    Certificates,
    /// For requests at this port of the nodes' addresses.
    Port(u16),
}

/// Ports 80 and 443, which count as one.
pub const WEB: HostScope = HostScope::Port(80);

/// Those who may share a host: the Ingresses of a namespace, or its Gateways with all their routes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClaimParty {
    pub is_gateway: bool,
    pub namespace: Arc<str>,
}

/// Claims sort in the order of the queue.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostClaim {
    pub position: u32,
    is_gateway: bool,
    /// Named by a route, or by an Ingress that has no paths for it.
    is_secondary: bool,
    since: Option<Timestamp>,
    pub party: ClaimParty,
    pub scope: HostScope,
    pub object: Key,
}

/// The claims of an object, by name.
pub type NamedClaims = BTreeSet<(String, HostClaim)>;

impl HostClaim {
    /// The claim of a listener, or of a route that is attached to it.
    pub(crate) fn at(
        gateway: &GatewayListeners,
        listener: &GatewayListener,
        name: &str,
        route: Option<(&Key, &ClaimOrder)>,
    ) -> HostClaim {
        let orders = [&*gateway.order, &*listener.order].into_iter().chain(route.map(|(_, order)| order));
        HostClaim {
            position: orders.map(|order| order.position(name)).max().unwrap_or_default(),
            is_gateway: true,
            is_secondary: route.is_some(),
            since: gateway.since,
            party: ClaimParty { is_gateway: true, namespace: gateway.gateway.name.namespace.clone() },
            scope: match listener.spec.port {
                _ if !gateway.is_at_nodes => HostScope::Certificates,
                80 | 443 => WEB,
                port => HostScope::Port(port),
            },
            object: route.map_or(&listener.owner, |(key, _)| key).clone(),
        }
    }

    fn rank_for_certificates(&self) -> (u32, bool, Option<Timestamp>, &str) {
        (self.position, self.is_secondary, self.since, &self.party.namespace)
    }

    fn is_of(&self, namespace: &str) -> bool {
        &*self.party.namespace == namespace || self.object.namespace() == namespace
    }
}

/// The claims that an Ingress, a Gateway, a ListenerSet or a route makes itself.
pub fn claims_of(known: &mut KnownListeners<'_>, object: &Object) -> NamedClaims {
    let key = &object.key;
    if object.meta.is_terminating() {
        return NamedClaims::new();
    }
    if key.resource == INGRESSES {
        let Some(outline) = IngressOutline::served(known.view, object) else { return NamedClaims::new() };
        let order = ClaimOrder::of(object);
        let claim = |name: &str, has_paths: bool| HostClaim {
            position: order.position(name),
            is_gateway: false,
            is_secondary: !has_paths,
            since: object.meta.creation_timestamp,
            party: ClaimParty { is_gateway: false, namespace: key.name.namespace.clone() },
            scope: WEB,
            object: key.clone(),
        };
        return outline.hosts.iter().map(|(name, has_paths)| (name.clone(), claim(name, *has_paths))).collect();
    }
    if key.resource == GATEWAYS || key.resource == LISTENER_SETS {
        let Some(gateway) = known.of(key) else { return NamedClaims::new() };
        let own = gateway.listeners.iter().filter(|it| it.owner == *key && it.works() && !it.hostname.is_empty());
        return own.map(|it| (it.hostname.clone(), HostClaim::at(&gateway, it, &it.hostname, None))).collect();
    }
    let (order, mut claims) = (ClaimOrder::of(object), NamedClaims::new());
    attachments_of(known, object, |gateway, attachment| {
        // TCP and UDP know no hosts; their ports are claimed.
        for name in attachment.hostnames.iter().filter(|_| !attachment.listener.is_raw()) {
            claims.insert((name.clone(), HostClaim::at(gateway, attachment.listener, name, Some((key, &order)))));
        }
    });
    claims
}

/// The wildcards that stand for a name, the most specific first.
fn wildcards_above(name: &str) -> impl Iterator<Item = String> {
    let domains = name.match_indices('.').map(|(at, _)| &name[at..]);
    let one_label = domains.clone().next().filter(|_| !is_wildcard(name)).map(|domain| format!("+{domain}"));
    one_label.into_iter().chain(domains.skip(usize::from(name.starts_with('*'))).map(|domain| format!("*{domain}")))
}

fn is_wildcard(name: &str) -> bool {
    name.starts_with(['*', '+'])
}

/// Whether a wildcard stands for a name.
fn is_below(name: &str, wildcard: &str) -> bool {
    match wildcard.split_at_checked(1) {
        Some(("*", domain)) => name != wildcard && name.ends_with(domain),
        Some(("+", domain)) => !is_wildcard(name) && name.find('.').is_some_and(|at| name[at..] == *domain),
        _ => false,
    }
}

/// The queues of some names, or of all.
#[derive(Debug, Default)]
pub struct HostClaims {
    queues: BTreeMap<String, BTreeSet<HostClaim>>,
    /// The names with a claim behind position 0. Only there does a change of other names or listeners decide anything.
    contested: BTreeSet<String>,
}

impl HostClaims {
    /// All claims on these names, on the wildcards above them and on the names below them.
    pub fn around<'n>(known: &mut KnownListeners<'_>, names: impl IntoIterator<Item = &'n str>) -> HostClaims {
        let mut near: BTreeSet<String> = names.into_iter().map(str::to_owned).collect();
        let wildcards: BTreeSet<String> = near.iter().filter(|name| is_wildcard(name)).cloned().collect();
        near.extend(near.iter().flat_map(|name| wildcards_above(name)).collect::<Vec<_>>());
        let is_near = |name: &String| {
            near.contains(name) || !wildcards.is_empty() && wildcards_above(name).any(|it| wildcards.contains(&it))
        };
        let (view, ingresses) = (known.view, INGRESSES);
        // A route that takes a name from its listener claims nothing that the listener does not.
        let named = ROUTES.iter().map(|(resource, _)| resource).chain([&ingresses]).flat_map(|resource| {
            let all = if wildcards.is_empty() { Vec::new() } else { index::hosts_from(view, resource, "") };
            index::with_hosts(
                view,
                resource,
                near.iter().chain(all.iter().filter(|it| is_near(it))).map(String::as_str),
            )
        });
        let owners = view.objects(&GATEWAYS, None).chain(view.objects(&LISTENER_SETS, None));
        let mut claims = HostClaims::default();
        for object in named.chain(owners) {
            claims.add(claims_of(known, object).into_iter().filter(|(name, _)| is_near(name)));
        }
        claims
    }

    pub fn add(&mut self, claims: impl IntoIterator<Item = (String, HostClaim)>) {
        for (name, claim) in claims {
            if claim.position > 0 {
                self.contested.insert(name.clone());
            }
            self.queues.entry(name).or_default().insert(claim);
        }
    }

    pub fn remove(&mut self, name: &str, claim: &HostClaim) {
        let Some(queue) = self.queues.get_mut(name) else { return };
        queue.remove(claim);
        if queue.last().is_none_or(|last| last.position == 0) {
            self.contested.remove(name);
        }
        if queue.is_empty() {
            self.queues.remove(name);
        }
    }

    /// The claims whose outcome may depend on those on a name.
    pub fn depending_on<'a>(&'a self, name: &'a str) -> impl Iterator<Item = (&'a str, &'a HostClaim)> {
        let below = is_wildcard(name).then(|| self.contested.iter().filter(move |other| is_below(other, name)));
        let names = self.contested.get(name).into_iter().chain(below.into_iter().flatten());
        names.flat_map(|name| self.queue(name).map(move |claim| (name.as_str(), claim)))
    }

    /// By wildcard, the claimed names that it stands for.
    fn names_below(&self) -> BTreeMap<String, Vec<&str>> {
        let mut below: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for name in self.queues.keys() {
            wildcards_above(name).for_each(|wildcard| below.entry(wildcard).or_default().push(name));
        }
        below
    }

    fn queue(&self, name: &str) -> impl Iterator<Item = &HostClaim> + use<'_> {
        self.queues.get(name).into_iter().flatten()
    }

    /// The claim that holds a name: the first on the name itself, unless it is later than another party's wildcard above it.
    pub fn holder(&self, name: &str, scope: HostScope) -> Option<&HostClaim> {
        let own = self.first(name, scope, None);
        if own.is_some_and(|own| own.position == 0) {
            return own;
        }
        let names: Vec<String> = [name.to_owned()].into_iter().chain(wildcards_above(name)).collect();
        names.iter().rev().fold(None, |above, name| self.first(name, scope, above).or(above))
    }

    fn first(&self, name: &str, scope: HostScope, above: Option<&HostClaim>) -> Option<&HostClaim> {
        let mut queue = self
            .queue(name)
            .filter(|claim| above.is_none_or(|above| claim.position <= above.position || claim.party == above.party));
        match scope {
            HostScope::Certificates => queue.min_by_key(|claim| claim.rank_for_certificates()),
            HostScope::Port(_) => queue.find(|claim| claim.scope == scope),
        }
    }

    /// The holder that keeps the requests for a name from a claim.
    ///
    /// A Gateway at position 0 is never refused here: gateways prefer Ingresses and older Gateways by themselves, port by port.
    pub fn refusal(&self, name: &str, claim: &HostClaim) -> Option<&HostClaim> {
        if claim.scope == HostScope::Certificates || claim.is_gateway && claim.position == 0 {
            return None;
        }
        self.holder(name, claim.scope).filter(|holder| holder.party != claim.party)
    }
}

/// The hosts that an object names and does not get, each as a sentence.
pub fn refusals(known: &mut KnownListeners<'_>, object: &Object) -> Vec<String> {
    let (view, own) = (known.view, claims_of(known, object));
    let mut claims = HostClaims::default();
    if own.iter().any(|(_, claim)| claim.position > 0) {
        claims = HostClaims::around(known, own.iter().map(|(name, _)| name.as_str()));
    } else if object.key.resource == INGRESSES {
        let others: BTreeSet<Key> = own.iter().flat_map(|(name, _)| index::ingresses_for_host(view, name)).collect();
        if others.iter().all(|other| other.namespace() == object.key.namespace()) {
            return Vec::new();
        }
        others.iter().filter_map(|key| view.object(key)).for_each(|other| claims.add(claims_of(known, other)));
    }
    let refused = own.iter().filter_map(|(name, claim)| {
        let ClaimParty { is_gateway, namespace } = &claims.refusal(name, claim)?.party;
        let host = if name.is_empty() {
            "the default host".to_owned()
        } else {
            format!("the host {}", name.replace('+', "*"))
        };
        let holder = if *is_gateway { "a Gateway in the namespace" } else { "the namespace" };
        Some(format!("{host} belongs to {holder} {namespace}, which claimed it first"))
    });
    refused.collect::<BTreeSet<String>>().into_iter().collect()
}

/// Of the names of a certificate, those that would be valid for a host of another namespace, with that namespace.
pub fn foreign_names(view: &View, namespace: &str, names: &BTreeSet<String>) -> BTreeMap<String, String> {
    let patterns: Vec<String> = names.iter().map(|name| name.replacen('*', "+", 1)).collect();
    let claims = HostClaims::around(&mut KnownListeners::new(view), patterns.iter().map(String::as_str));
    let holder = |name: &str| claims.holder(name, HostScope::Certificates);
    let names_below = claims.names_below();
    let foreign = names.iter().zip(&patterns).filter_map(|(name, pattern)| {
        let own = holder(pattern);
        // A wildcard yields to the names below it that were claimed before it, and to no later one.
        let is_earlier =
            |other: &&HostClaim| own.is_none_or(|own| (other.position, other.since) <= (own.position, own.since));
        let below = names_below.get(pattern).into_iter().flatten().filter_map(|other| holder(other)).filter(is_earlier);
        let other = own.into_iter().chain(below).find(|claim| !claim.is_of(namespace))?;
        Some((name.clone(), other.party.namespace.to_string()))
    });
    foreign.collect_map()
}
