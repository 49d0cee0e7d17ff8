//! How much of a namespace's resource quota an object uses: which amounts count, and which quotas apply to an object.
//!
//! The API server charges a quota in the transaction that stores an object, and the quota controller recalculates the
//! usage. Both use this code, so that they get the same result. (Concept: Resource Quotas; the scopes are those of its
//! API.)

use std::collections::BTreeMap;

use serde_json::Value;

pub use crate::pod::resource_requests::{ResourceList, add};
use crate::{
    CollectMap, Object, Quantity, Resource, json,
    pod::resource_requests::{PodResourceSum, at_least},
    releases,
    resource::{self, RESOURCE_CLAIMS},
};

/// Kinds that are also counted under their plain name, besides `count/<plural>.<group>`.
const COUNTED: &[Resource] = &[
    resource::PODS,
    resource::SERVICES,
    resource::CONFIG_MAPS,
    resource::SECRETS,
    resource::PERSISTENT_VOLUME_CLAIMS,
    resource::REPLICATION_CONTROLLERS,
    resource::RESOURCE_QUOTAS,
];

/// What a request for all devices of a class counts as: the most that one claim can be allocated.
const CLAIM_DEVICES_MAX: i64 = 32;

/// Everything that an object uses.
pub fn usage(resource: &Resource, object: &Value) -> ResourceList {
    // Servers write these by themselves, a bounded number for each project.
    if *resource == resource::SECRETS && object["type"] == releases::content::SECRET_TYPE {
        return ResourceList::new();
    }
    let one = Quantity::from_value(1);
    let dot = if resource.group.is_empty() { "" } else { "." };
    let mut used = ResourceList::from([(format!("count/{}{dot}{}", resource.plural, resource.group), one)]);
    // A finished pod only counts as an object.
    if *resource == resource::PODS && has_ended(object) {
        return used;
    }
    if COUNTED.contains(resource) {
        used.insert(resource.plural.to_string(), one);
    }
    match resource {
        own if *own == resource::PODS => used.extend(of_pod(object)),
        own if *own == resource::SERVICES => used.extend(of_service(object)),
        own if *own == resource::PERSISTENT_VOLUME_CLAIMS => used.extend(of_claim(object)),
        own if *own == RESOURCE_CLAIMS => used.extend(of_device_claim(object)),
        _ => {}
    }
    used
}

fn has_ended(pod: &Value) -> bool {
    matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed"))
}

fn of_pod(pod: &Value) -> ResourceList {
    let mut used = ResourceList::new();
    for (name, amount) in held_amounts(pod, "requests") {
        if !name.contains('/') {
            // Compute resources without a prefix mean requests.
            used.insert(name.clone(), amount);
        }
        used.insert(format!("requests.{name}"), amount);
    }
    for (name, amount) in held_amounts(pod, "limits") {
        used.insert(format!("limits.{name}"), amount);
    }
    used
}

/// Like `pod_amounts`, but a pod or container that is being resized counts with the larger of its old and new amounts. It may
/// never give the old ones back (KEP-1287).
fn held_amounts(pod: &Value, which: &str) -> ResourceList {
    let statuses = list(&pod["status"]["containerStatuses"]).chain(list(&pod["status"]["initContainerStatuses"]));
    let statuses: BTreeMap<_, _> = statuses.map(|status| (status["name"].as_str(), status)).collect_map();
    let held = |container: &Value| {
        let mut amounts = stated(container, which);
        if let Some(status) = statuses.get(&container["name"].as_str()) {
            at_least(&mut amounts, &stated(status, which));
        }
        amounts
    };
    let mut amounts = with_pod_level(&pod["spec"], which, sum_containers(&pod["spec"], held));
    at_least(&mut amounts, &stated(&pod["status"], which));
    amounts
}

/// The `requests` or `limits` of a pod as a whole.
pub fn pod_amounts(pod: &Value, which: &str) -> ResourceList {
    with_pod_level(&pod["spec"], which, sum_containers(&pod["spec"], |container| stated(container, which)))
}

fn with_pod_level(spec: &Value, which: &str, containers: PodResourceSum) -> ResourceList {
    let overhead = resource_list_from_json(&spec["overhead"]);
    if which == "requests" {
        return containers.of_pod(stated(spec, which), &overhead);
    }
    // What has no limit gets none from the overhead.
    let mut limits = containers.of_pod(stated(spec, which), &ResourceList::new());
    for (name, more) in overhead {
        limits.entry(name).and_modify(|limit| *limit += more);
    }
    limits
}

