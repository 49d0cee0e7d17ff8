//! The definitions of Gateway API, so that Gateways and routes can be applied to a new cluster.
//!
//! They are made once. Whoever installs others, by Gateway API's own manifests or a chart, before or after, has those:
//! ours give way. Ours follow later versions while nobody else has changed them, and stay away once they are deleted,
//! because that is how one makes way for others. The ConfigMap `kube-system/gateway-api` says so; if it is deleted, what
//! is missing is made again.

mod types;

use copepod_api::{
    Key, Patch, Request, RequestAction, RequestTarget, Resource, User, WriteOptions,
    apply::YIELDING_MANAGER,
    ingress::{GATEWAY_CLASS, GATEWAY_CONTROLLER},
    k8s_openapi::{
        api::core::v1::ConfigMap, apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition,
    },
    object::typed::resource_of,
};
use copepod_store::View;
use serde_json::{Value, json};
use types::Types;

const GROUP: &str = "gateway.networking.k8s.io";

/// The release whose types these are. Clients and conformance tests read both from annotations.
const BUNDLE: &str = "v1.6.1";
const CHANNEL: &str = "experimental";

/// Raised whenever the definitions change, so that clusters get the new ones.
const REVISION: u32 = 2;

/// The ConfigMap that remembers the revision.
const MEMORY: (&str, &str) = ("kube-system", "gateway-api");
const MEMORY_KEY: &str = "revision";

/// What a definition states beside its types.
struct GatewayKind {
    name: &'static str,
    plural: &'static str,
    short: &'static [&'static str],
    /// The first one is stored.
    versions: &'static [&'static str],
    columns: &'static [Column],
}

/// The name, the path and the priority of a printed column.
type Column = (&'static str, &'static str, u8);

const ACCEPTED: Column = ("Accepted", r#".status.conditions[?(@.type=="Accepted")].status"#, 0);
const PROGRAMMED: Column = ("Programmed", r#".status.conditions[?(@.type=="Programmed")].status"#, 0);
const HOSTNAMES: Column = ("Hostnames", ".spec.hostnames", 0);

const KINDS: [GatewayKind; 10] = [
    GatewayKind {
        name: "GatewayClass",
        plural: "gatewayclasses",
        short: &["gc"],
        versions: &["v1", "v1beta1"],
        columns: &[("Controller", ".spec.controllerName", 0), ACCEPTED, ("Description", ".spec.description", 1)],
    },
    GatewayKind {
        name: "Gateway",
        plural: "gateways",
        short: &["gtw"],
        versions: &["v1", "v1beta1"],
        columns: &[("Class", ".spec.gatewayClassName", 0), ("Address", ".status.addresses[*].value", 0), PROGRAMMED],
    },
    GatewayKind {
        name: "ListenerSet",
        plural: "listenersets",
        short: &["lset"],
        versions: &["v1"],
        columns: &[ACCEPTED, PROGRAMMED],
    },
    GatewayKind {
        name: "HTTPRoute",
        plural: "httproutes",
        short: &[],
        versions: &["v1", "v1beta1"],
        columns: &[HOSTNAMES],
    },
    GatewayKind { name: "GRPCRoute", plural: "grpcroutes", short: &[], versions: &["v1"], columns: &[HOSTNAMES] },
    GatewayKind { name: "TLSRoute", plural: "tlsroutes", short: &[], versions: &["v1"], columns: &[] },
    GatewayKind { name: "TCPRoute", plural: "tcproutes", short: &[], versions: &["v1"], columns: &[] },
    GatewayKind { name: "UDPRoute", plural: "udproutes", short: &[], versions: &["v1"], columns: &[] },
    GatewayKind {
        name: "ReferenceGrant",
        plural: "referencegrants",
        short: &["refgrant"],
        versions: &["v1beta1", "v1"],
        columns: &[],
    },
    GatewayKind {
        name: "BackendTLSPolicy",
        plural: "backendtlspolicies",
        short: &["btlspolicy"],
        versions: &["v1"],
        columns: &[],
    },
];

/// The requests for what `view` lacks, for one transaction.
pub fn missing(view: &View, user: &User) -> Vec<Request> {
    let (namespace, name) = MEMORY;
    let memory = view.get::<ConfigMap>(namespace, name);
    let made = memory.as_ref().and_then(|memory| memory.data.as_ref()?.get(MEMORY_KEY)?.parse::<u32>().ok());
    if made >= Some(REVISION) {
        return Vec::new();
    }
    let present = KINDS.map(|kind| view.object(&definition_key(&kind)));
    // Definitions of several releases do not belong together, so ours are added to none of others.
    let are_ours = present.iter().flatten().all(|definition| crate::is_managed_only_by(definition, YIELDING_MANAGER));
    let types = Types::read();
    let mut requests = Vec::new();
    for (kind, present) in KINDS.iter().zip(&present).filter(|_| are_ours) {
        let action = match present {
            None if memory.is_none() => RequestAction::Create { object: definition(&types, kind) },
            // An operator has deleted it.
            None => continue,
            Some(_) => RequestAction::Patch { patch: Patch::Merge(definition(&types, kind)) },
        };
        let resource = resource_of::<CustomResourceDefinition>();
        requests.push(request(user, resource, &definition_name(kind), action));
    }
    let classes = Resource::known(GROUP, "gatewayclasses");
    if memory.is_none() && are_ours && view.object(&Key::new(classes.clone(), "", GATEWAY_CLASS)).is_none() {
        let class = json!({
            "apiVersion": format!("{GROUP}/v1"), "kind": "GatewayClass", "metadata": {"name": GATEWAY_CLASS},
            "spec": {"controllerName": GATEWAY_CONTROLLER, "description": "Served by the cluster's nodes"},
        });
        requests.push(request(user, classes, GATEWAY_CLASS, RequestAction::Create { object: class }));
    }
    let object = json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"namespace": namespace, "name": name},
        "data": {MEMORY_KEY: REVISION.to_string()},
    });
    let action = match memory {
        None => RequestAction::Create { object },
        Some(_) => RequestAction::Patch { patch: Patch::Merge(object) },
    };
    requests.push(Request::of::<ConfigMap>(user, namespace, name, "", action));
    requests
}

