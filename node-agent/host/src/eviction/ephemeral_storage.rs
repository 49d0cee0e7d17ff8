//! Local storage limits of pods: `limits.ephemeral-storage` of their containers, and `emptyDir.sizeLimit`.

use std::{collections::BTreeMap, ops::AddAssign};

use copepod_api::Quantity;
use copepod_pods::{qos::amount, spec};
use k8s_openapi::api::core::v1::Pod;

const STORAGE: &str = "ephemeral-storage";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DirectoryUsage {
    pub bytes: u64,
    pub inodes: u64,
}

impl AddAssign for DirectoryUsage {
    fn add_assign(&mut self, other: DirectoryUsage) {
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.inodes = self.inodes.saturating_add(other.inodes);
    }
}

/// What a pod uses of the node's disk. It is removed with the pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodStorageUsage {
    /// The changed files and the logs of each container.
    pub containers: BTreeMap<String, DirectoryUsage>,
    /// The pod's volumes, except those in memory.
    pub volumes: BTreeMap<String, DirectoryUsage>,
}

impl PodStorageUsage {
    pub fn all(&self) -> DirectoryUsage {
        let mut all = DirectoryUsage::default();
        self.containers.values().chain(self.volumes.values()).for_each(|used| all += *used);
        all
    }
}

/// The limits of a pod.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct EphemeralStorageLimits {
    volumes: Vec<(String, Quantity)>,
    containers: Vec<(String, Quantity)>,
    /// The sum over its containers. The volumes count towards it as well.
    pod: Option<Quantity>,
}

pub fn is_limited(pod: &Pod) -> bool {
    limits(pod) != EphemeralStorageLimits::default()
}

pub fn limits(pod: &Pod) -> EphemeralStorageLimits {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).filter_map(|volume| {
        // A volume in memory is a tmpfs of that size, so the kernel enforces its limit.
        let source =
            volume.empty_dir.as_ref().filter(|source| source.medium.as_deref().unwrap_or_default().is_empty())?;
        let limit = Quantity::parse(&source.size_limit.as_ref()?.0).ok()?;
        (limit > Quantity::ZERO).then(|| (volume.name.clone(), limit))
    });
    let limit = |container: &k8s_openapi::api::core::v1::Container| {
        Some((container.name.clone(), amount(container.resources.as_ref(), true, STORAGE)?))
    };
    let containers: Vec<(String, Quantity)> = spec::containers(pod).iter().filter_map(limit).collect();
    let sidecars = spec::init_containers(pod).iter().filter(|container| spec::is_sidecar(container));
    let beside: Vec<(String, Quantity)> = sidecars.filter_map(limit).collect();
    // Init containers run before the others, and their files stay.
    let before = spec::init_containers(pod).iter().filter_map(limit).map(|(_, limit)| limit).max();
    let together = (!containers.is_empty() || !beside.is_empty())
        .then(|| containers.iter().chain(&beside).map(|(_, limit)| *limit).sum::<Quantity>());
    EphemeralStorageLimits { volumes: volumes.collect(), pod: together.max(before), containers }
}

/// How much a pod can write before it may exceed a limit.
pub fn spare(limits: &EphemeralStorageLimits, storage: &PodStorageUsage) -> u64 {
    let left = |used: Option<&DirectoryUsage>, limit: &Quantity| {
        limit.value().max(0).unsigned_abs().saturating_sub(used.map_or(0, |used| used.bytes))
    };
    let volumes = limits.volumes.iter().map(|(name, limit)| left(storage.volumes.get(name), limit));
    let containers = limits.containers.iter().map(|(name, limit)| left(storage.containers.get(name), limit));
    let pod = limits.pod.iter().map(|limit| left(Some(&storage.all()), limit));
    volumes.chain(containers).chain(pod).min().unwrap_or(u64::MAX)
}

