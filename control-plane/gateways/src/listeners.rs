//! What a Gateway listens for: its own listeners and those of ListenerSets, and what is wrong with each.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use copepod_api::{Key, LabelSelector, Object, Timestamp, reserved_ports::is_reserved_port, resource::NAMESPACES};
use copepod_routes::{ClientValidation, ListenerProtocol};
use copepod_store::View;

use crate::{
    addresses::own_addresses,
    claim_order::{ClaimOrder, port_claim},
    limits::{Excess, GATEWAY_BYTES_MAX},
    objects::{
        self, BACKEND_TLS_POLICIES, BackendTlsPolicy, FrontendTls, GATEWAY_CLASSES, GATEWAYS, GROUP, Gateway,
        GatewayClass, LISTENER_SETS, ListenerSet, ListenerSpec, NamespaceChoice, ObjectReference, RouteKind,
    },
    references::{self, AuthorityReasons, GatewayFault, Referrer},
};

/// More than any cluster has; each costs every node a socket.
const LISTENERS_MAX: usize = 512;

/// The reason in the conditions of what is left out for a limit.
pub const TOO_LARGE: &str = "LimitExceeded";

const CLIENT_AUTHORITIES: AuthorityReasons =
    AuthorityReasons { wrong_kind: "InvalidCACertificateKind", invalid: "InvalidCACertificateRef" };

/// All listeners of a Gateway that its nodes serve.
#[derive(Debug)]
pub struct GatewayListeners {
    pub gateway: Key,
    pub since: Option<Timestamp>,
    pub order: Arc<ClaimOrder>,
    /// It is reached at the nodes' addresses, or has got no others yet.
    pub is_at_nodes: bool,
    /// The Gateway's own first, then those of its ListenerSets by age: of two that conflict, the first is served.
    pub listeners: Vec<GatewayListener>,
    /// The ListenerSets that name this Gateway, and whether they may.
    pub sets: Vec<(Key, Result<(), GatewayFault>)>,
}

#[derive(Debug)]
pub struct GatewayListener {
    /// The Gateway or ListenerSet that has it.
    pub owner: Key,
    /// The positions of its owner's claims.
    pub order: Arc<ClaimOrder>,
    /// Its position among those who want its port at the nodes' addresses.
    pub port_position: u32,
    pub spec: ListenerSpec,
    /// In lower case; empty for all hosts.
    pub hostname: String,
    /// Kinds of routes that may attach.
    pub kinds: Vec<&'static str>,
    /// `HostnameConflict` or `ProtocolConflict`.
    pub conflict: Option<GatewayFault>,
    pub accepted: Result<(), GatewayFault>,
    pub resolved: Result<(), GatewayFault>,
    pub certificates: Vec<Key>,
    pub client_validation: Option<ClientValidation>,
}

impl GatewayListener {
    /// Whether requests are served. One of several certificates is enough.
    pub fn is_served(&self) -> bool {
        let needs_certificate = self.protocol().is_some_and(terminates_tls);
        self.works() && !(needs_certificate && self.certificates.is_empty())
    }

    /// Whether routes may attach to it.
    pub fn works(&self) -> bool {
        self.accepted.is_ok() && self.conflict.is_none()
    }

    /// What a client says first.
    pub fn wire(&self) -> &'static str {
        match self.spec.protocol.as_str() {
            "HTTPS" | "TLS" => "TLS",
            "HTTP" => "HTTP",
            "UDP" => "UDP",
            _ => "TCP",
        }
    }

    /// Whether clients name no host.
    pub fn is_raw(&self) -> bool {
        ["TCP", "UDP"].contains(&self.wire())
    }

    /// What it claims among the listeners of its Gateway.
    pub(crate) fn claim(&self) -> String {
        format!("{}/{}", port_claim(self.spec.port, self.wire()), self.hostname)
    }

    pub(crate) fn conflicts_with(&self, other: &GatewayListener) -> bool {
        let socket = |listener: &GatewayListener| (listener.spec.port, listener.wire() == "UDP");
        socket(self) == socket(other) && (self.wire() != other.wire() || self.hostname == other.hostname)
    }

    /// How nodes name it.
    pub fn node_name(&self) -> String {
        let set = if self.owner.resource == LISTENER_SETS { "/set" } else { "" };
        format!("{}/{}/{}{set}", self.owner.namespace(), self.owner.name(), self.spec.name)
    }

    /// `None` for UDP, which gateways do not proxy, and for what nobody speaks.
    pub fn protocol(&self) -> Option<ListenerProtocol> {
        protocol(&self.spec)
    }
}

