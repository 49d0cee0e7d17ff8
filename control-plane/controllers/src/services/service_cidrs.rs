//! Reports whether Services get addresses from a ServiceCIDR, keeps a deleted one while they use it, and gives nodes
//! their IPv6 pod CIDR when the cluster becomes dual-stack.

use copepod_api::{
    Key, Plan, Timestamp, TypedObject, User,
    cidr::{self, IpNet},
    k8s_openapi::api::networking::v1::ServiceCIDR,
    resource::{NODES, SERVICE_CIDRS, SERVICES},
    service_cidrs::{DEFAULT_SERVICE_CIDR, SERVICE_CIDR_FINALIZER, added_by, is_admitted},
};
use copepod_store::{View, WatchEvent};
use serde_json::json;

use crate::{Controller, requests, time};

pub const CONTROLLER: Controller =
    Controller { name: "service-cidr-controller", wakes, all, reconcile, refused: crate::NO_REFUSAL_REPORT };

/// Nodes that one transaction changes.
const NODES_AT_ONCE: usize = 500;

fn all(view: &View) -> Vec<Key> {
    view.keys(&SERVICE_CIDRS)
}

fn wakes(view: &View, event: &WatchEvent) -> Vec<Key> {
    let key = &event.object.key;
    if key.resource == SERVICES {
        let deleted = view.objects(&SERVICE_CIDRS, None).filter(|object| object.meta.is_terminating());
        return deleted.map(|object| object.key.clone()).collect();
    }
    if key.resource == SERVICE_CIDRS { all(view) } else { Vec::new() }
}

fn reconcile(view: &View, key: &Key, now: Timestamp) -> Plan {
    let (mut plan, user) = (Plan::nothing(), User::system("system:controller:service-cidrs-controller"));
    let Some(range) = view.get::<ServiceCIDR>("", key.name()) else { return plan };
    if key.name() == DEFAULT_SERVICE_CIDR {
        add_pod_cidrs(&mut plan, view, &user, now);
        return plan;
    }
    let (status, reason, message) = match (range.meta().is_terminating(), is_admitted(&range)) {
        (true, false) => return plan,
        (true, true) => {
            let Some(service) = service_in(view, &range) else {
                plan.push(requests::remove_finalizer(&user, range.object(), SERVICE_CIDR_FINALIZER));
                return plan;
            };
            let message = format!("the Service {service} still has a cluster IP in it");
            plan.because(message.clone());
            plan.advise(format!("delete the Service {service}, or add another ServiceCIDR that holds its address"));
            ("False", "Terminating", message)
        }
        (false, true) => ("True", "", "Services get their cluster IPs from this CIDR.".to_owned()),
        // A converted state can have such a range. Admission checks it, and adds the finalizer.
        (false, false) => {
            plan.push(requests::patch(&user, range.object(), json!({})));
            return plan;
        }
    };
    let mut conditions = range.status.iter().flat_map(|status| status.conditions.iter().flatten());
    if !conditions.any(|it| it.type_ == "Ready" && it.status == status && it.message == message) {
        let ready = json!({
            "type": "Ready", "status": status, "reason": reason, "message": message,
            "lastTransitionTime": time::whole_seconds(now),
        });
        plan.requests.extend(requests::set_status_fields(&user, range.object(), &json!({"conditions": [ready]})));
    }
    plan
}

/// A Service whose address would be in no range without this one.
fn service_in(view: &View, range: &TypedObject<ServiceCIDR>) -> Option<String> {
    let others = view.list::<ServiceCIDR>(None).filter(|other| !other.meta().is_terminating());
    let others: Vec<IpNet> =
        others.flat_map(|other| added_by(&other)).chain([view.network().services.into()]).collect();
    let mut used = added_by(range).into_iter().flat_map(|own| view.cluster_ips(own));
    used.find(|(address, _)| !others.iter().any(|other| other.contains(address))).map(|(_, name)| name.to_string())
}

fn add_pod_cidrs(plan: &mut Plan, view: &View, user: &User, now: Timestamp) {
    let Some(pods) = view.added_ranges().ipv6_pods else { return };
    let patches = view.objects(&NODES, None).filter_map(|node| {
        let ipv4 = cidr::parse_ipv4(node.node_facts().range.as_deref()?)?;
        let spec = serde_json::from_slice::<serde_json::Value>(&node.bytes()).ok()?.get_mut("spec")?.take();
        let both = json!({"spec": {"podCIDRs": [spec["podCIDR"], pods.range(ipv4).to_string()]}});
        spec["podCIDRs"][1].is_null().then(|| requests::patch(user, node, both))
    });
    plan.requests.extend(patches.take(NODES_AT_ONCE));
    plan.requeue_at((plan.requests.len() == NODES_AT_ONCE).then_some(now));
}
