//! Says of Gateways and ListenerSets at which addresses they are reached, which listeners work, and how many routes they have.

use copepod_api::{
    Key, Object, Plan, Timestamp, User,
    port_claims::{OfferOutcome, PortSet, ProtocolPort},
    resource,
};
use copepod_gateways::{
    addresses, attachments, claims, entry_points,
    index::routes_naming,
    listeners::{GatewayListener, GatewayListeners, KnownListeners, gateway_of_set},
    objects::{
        self, GATEWAYS, GROUP, Gateway, GatewayAddress, GatewayCondition, GatewayStatus, LISTENER_SETS, ListenerSet,
        ListenerSetStatus, ListenerStatus, Route, RouteKind, route_kind,
    },
    references::GatewayFault,
    route_rules,
};
use copepod_store::{View, WatchEvent};

use super::{
    USER,
    conditions::{ConditionWriter, merged},
    gateway_service,
};
use crate::{
    Controller, node_addresses,
    node_ports::{PortChange, PortSurvey},
    requests,
};

pub const CONTROLLER: Controller =
    Controller { name: "gateway-controller", wakes, all, reconcile, refused: crate::NO_REFUSAL_REPORT };

fn all(view: &View) -> Vec<Key> {
    view.keys(&GATEWAYS)
}

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let key = &event.object.key;
    if key.resource == GATEWAYS {
        return if super::is_change(event) { vec![key.clone()] } else { Vec::new() };
    }
    if route_kind(&key.resource).is_some() {
        if !super::is_change(event) {
            return Vec::new();
        }
        let versions = [Some(&event.object), event.previous.as_ref()].into_iter().flatten();
        return versions.flat_map(|route| gateways_of_route(view, route)).collect();
    }
    if key.resource == resource::SERVICES {
        let gateway = event.object.meta.labels.get(addresses::GATEWAY_NAME_LABEL);
        return gateway.map(|name| Key::new(GATEWAYS, key.namespace(), name)).into_iter().collect();
    }
    let is_node = key.resource == resource::NODES
        && view.count(&GATEWAYS) > 0
        && (node_addresses::affects(event)
            || node_addresses::affects_gateways(event)
            || PortChange::of(event).concerns_gateway);
    if is_node || super::concerns_all(view, event) { all(view) } else { Vec::new() }
}

/// The Gateways that a route names, also by their ListenerSets.
pub fn gateways_of_route(view: &View, route: &Object) -> Vec<Key> {
    let spec = &objects::read::<Route>(route).spec;
    let parents = spec.parent_refs.iter().filter_map(|parent| attachments::parent_key(parent, route.key.namespace()));
    let gateways = parents.filter_map(|parent| match parent.resource == LISTENER_SETS {
        true => view.object(&parent).map(|set| gateway_of_set(set)),
        false => Some(parent),
    });
    gateways.collect()
}

fn reconcile(view: &View, key: &Key, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    if let Some(object) = view.object(key)
        && let Err(why) = objects::decoded::<Gateway>(object)
    {
        return super::unreadable(view, USER, object, why, now);
    }
    let mut known = KnownListeners::new(view);
    let Some((object, listeners)) = view.object(key).zip(known.of(key)) else { return plan };
    let gateway = objects::read::<Gateway>(object);
    gateway_service::plan(&mut plan, view, object, &gateway.spec, &listeners);
    let nodes = node_addresses::candidates(view, None);
    let node_ports = ports_on_nodes(&listeners);
    let survey = PortSurvey { service: None, ports: &node_ports, needs_all: false };
    let conflicts =
        survey.conflicts(view).into_iter().map(|(node, conflict)| ("PortConflict", conflict.describe(node)));
    super::report(&mut plan, view, USER, object, conflicts, now);
    let reports = ListenerReports { view, listeners: &listeners, nodes: &nodes, now };
    let sets = reports.sets(&mut plan);
    let owners =
        [key].into_iter().chain(listeners.sets.iter().map(|(set, _)| set)).filter_map(|owner| view.object(owner));
    let ports = if listeners.is_at_nodes { entry_points::refused_ports(view) } else { Default::default() };
    for owner in owners {
        let ports = ports.iter().filter(|(who, _)| who.as_ref() == Some(&owner.key)).map(|(_, why)| why.clone());
        let taken = claims::refusals(&mut known, owner).into_iter().chain(ports);
        super::report_while_it_lasts(&mut plan, view, USER, owner, taken.map(|message| ("Taken", message)), now);
    }

    let writer = ConditionWriter { object, now };
    let own = listeners.listeners.iter().filter(|listener| listener.owner == *key);
    let accepted = accepted(&gateway, own.clone());
    let (addresses, programmed) = addresses(view, key, &gateway, &survey, &nodes);
    let mut fresh = vec![
        match &accepted {
            Ok(None) => writer.result("Accepted", Ok(())),
            Ok(Some(partly)) => writer.condition("Accepted", true, partly.reason, &partly.message),
            Err(fault) => writer.result("Accepted", Err(fault)),
        },
        writer.result("Programmed", accepted.as_ref().map(|_| ()).and(programmed.as_ref().copied())),
        writer.result("ResolvedRefs", route_rules::client_certificate(view, key).as_ref().map(|_| ())),
    ];
    fresh.extend(insecure_validation(writer, &gateway));
    plan.reasons.extend(
        fresh.iter().filter(|condition| condition.status == "False").map(|condition| condition.message.clone()),
    );
    let status = GatewayStatus {
        addresses,
        conditions: merged(&gateway.status.conditions, fresh),
        listeners: own.map(|listener| reports.status(listener, &gateway.status.listeners, object)).collect(),
        attached_listener_sets: (!listeners.sets.is_empty()).then_some(sets),
    };
    plan.requests.extend(requests::set_status_fields(&User::system(USER), object, &status));
    plan
}

