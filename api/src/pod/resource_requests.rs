//! How much of each resource a pod requests, and a node has. The scheduler, the agents, quotas and validation all use
//! `PodResourceSum`, because they must get the same result.

use std::collections::BTreeMap;

use k8s_openapi::{
    api::core::v1::{Container, Pod, PodSpec, PodStatus, ResourceRequirements},
    apimachinery::pkg::api::resource::Quantity as Written,
};

use crate::{CollectMap, quantity::Quantity};

/// CPU in thousandths of a core, memory in bytes, everything else in whole units.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResourceAmounts {
    pub cpu: i64,
    pub memory: i64,
    pub storage: i64,
    pub pods: i64,
    /// All other resources by name: `example.com/gpu`, `hugepages-2Mi`.
    pub other: BTreeMap<String, i64>,
}

type List = BTreeMap<String, Written>;

/// Amounts by name, as in `spec.hard` of a quota.
pub type ResourceList = BTreeMap<String, Quantity>;

/// Adds up the requests or the limits of a pod, whatever form the pod is in.
#[derive(Default)]
pub struct PodResourceSum {
    /// Containers and sidecars, which run until the pod ends.
    running: ResourceList,
    /// The sidecars so far.
    sidecars: ResourceList,
    /// The most that the pod needs while an init container runs.
    init_peak: ResourceList,
}

impl PodResourceSum {
    pub fn add_container(&mut self, amounts: &ResourceList) {
        add(&mut self.running, amounts);
    }

    /// In the order of the spec. Init containers run one after another; a sidecar keeps running beside all that start
    /// after it (KEP-753).
    pub fn add_init_container(&mut self, amounts: &ResourceList, is_sidecar: bool) {
        if is_sidecar {
            add(&mut self.sidecars, amounts);
            add(&mut self.running, amounts);
        } else {
            let mut together = self.sidecars.clone();
            add(&mut together, amounts);
            at_least(&mut self.init_peak, &together);
        }
    }

    pub fn of_containers(mut self) -> ResourceList {
        at_least(&mut self.running, &self.init_peak);
        self.running
    }

    /// An amount in the pod's own `resources` replaces that of its containers (KEP-2837). The overhead of its runtime
    /// class comes on top (KEP-688).
    pub fn of_pod(self, pod_level: ResourceList, overhead: &ResourceList) -> ResourceList {
        let mut together = self.of_containers();
        together.extend(pod_level);
        add(&mut together, overhead);
        together
    }
}

pub fn add(to: &mut ResourceList, more: &ResourceList) {
    for (name, amount) in more {
        *to.entry(name.clone()).or_default() += *amount;
    }
}

pub fn at_least(of: &mut ResourceList, floor: &ResourceList) {
    for (name, amount) in floor {
        let own = of.entry(name.clone()).or_default();
        *own = (*own).max(*amount);
    }
}

/// Validation accepts only valid quantities.
pub fn parse_amounts(written: Option<&List>) -> ResourceList {
    written
        .into_iter()
        .flatten()
        .filter_map(|(name, it)| Some((name.clone(), Quantity::parse(&it.0).ok()?)))
        .collect_map()
}

impl ResourceAmounts {
    pub fn read(list: &List) -> ResourceAmounts {
        // Validation accepts only valid quantities.
        ResourceAmounts::of_quantities(
            list.iter().map(|(name, written)| (name, Quantity::parse(&written.0).unwrap_or_default())),
        )
    }

