//! Gives the name of a Compose service a cluster IP that leads to its pods on all ports.
//!
//! Clients ask for a headless Service, which is right for Kubernetes. Copepod stores it with an address, so a program
//! that resolves the name once keeps reaching the service.

use copepod_api::compose::{ALL_PORTS_ANNOTATION, ENDPOINT_MODE_ANNOTATION, PROJECT_LABEL};
use serde_json::{Value, json};

use crate::json::{self, at, find_mut, find_text, set_field};

const HEADLESS: &str = "None";

pub(crate) fn has_all_ports(service: &Value) -> bool {
    at(service, "metadata.annotations")[ALL_PORTS_ANNOTATION] == "true"
}

fn is_headless(service: &Value) -> bool {
    find_text(service, "spec.clusterIP") == Some(HEADLESS)
}

fn is_name_of_compose_service(service: &Value) -> bool {
    at(service, "metadata.labels")[PROJECT_LABEL].is_string()
        && at(service, "spec.selector")[PROJECT_LABEL].is_string()
        && at(service, "spec.publishNotReadyAddresses") == true
        && find_text(service, "spec.type") == Some("ClusterIP")
}

/// Before addresses are allocated: takes `clusterIP: None` out of a Service that gets an address, or has one.
pub(crate) fn admit(service: &mut Value, old: Option<&Value>) {
    if !is_headless(service) {
        return;
    }
    let is_round_robin = at(service, "metadata.annotations")[ENDPOINT_MODE_ANNOTATION] == "dnsrr";
    if is_round_robin || !is_name_of_compose_service(service) {
        if let Some(annotations) = find_mut(service, "metadata.annotations") {
            json::remove(annotations, ALL_PORTS_ANNOTATION);
        }
        if old.is_some_and(has_all_ports) && is_headless(service) {
            set_field(service, ["spec", "clusterIPs"], json!([HEADLESS]));
        }
        return;
    }
    set_field(service, ["metadata", "annotations", ALL_PORTS_ANNOTATION], json!("true"));
    let held = old.filter(|old| !is_headless(old)).map_or(&Value::Null, |old| at(old, "spec"));
    if let Some(spec) = json::object(service, "spec") {
        json::copy_field(spec, "clusterIP", held);
        json::copy_field(spec, "clusterIPs", held);
    }
}

/// Whether an update gives a headless Service its address, or takes it away. No other cluster IP may change.
pub(crate) fn is_switched(new: &Value, old: &Value) -> bool {
    is_headless(old) && has_all_ports(new) || has_all_ports(old) && is_headless(new)
}

/// The stored Service as an apply that asks for a headless one is merged with it, so that no field manager conflicts.
pub(crate) fn before_apply(stored: Option<&Value>, stated: &Value) -> Option<Value> {
    let is_meant = |stored: &&Value| is_headless(stated) && stored["kind"] == "Service" && has_all_ports(stored);
    let mut service = stored.filter(is_meant)?.clone();
    set_field(&mut service, ["spec", "clusterIP"], json!(HEADLESS));
    set_field(&mut service, ["spec", "clusterIPs"], json!([HEADLESS]));
    Some(service)
}

#[cfg(test)]
mod tests {
    use copepod_api::{Patch, RequestAction};

    use super::*;
    use crate::tests::fixture::{self, Fixture, refusal};

    fn name(annotations: Value) -> Value {
        let labels = json!({PROJECT_LABEL: "shop"});
        json!({
            "apiVersion": "v1", "kind": "Service",
            "metadata": {"name": "web", "labels": labels, "annotations": annotations},
            "spec": {"clusterIP": "None", "publishNotReadyAddresses": true, "selector": labels},
        })
    }

    fn apply(cluster: &mut Fixture, service: Value) -> Value {
        let request = fixture::request("services/web", RequestAction::Patch { patch: Patch::Apply(service) });
        fixture::body(&cluster.one(request).unwrap())
    }

    #[test]
    fn a_stored_headless_name_gets_its_address_and_keeps_it() {
        let mut cluster = Fixture::new();
        assert!(is_headless(&apply(&mut cluster, name(json!({ENDPOINT_MODE_ANNOTATION: "dnsrr"})))));
        let mut edit = fixture::request(
            "services/web",
            RequestAction::Patch {
                patch: Patch::Merge(json!({"metadata": {"annotations": {ENDPOINT_MODE_ANNOTATION: null}}})),
            },
        );
        edit.options.field_manager = "other".to_owned();
        let stored = fixture::body(&cluster.one(edit).unwrap());
        assert!(has_all_ports(&stored) && !is_headless(&stored), "{stored}");
        // The first apply takes the field `clusterIP` back from the other manager.
        let applied = apply(&mut cluster, name(Value::Null));
        assert_eq!(applied["spec"], stored["spec"]);
        assert_eq!(apply(&mut cluster, name(Value::Null)), applied);
        let moved = json!({"spec": {"clusterIP": "10.96.9.9"}});
        assert!(refusal(cluster.merge("services/web", moved)).contains("may not change once set"));
    }

    #[test]
    fn round_robin_and_other_headless_services_get_no_address() {
        let mut cluster = Fixture::new();
        assert!(!is_headless(&apply(&mut cluster, name(Value::Null))));
        let plain = apply(&mut cluster, name(json!({ENDPOINT_MODE_ANNOTATION: "dnsrr"})));
        assert!(!has_all_ports(&plain) && plain["spec"]["clusterIPs"] == json!([HEADLESS]), "{plain}");
        assert!(!is_headless(&apply(&mut cluster, name(Value::Null))));
        let mut own = fixture::service("db", json!({"clusterIP": "None"}));
        own["metadata"]["labels"] = json!({PROJECT_LABEL: "shop"});
        assert!(is_headless(&cluster.create("services", own).unwrap()));
    }
}