/// Like `pod_amounts`, for the containers alone.
pub fn container_amounts(spec: &Value, which: &str) -> ResourceList {
    sum_containers(spec, |container| stated(container, which)).of_containers()
}

fn stated(holder: &Value, which: &str) -> ResourceList {
    resource_list_from_json(&holder["resources"][which])
}

fn sum_containers(spec: &Value, amounts: impl Fn(&Value) -> ResourceList) -> PodResourceSum {
    let mut sum = PodResourceSum::default();
    for container in list(&spec["initContainers"]) {
        sum.add_init_container(&amounts(container), container["restartPolicy"] == "Always");
    }
    for container in list(&spec["containers"]) {
        sum.add_container(&amounts(container));
    }
    sum
}

fn of_service(service: &Value) -> ResourceList {
    let spec = &service["spec"];
    let ports = list(&spec["ports"]).count();
    let (balancers, ports) = match spec["type"].as_str() {
        Some("LoadBalancer") if spec["allocateLoadBalancerNodePorts"] == false => {
            (1, list(&spec["ports"]).filter(|port| port["nodePort"].as_i64().unwrap_or(0) != 0).count())
        }
        Some("LoadBalancer") => (1, ports),
        Some("NodePort") => (0, ports),
        _ => (0, 0),
    };
    let number = |count: usize| Quantity::from_value(i64::try_from(count).unwrap_or(i64::MAX));
    ResourceList::from([
        ("services.nodeports".to_owned(), number(ports)),
        ("services.loadbalancers".to_owned(), number(balancers)),
    ])
}

fn of_claim(claim: &Value) -> ResourceList {
    // A request may be lowered again while the volume is being expanded (KEP-1790).
    let storage = [&claim["spec"]["resources"]["requests"], &claim["status"]["allocatedResources"]];
    let storage = storage.into_iter().filter_map(|amounts| resource_list_from_json(amounts).remove("storage")).max();
    let mut used = ResourceList::new();
    used.extend(storage.map(|amount| ("requests.storage".to_owned(), amount)));
    if let Some(class) = claim["spec"]["storageClassName"].as_str().filter(|class| !class.is_empty()) {
        let of_class = |what: &str| format!("{class}.storageclass.storage.k8s.io/{what}");
        used.insert(of_class("persistentvolumeclaims"), Quantity::from_value(1));
        used.extend(storage.map(|amount| (of_class("requests.storage"), amount)));
    }
    used
}

/// Of the alternatives of a request, each class counts with its largest.
fn of_device_claim(claim: &Value) -> ResourceList {
    let mut used = ResourceList::new();
    for request in list(&claim["spec"]["devices"]["requests"]) {
        let mut most = ResourceList::new();
        for wish in list(&request["firstAvailable"]).chain([&request["exactly"]]) {
            let Some(class) = wish["deviceClassName"].as_str() else { continue };
            let count =
                if wish["allocationMode"] == "All" { CLAIM_DEVICES_MAX } else { wish["count"].as_i64().unwrap_or(1) };
            let name = format!("{class}.deviceclass.resource.k8s.io/devices");
            at_least(&mut most, &ResourceList::from([(name, Quantity::from_value(count))]));
        }
        add(&mut used, &most);
    }
    used
}

/// What an object uses of the quota with this spec: nothing if it is outside of the quota's scopes.
pub fn usage_in(spec: &Value, resource: &Resource, object: &Value) -> ResourceList {
    if matches_quota_scopes(spec, resource, object) { usage(resource, object) } else { ResourceList::new() }
}

/// Whether a quota applies to an object: the object must match all of its scopes.
pub fn matches_quota_scopes(spec: &Value, resource: &Resource, object: &Value) -> bool {
    let of_scopes =
        list(&spec["scopes"]).all(|scope| in_scope(scope.as_str(), "Exists", &Value::Null, resource, object));
    let rules = &spec["scopeSelector"]["matchExpressions"];
    of_scopes
        && list(rules).all(|rule| {
            let operator = rule["operator"].as_str().unwrap_or_default();
            in_scope(rule["scopeName"].as_str(), operator, &rule["values"], resource, object)
        })
}

