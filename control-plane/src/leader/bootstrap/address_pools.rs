//! The definition of AddressPools. Every cluster has it, so that a pool can be made without installing anything.

use copepod_api::{
    Key, Request, RequestAction, RequestTarget, Resource, User, WriteOptions, address_pools::ADDRESS_POOLS,
};
use copepod_store::View;
use serde_json::{Value, json};

const DEFINITIONS: Resource = Resource::known("apiextensions.k8s.io", "customresourcedefinitions");

/// Bounds the work of the rule below, and is more than a network has gaps.
const RANGES_MAX: usize = 64;

/// The longest range: two addresses, a hyphen and some spaces.
const RANGE_LENGTH_MAX: usize = 40;

/// The request that creates the definition, unless there is one.
pub fn missing(view: &View, user: &User) -> Option<Request> {
    missing_definition(view, user, &ADDRESS_POOLS, definition)
}

/// The same for any resource. `definition` gets the definition's name.
pub(super) fn missing_definition(
    view: &View,
    user: &User,
    resource: &Resource,
    definition: fn(&str) -> Value,
) -> Option<Request> {
    let name = format!("{}.{}", resource.plural, resource.group);
    if view.object(&Key::new(DEFINITIONS, "", name.as_str())).is_some() {
        return None;
    }
    let target = RequestTarget {
        resource: DEFINITIONS,
        version: "v1".into(),
        namespace: "".into(),
        name: name.as_str().into(),
        subresource: "".into(),
    };
    let options = WriteOptions { field_manager: user.name.to_string(), ..WriteOptions::default() };
    Some(Request { user: user.clone(), target, action: RequestAction::Create { object: definition(&name) }, options })
}

pub(super) fn column(name: &str, kind: &str, path: &str, description: &str) -> Value {
    json!({"name": name, "type": kind, "jsonPath": path, "description": description})
}

fn definition(name: &str) -> Value {
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": name},
        "spec": {
            "group": ADDRESS_POOLS.group, "scope": "Cluster",
            "names": {"plural": ADDRESS_POOLS.plural, "singular": "addresspool", "kind": "AddressPool"},
            "versions": [{
                "name": "v1", "served": true, "storage": true, "subresources": {"status": {}},
                "schema": {"openAPIV3Schema": schema()},
                "additionalPrinterColumns": [
                    column("Addresses", "string", ".spec.addresses", "Ranges of addresses"),
                    column("Auto", "boolean", ".spec.autoAssign", "Whether services get them without asking"),
                    column("Used", "integer", ".status.used", "Addresses that services have"),
                    column("Free", "integer", ".status.free", "Addresses that are left"),
                    column("Ready", "string", ".status.conditions[?(@.type==\"Ready\")].status", "Whether services get addresses"),
                    column("Age", "date", ".metadata.creationTimestamp", "Since when there is the pool"),
                ],
            }],
        },
    })
}

fn schema() -> Value {
    let number = |description: &str| json!({"type": "integer", "format": "int64", "description": description});
    json!({
        "type": "object", "required": ["spec"],
        "description": "AddressPool has addresses for services of type LoadBalancer. Each service gets one of its own, and a node announces it.",
        "properties": {
            "spec": {
                "type": "object", "required": ["addresses"],
                "properties": {
                    "addresses": {
                        "type": "array", "minItems": 1, "maxItems": RANGES_MAX, "x-kubernetes-list-type": "atomic",
                        "description": "Addresses that nothing else on the network uses: 192.0.2.240-192.0.2.250, 192.0.2.240/28 or one address. IPv4 only.",
                        "items": {
                            "type": "string", "maxLength": RANGE_LENGTH_MAX,
                            "x-kubernetes-validations": [{
                                "rule": "isCIDR(self) ? cidr(self).ip().family() == 4 \
                                         : self.split('-').size() <= 2 && self.split('-').all(part, isIP(part.trim()) && ip(part.trim()).family() == 4)",
                                "message": "must be IPv4 addresses: write 192.0.2.240-192.0.2.250, 192.0.2.240/28 or one address",
                            }],
                        },
                    },
                    "autoAssign": {
                        "type": "boolean", "default": true,
                        "description": "Whether services get an address without asking for the pool by the annotation copepod.io/address-pool.",
                    },
                    "serviceSelector": selector("Labels of the services that the pool is for; all, if it is missing."),
                    "namespaceSelector": selector("Labels of the namespaces whose services the pool is for; all, if it is missing."),
                    "nodeSelector": selector("Labels of the nodes that may announce the addresses, where not all are on the network that the addresses belong to."),
                },
            },
            "status": {
                "type": "object",
                "properties": {
                    "used": number("Addresses that services have."),
                    "free": number("Addresses that are left."),
                    "conditions": conditions("Ready: services get addresses of the pool."),
                },
            },
        },
    })
}

