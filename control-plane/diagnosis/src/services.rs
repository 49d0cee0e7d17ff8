//! Why requests do not arrive: Ingresses and routes, selectors, target ports and NetworkPolicies.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    Key, LabelSelector, Object,
    port_claims::PORTS_REQUESTED,
    resource::{NETWORK_POLICIES, PODS, SERVICES},
};
use copepod_controllers::services::endpointslice;
use serde_json::Value;

use crate::{
    conditions::condition,
    finding::{Cause, Finding},
    inquiry::{Inquiry, items, json_of, text},
    pods,
};

/// How many backends of one route, and how many pods of one Service, are examined.
const EXAMINED_MAX: usize = 20;

/// An Ingress, an HTTPRoute or a GRPCRoute, and its backends in the same namespace.
pub fn explain_route<'a>(inquiry: &mut Inquiry<'a>, object: &'a Object) {
    let namespace = object.key.namespace();
    // The reasons say whether Services exist.
    if !inquiry.needs(&SERVICES, object, namespace) {
        return;
    }
    inquiry.ask_controllers(object, &[]);
    let route = json_of(object);
    let rules = items(&route["spec"]["rules"]);
    let paths = rules.iter().flat_map(|rule| items(&rule["http"]["paths"])).map(|path| &path["backend"]);
    let of_ingress = paths.chain([&route["spec"]["defaultBackend"]]).map(|backend| &backend["service"]);
    let backends = rules.iter().flat_map(|rule| items(&rule["backendRefs"])).chain(of_ingress);
    let local = backends.filter(|backend| backend["namespace"].as_str().is_none_or(|other| other == namespace));
    let names: BTreeSet<&str> = local.filter_map(|backend| backend["name"].as_str()).collect();
    for name in names.into_iter().take(EXAMINED_MAX) {
        if let Some(service) = inquiry.read(&Key::new(SERVICES, namespace, name)) {
            explain(inquiry, service);
        }
    }
}

/// The Services of pods with these labels that wait for a port or an address.
pub fn explain_unpublished<'a>(inquiry: &mut Inquiry<'a>, namespace: &'a str, labels: &Value) {
    for object in inquiry.list(&SERVICES, namespace) {
        let service = json_of(object);
        let selector = service["spec"]["selector"].as_object();
        let selects = selector.is_some_and(|all| all.iter().all(|(key, value)| labels[key] == *value));
        if selects && !condition(&service, PORTS_REQUESTED).is_null() {
            inquiry.ask_controllers(object, &[endpointslice::CONTROLLER.name]);
        }
    }
}

pub fn explain<'a>(inquiry: &mut Inquiry<'a>, object: &'a Object) {
    let (service, namespace) = (json_of(object), object.key.namespace());
    let labels: BTreeMap<String, String> =
        serde_json::from_value(service["spec"]["selector"].clone()).unwrap_or_default();
    if labels.is_empty() || service["spec"]["type"] == "ExternalName" || !inquiry.needs(&PODS, object, namespace) {
        return inquiry.ask_controllers(object, &[]);
    }
    let selector = LabelSelector::from_map(&labels);
    let living =
        inquiry.list(&PODS, namespace).into_iter().filter(|it| !it.facts().has_ended() && !it.meta.is_terminating());
    let (selected, others): (Vec<&Object>, Vec<&Object>) = living.partition(|pod| selector.matches(&pod.meta.labels));
    if selected.is_empty() {
        inquiry.findings.push(nothing_selected(object, &labels, &others));
        return inquiry.ask_controllers(object, &[endpointslice::CONTROLLER.name]);
    }
    let pods: Vec<(&Object, Value)> = selected.iter().take(EXAMINED_MAX).map(|pod| (*pod, json_of(pod))).collect();
    let policies: Vec<Value> = inquiry.list(&NETWORK_POLICIES, namespace).into_iter().map(json_of).collect();
    for port in items(&service["spec"]["ports"]) {
        let finding = wrong_target(object, port, &pods).or_else(|| blocked(object, port, &pods, &policies));
        inquiry.findings.extend(finding);
    }
    pods::explain_all(inquiry, selected);
    inquiry.ask_controllers(object, &[]);
}

