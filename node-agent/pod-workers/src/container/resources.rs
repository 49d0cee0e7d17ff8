//! The requests and limits of containers and pods, in the units of the kernel.

use std::collections::BTreeMap;

use copepod_api::{CollectMap, quantity::Quantity};
use copepod_host::{NodeInfo, is_of_preview, machine};
use copepod_interfaces::Resources;
use copepod_pods::{QosClass, qos::amount, spec};
use k8s_openapi::api::core::v1::{Container, Pod, ResourceRequirements};

/// The resources of a container. Without a limit of its own it gets that of its pod, because programs look for theirs.
pub fn resources(node: &NodeInfo, pod: &Pod, wanted: &Container) -> Resources {
    let own = wanted.resources.as_ref();
    let limit = |name: &str| amount(own, true, name).or_else(|| amount(spec::pod_resources(pod), true, name));
    Resources {
        cpu_shares: Some(shares(requested(own, "cpu"))),
        cpu_quota: limit("cpu").map(quota),
        memory_limit_bytes: limit("memory").map(|quantity| quantity.value()),
        oom_score_adj: Some(initial_oom_score(node, pod, wanted)),
    }
}

/// Returns the OOM score adjustment with which a container starts.
pub fn initial_oom_score(node: &NodeInfo, pod: &Pod, wanted: &Container) -> i32 {
    oom_score(pod, wanted, node.capacity.get("memory").map_or(0, Quantity::value))
}

/// The limits of huge pages, for all sizes that the machine has reserved. They are zero for a container that requests
/// none.
pub(super) fn huge_pages(allocatable: &BTreeMap<String, Quantity>, wanted: &Container) -> BTreeMap<u64, u64> {
    let bytes = |quantity: Quantity| quantity.value().max(0).unsigned_abs();
    let there = allocatable.iter().filter(|(_, there)| !there.is_zero()).filter_map(|(name, _)| {
        let size = Quantity::parse(name.strip_prefix(machine::HUGE_PAGES)?).ok()?;
        Some((bytes(size), amount(wanted.resources.as_ref(), true, name).map_or(0, bytes)))
    });
    there.collect_map()
}

/// The resources of the pod as a whole: its own, or the sum over its containers if each of them has a limit. The
/// overhead of its RuntimeClass comes on top.
pub fn pod_resources(pod: &Pod) -> Resources {
    let add = |amounts: Vec<Quantity>| amounts.into_iter().sum::<Quantity>();
    let with_overhead = |name: &str, own: Quantity| {
        let overhead = pod.spec.as_ref().and_then(|spec| spec.overhead.as_ref()?.get(name));
        add(vec![own, overhead.and_then(|overhead| Quantity::parse(&overhead.0).ok()).unwrap_or_default()])
    };
    let limit = |name: &str| {
        // With init containers there is no sum, because they may use more than the regular containers. Each has its own
        // limit.
        let containers = spec::containers(pod).iter().filter(|_| spec::init_containers(pod).is_empty());
        let limits: Vec<_> = containers.map(|one| amount(one.resources.as_ref(), true, name)).collect();
        let all: Option<Vec<Quantity>> = limits.into_iter().collect();
        let limit = amount(spec::pod_resources(pod), true, name).or_else(|| all.filter(|all| !all.is_empty()).map(add));
        limit.map(|limit| with_overhead(name, limit))
    };
    let sidecars = spec::init_containers(pod).iter().filter(|container| spec::is_sidecar(container));
    let running = spec::containers(pod).iter().chain(sidecars);
    let requests = running.filter_map(|one| requested(one.resources.as_ref(), "cpu")).collect();
    let request = requested(spec::pod_resources(pod), "cpu").unwrap_or_else(|| add(requests));
    Resources {
        cpu_shares: Some(shares(Some(with_overhead("cpu", request)))),
        cpu_quota: limit("cpu").map(quota),
        memory_limit_bytes: limit("memory").map(|quantity| quantity.value()),
        oom_score_adj: None,
    }
}

/// The request, which is equal to the limit if only that is set.
fn requested(resources: Option<&ResourceRequirements>, name: &str) -> Option<Quantity> {
    amount(resources, false, name).or_else(|| amount(resources, true, name))
}

/// A whole CPU is 1024 shares, and the kernel's minimum is 2.
fn shares(cpu: Option<Quantity>) -> u64 {
    let milli = cpu.map_or(0, |cpu| cpu.milli()).max(0).unsigned_abs();
    (milli.saturating_mul(1024) / 1000).clamp(2, 262_144)
}

/// Per period of 100 ms. The kernel's minimum is one millisecond.
fn quota(cpu: Quantity) -> i64 {
    cpu.milli().saturating_mul(100).max(1000)
}