fn definition_name(kind: &GatewayKind) -> String {
    format!("{}.{GROUP}", kind.plural)
}

fn definition_key(kind: &GatewayKind) -> Key {
    Key::new(resource_of::<CustomResourceDefinition>(), "", definition_name(kind))
}

fn definition(types: &Types<'_>, kind: &GatewayKind) -> Value {
    let mut schema = types.schema(kind.name).unwrap_or_default();
    let has_status = schema["properties"].get("status").is_some();
    if let Some(fields) = schema.get_mut("properties").and_then(Value::as_object_mut) {
        for (field, type_) in [("apiVersion", "string"), ("kind", "string"), ("metadata", "object")] {
            fields.insert(field.to_owned(), json!({"type": type_}));
        }
    }
    let mut columns: Vec<Value> = kind
        .columns
        .iter()
        .map(|(name, path, priority)| match priority {
            0 => json!({"name": name, "type": "string", "jsonPath": path}),
            _ => json!({"name": name, "type": "string", "jsonPath": path, "priority": priority}),
        })
        .collect();
    let age = columns.iter().position(|column| column["priority"].is_u64()).unwrap_or(columns.len());
    columns.insert(age, json!({"name": "Age", "type": "date", "jsonPath": ".metadata.creationTimestamp"}));
    let subresources = if has_status { json!({"status": {}}) } else { json!({}) };
    let versions = kind.versions.iter().enumerate().map(|(at, version)| {
        json!({
            "name": version, "served": true, "storage": at == 0, "schema": {"openAPIV3Schema": schema},
            "subresources": subresources, "additionalPrinterColumns": columns,
        })
    });
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": definition_name(kind), "annotations": {
            "api-approved.kubernetes.io": "https://github.com/kubernetes-sigs/gateway-api/pull/4530",
            format!("{GROUP}/bundle-version"): BUNDLE, format!("{GROUP}/channel"): CHANNEL,
        }},
        "spec": {
            "group": GROUP, "scope": if kind.name == "GatewayClass" { "Cluster" } else { "Namespaced" },
            "names": {
                "kind": kind.name, "listKind": format!("{}List", kind.name), "plural": kind.plural,
                "singular": kind.name.to_lowercase(), "categories": ["gateway-api"],
                "shortNames": kind.short,
            },
            "versions": versions.collect::<Vec<_>>(),
        },
    })
}

fn request(user: &User, resource: Resource, name: &str, action: RequestAction) -> Request {
    let target = RequestTarget::of(Key::new(resource, "", name), "v1");
    let options = WriteOptions { field_manager: YIELDING_MANAGER.to_owned(), ..WriteOptions::default() };
    Request { user: user.clone(), target, action, options }
}

#[cfg(test)]
mod tests;
