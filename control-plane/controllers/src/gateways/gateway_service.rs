//! The Service of a Gateway, through which it gets its addresses, and the slices that lead to the gateways of all nodes.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    CollectMap, DeleteOptions, Key, Object, Plan, Request, RequestAction, User,
    json::set_field,
    k8s_openapi::api::{core::v1::Service, discovery::v1::EndpointSlice},
    resource::{ENDPOINT_SLICES, SERVICES},
};
use copepod_gateways::{
    addresses::{GATEWAY_NAME_LABEL, service_name},
    listeners::GatewayListeners,
    objects::GatewaySpec,
};
use copepod_store::View;
use serde_json::{Value, json};

use crate::{node_addresses, requests};

/// Endpoints in a slice, as the API allows.
const ENDPOINTS_MAX: usize = 1000;

/// By which programs that give addresses are asked for certain ones.
pub const ADDRESSES_ANNOTATION: &str = "metallb.universe.tf/loadBalancerIPs";

/// Brings the Service and its slices to what the Gateway asks for.
pub fn plan(plan: &mut Plan, view: &View, gateway: &Object, spec: &GatewaySpec, listeners: &GatewayListeners) {
    let ports: BTreeSet<(&str, u16)> = listeners
        .listeners
        .iter()
        .filter(|listener| listener.accepted.is_ok() && listener.conflict.is_none())
        .map(|listener| (if listener.spec.protocol == "UDP" { "UDP" } else { "TCP" }, listener.spec.port))
        .collect();
    let key = Key::new(SERVICES, gateway.key.namespace(), service_name(gateway.key.name()));
    let is_own = |service: &Object| service.meta.controller().is_some_and(|owner| owner.uid == gateway.meta.uid);
    keep(plan, view, &key, of_gateway(gateway, spec, &key, &ports), &ports, is_own);
}

/// Creates or patches a Service whose endpoints are the gateways of all nodes.
pub fn keep(
    plan: &mut Plan,
    view: &View,
    key: &Key,
    wanted: Value,
    ports: &BTreeSet<(&str, u16)>,
    is_own: impl Fn(&Object) -> bool,
) {
    let (user, namespace, name) = (User::system(super::USER), key.namespace(), key.name());
    if ports.is_empty() || !requests::is_namespace_active(view, namespace) {
        return;
    }
    let Some(service) = view.object(key) else {
        plan.push(Request::of::<Service>(&user, namespace, name, "", RequestAction::Create { object: wanted }));
        return;
    };
    if !is_own(service) {
        plan.because(format!("the gateway needs the name {name} for a Service of its own; rename the Service"));
        return;
    }
    let held = service.value();
    let patch = difference(held, &wanted, ports);
    if !patch.is_null() {
        plan.push(requests::patch(&user, service, patch));
    }
    slices(plan, view, &user, service, ports);
}

fn of_gateway(gateway: &Object, spec: &GatewaySpec, key: &Key, ports: &BTreeSet<(&str, u16)>) -> Value {
    let infrastructure = spec.infrastructure.clone().unwrap_or_default();
    let mut labels = infrastructure.labels;
    labels.insert(GATEWAY_NAME_LABEL.to_owned(), gateway.key.name().to_owned());
    let mut annotations = infrastructure.annotations;
    let addresses: Vec<&str> =
        spec.addresses.iter().map(|address| address.value.as_str()).filter(|value| !value.is_empty()).collect();
    if !addresses.is_empty() {
        annotations.insert(ADDRESSES_ANNOTATION.to_owned(), addresses.join(","));
    }
    let mut service = service(key, labels, annotations, ports);
    set_field(
        &mut service,
        ["metadata", "ownerReferences"],
        json!([{
            "apiVersion": "gateway.networking.k8s.io/v1", "kind": "Gateway", "name": gateway.key.name(),
            "uid": gateway.meta.uid, "controller": true, "blockOwnerDeletion": true,
        }]),
    );
    service
}

pub fn service(
    key: &Key,
    labels: BTreeMap<String, String>,
    annotations: BTreeMap<String, String>,
    ports: &BTreeSet<(&str, u16)>,
) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"name": key.name(), "namespace": key.namespace(), "labels": labels, "annotations": annotations},
        // Each node has a gateway, so connections stay where they arrive, and clients' addresses are kept.
        "spec": {
            "type": "LoadBalancer", "externalTrafficPolicy": "Local", "internalTrafficPolicy": "Local",
            "ports": ports.iter().map(|(protocol, port)| service_port(protocol, *port)).collect::<Vec<_>>(),
        },
    })
}