fn in_scope(scope: Option<&str>, operator: &str, values: &Value, resource: &Resource, object: &Value) -> bool {
    let spec = &object["spec"];
    if scope == Some("VolumeAttributesClass") {
        return *resource == resource::PERSISTENT_VOLUME_CLAIMS && has_attributes_class(object, operator, values);
    }
    if *resource != resource::PODS {
        return false;
    }
    // As for the QoS class, only CPU and memory matter.
    let is_best_effort = || {
        let mut all = list(&spec["containers"]).chain(list(&spec["initContainers"])).chain([spec]);
        all.all(|part| {
            let of = |which: &str| resource_list_from_json(&part["resources"][which]);
            let mut amounts = of("requests").into_iter().chain(of("limits"));
            amounts.all(|(name, amount)| amount.is_zero() || name != "cpu" && name != "memory")
        })
    };
    match scope {
        Some("Terminating") => !spec["activeDeadlineSeconds"].is_null(),
        Some("NotTerminating") => spec["activeDeadlineSeconds"].is_null(),
        Some("BestEffort") => is_best_effort(),
        Some("NotBestEffort") => !is_best_effort(),
        Some("PriorityClass") => named(spec["priorityClassName"].as_str(), operator, values),
        Some("CrossNamespacePodAffinity") => crosses_namespaces(&spec["affinity"]),
        _ => false,
    }
}

/// While its volume is being modified, a PVC is in the scopes of both classes.
fn has_attributes_class(claim: &Value, operator: &str, values: &Value) -> bool {
    let classes = [
        &claim["spec"]["volumeAttributesClassName"],
        &claim["status"]["currentVolumeAttributesClassName"],
        &claim["status"]["modifyVolumeStatus"]["targetVolumeAttributesClassName"],
    ];
    let mut classes = classes.into_iter().filter_map(Value::as_str).filter(|name| !name.is_empty());
    named(classes.next(), operator, values) || classes.any(|name| named(Some(name), operator, values))
}

fn named(name: Option<&str>, operator: &str, values: &Value) -> bool {
    let name = name.filter(|name| !name.is_empty());
    let is_listed = || list(values).any(|value| value.as_str() == name);
    match operator {
        "Exists" => name.is_some(),
        "DoesNotExist" => name.is_none(),
        "In" => name.is_some() && is_listed(),
        "NotIn" => !is_listed(),
        _ => false,
    }
}

/// Whether a term of pod (anti-)affinity selects other namespaces.
fn crosses_namespaces(affinity: &Value) -> bool {
    let crosses = |term: &Value| list(&term["namespaces"]).next().is_some() || !term["namespaceSelector"].is_null();
    ["podAffinity", "podAntiAffinity"].iter().any(|kind| {
        let own = &affinity[*kind];
        list(&own["requiredDuringSchedulingIgnoredDuringExecution"]).any(crosses)
            || list(&own["preferredDuringSchedulingIgnoredDuringExecution"])
                .any(|term| crosses(&term["podAffinityTerm"]))
    })
}

/// The total usage of the objects, for the resources that the quota limits.
pub fn count<'a>(spec: &Value, objects: impl Iterator<Item = &'a Object>) -> ResourceList {
    let hard = resource_list_from_json(&spec["hard"]);
    let mut used: ResourceList = hard.into_keys().map(|name| (name, Quantity::default())).collect_map();
    let is_for_pods = list(&spec["scopes"]).chain(list(&spec["scopeSelector"]["matchExpressions"])).next().is_some();
    for object in objects.filter(|it| it.key.resource != resource::SECRETS || !releases::is_record(&it.key)) {
        let resource = &object.key.resource;
        // Objects of most kinds are only counted, so they are not decoded.
        let is_measured = [resource::PODS, resource::SERVICES, resource::PERSISTENT_VOLUME_CLAIMS, RESOURCE_CLAIMS]
            .contains(resource);
        if is_for_pods && !is_measured {
            continue;
        }
        let copy = (is_measured && object.is_large()).then(|| object.uncached());
        let value = if is_measured { copy.as_ref().unwrap_or(object).value() } else { &Value::Null };
        for (name, amount) in usage_in(spec, resource, value) {
            used.entry(name).and_modify(|sum| *sum += amount);
        }
    }
    used
}

/// Amounts as a quota's status has them.
pub fn resource_list_to_json(amounts: &ResourceList) -> Value {
    amounts.iter().map(|(name, amount)| (name.clone(), Value::from(amount.to_string()))).collect()
}

