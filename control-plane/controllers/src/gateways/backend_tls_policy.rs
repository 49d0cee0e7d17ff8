//! Says of BackendTLSPolicies whether gateways follow them.

use std::collections::BTreeSet;

use copepod_api::{
    Key, Object, Plan, Timestamp, User,
    k8s_openapi::api::core::v1::Service,
    resource::{self, SERVICES},
};
use copepod_gateways::{
    backends,
    index::routes_naming,
    listeners,
    objects::{
        self, BACKEND_TLS_POLICIES, BackendTlsPolicy, GATEWAYS, GROUP, ObjectReference, PolicyAncestor, PolicyStatus,
        route_kind,
    },
    references::GatewayFault,
};
use copepod_store::{View, WatchEvent};

use super::{
    CONTROLLER_NAME, USER,
    conditions::{ConditionWriter, merged},
    gateway::gateways_of_route,
};
use crate::{Controller, requests};

pub const CONTROLLER: Controller =
    Controller { name: "backendtlspolicy-controller", wakes, all, reconcile, refused: crate::NO_REFUSAL_REPORT };

/// As many as the API allows.
const ANCESTORS_MAX: usize = 16;

fn all(view: &View) -> Vec<Key> {
    view.keys(&BACKEND_TLS_POLICIES)
}

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    if view.count(&BACKEND_TLS_POLICIES) == 0 {
        return Vec::new();
    }
    let key = &event.object.key;
    let is_near = [BACKEND_TLS_POLICIES, GATEWAYS].contains(&key.resource) || route_kind(&key.resource).is_some();
    let is_near = is_near && super::is_change(event) || key.resource == resource::SERVICES;
    if is_near || super::is_referenced(view, key) { all(view) } else { Vec::new() }
}

fn reconcile(view: &View, key: &Key, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let Some(object) = view.object(key).filter(|policy| !policy.meta.is_terminating()) else { return plan };
    let policy = match objects::decoded::<BackendTlsPolicy>(object) {
        Ok(policy) => policy,
        Err(why) => return super::unreadable(view, USER, object, why, now),
    };
    let writer = ConditionWriter { object, now };
    let services: Vec<Key> = policy
        .spec
        .target_refs
        .iter()
        .map(|target| Key::new(SERVICES, key.namespace(), target.name.as_str()))
        .collect();
    let routes = services.iter().flat_map(|service| routes_naming(view, service));
    let gateways: BTreeSet<Key> =
        routes.filter_map(|route| view.object(&route)).flat_map(|route| gateways_of_route(view, route)).collect();
    let served = gateways.into_iter().filter(|gateway| listeners::of_gateway(view, gateway).is_some());

    let resolved = backends::backend_tls(view, key.namespace(), &policy.spec).map(|_| ());
    let no_authority =
        resolved.as_ref().err().map(|fault| GatewayFault::new("NoValidCACertificate", fault.message.clone()));
    let conflict = (!is_followed(view, object, &policy))
        .then(|| GatewayFault::new("Conflicted", "an older BackendTLSPolicy targets the same Service ports"));
    let fault = conflict.as_ref().or(no_authority.as_ref());
    let (own, others): (Vec<&PolicyAncestor>, Vec<&PolicyAncestor>) =
        policy.status.ancestors.iter().partition(|ancestor| ancestor.controller_name == CONTROLLER_NAME);
    let mut ancestors: Vec<PolicyAncestor> = others.into_iter().cloned().collect();
    for gateway in served {
        let reference = ObjectReference {
            group: Some(GROUP.to_owned()),
            kind: Some("Gateway".to_owned()),
            namespace: Some(gateway.namespace().to_owned()),
            name: gateway.name().to_owned(),
            ..ObjectReference::default()
        };
        let known = own.iter().find(|known| known.ancestor_ref == reference);
        let fresh = vec![
            writer.result("Accepted", fault.map_or(Ok(()), Err)),
            writer.result("ResolvedRefs", resolved.as_ref().copied()),
        ];
        ancestors.push(PolicyAncestor {
            conditions: merged(known.map(|known| known.conditions.as_slice()).unwrap_or_default(), fresh),
            ancestor_ref: reference,
            controller_name: CONTROLLER_NAME.to_owned(),
        });
    }
    ancestors.truncate(ANCESTORS_MAX);
    plan.reasons.extend(fault.map(|fault| fault.message.clone()));
    if !(ancestors.is_empty() && policy.status.ancestors.is_empty()) {
        plan.requests.extend(requests::set_status_fields(&User::system(USER), object, &PolicyStatus { ancestors }));
    }
    plan
}

/// Whether the policy decides about at least one port of its services, or they are not there.
fn is_followed(view: &View, object: &Object, policy: &BackendTlsPolicy) -> bool {
    let namespace = object.key.namespace();
    policy.spec.target_refs.iter().any(|target| {
        let Some(service) = view.get::<Service>(namespace, &target.name) else { return true };
        let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
        let mut names = ports.map(|port| port.name.as_deref().unwrap_or_default());
        names.any(|port| {
            let policy = backends::policy_of(view, namespace, &target.name, port);
            policy.is_some_and(|policy| policy.key == object.key)
        })
    })
}
