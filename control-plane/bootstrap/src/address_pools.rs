//! The definition of AddressPools. Every cluster has it, so that a pool can be made without installing anything.

use copepod_api::address_pools::ADDRESS_POOLS;
use serde_json::{Value, json};

use crate::crd_parts::{column, conditions, crd};

/// Bounds the work of the rule below, and is more than a network has gaps.
const RANGES_MAX: usize = 64;

/// The longest range: two addresses, a hyphen and some spaces.
const RANGE_LENGTH_MAX: usize = 100;

pub(super) fn definition(name: &str) -> Value {
    let version = json!({
        "name": "v1", "served": true, "storage": true, "subresources": {"status": {}},
        "schema": {"openAPIV3Schema": schema()},
        "additionalPrinterColumns": [
            column("Addresses", "string", ".spec.addresses", "IP address ranges"),
            column("Auto", "boolean", ".spec.autoAssign", "Whether Services get an address without naming the pool"),
            column("Used", "integer", ".status.used", "Allocated addresses"),
            column("Free", "integer", ".status.free", "Free addresses"),
            column("Ready", "string", ".status.conditions[?(@.type==\"Ready\")].status", "Whether the pool can allocate addresses"),
            column("Age", "date", ".metadata.creationTimestamp", "Time since creation"),
        ],
    });
    crd(name, &ADDRESS_POOLS, "AddressPool", "Cluster", version)
}

fn schema() -> Value {
    let number = |description: &str| json!({"type": "integer", "format": "int64", "description": description});
    json!({
        "type": "object", "required": ["spec"],
        "description": "AddressPool provides IP addresses for Services of type LoadBalancer. Each Service gets its own address, which one node announces by ARP, or by NDP for IPv6.",
        "properties": {
            "spec": {
                "type": "object", "required": ["addresses"],
                "properties": {
                    "addresses": {
                        "type": "array", "minItems": 1, "maxItems": RANGES_MAX, "x-kubernetes-list-type": "atomic",
                        "description": "Unused IP addresses of the node network: 192.0.2.240-192.0.2.250, 192.0.2.240/28, 2001:db8::100/120 or one address.",
                        "items": {
                            "type": "string", "maxLength": RANGE_LENGTH_MAX,
                            "x-kubernetes-validations": [{
                                "rule": "isCIDR(self) || self.split('-').size() <= 2 && self.split('-').all(part, isIP(part.trim()))",
                                "message": "must be IP addresses: write 192.0.2.240-192.0.2.250, 192.0.2.240/28, 2001:db8::100/120 or one address",
                            }],
                        },
                    },
                    "autoAssign": {
                        "type": "boolean", "default": true,
                        "description": "Whether Services get an address without naming the pool in the annotation copepod.io/address-pool.",
                    },
                    "serviceSelector": selector("Selects the Services that may use the pool. Default: all."),
                    "namespaceSelector": selector("Selects the namespaces whose Services may use the pool. Default: all."),
                    "nodeSelector": selector("Selects the nodes that may announce the addresses. Set it if only some nodes are on their subnet."),
                },
            },
            "status": {
                "type": "object",
                "properties": {
                    "used": number("The number of allocated addresses."),
                    "free": number("The number of free addresses, at most 2^63 - 1."),
                    "conditions": conditions("Ready: the pool is valid and can allocate addresses."),
                },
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
    use copepod_api::{Request, RequestAction, RequestTarget, Timestamp, User};
    use copepod_registry::{TxnEnv, transact};
    use copepod_store::View;

    use super::*;

    #[test]
    fn pools_refuse_what_is_no_range() {
        let user = User::system("system:bootstrap");
        let mut dice = || 7;
        let mut env = TxnEnv { now: Timestamp::UNIX_EPOCH, dice: &mut dice };
        let definitions = crate::crds::missing(&View::default(), &user);
        let view = transact(&View::default(), &definitions, &mut env).unwrap().view;
        let definition = &definitions[0];
        let mut create = |address: &str| {
            let object = json!({"metadata": {"name": "home"}, "spec": {"addresses": [address]}});
            let target = RequestTarget { resource: ADDRESS_POOLS, name: "home".into(), ..definition.target.clone() };
            let request = Request { target, action: RequestAction::Create { object }, ..definition.clone() };
            transact(&view, &[request], &mut env).map(drop).map_err(|status| status.to_string())
        };
        for address in
            ["192.0.2.240-192.0.2.250", "192.0.2.1 - 192.0.2.9", "192.0.2.240/28", "192.0.2.7", "2001:db8::/64"]
        {
            assert_eq!(create(address), Ok(()), "{address}");
        }
        for address in
            ["", "home", "192.0.2.240-250", "192.0.2.0/33", "2001:db8::/129", "192.0.2.1-192.0.2.2-192.0.2.3"]
        {
            let refused = create(address).unwrap_err();
            assert!(refused.contains("spec.addresses[0]") && refused.contains("write 192.0.2.240-"), "{refused}");
        }
    }
}