    pub fn of_quantities<'a>(quantities: impl Iterator<Item = (&'a String, Quantity)>) -> ResourceAmounts {
        let mut amounts = ResourceAmounts::default();
        for (name, quantity) in quantities {
            match name.as_str() {
                "cpu" => amounts.cpu = quantity.milli(),
                "memory" => amounts.memory = quantity.value(),
                "ephemeral-storage" => amounts.storage = quantity.value(),
                "pods" => amounts.pods = quantity.value(),
                _ => {
                    amounts.other.insert(name.clone(), quantity.value());
                }
            }
        }
        amounts
    }

    /// What a pod's spec requests.
    pub fn of_pod(spec: &PodSpec) -> ResourceAmounts {
        ResourceAmounts::of_spec_and_status(spec, None)
    }

    /// The same, but a pod that is being resized counts with the larger of its old and new requests. It may never give
    /// the old ones back (KEP-1287).
    pub fn held_by(pod: &Pod) -> ResourceAmounts {
        let Some(spec) = &pod.spec else { return ResourceAmounts::default() };
        ResourceAmounts::of_spec_and_status(spec, pod.status.as_ref())
    }

    fn of_spec_and_status(spec: &PodSpec, status: Option<&PodStatus>) -> ResourceAmounts {
        let statuses = status.into_iter().flat_map(|it| [&it.container_statuses, &it.init_container_statuses]);
        let in_effect: BTreeMap<&str, _> =
            statuses.flatten().flatten().map(|it| (&*it.name, &it.resources)).collect_map();
        let held = |container: &Container| {
            let mut amounts = of_container(container);
            if let Some(resources) = in_effect.get(&*container.name) {
                at_least(&mut amounts, &requests(resources));
            }
            amounts
        };
        let mut sum = PodResourceSum::default();
        for container in spec.init_containers.iter().flatten() {
            sum.add_init_container(&held(container), container.restart_policy.as_deref() == Some("Always"));
        }
        for container in &spec.containers {
            sum.add_container(&held(container));
        }
        let mut all = sum.of_pod(requests(&spec.resources), &parse_amounts(spec.overhead.as_ref()));
        if let Some(status) = status {
            at_least(&mut all, &requests(&status.resources));
        }
        ResourceAmounts { pods: 1, ..ResourceAmounts::of_quantities(all.iter().map(|(name, amount)| (name, *amount))) }
    }

    /// The amount of the resource with this name.
    pub fn of(&self, name: &str) -> i64 {
        match name {
            "cpu" => self.cpu,
            "memory" => self.memory,
            "ephemeral-storage" => self.storage,
            "pods" => self.pods,
            other => self.other.get(other).copied().unwrap_or(0),
        }
    }

    pub fn add(&mut self, other: &ResourceAmounts) {
        self.shift(other, 1);
    }

    pub fn subtract(&mut self, other: &ResourceAmounts) {
        self.shift(other, -1);
    }

    fn shift(&mut self, other: &ResourceAmounts, sign: i64) {
        self.cpu = self.cpu.saturating_add(sign * other.cpu);
        self.memory = self.memory.saturating_add(sign * other.memory);
        self.storage = self.storage.saturating_add(sign * other.storage);
        self.pods = self.pods.saturating_add(sign * other.pods);
        for (name, amount) in &other.other {
            let own = self.other.entry(name.clone()).or_insert(0);
            *own = own.saturating_add(sign * amount);
        }
    }
}

fn requests(resources: &Option<ResourceRequirements>) -> ResourceList {
    parse_amounts(resources.as_ref().and_then(|resources| resources.requests.as_ref()))
}

/// A limit without a request counts as the request.
fn of_container(container: &Container) -> ResourceList {
    let mut asked = parse_amounts(container.resources.as_ref().and_then(|resources| resources.limits.as_ref()));
    asked.extend(requests(&container.resources));
    asked
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{FromJson, resource::PODS, resource_quota};

    #[test]
    fn nodes_and_quotas_count_the_same() {
        let asks = |name: &str, cpu: &str| json!({"name": name, "resources": {"requests": {"cpu": cpu}}});
        let mut sidecar = asks("s", "250m");
        sidecar["restartPolicy"] = json!("Always");
        let huge = json!({"requests": {"cpu": "4", "hugepages-2Mi": "100Gi"}});
        let table = [
            (json!({"spec": {"containers": [asks("a", "1")], "initContainers": [sidecar, asks("i", "3")]}}), 3250, 0),
            (json!({"spec": {"containers": [asks("a", "1")], "initContainers": [asks("i", "1"), sidecar]}}), 1250, 0),
            (
                json!({"spec": {"containers": [asks("a", "1")], "resources": huge, "overhead": {"cpu": "10m"}}}),
                4010,
                100 << 30,
            ),
            (
                json!({"spec": {"containers": [asks("a", "1")]}, "status": {"containerStatuses": [asks("a", "2")]}}),
                2000,
                0,
            ),
            (
                json!({"spec": {"containers": [asks("a", "1")]}, "status": {"resources": {"requests": {"cpu": "3"}}}}),
                3000,
                0,
            ),
        ];
        for (pod, cpu, huge_pages) in table {
            let on_node = ResourceAmounts::held_by(&Pod::from_value(&pod).unwrap());
            assert_eq!((on_node.cpu, on_node.of("hugepages-2Mi")), (cpu, huge_pages), "{pod}");
            let charged = resource_quota::usage(&PODS, &pod);
            let charged = |name: &str| charged.get(name).copied().unwrap_or_default();
            assert_eq!((charged("cpu").milli(), charged("hugepages-2Mi").value()), (cpu, huge_pages), "{pod}");
        }
    }
}