fn protocol(spec: &ListenerSpec) -> Option<ListenerProtocol> {
    let mode = spec.tls.as_ref().and_then(|tls| tls.mode.as_deref());
    Some(match spec.protocol.as_str() {
        "HTTP" => ListenerProtocol::Http,
        "HTTPS" => ListenerProtocol::Https,
        "TLS" if mode == Some("Passthrough") => ListenerProtocol::TlsPassthrough,
        "TLS" => ListenerProtocol::Tls,
        "TCP" => ListenerProtocol::Tcp,
        _ => return None,
    })
}

fn terminates_tls(protocol: ListenerProtocol) -> bool {
    matches!(protocol, ListenerProtocol::Https | ListenerProtocol::Tls)
}

/// Whether the nodes' gateways serve a class.
pub fn is_served_class(view: &View, class: &str) -> bool {
    let class = objects::find::<GatewayClass>(view, &Key::new(GATEWAY_CLASSES, "", class));
    class.is_some_and(|class| class.spec.controller_name == copepod_api::ingress::GATEWAY_CONTROLLER)
}

/// A Gateway with its listeners; `None` if it is another program's, or not there.
pub fn of_gateway(view: &View, key: &Key) -> Option<GatewayListeners> {
    let object = view.object(key).filter(|object| !object.meta.is_terminating())?;
    let gateway = objects::read::<Gateway>(object);
    if !is_served_class(view, &gateway.spec.gateway_class_name) {
        return None;
    }
    let sets = sets_of(view, key, &gateway);
    let allowed = sets.iter().filter(|(_, allowed)| allowed.is_ok());
    let of_sets = allowed.flat_map(|(set, _)| {
        let own = objects::find::<ListenerSet>(view, set).map(|set| set.spec.listeners.clone()).unwrap_or_default();
        own.into_iter().map(|spec| (set.clone(), spec))
    });
    let own = gateway.spec.listeners.iter().map(|spec| (key.clone(), spec.clone()));
    let frontend = gateway.spec.tls.as_ref().and_then(|tls| tls.frontend.as_ref());
    let specs = own.chain(of_sets).take(LISTENERS_MAX);
    let (order, mut orders, mut bytes) = (Arc::new(ClaimOrder::of(object)), BTreeMap::new(), 0);
    let resolved = specs.map(|(owner, spec)| {
        let of_owner = || view.object(&owner).map(|owner| Arc::new(ClaimOrder::of(owner))).unwrap_or_default();
        let own: Arc<ClaimOrder> = orders.entry(owner.clone()).or_insert_with(of_owner).clone();
        let mut listener = resolve(view, key, owner, spec, frontend);
        let port = port_claim(listener.spec.port, listener.wire());
        (listener.port_position, listener.order) = (order.position(&port).max(own.position(&port)), own);
        charge(&mut listener, &mut bytes);
        listener
    });
    let mut listeners: Vec<GatewayListener> = resolved.collect();
    mark_conflicts(&mut listeners);
    let addresses = own_addresses(view, key);
    let is_at_nodes = addresses.shares_nodes || addresses.external.is_empty();
    Some(GatewayListeners {
        gateway: key.clone(),
        since: object.meta.creation_timestamp,
        order,
        is_at_nodes,
        listeners,
        sets,
    })
}