/// Amounts from an object. Values that cannot be parsed are left out: validation reports them.
pub fn resource_list_from_json(stated: &Value) -> ResourceList {
    let stated = stated.as_object().into_iter().flatten();
    stated.filter_map(|(name, amount)| Some((name.clone(), Quantity::parse(amount.as_str()?).ok()?))).collect_map()
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    json::list(value).iter()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn told(used: ResourceList) -> String {
        used.iter().map(|(name, amount)| format!("{name}={amount}")).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn a_pod_uses_what_runs_at_once_needs() {
        let asks = |cpu: &str| json!({"requests": {"cpu": cpu}, "limits": {"memory": "1Gi", "example.com/gpu": "1"}});
        let pod = json!({"spec": {
            "containers": [{"resources": asks("1")}, {"resources": asks("500m")}],
            "initContainers": [
                {"resources": {"requests": {"cpu": "250m"}}, "restartPolicy": "Always"},
                {"resources": {"requests": {"cpu": "3"}}},
            ],
            "overhead": {"cpu": "10m"},
        }});
        assert_eq!(
            told(usage(&resource::PODS, &pod)),
            "count/pods=1 cpu=3260m limits.example.com/gpu=2 limits.memory=2Gi pods=1 requests.cpu=3260m"
        );
        let ended = json!({"spec": pod["spec"], "status": {"phase": "Succeeded"}});
        assert_eq!(told(usage(&resource::PODS, &ended)), "count/pods=1");
    }

    #[test]
    fn services_claims_and_everything_else_are_counted() {
        let service = json!({"spec": {"type": "LoadBalancer", "ports": [{"port": 1}, {"port": 2}]}});
        assert_eq!(
            told(usage(&resource::SERVICES, &service)),
            "count/services=1 services=1 services.loadbalancers=1 services.nodeports=2"
        );
        let claim = json!({"spec": {"storageClassName": "fast", "resources": {"requests": {"storage": "2Gi"}}}});
        assert_eq!(
            told(usage(&resource::PERSISTENT_VOLUME_CLAIMS, &claim)),
            "count/persistentvolumeclaims=1 fast.storageclass.storage.k8s.io/persistentvolumeclaims=1 \
             fast.storageclass.storage.k8s.io/requests.storage=2Gi persistentvolumeclaims=1 requests.storage=2Gi"
        );
        assert_eq!(told(usage(&resource::DEPLOYMENTS, &json!({}))), "count/deployments.apps=1");
    }

    #[test]
    fn a_claim_uses_the_most_devices_that_it_may_get() {
        let wish = |class: &str, count: i64| json!({"deviceClassName": class, "count": count});
        let requests = json!([
            {"exactly": wish("a", 2)}, {"firstAvailable": [wish("a", 3), wish("a", 1)]},
            {"exactly": {"deviceClassName": "b", "allocationMode": "All"}},
        ]);
        let used = usage(&RESOURCE_CLAIMS, &json!({"spec": {"devices": {"requests": requests}}}));
        assert_eq!(
            ["a", "b"].map(|class| used[&format!("{class}.deviceclass.resource.k8s.io/devices")].value()),
            [5, 32]
        );
    }

    #[test]
    fn scopes_say_which_pods_are_looked_at() {
        let plain = json!({"spec": {"containers": [{}], "priorityClassName": "high"}});
        let busy =
            json!({"spec": {"activeDeadlineSeconds": 5, "containers": [{"resources": {"limits": {"cpu": "1"}}}]}});
        let covered = |spec: Value| [&plain, &busy].map(|pod| matches_quota_scopes(&spec, &resource::PODS, pod));
        assert_eq!(covered(json!({})), [true, true]);
        assert_eq!(covered(json!({"scopes": ["BestEffort"]})), [true, false]);
        assert_eq!(covered(json!({"scopes": ["NotBestEffort", "Terminating"]})), [false, true]);
        let by_class = |operator: &str, values: Value| {
            let rule = json!({"scopeName": "PriorityClass", "operator": operator, "values": values});
            covered(json!({"scopeSelector": {"matchExpressions": [rule]}}))
        };
        assert_eq!(by_class("In", json!(["high"])), [true, false]);
        assert_eq!(by_class("NotIn", json!(["high"])), [false, true]);
        assert_eq!(by_class("DoesNotExist", json!([])), [false, true]);
        assert!(!matches_quota_scopes(&json!({"scopes": ["BestEffort"]}), &resource::SECRETS, &json!({})));
    }
}