/// The message for an exceeded limit, worded as by kubelets.
pub fn exceeded(limits: &EphemeralStorageLimits, storage: &PodStorageUsage) -> Option<String> {
    let is_over = |used: Option<&DirectoryUsage>, limit: &Quantity| {
        used.is_some_and(|used| used.bytes > limit.value().max(0).unsigned_abs())
    };
    if let Some((name, limit)) = limits.volumes.iter().find(|(name, limit)| is_over(storage.volumes.get(name), limit)) {
        return Some(format!("Usage of EmptyDir volume \"{name}\" exceeds the limit \"{limit}\"."));
    }
    if let Some(limit) = limits.pod.filter(|limit| is_over(Some(&storage.all()), limit)) {
        return Some(format!("Pod ephemeral local storage usage exceeds the total limit of containers {limit}."));
    }
    let mut containers = limits.containers.iter();
    let (name, limit) = containers.find(|(name, limit)| is_over(storage.containers.get(name), limit))?;
    Some(format!("Container {name} exceeded its local ephemeral storage limit \"{limit}\"."))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(spec: Value) -> Pod {
        serde_json::from_value(json!({"metadata": {"name": "p"}, "spec": spec})).unwrap()
    }

    fn container(name: &str, limit: &str) -> Value {
        match limit {
            "" => json!({"name": name}),
            limit => json!({"name": name, "resources": {"limits": {STORAGE: limit}}}),
        }
    }

    /// Usage of containers and volumes in megabytes.
    fn used(containers: &[(&str, u64)], volumes: &[(&str, u64)]) -> PodStorageUsage {
        let read = |all: &[(&str, u64)]| {
            all.iter().map(|(name, n)| ((*name).to_owned(), DirectoryUsage { bytes: n << 20, inodes: 1 })).collect()
        };
        PodStorageUsage { containers: read(containers), volumes: read(volumes) }
    }

    #[test]
    fn a_pod_may_write_as_much_as_it_asked_for() {
        let pod = pod(json!({
            "containers": [container("a", "10Mi"), container("b", "20Mi"), container("free", "")],
            "volumes": [
                {"name": "cache", "emptyDir": {"sizeLimit": "5Mi"}}, {"name": "any", "emptyDir": {}},
                {"name": "quick", "emptyDir": {"medium": "Memory", "sizeLimit": "1Mi"}},
            ],
        }));
        let told = |containers: &[(&str, u64)], volumes: &[(&str, u64)]| {
            exceeded(&limits(&pod), &used(containers, volumes)).unwrap_or_default()
        };
        assert_eq!(told(&[("a", 10), ("b", 15)], &[("cache", 5)]), "");
        assert_eq!(told(&[], &[("cache", 6)]), "Usage of EmptyDir volume \"cache\" exceeds the limit \"5Mi\".");
        let all = "Pod ephemeral local storage usage exceeds the total limit of containers 30Mi.";
        assert_eq!(told(&[("free", 1)], &[("any", 30)]), all);
        assert_eq!(told(&[("a", 11)], &[]), "Container a exceeded its local ephemeral storage limit \"10Mi\".");
    }

    #[test]
    fn a_bound_is_as_far_away_as_the_nearest_one() {
        let pod = pod(json!({
            "containers": [container("a", "10Mi"), container("b", "20Mi")],
            "volumes": [{"name": "cache", "emptyDir": {"sizeLimit": "25Mi"}}],
        }));
        let left = |containers: &[(&str, u64)], volumes: &[(&str, u64)]| {
            spare(&limits(&pod), &used(containers, volumes)) >> 20
        };
        assert_eq!((left(&[], &[]), left(&[("a", 4)], &[]), left(&[("b", 18)], &[])), (10, 6, 2));
        assert_eq!((left(&[], &[("cache", 24)]), left(&[("b", 9)], &[("cache", 20)])), (1, 1));
        assert_eq!(left(&[("a", 40)], &[]), 0);
    }

    #[test]
    fn a_pod_without_limits_has_none() {
        let volumes = json!([{"name": "any", "emptyDir": {}}, {"name": "none", "emptyDir": {"sizeLimit": "0"}}]);
        let free = pod(json!({"containers": [container("a", "")], "volumes": volumes}));
        assert!(!is_limited(&free));
        assert_eq!(exceeded(&limits(&free), &used(&[("a", 999)], &[("any", 999)])), None);
        let init = pod(json!({"containers": [container("a", "")], "initContainers": [container("i", "5Mi")]}));
        assert!(exceeded(&limits(&init), &used(&[("i", 6)], &[])).is_some());
    }
}
