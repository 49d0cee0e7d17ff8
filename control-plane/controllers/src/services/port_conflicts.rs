//! Says in the status of a Service that a program on some node listens on one of its ports.

use copepod_api::{
    Key, Plan, Timestamp, User,
    k8s_openapi::{
        api::core::v1::Service,
        apimachinery::pkg::apis::meta::v1::{Condition, Time},
    },
    node::ports::NodePortConflict,
    port_claims::{PORT_CONFLICT, PORT_UNAVAILABLE, PROGRAM_HIDDEN, node_ports, service_condition, service_ports},
    resource::{NODES, SERVICES},
};
use copepod_store::{View, WatchEvent};
use serde_json::json;

use crate::{
    Controller,
    node_ports::{PortChange, PortSurvey, conflicts},
    requests::{self, ControllerEvent},
};

pub const CONTROLLER: Controller =
    Controller { name: "port-conflict-controller", wakes, all, reconcile, refused: crate::NO_REFUSAL_REPORT };

const USER: &str = "system:controller:port-conflict-controller";

/// How many conflicts a message names.
const NAMED_MAX: usize = 3;

fn service_of(conflict: &NodePortConflict) -> Option<Key> {
    let (namespace, name) = conflict.service.as_deref()?.split_once('/')?;
    Some(Key::new(SERVICES, namespace, name))
}

fn all(view: &View) -> Vec<Key> {
    let marked = view.list::<Service>(None).filter(|service| service_condition(service, PORT_CONFLICT).is_some());
    let reported = conflicts(view).filter_map(|(_, conflict)| service_of(&conflict));
    marked.map(|service| service.key().clone()).chain(reported).collect()
}

fn wakes(_: &View, event: &WatchEvent) -> Vec<Key> {
    let key = &event.object.key;
    if key.resource == NODES {
        return PortChange::of(event).conflicts.iter().filter_map(service_of).collect();
    }
    let is_concerned = |service: &Service| {
        let spec = service.spec.as_ref();
        spec.is_some_and(|spec| spec.type_.as_deref() != Some("ClusterIP") || spec.external_ips.is_some())
            || service_condition(service, PORT_CONFLICT).is_some()
    };
    let is_due = key.resource == SERVICES && event.object.typed::<Service>().is_ok_and(is_concerned);
    is_due.then(|| key.clone()).into_iter().collect()
}

fn reconcile(view: &View, key: &Key, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let Some(service) = view.get::<Service>(key.namespace(), key.name()) else { return plan };
    let ports = &service_ports(&service) | &node_ports(&service);
    let name = key.name.to_string();
    let found = PortSurvey { service: Some(&name), ports: &ports, needs_all: true }.conflicts(view);
    let stored = service_condition(&service, PORT_CONFLICT);
    let since = stored.map_or(Time(now), |stored| stored.last_transition_time.clone());
    let wanted = (!found.is_empty()).then(|| condition(&found, since));
    let user = User::system(USER);
    if let Some(Condition { message, .. }) = &wanted {
        plan.because(message.clone());
        plan.advise(NodePortConflict::CURE);
        let news = ControllerEvent { kind: "Warning", reason: "PortConflict", message: message.clone() };
        requests::record_repeated_event(&mut plan, view, &user, service.object(), news, now);
    }
    if stored != wanted.as_ref() {
        let all = service.status.iter().flat_map(|status| status.conditions.iter().flatten());
        let conditions: Vec<&Condition> = all.filter(|it| it.type_ != PORT_CONFLICT).chain(&wanted).collect();
        let patch = json!({"status": {"conditions": (!conditions.is_empty()).then_some(conditions)}});
        plan.push(requests::patch_status(&user, service.object(), patch));
    }
    plan
}

fn condition(found: &[(&str, NodePortConflict)], since: Time) -> Condition {
    let mut parts: Vec<String> = found.iter().take(NAMED_MAX).map(|(node, conflict)| conflict.describe(node)).collect();
    parts.extend((found.len() > NAMED_MAX).then(|| format!("and {} more", found.len() - NAMED_MAX)));
    let reason = if found.iter().all(|(_, conflict)| conflict.is_kept) { PROGRAM_HIDDEN } else { PORT_UNAVAILABLE };
    Condition {
        type_: PORT_CONFLICT.to_owned(),
        status: "True".to_owned(),
        reason: reason.to_owned(),
        message: parts.join("; "),
        last_transition_time: since,
        observed_generation: None,
    }
}

#[cfg(test)]
mod tests {
    use copepod_api::node::ports::PORTS_ANNOTATION;
    use serde_json::Value;

    use super::*;
    use crate::{fixture::ControllerFixture, services::load_balancer};

    const SERVICE: &str = "services default/db";

    /// The Service's addresses, and its conditions other than the ports that it holds, after both nodes have reported.
    fn status(world: &mut ControllerFixture, reports: [&str; 2]) -> String {
        for (number, report) in (1..).zip(reports) {
            world.edit(&format!("nodes n{number}"), |node| {
                node["metadata"]["annotations"] = json!({PORTS_ANNOTATION: report});
                node["status"]["addresses"] = json!([{"type": "InternalIP", "address": format!("192.0.2.{number}")}]);
            });
        }
        for controller in [&load_balancer::CONTROLLER, &CONTROLLER] {
            let plan = world.plan(controller, SERVICE);
            world.apply(&plan);
        }
        let status = world.value(&world.key(SERVICE))["status"].clone();
        let all = |list: &Value, field: &str| -> Vec<String> {
            list.as_array().into_iter().flatten().map(|it| it[field].as_str().unwrap().to_owned()).collect()
        };
        let mut words = [all(&status["loadBalancer"]["ingress"], "ip"), all(&status["conditions"], "reason")].concat();
        words.retain(|word| word != "NodeAddresses");
        words.sort();
        words.join(" ")
    }

    #[test]
    fn a_service_lists_the_nodes_that_have_confirmed_and_names_those_that_cannot() {
        let mut world = ControllerFixture::read("node n1 | node n2");
        let spec = json!({"type": "LoadBalancer", "ports": [{"port": 5432, "protocol": "TCP"}]});
        world.create("", "services", "Service", "default", "db", json!({"spec": spec}));
        let served = r#"{"forwarded":"5432/TCP"}"#;
        let taken = r#"{"conflicts":[{"service":"default/db","ports":"5432/TCP","program":"postgres"}]}"#;
        let hidden = taken
            .replace("\"program", "\"isKept\":true,\"program")
            .replace("{\"conf", "{\"forwarded\":\"5432/TCP\",\"conf");
        assert_eq!(status(&mut world, ["{}", "{}"]), "Waiting");
        assert_eq!(status(&mut world, [taken, taken]), "Declined PortUnavailable");
        assert_eq!(status(&mut world, [taken, served]), "192.0.2.2 Confirmed PortUnavailable");
        assert_eq!(status(&mut world, [&hidden, "{}"]), "192.0.2.1 192.0.2.2 ProgramHidden Waiting");
        assert_eq!(status(&mut world, [served, served]), "192.0.2.1 192.0.2.2 Confirmed");
        for controller in [&load_balancer::CONTROLLER, &CONTROLLER] {
            let woken = world.woken(controller, "nodes n1", |node| {
                let now = if node["metadata"]["annotations"][PORTS_ANNOTATION] == taken { served } else { taken };
                node["metadata"]["annotations"] = json!({PORTS_ANNOTATION: now});
            });
            assert!(woken.contains(&world.key(SERVICE)), "{}", controller.name);
        }
    }
}