/// Whether nodes serve the Gateway; with a fault inside if they serve only a part of it.
fn accepted<'a>(
    gateway: &Gateway,
    own: impl Iterator<Item = &'a GatewayListener>,
) -> Result<Option<GatewayFault>, GatewayFault> {
    let infrastructure = gateway.spec.infrastructure.as_ref();
    if let Some(parameters) = infrastructure.and_then(|infrastructure| infrastructure.parameters_ref.as_ref()) {
        let message = format!("Gateway parameters are not supported; remove the parametersRef to {}", parameters.name);
        return Err(GatewayFault::new("InvalidParameters", message));
    }
    let kinds = gateway.spec.addresses.iter().filter_map(|address| address.kind.as_deref());
    if let Some(kind) = kinds.into_iter().find(|kind| *kind != "IPAddress") {
        let message = format!("unsupported address type {kind}; use IPAddress");
        return Err(GatewayFault::new("UnsupportedAddress", message));
    }
    let (mut n_valid, mut first) = (0, None);
    for listener in own {
        match listener.accepted.as_ref().err().or(listener.conflict.as_ref()) {
            None => n_valid += 1,
            Some(fault) => {
                let message = format!("listener {}: {}", listener.spec.name, fault.message);
                first.get_or_insert_with(|| GatewayFault::new("ListenersNotValid", message));
            }
        }
    }
    match (n_valid, first) {
        (0, Some(fault)) => Err(fault),
        (_, fault) => Ok(fault),
    }
}

/// On which nodes a program has a port that the Gateway with this key needs.
pub fn port_conflicts(view: &View, key: &Key) -> Vec<String> {
    let ports = KnownListeners::new(view).of(key).map(|listeners| ports_on_nodes(&listeners)).unwrap_or_default();
    let conflicts = PortSurvey { service: None, ports: &ports, needs_all: false }.conflicts(view);
    conflicts.iter().map(|(node, conflict)| conflict.describe(node)).collect()
}

fn ports_on_nodes(all: &GatewayListeners) -> PortSet {
    all.listeners.iter().filter_map(|listener| port_on_nodes(all, listener)).collect()
}

/// The port that the gateways of nodes open for a listener. Datagrams for an address of its own go to a node port.
fn port_on_nodes(all: &GatewayListeners, listener: &GatewayListener) -> Option<ProtocolPort> {
    let protocol = if listener.spec.protocol == "UDP" { "UDP" } else { "TCP" };
    (listener.is_served() && (all.is_at_nodes || protocol == "TCP")).then_some((protocol, listener.spec.port))
}

/// Where the Gateway is reached, and what is missing.
fn addresses(
    view: &View,
    key: &Key,
    gateway: &Gateway,
    survey: &PortSurvey<'_>,
    nodes: &[&Object],
) -> (Vec<GatewayAddress>, Result<(), GatewayFault>) {
    let own = addresses::own_addresses(view, key);
    let listed: Vec<&str> = gateway.status.addresses.iter().map(|address| address.value.as_str()).collect();
    let serving = survey.addresses(nodes, &listed);
    let is_unserved = serving.is_empty() && !nodes.is_empty();
    let shared = serving.into_iter().filter(|_| own.shares_nodes);
    let external = own.external.iter().map(ToString::to_string).filter(|it| !is_unserved || listed.contains(&&**it));
    let given: Vec<String> = external.chain(shared).collect();
    let asked = gateway.spec.addresses.iter().map(|address| &address.value).filter(|value| !value.is_empty());
    let missing: Vec<&str> = asked.filter(|value| !given.contains(value)).map(String::as_str).collect();
    let programmed = if given.is_empty() && is_unserved && (own.shares_nodes || !own.external.is_empty()) {
        Err(GatewayFault::new("Pending", "no node has confirmed that it listens on a port of the Gateway"))
    } else if !missing.is_empty() {
        let message = format!("no AddressPool or load balancer has assigned the address {}", missing.join(", "));
        Err(GatewayFault::new("AddressNotUsable", message))
    } else if given.is_empty() {
        Err(GatewayFault::new("AddressNotAssigned", "the Gateway's Service has no address yet"))
    } else {
        Ok(())
    };
    let address = |value: String| GatewayAddress { kind: Some("IPAddress".to_owned()), value };
    (given.into_iter().map(address).collect(), programmed)
}

