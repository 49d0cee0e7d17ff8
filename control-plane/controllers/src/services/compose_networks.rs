//! Updates the Compose networks that Services have joined when the labels of their namespace change.

use copepod_api::{
    Key, Object, Plan, Timestamp, User,
    compose::networks::{JOINED_NETWORKS_ANNOTATION, NETWORKS_ANNOTATION, NetworkMembership, may_join},
    json::at,
    resource::{NAMESPACES, SERVICES},
};
use copepod_store::{View, WatchEvent};
use serde_json::json;

use crate::{Controller, requests};

pub const CONTROLLER: Controller =
    Controller { name: "compose-network-controller", wakes, all, reconcile, refused: crate::NO_REFUSAL_REPORT };

fn all(view: &View) -> Vec<Key> {
    members(view, None)
}

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let key = &event.object.key;
    if key.resource == NAMESPACES {
        members(view, Some(key.name()))
    } else if key.resource == SERVICES && has_networks(&event.object) {
        vec![key.clone()]
    } else {
        Vec::new()
    }
}

fn members(view: &View, namespace: Option<&str>) -> Vec<Key> {
    view.objects(&SERVICES, namespace).filter(|service| has_networks(service)).map(|it| it.key.clone()).collect()
}

fn has_networks(service: &Object) -> bool {
    let annotations = &service.meta.annotations;
    annotations.contains_key(NETWORKS_ANNOTATION) || annotations.contains_key(JOINED_NETWORKS_ANNOTATION)
}

fn reconcile(view: &View, key: &Key, _: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let Some(service) = view.object(key) else { return plan };
    let Some(namespace) = view.object(&Key::new(NAMESPACES, "", key.namespace())) else { return plan };

    let annotations = &service.meta.annotations;
    let mut memberships = NetworkMembership::parse_list(annotations.get(NETWORKS_ANNOTATION).unwrap_or_default());
    memberships.retain(|membership| may_join(at(namespace.value(), "metadata.labels"), membership));

    let joined = NetworkMembership::format_list(&memberships);
    if annotations.get(JOINED_NETWORKS_ANNOTATION) != joined.as_deref() {
        let user = User::system("system:controller:compose-network-controller");
        let patch = json!({"metadata": {"annotations": {JOINED_NETWORKS_ANNOTATION: joined}}});
        plan.requests.push(requests::patch(&user, service, patch));
    }
    plan
}