fn port_name(protocol: &str, port: u16) -> String {
    format!("{}-{port}", protocol.to_ascii_lowercase())
}

fn service_port(protocol: &str, port: u16) -> Value {
    json!({"name": port_name(protocol, port), "protocol": protocol, "port": port, "targetPort": port})
}

/// What has to be patched of a Service, or null. Labels and annotations of others stay.
fn difference(held: &Value, wanted: &Value, ports: &BTreeSet<(&str, u16)>) -> Value {
    let mut patch = Value::Null;
    for field in ["labels", "annotations"] {
        let fields = wanted["metadata"][field].as_object().into_iter().flatten();
        for (name, value) in fields.filter(|(name, value)| held["metadata"][field].get(*name) != Some(*value)) {
            set_field(&mut patch, ["metadata", field, name], value.clone());
        }
    }
    let is_asked = wanted["metadata"]["annotations"].get(ADDRESSES_ANNOTATION).is_some();
    if !is_asked && held["metadata"]["annotations"].get(ADDRESSES_ANNOTATION).is_some() {
        set_field(&mut patch, ["metadata", "annotations", ADDRESSES_ANNOTATION], Value::Null);
    }
    let held_ports = held["spec"]["ports"].as_array().into_iter().flatten();
    let held_ports: BTreeSet<(&str, u16)> = held_ports
        .filter_map(|port| Some((port["protocol"].as_str()?, u16::try_from(port["port"].as_u64()?).ok()?)))
        .collect();
    if held_ports != *ports {
        set_field(&mut patch, ["spec", "ports"], wanted["spec"]["ports"].clone());
    }
    patch
}

/// Slices with all ready nodes. They say where to go, and to whoever announces addresses, which nodes may.
fn slices(plan: &mut Plan, view: &View, user: &User, service: &Object, ports: &BTreeSet<(&str, u16)>) {
    let of_service = service.value();
    let held = of_service["spec"]["ports"].as_array().cloned().unwrap_or_default();
    let ports: Vec<Value> = ports
        .iter()
        .filter_map(|(protocol, port)| {
            // Datagrams do not say which Gateway they are for, so each has a port of its own on nodes.
            let held = held.iter().find(|held| held["protocol"] == *protocol && held["port"] == *port);
            let target = if *protocol == "UDP" { held?["nodePort"].as_u64()? } else { u64::from(*port) };
            Some(json!({"name": port_name(protocol, *port), "protocol": protocol, "port": target}))
        })
        .collect();
    let nodes = node_addresses::gateways(view);
    let name = |place: usize| format!("{}-nodes-{place}", service.key.name());
    let mut wanted: BTreeMap<String, Value> = BTreeMap::new();
    for (place, nodes) in nodes.chunks(ENDPOINTS_MAX).enumerate() {
        let endpoint = |(node, address): &(String, String)| json!({"addresses": [address], "nodeName": node, "conditions": {"ready": true, "serving": true, "terminating": false}});
        wanted.insert(name(place), nodes.iter().map(endpoint).collect());
    }
    let is_own = |slice: &&std::sync::Arc<Object>| slice.key.resource == ENDPOINT_SLICES;
    let held: BTreeMap<&str, &Object> =
        view.dependents(&service.meta.uid).filter(is_own).map(|slice| (slice.key.name(), &**slice)).collect_map();
    for (_, slice) in held.iter().filter(|(name, _)| !wanted.contains_key(**name)) {
        plan.push(requests::delete(user, slice, DeleteOptions::default()));
    }
    for (name, endpoints) in wanted {
        if let Some(slice) = held.get(name.as_str()) {
            let value = slice.value();
            if value["endpoints"] != endpoints || value["ports"] != json!(ports) {
                plan.push(requests::patch(user, slice, json!({"endpoints": endpoints, "ports": ports})));
            }
            continue;
        }
        let object = json!({
            "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
            "metadata": {
                "name": name, "namespace": service.key.namespace(),
                "labels": {
                    "kubernetes.io/service-name": service.key.name(),
                    "endpointslice.kubernetes.io/managed-by": "gateway-controller.copepod.io",
                },
                "ownerReferences": [{
                    "apiVersion": "v1", "kind": "Service", "name": service.key.name(), "uid": service.meta.uid,
                    "controller": true, "blockOwnerDeletion": true,
                }],
            },
            "addressType": "IPv4", "endpoints": endpoints, "ports": ports,
        });
        let namespace = service.key.namespace();
        plan.push(Request::of::<EndpointSlice>(user, namespace, &name, "", RequestAction::Create { object }));
    }
}