/// An upper bound of a listener's size as nodes are sent it.
pub(crate) fn listener_bytes(listener: &GatewayListener) -> usize {
    let names = listener
        .certificates
        .iter()
        .chain([&listener.owner; 2])
        .map(|key| key.namespace().len() + key.name().len() + 4);
    let authorities = listener.client_validation.as_ref().map_or(0, crate::limits::json_bytes);
    names.sum::<usize>() + listener.spec.name.len() + listener.hostname.len() + authorities + 200
}

/// Each listener has a copy of the CA certificates for clients, and all listeners of a port are one entry.
fn charge(listener: &mut GatewayListener, bytes: &mut usize) {
    let with_it = *bytes + listener_bytes(listener);
    match Excess::size("spec.listeners", "with their certificates the listeners need", with_it, GATEWAY_BYTES_MAX) {
        Ok(()) => *bytes = with_it,
        Err(excess) => {
            (listener.accepted, listener.client_validation) =
                (Err(GatewayFault::new(TOO_LARGE, excess.to_string())), None);
        }
    }
}

/// The listeners of Gateways, each looked up once.
pub struct KnownListeners<'a> {
    pub view: &'a View,
    known: BTreeMap<Key, Option<Arc<GatewayListeners>>>,
}

impl<'a> KnownListeners<'a> {
    pub fn new(view: &'a View) -> KnownListeners<'a> {
        KnownListeners { view, known: BTreeMap::new() }
    }

    /// The listeners among which those of a Gateway or a ListenerSet are.
    pub fn of(&mut self, parent: &Key) -> Option<Arc<GatewayListeners>> {
        let view = self.view;
        let key = if parent.resource == LISTENER_SETS { gateway_of_set(view.object(parent)?) } else { parent.clone() };
        self.known.entry(key).or_insert_with_key(|key| of_gateway(view, key).map(Arc::new)).clone()
    }

    /// All Gateways that nodes serve, the oldest first.
    pub fn gateways(&mut self) -> Vec<Arc<GatewayListeners>> {
        let view = self.view;
        let mut all: Vec<_> = view.objects(&GATEWAYS, None).filter_map(|gateway| self.of(&gateway.key)).collect();
        all.sort_by_key(|gateway| gateway.since);
        all
    }
}

/// The Gateway that a ListenerSet belongs to.
pub fn gateway_of_set(set: &Object) -> Key {
    let parent = &objects::read::<ListenerSet>(set).spec.parent_ref;
    Key::new(GATEWAYS, parent.namespace.as_deref().unwrap_or(set.key.namespace()), parent.name.as_str())
}

fn sets_of(view: &View, gateway_key: &Key, gateway: &Gateway) -> Vec<(Key, Result<(), GatewayFault>)> {
    let own = view
        .objects(&LISTENER_SETS, None)
        .filter(|set| !set.meta.is_terminating() && gateway_of_set(set) == *gateway_key);
    let mut own: Vec<&Object> = own.map(|set| &**set).collect();
    own.sort_by_key(|set| (set.meta.creation_timestamp, set.key.clone()));
    let choice = gateway.spec.allowed_listeners.as_ref().and_then(|allowed| allowed.namespaces.as_ref());
    let judged = own.into_iter().map(|set| {
        let is_allowed = is_chosen(view, choice, "None", gateway_key.namespace(), set.key.namespace());
        let refused = || {
            let message = format!("the Gateway {} allows no ListenerSets from this namespace", gateway_key.name());
            Err(GatewayFault::new("NotAllowed", message))
        };
        (set.key.clone(), if is_allowed { Ok(()) } else { refused() })
    });
    judged.collect()
}

/// Whether a choice of namespaces contains one. `usual` is what counts where it does not say.
pub(crate) fn is_chosen(
    view: &View,
    choice: Option<&NamespaceChoice>,
    usual: &str,
    own_namespace: &str,
    namespace: &str,
) -> bool {
    match choice.and_then(|choice| choice.from.as_deref()).unwrap_or(usual) {
        "All" => true,
        "Same" => own_namespace == namespace,
        "Selector" => {
            let selector = choice.and_then(|choice| choice.selector.as_ref());
            let selector = selector.and_then(|selector| LabelSelector::from_typed(selector).ok());
            let namespace = view.object(&Key::new(NAMESPACES, "", namespace));
            selector.zip(namespace).is_some_and(|(selector, namespace)| selector.matches(&namespace.meta.labels))
        }
        _ => false,
    }
}

fn resolve(
    view: &View,
    gateway: &Key,
    owner: Key,
    spec: ListenerSpec,
    frontend: Option<&FrontendTls>,
) -> GatewayListener {
    let possible: &[&'static str] = match spec.protocol.as_str() {
        "HTTP" | "HTTPS" => &["HTTPRoute", "GRPCRoute"],
        "TLS" => &["TLSRoute"],
        "TCP" => &["TCPRoute"],
        "UDP" => &["UDPRoute"],
        _ => &[],
    };
    let wanted = spec.allowed_routes.as_ref().map(|allowed| allowed.kinds.as_slice()).unwrap_or_default();
    let is_wanted = |kind: &str, wanted: &RouteKind| {
        wanted.kind == kind && wanted.group.as_deref().is_none_or(|group| group == GROUP)
    };
    let kinds: Vec<&'static str> = match wanted {
        [] => possible.to_vec(),
        _ => possible.iter().copied().filter(|kind| wanted.iter().any(|wanted| is_wanted(kind, wanted))).collect(),
    };
    let strange = wanted.iter().find(|wanted| !possible.iter().any(|kind| is_wanted(kind, wanted)));
    let mut accepted = match possible {
        [] => Err(GatewayFault::new("UnsupportedProtocol", format!("unsupported protocol {}", spec.protocol))),
        _ if is_reserved_port(if spec.protocol == "UDP" { "UDP" } else { "TCP" }, spec.port) => {
            let message = format!("port {} is reserved on the nodes; choose another", spec.port);
            Err(GatewayFault::new("PortUnavailable", message))
        }
        _ => Ok(()),
    };
    let mut faults: Vec<GatewayFault> = strange
        .map(|strange| {
            let message = format!("routes of the kind {} cannot attach to {}", strange.kind, spec.protocol);
            GatewayFault::new("InvalidRouteKinds", message)
        })
        .into_iter()
        .collect();