fn nothing_selected(service: &Object, selector: &BTreeMap<String, String>, pods: &[&Object]) -> Finding {
    let wanted: Vec<String> = selector.iter().map(|(key, value)| format!("{key}={value}")).collect();
    let mut finding = Finding::new(
        Cause::SelectorMatchesNothing,
        service,
        format!("its selector {} matches no pod", wanted.join(",")),
    );
    // Labels that share most letters with the selector come first, which finds typing errors.
    let mut nearest = BTreeSet::new();
    for pod in pods {
        let own: Vec<String> =
            selector.keys().filter_map(|key| Some(format!("{key}={}", pod.meta.labels.get(key)?))).collect();
        let (own, wanted) = (own.join(","), wanted.join(","));
        let missing = |from: &str, other: &str| from.chars().filter(|letter| !other.contains(*letter)).count();
        if !own.is_empty() {
            nearest.insert((missing(&own, &wanted) + missing(&wanted, &own) + own.len().abs_diff(wanted.len()), own));
        }
    }
    let nearest: Vec<String> = nearest.into_iter().take(3).map(|(_, labels)| labels).collect();
    finding.details.extend((!nearest.is_empty()).then(|| format!("the nearest labels are {}", nearest.join("; "))));
    finding.cure("correct spec.selector, or start the workload that it selects")
}

/// The ports that a pod declares for the protocol of a Service's port.
fn declared<'a>(pod: &'a Value, port: &Value) -> Vec<&'a Value> {
    let containers = ["containers", "initContainers"].into_iter().flat_map(|field| items(&pod["spec"][field]));
    containers
        .flat_map(|container| items(&container["ports"]))
        .filter(|it| it["protocol"] == port["protocol"])
        .collect()
}

/// Whether a number or a name means this port of a container.
fn means(target: &Value, port: &Value) -> bool {
    port["containerPort"] == *target || port["name"] == *target
}

fn wrong_target(service: &Object, port: &Value, pods: &[(&Object, Value)]) -> Option<Finding> {
    let target = &port["targetPort"];
    let all: Vec<&Value> = pods.iter().flat_map(|(_, pod)| declared(pod, port)).collect();
    // A container need not declare its ports.
    if all.iter().any(|own| means(target, own)) || all.is_empty() && !target.is_string() {
        return None;
    }
    let describe = |own: &&Value| match own["name"].as_str() {
        Some(name) => format!("{name} ({})", own["containerPort"]),
        None => own["containerPort"].to_string(),
    };
    let known = all.iter().map(describe).collect::<BTreeSet<_>>().into_iter().collect::<Vec<_>>().join(", ");
    let known = if known.is_empty() { format!("no {} port", text(&port["protocol"])) } else { known };
    let (effect, cure) = match target.is_string() {
        true => ("so it has no endpoints", "set targetPort to the name or number of a container port"),
        false => ("so probably nothing listens there", "set targetPort to the port that the application listens on"),
    };
    let message = format!("port {} has targetPort {target}, but its pods declare {known}, {effect}", port["port"]);
    Some(Finding::new(Cause::TargetPort, service, message).cure(cure))
}

/// Whether the NetworkPolicies of a pod admit no source at all to the target of a port.
fn blocked(service: &Object, port: &Value, pods: &[(&Object, Value)], policies: &[Value]) -> Option<Finding> {
    pods.iter().filter(|(_, pod)| pod["spec"]["hostNetwork"] != true).find_map(|(object, pod)| {
        let own = declared(pod, port).into_iter().find(|own| means(&port["targetPort"], own)).unwrap_or(&Value::Null);
        let number = port["targetPort"].as_i64().or(own["containerPort"].as_i64())?;
        let admits = |allowed: &Value| {
            let range = allowed["port"].as_i64().map(|first| first..=allowed["endPort"].as_i64().unwrap_or(first));
            let is_meant =
                range.map_or(allowed["port"].is_null() || allowed["port"] == own["name"], |it| it.contains(&number));
            is_meant && allowed["protocol"] == port["protocol"]
        };
        let selects = |policy: &&Value| {
            let selector = serde_json::from_value(policy["spec"]["podSelector"].clone()).unwrap_or_default();
            items(&policy["spec"]["policyTypes"]).iter().any(|type_| type_ == "Ingress")
                && LabelSelector::from_typed(&selector).is_ok_and(|selector| selector.matches(&object.meta.labels))
        };
        let selecting: Vec<&Value> = policies.iter().filter(selects).collect();
        let mut rules =
            selecting.iter().flat_map(|policy| items(&policy["spec"]["ingress"])).map(|rule| items(&rule["ports"]));
        if selecting.is_empty() || rules.any(|ports| ports.is_empty() || ports.iter().any(admits)) {
            return None;
        }
        let names: Vec<&str> = selecting.iter().map(|policy| text(&policy["metadata"]["name"])).collect();
        let message = format!(
            "the NetworkPolicies that select pod {} allow no connection to its port {number}: {}",
            object.key.name(),
            names.join(", ")
        );
        let cure =
            format!("add an ingress rule for port {number} to one of them, or create a NetworkPolicy that has one");
        Some(Finding::new(Cause::NetworkPolicy, service, message).cure(cure))
    })
}
