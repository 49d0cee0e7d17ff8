//! Which listeners a route is served at.

use copepod_api::{Key, Object};
use copepod_store::View;

use crate::{
    hostnames,
    listeners::{GatewayListener, GatewayListeners, KnownListeners, is_chosen},
    objects::{self, GATEWAYS, GROUP, LISTENER_SETS, ObjectReference, Route, RouteSpec, route_kind},
    references::GatewayFault,
};

/// A listener that a route is served at, and for which hosts.
#[derive(Debug)]
pub struct Attachment<'a> {
    pub listener: &'a GatewayListener,
    /// Patterns in lower case; the empty one stands for all hosts of the listener.
    pub hostnames: Vec<String>,
}

/// The Gateway or ListenerSet that a route names as its parent; `None` for a Service, or something unknown.
pub fn parent_key(reference: &ObjectReference, namespace: &str) -> Option<Key> {
    let resource = match (reference.group.as_deref().unwrap_or(GROUP), reference.kind.as_deref().unwrap_or("Gateway")) {
        (GROUP, "Gateway") => GATEWAYS,
        (GROUP, "ListenerSet") => LISTENER_SETS,
        _ => return None,
    };
    Some(Key::new(resource, reference.namespace.as_deref().unwrap_or(namespace), reference.name.as_str()))
}

/// Visits all listeners that serve a route.
pub(crate) fn attachments_of(
    known: &mut KnownListeners<'_>,
    object: &Object,
    mut visit: impl FnMut(&GatewayListeners, &Attachment<'_>),
) {
    let route = objects::read::<Route>(object);
    for reference in route.spec.parent_refs.iter().filter(|_| !object.meta.is_terminating()) {
        let Some(parent) = parent_key(reference, object.key.namespace()) else { continue };
        let Some(gateway) = known.of(&parent) else { continue };
        let attached = attach(known.view, object, &route.spec, reference, &parent, &gateway);
        attached.iter().flatten().for_each(|attachment| visit(&gateway, attachment));
    }
}

/// The listeners of one parent that serve a route, or why there are none.
pub fn attach<'a>(
    view: &View,
    route: &Object,
    spec: &RouteSpec,
    reference: &ObjectReference,
    parent: &Key,
    listeners: &'a GatewayListeners,
) -> Result<Vec<Attachment<'a>>, GatewayFault> {
    let is_meant = |listener: &&GatewayListener| {
        listener.owner == *parent
            && reference.section_name.as_deref().is_none_or(|name| name == listener.spec.name)
            && reference.port.is_none_or(|port| port == listener.spec.port)
            && listener.works()
    };
    let meant: Vec<&GatewayListener> = listeners.listeners.iter().filter(is_meant).collect();
    if meant.is_empty() {
        let section = reference.section_name.as_deref().map(|name| format!(" named {name}")).unwrap_or_default();
        let port = reference.port.map(|port| format!(" at port {port}")).unwrap_or_default();
        let message = format!("{} has no valid listener{section}{port}", parent.name());
        return Err(GatewayFault::new("NoMatchingParent", message));
    }
    let kind = route_kind(&route.key.resource).unwrap_or_default();
    let is_allowed = |listener: &&GatewayListener| {
        let choice = listener.spec.allowed_routes.as_ref().and_then(|allowed| allowed.namespaces.as_ref());
        let (own, namespace) = (listener.owner.namespace(), route.key.namespace());
        listener.kinds.contains(&kind) && is_chosen(view, choice, "Same", own, namespace)
    };
    let allowed: Vec<&GatewayListener> = meant.into_iter().filter(is_allowed).collect();
    if allowed.is_empty() {
        let message =
            format!("no listener of {} allows a {kind} from the namespace {}", parent.name(), route.key.namespace());
        return Err(GatewayFault::new("NotAllowedByListeners", message));
    }
    let attached: Vec<Attachment<'a>> = allowed
        .into_iter()
        .map(|listener| Attachment { listener, hostnames: shared_hostnames(listener, spec) })
        .filter(|attachment| !attachment.hostnames.is_empty())
        .collect();
    match attached.is_empty() {
        true => Err(GatewayFault::new(
            "NoMatchingListenerHostname",
            format!("no listener of {} matches {}", parent.name(), spec.hostnames.join(", ")),
        )),
        false => Ok(attached),
    }
}

fn shared_hostnames(listener: &GatewayListener, spec: &RouteSpec) -> Vec<String> {
    if spec.hostnames.is_empty() {
        return vec![listener.hostname.clone()];
    }
    let own = spec.hostnames.iter().map(|host| host.to_ascii_lowercase());
    own.filter_map(|host| hostnames::intersection(&listener.hostname, &host)).collect()
}
