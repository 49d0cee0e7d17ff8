//! Publishes the certificate of the cluster's authority in every namespace, so that pods can verify the API server.

use copepod_api::{
    Key, Patch, Plan, Request, RequestAction, Timestamp, User,
    json::set_field,
    k8s_openapi::api::core::v1::ConfigMap,
    resource::{CONFIG_MAPS, NAMESPACES},
};
use copepod_identity::CertificateAuthority;
use copepod_store::{View, WatchEvent};
use serde_json::{Value, json};

use super::Controller;

pub const CONTROLLER: Controller =
    Controller { name: "root-ca-certificate-publisher", wakes, all: |view| view.keys(&NAMESPACES), reconcile };

const NAME: &str = "kube-root-ca.crt";
const FIELD: &str = "ca.crt";

fn wakes(_: &View, event: &WatchEvent) -> Vec<Key> {
    let key = &event.object.key;
    match key.resource == CONFIG_MAPS && key.name() == NAME {
        true => vec![Key::new(NAMESPACES, "", key.namespace())],
        false if key.resource == NAMESPACES => vec![key.clone()],
        false => Vec::new(),
    }
}

fn reconcile(authority: &CertificateAuthority, view: &View, key: &Key, _: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    if view.object(key).is_none_or(|namespace| namespace.meta.is_terminating()) {
        return plan;
    }
    let data = json!({FIELD: authority.certificate_pem()});
    let user = User::system("system:controller:root-ca-cert-publisher");
    let action = match view.object(&Key::new(CONFIG_MAPS, key.name(), NAME)) {
        None => RequestAction::Create {
            object: json!({
                "apiVersion": "v1", "kind": "ConfigMap",
                "metadata": {
                    "name": NAME, "namespace": key.name(),
                    "annotations": {"kubernetes.io/description": "The CA certificate for verifying this cluster's API server."},
                },
                "data": data,
            }),
        },
        Some(existing) => {
            let existing = existing.to_value();
            if existing["data"] == data {
                return plan;
            }
            // Everything else in the map is removed: pods trust what it contains.
            let mut whole = data;
            for name in existing["data"].as_object().into_iter().flatten().map(|(name, _)| name) {
                if name != FIELD {
                    set_field(&mut whole, [name], Value::Null);
                }
            }
            RequestAction::Patch { patch: Patch::Merge(json!({ "data": whole })) }
        }
    };
    plan.push(Request::of::<ConfigMap>(&user, key.name(), NAME, "", action));
    plan
}