    let (mut certificates, mut client_validation) = (Vec::new(), None);
    if protocol(&spec).is_some_and(terminates_tls) {
        let from = Referrer { kind: object_kind(&owner), namespace: owner.namespace() };
        for reference in spec.tls.iter().flat_map(|tls| &tls.certificate_refs) {
            match references::certificate(view, from, reference, "InvalidCertificateRef") {
                Ok(secret) => certificates.push(secret),
                Err(fault) => faults.push(fault),
            }
        }
        let of_port = frontend.and_then(|tls| tls.per_port.iter().find(|port| port.port == spec.port));
        let rules = of_port.map(|port| &port.tls).or(frontend.map(|tls| &tls.usual));
        if let Some(rules) = rules.and_then(|rules| rules.validation.as_ref()) {
            let from = Referrer { kind: "Gateway", namespace: gateway.namespace() };
            let (authorities, wrong) = references::authorities(view, from, &rules.authorities, &CLIENT_AUTHORITIES);
            if authorities.is_empty() {
                let message = "there is no valid CA certificate to verify client certificates";
                accepted = Err(GatewayFault::new("NoValidCACertificate", message));
            }
            faults.extend(wrong);
            let is_optional = rules.mode.as_deref() == Some("AllowInsecureFallback");
            client_validation = Some(ClientValidation { authorities, is_optional });
        }
    }
    GatewayListener {
        hostname: spec.hostname.as_deref().unwrap_or_default().to_ascii_lowercase(),
        owner,
        order: Arc::default(),
        port_position: 0,
        spec,
        kinds,
        conflict: None,
        accepted,
        resolved: faults.into_iter().next().map_or(Ok(()), Err),
        certificates,
        client_validation,
    }
}