/// Says that clients without a good certificate are let in, if somebody has asked for that.
fn insecure_validation(writer: ConditionWriter<'_>, gateway: &Gateway) -> Option<GatewayCondition> {
    let frontend = gateway.spec.tls.as_ref()?.frontend.as_ref()?;
    let mut rules = frontend.per_port.iter().map(|port| &port.tls).chain([&frontend.usual]);
    let is_optional = rules.any(|tls| {
        let mode = tls.validation.as_ref().and_then(|rules| rules.mode.as_deref());
        mode == Some("AllowInsecureFallback")
    });
    let message = "clients without a valid certificate are accepted";
    is_optional.then(|| writer.condition("InsecureFrontendValidationMode", true, "ConfigurationChanged", message))
}

struct ListenerReports<'a> {
    view: &'a View,
    listeners: &'a GatewayListeners,
    nodes: &'a [&'a Object],
    now: Timestamp,
}

impl ListenerReports<'_> {
    /// Writes the statuses of ListenerSets. Returns how many are served.
    fn sets(&self, plan: &mut Plan) -> i32 {
        let mut n_served = 0;
        for (key, allowed) in &self.listeners.sets {
            let Some(object) = self.view.object(key) else { continue };
            let set = objects::read::<ListenerSet>(object);
            let writer = ConditionWriter { object, now: self.now };
            let own: Vec<&GatewayListener> =
                self.listeners.listeners.iter().filter(|listener| listener.owner == *key).collect();
            let accepted = allowed.clone().and_then(|()| match own.iter().any(|listener| listener.is_served()) {
                true => Ok(()),
                false => Err(GatewayFault::new("ListenersNotValid", "the ListenerSet has no valid listener")),
            });
            n_served += i32::from(accepted.is_ok());
            let fresh = ["Accepted", "Programmed"].map(|kind| writer.result(kind, accepted.as_ref().copied()));
            let status = ListenerSetStatus {
                conditions: merged(&set.status.conditions, fresh.into()),
                listeners: own.into_iter().map(|own| self.status(own, &set.status.listeners, object)).collect(),
            };
            plan.requests.extend(requests::set_status_fields(&User::system(USER), object, &status));
        }
        n_served
    }

    fn status(&self, listener: &GatewayListener, known: &[ListenerStatus], owner: &Object) -> ListenerStatus {
        let writer = ConditionWriter { object: owner, now: self.now };
        let unavailable = self.unavailable(listener);
        let fault = listener.conflict.as_ref().or(listener.accepted.as_ref().err()).or(unavailable.as_ref());
        let accepted = fault.map_or(Ok(()), Err);
        let unresolved =
            listener.resolved.as_ref().err().map(|fault| GatewayFault::new("Invalid", fault.message.clone()));
        let programmed = match (accepted, listener.is_served()) {
            (Ok(()), false) => unresolved.as_ref().map_or(Ok(()), Err),
            _ => accepted,
        };
        let conflict = match &listener.conflict {
            Some(conflict) => writer.condition("Conflicted", true, conflict.reason, &conflict.message),
            None => writer.condition("Conflicted", false, "NoConflicts", ""),
        };
        let fresh = vec![
            writer.result("Accepted", accepted),
            writer.result("Programmed", programmed),
            writer.result("ResolvedRefs", listener.resolved.as_ref().copied()),
            conflict,
        ];
        let known = known.iter().find(|known| known.name == listener.spec.name);
        let kind = |kind: &&str| RouteKind { group: Some(GROUP.to_owned()), kind: (*kind).to_owned() };
        ListenerStatus {
            name: listener.spec.name.clone(),
            supported_kinds: listener.kinds.iter().map(kind).collect(),
            attached_routes: self.attached_routes(listener),
            conditions: merged(known.map(|known| known.conditions.as_slice()).unwrap_or_default(), fresh),
        }
    }

    /// The fault of a listener whose port a program has on every node.
    fn unavailable(&self, listener: &GatewayListener) -> Option<GatewayFault> {
        let ports = PortSet::from([port_on_nodes(self.listeners, listener)?]);
        let survey = PortSurvey { service: None, ports: &ports, needs_all: true };
        let is_declined = survey.outcome(self.nodes) == OfferOutcome::Declined;
        let (node, conflict) = is_declined.then(|| survey.conflicts(self.view))?.into_iter().next()?;
        Some(GatewayFault::new("PortUnavailable", conflict.describe(node)))
    }

    fn attached_routes(&self, listener: &GatewayListener) -> i32 {
        let routes = routes_naming(self.view, &listener.owner);
        let attached = routes.into_iter().filter(|route| {
            let Some(object) = self.view.object(route).filter(|object| !object.meta.is_terminating()) else {
                return false;
            };
            let spec = &objects::read::<Route>(object).spec;
            spec.parent_refs.iter().any(|reference| {
                let parent = attachments::parent_key(reference, route.namespace());
                parent.as_ref() == Some(&listener.owner)
                    && attachments::attach(self.view, object, spec, reference, &listener.owner, self.listeners)
                        .is_ok_and(|found| found.iter().any(|found| std::ptr::eq(found.listener, listener)))
            })
        });
        i32::try_from(attached.count()).unwrap_or(i32::MAX)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::CONTROLLER;
    use crate::fixture::ControllerFixture;

    const GATEWAY: &str = "gateways.gateway.networking.k8s.io default/front";

    #[test]
    fn a_listener_whose_port_a_program_has_is_unavailable_and_the_others_give_the_address() {
        let mut world = ControllerFixture::read("node n1");
        let group = "gateway.networking.k8s.io";
        let class = json!({"spec": {"controllerName": "copepod.io/gateway"}});
        world.create(group, "gatewayclasses", "GatewayClass", "", "copepod", class);
        let listeners = [80, 81].map(|port| json!({"name": format!("p{port}"), "port": port, "protocol": "HTTP"}));
        let gateway = json!({"spec": {"gatewayClassName": "copepod", "listeners": listeners}});
        world.create(group, "gateways", "Gateway", "default", "front", gateway);
        let mut status = |report: &str| {
            world.edit("nodes n1", |node| {
                node["metadata"]["annotations"] = json!({"copepod.io/ports": report});
                node["status"]["addresses"] = json!([{"type": "InternalIP", "address": "192.0.2.1"}]);
            });
            let balancer = (&crate::services::load_balancer::CONTROLLER, "services default/front-copepod");
            for (controller, key) in [(&CONTROLLER, GATEWAY), balancer, (&CONTROLLER, GATEWAY)] {
                let plan = world.plan(controller, key);
                world.apply(&plan);
            }
            world.view.object(&copepod_api::Key::new(super::GATEWAYS, "default", "front")).unwrap().value()["status"]
                .clone()
        };
        let conflicts = r#""conflicts":[{"ports":"80/TCP","program":"nginx"}]"#;
        let waiting = status(&format!("{{{conflicts}}}"));
        assert!(waiting["addresses"][0].is_null(), "{waiting}");
        assert_eq!(waiting["listeners"][0]["conditions"][0]["reason"], "PortUnavailable");
        let served = status(&format!(r#"{{"gateway":"81/TCP",{conflicts}}}"#));
        assert_eq!(served["addresses"][0]["value"], "192.0.2.1");
        assert_eq!(served["listeners"][1]["conditions"][0]["reason"], "Accepted");
    }

    #[test]
    fn every_ready_node_leads_its_pods_to_a_gateway() {
        let mut world = ControllerFixture::read("node n1");
        world.edit("nodes n1", |node| {
            node["metadata"]["labels"] = json!({"node.kubernetes.io/exclude-from-external-load-balancers": ""});
            node["status"]["addresses"] = json!([{"type": "InternalIP", "address": "192.0.2.1"}]);
        });
        let group = "gateway.networking.k8s.io";
        let class = json!({"spec": {"controllerName": "copepod.io/gateway"}});
        world.create(group, "gatewayclasses", "GatewayClass", "", "copepod", class);
        let listener = json!({"name": "http", "port": 80, "protocol": "HTTP"});
        let gateway = json!({"spec": {"gatewayClassName": "copepod", "listeners": [listener]}});
        world.create(group, "gateways", "Gateway", "default", "front", gateway);
        let mut look = || {
            let plan = world.plan(&CONTROLLER, GATEWAY);
            world.apply(&plan);
            world.print(&plan)
        };
        assert!(look().contains("create service front-copepod"));
        let slices = look();
        assert!(slices.contains("192.0.2.1 ready"), "{slices}");
        let woken = world.woken(&CONTROLLER, "nodes n1", |node| {
            node["status"]["conditions"][0]["status"] = json!("Unknown");
        });
        assert_eq!(woken.len(), 1, "a node that is listed nowhere counts, too");
    }
}