/// The OOM score adjustment, calculated as in Kubernetes: the kernel kills processes with a high score first.
fn oom_score(pod: &Pod, wanted: &Container, machine_bytes: i64) -> i32 {
    const PROTECTED: i32 = -997;
    // A preview goes first, whatever it requests and whichever class it names.
    if is_of_preview(pod) {
        return 1000;
    }
    if pod.spec.as_ref().and_then(|spec| spec.priority_class_name.as_deref()) == Some("system-node-critical") {
        return PROTECTED;
    }
    let request = |one: &Container| requested(one.resources.as_ref(), "memory").map_or(0, |bytes| bytes.value());
    // A sidecar is not killed before all of the containers that it serves.
    let is_sidecar = spec::init_containers(pod).iter().any(|init| init.name == wanted.name && spec::is_sidecar(init));
    let served = spec::containers(pod).iter().filter(|_| is_sidecar).map(request).min();
    // What the pod requests beyond its containers is shared among them.
    let all = || spec::init_containers(pod).iter().chain(spec::containers(pod));
    let of_pod = amount(spec::pod_resources(pod), false, "memory").map_or(0, |bytes| bytes.value());
    let share = (of_pod - all().map(request).fold(0, i64::saturating_add)).max(0) / all().count().max(1) as i64;
    let request_bytes = request(wanted).max(served.unwrap_or(0)).saturating_add(share);
    match QosClass::of(pod) {
        QosClass::Guaranteed => PROTECTED,
        QosClass::BestEffort => 1000,
        QosClass::Burstable => {
            let used = if machine_bytes > 0 { 1000 * request_bytes.min(machine_bytes) / machine_bytes } else { 0 };
            i32::try_from(1000 - used).unwrap_or(1000).clamp(3, 999)
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn amounts_become_what_the_kernel_counts_in() {
        let cpu = |text: &str| Quantity::parse(text).unwrap();
        assert_eq!((shares(None), shares(Some(cpu("1"))), shares(Some(cpu("250m")))), (2, 1024, 256));
        assert_eq!((quota(cpu("1500m")), quota(cpu("1m"))), (150_000, 1000));
    }

    #[test]
    fn the_kernel_kills_sidecars_no_sooner_than_what_they_serve_and_what_a_node_needs_last() {
        let scores = |class: &str| {
            let one = |name: &str, memory: &str| json!({"name": name, "resources": {"requests": {"memory": memory}}});
            let mut sidecar = one("s", "1Mi");
            sidecar["restartPolicy"] = json!("Always");
            let (init, regular) = ([one("i", "1Mi"), sidecar], [one("a", "1Gi"), one("b", "2Gi")]);
            let spec = json!({"priorityClassName": class, "initContainers": init, "containers": regular});
            let pod: Pod = serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
            spec::all_containers(&pod).map(|container| oom_score(&pod, container, 4 << 30)).collect::<Vec<_>>()
        };
        assert_eq!(scores("system-cluster-critical"), [999, 750, 750, 500]);
        assert_eq!(scores("system-node-critical"), [-997; 4]);
    }

    #[test]
    fn the_kernel_kills_a_preview_first() {
        let amounts = json!({"cpu": "1", "memory": "1Gi"});
        let container = json!({"name": "a", "resources": {"requests": amounts, "limits": amounts}});
        for class in ["", "system-node-critical"] {
            let score = |label: &str| {
                let spec = json!({"priorityClassName": class, "priority": i32::MIN, "containers": [container]});
                let metadata = json!({"labels": {label: "staging"}});
                let pod: Pod = serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap();
                oom_score(&pod, &spec::containers(&pod)[0], 4 << 30)
            };
            assert_eq!([score("stage"), score(copepod_api::previews::PARENT_LABEL)], [-997, 1000], "{class}");
        }
    }

    #[test]
    fn huge_pages_are_for_those_who_ask_for_them() {
        let there = [("hugepages-2Mi", "8Mi"), ("hugepages-1Gi", "0"), ("memory", "1Gi")];
        let there = there.map(|(name, amount)| (name.to_owned(), Quantity::parse(amount).unwrap())).into();
        let of = |limits: serde_json::Value| {
            let wanted = json!({"name": "c", "resources": {"limits": limits}});
            huge_pages(&there, &serde_json::from_value(wanted).unwrap())
        };
        assert_eq!(of(json!({"hugepages-2Mi": "4Mi"})), BTreeMap::from([(2 << 20, 4 << 20)]));
        assert_eq!(of(json!({"memory": "4Mi"})), BTreeMap::from([(2 << 20, 0)]));
    }

    #[test]
    fn a_pod_is_bounded_as_it_says_or_as_its_containers_do_together() {
        let bounds = |spec: serde_json::Value| {
            let pod: Pod = serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
            let Resources { cpu_shares, cpu_quota, memory_limit_bytes, .. } = pod_resources(&pod);
            (cpu_shares.unwrap(), cpu_quota, memory_limit_bytes)
        };
        let one = |name: &str, resources| json!({"name": name, "resources": resources});
        let small = || one("a", json!({"requests": {"cpu": "250m"}, "limits": {"cpu": "1", "memory": "1Ki"}}));
        let large = || one("b", json!({"limits": {"cpu": "1", "memory": "2Ki"}}));
        let free = || one("c", json!({}));
        assert_eq!(bounds(json!({"containers": [small(), large()]})), (1280, Some(200_000), Some(3072)));
        assert_eq!(bounds(json!({"containers": [small(), free()]})), (256, None, None));
        assert_eq!(bounds(json!({"containers": [small()], "initContainers": [large()]})), (256, None, None));
        let whole = json!({"requests": {"cpu": "2"}, "limits": {"memory": "8Ki"}});
        assert_eq!(bounds(json!({"containers": [small(), free()], "resources": whole})), (2048, None, Some(8192)));
        let overhead = json!({"cpu": "250m", "memory": "1Ki"});
        assert_eq!(bounds(json!({"containers": [small()], "overhead": overhead})), (512, Some(125_000), Some(2048)));
        assert_eq!(bounds(json!({"containers": [free()], "overhead": overhead})), (256, None, None));
    }
}