fn object_kind(owner: &Key) -> &'static str {
    if owner.resource == LISTENER_SETS { "ListenerSet" } else { "Gateway" }
}

/// One port speaks one thing, and each host there has one listener.
fn mark_conflicts(listeners: &mut [GatewayListener]) {
    let mut ports: BTreeMap<(bool, u16), (&'static str, Vec<String>)> = BTreeMap::new();
    let mut listeners: Vec<&mut GatewayListener> = listeners.iter_mut().filter(|it| it.accepted.is_ok()).collect();
    listeners.sort_by_cached_key(|it| (it.owner.resource == LISTENER_SETS).then(|| it.order.position(&it.claim())));
    for listener in listeners {
        let (port, wire) = (listener.spec.port, listener.wire());
        let (taken, hosts) = ports.entry((wire == "UDP", port)).or_insert((wire, Vec::new()));
        if *taken != wire {
            let message = format!("another listener uses {taken} on port {port}");
            listener.conflict = Some(GatewayFault::new("ProtocolConflict", message));
        } else if hosts.contains(&listener.hostname) {
            let host = if listener.hostname.is_empty() { "all hosts" } else { &listener.hostname };
            let message = format!("another listener on port {port} serves {host}");
            listener.conflict = Some(GatewayFault::new("HostnameConflict", message));
        } else {
            hosts.push(listener.hostname.clone());
        }
    }
}

/// The Secrets and ConfigMaps that Gateways, ListenerSets and policies name, also those that are not there.
pub fn references(view: &View) -> BTreeSet<Key> {
    let resources = [GATEWAYS, LISTENER_SETS, BACKEND_TLS_POLICIES];
    let objects = resources.iter().flat_map(|resource| view.objects(resource, None));
    let is_ours = |object: &&Arc<Object>| {
        object.key.resource != GATEWAYS
            || is_served_class(view, &objects::read::<Gateway>(object).spec.gateway_class_name)
    };
    objects.filter(is_ours).flat_map(|object| references_of(object)).collect()
}

/// Those that one object names.
pub fn references_of(object: &Object) -> BTreeSet<Key> {
    let target = |reference: &ObjectReference| references::target(reference, object.key.namespace());
    match &object.key.resource {
        resource if *resource == GATEWAYS => {
            let gateway = objects::read::<Gateway>(object);
            let tls = gateway.spec.tls.as_ref();
            let backend = tls.and_then(|tls| tls.backend.as_ref()?.client_certificate_ref.as_ref());
            let frontend = tls.and_then(|tls| tls.frontend.as_ref()).into_iter();
            let rules = frontend.flat_map(|tls| tls.per_port.iter().map(|port| &port.tls).chain([&tls.usual]));
            let authorities = rules.filter_map(|rules| rules.validation.as_ref()).flat_map(|rules| &rules.authorities);
            certificate_references(&gateway.spec.listeners).chain(authorities).chain(backend).map(target).collect()
        }
        resource if *resource == LISTENER_SETS => {
            certificate_references(&objects::read::<ListenerSet>(object).spec.listeners).map(target).collect()
        }
        resource if *resource == BACKEND_TLS_POLICIES => {
            objects::read::<BackendTlsPolicy>(object).spec.validation.authorities.iter().map(target).collect()
        }
        _ => BTreeSet::new(),
    }
}

fn certificate_references(listeners: &[ListenerSpec]) -> impl Iterator<Item = &ObjectReference> {
    listeners.iter().flat_map(|listener| listener.tls.iter().flat_map(|tls| &tls.certificate_refs))
}