/// The conditions of a status; `types` says which there are.
pub(super) fn conditions(types: &str) -> Value {
    let text = |description: &str| json!({"type": "string", "description": description});
    json!({
        "type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["type"],
        "items": {
            "type": "object", "required": ["type", "status"],
            "properties": {
                "type": text(types),
                "status": text("True, False or Unknown."),
                "reason": text("A word for programs."),
                "message": text("What is wrong, with the field, and what to do."),
                "observedGeneration": {"type": "integer", "format": "int64", "description": "The generation of the spec that this is about."},
                "lastTransitionTime": {"type": "string", "format": "date-time", "description": "Since when the status holds."},
            },
        },
    })
}

/// A label selector as workloads have it.
fn selector(description: &str) -> Value {
    let text = json!({"type": "string"});
    json!({
        "type": "object", "description": description, "x-kubernetes-map-type": "atomic",
        "properties": {
            "matchLabels": {"type": "object", "additionalProperties": text},
            "matchExpressions": {"type": "array", "x-kubernetes-list-type": "atomic", "items": {
                "type": "object", "required": ["key", "operator"],
                "properties": {
                    "key": text,
                    "operator": {"type": "string", "enum": ["In", "NotIn", "Exists", "DoesNotExist"]},
                    "values": {"type": "array", "items": text, "x-kubernetes-list-type": "atomic"},
                },
            }},
        },
    })
}

#[cfg(test)]
mod tests {
    use copepod_api::Timestamp;
    use copepod_registry::{TxnEnv, transact};

    use super::*;

    #[test]
    fn pools_are_defined_once_and_refuse_what_is_no_range() {
        let user = User::system("system:bootstrap");
        let mut dice = || 7;
        let mut env = TxnEnv { now: Timestamp::UNIX_EPOCH, dice: &mut dice };
        let definition = missing(&View::default(), &user).unwrap();
        let view = transact(&View::default(), std::slice::from_ref(&definition), &mut env).unwrap().view;
        assert!(missing(&view, &user).is_none());
        let mut create = |address: &str| {
            let object = json!({"metadata": {"name": "home"}, "spec": {"addresses": [address]}});
            let target = RequestTarget { resource: ADDRESS_POOLS, name: "home".into(), ..definition.target.clone() };
            let request = Request { target, action: RequestAction::Create { object }, ..definition.clone() };
            transact(&view, &[request], &mut env).map(drop).map_err(|status| status.to_string())
        };
        for address in ["192.0.2.240-192.0.2.250", "192.0.2.1 - 192.0.2.9", "192.0.2.240/28", "192.0.2.7"] {
            assert_eq!(create(address), Ok(()), "{address}");
        }
        for address in ["", "home", "192.0.2.240-250", "192.0.2.0/33", "2001:db8::/64", "192.0.2.1-192.0.2.2-192.0.2.3"]
        {
            let refused = create(address).unwrap_err();
            assert!(refused.contains("spec.addresses[0]") && refused.contains("write 192.0.2.240-"), "{refused}");
        }
    }
}
