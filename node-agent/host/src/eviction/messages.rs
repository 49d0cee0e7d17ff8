//! The messages of evictions, worded as by kubelets, because programs search for these sentences.

use copepod_api::Quantity;
use copepod_base::disk::DiskBytes;
use copepod_pods::{PodFailure, qos::amount, spec};
use k8s_openapi::api::core::v1::Pod;

use super::{EvictionCandidate, StarvedResource};
use crate::thresholds::EvictionSignal;

/// Pods with this priority or a higher one are never evicted (`system-cluster-critical`).
const CRITICAL: i32 = 2_000_000_000;

/// The reason of all evictions.
pub const REASON: &str = "Evicted";

pub fn is_critical(pod: &Pod) -> bool {
    pod.spec.as_ref().and_then(|spec| spec.priority).is_some_and(|priority| priority >= CRITICAL)
}

/// The verdict for a pod that is evicted because of a starved resource. `used_by` returns how much of the resource a
/// container uses.
pub fn eviction_failure(
    pod: &Pod,
    starved: &StarvedResource,
    victim: &EvictionCandidate,
    used_by: impl Fn(&str) -> u64,
) -> PodFailure {
    let resource = starved.signal.resource();
    let number = |amount: u64| {
        let amount = i64::try_from(amount).unwrap_or(i64::MAX);
        match starved.signal {
            EvictionSignal::MemoryAvailable | EvictionSignal::NodefsAvailable | EvictionSignal::ImagefsAvailable => {
                Quantity::from_bytes(amount)
            }
            _ => Quantity::from_value(amount),
        }
    };
    let mut message = format!(
        "The node was low on resource: {resource}. Threshold quantity: {}, available: {}. {}",
        number(starved.threshold),
        number(starved.available),
        describe_use(starved.signal, victim)
    );
    for container in spec::all_containers(pod) {
        let used = match resource {
            "memory" | "ephemeral-storage" => used_by(&container.name),
            _ => continue,
        };
        let (used, asked) = (number(used), amount(container.resources.as_ref(), false, resource).unwrap_or_default());
        if used > asked {
            let name = &container.name;
            message += &format!(
                " Container {name} was using {used}, request is {asked}, has larger consumption of {resource}."
            );
        }
    }
    PodFailure::new(REASON, message)
}

/// Says how much the whole pod has used, and what it was measured against.
fn describe_use(signal: EvictionSignal, victim: &EvictionCandidate) -> String {
    let (used, allowance) = (DiskBytes(victim.used), DiskBytes(victim.allowance));
    match signal.resource() {
        "inodes" => format!("The pod had {} files.", victim.used),
        "pids" => format!("The pod had {} processes and threads.", victim.used),
        "memory" if victim.allowance == 0 => format!("The pod had just started, and was using {used}."),
        "memory" if victim.is_allowance_usual => format!("The pod was using {used}, and usually uses {allowance}."),
        _ if victim.allowance > 0 => format!("The pod was using {used}, and requests {allowance}."),
        _ => format!("The pod was using {used} for temporary files."),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn message(signal: EvictionSignal, allowance: u64, is_allowance_usual: bool) -> String {
        let containers = json!([
            {"name": "a", "resources": {"requests": {"memory": "64Mi"}}},
            {"name": "b", "resources": {"requests": {"memory": "2Mi", "ephemeral-storage": "2Mi"}}},
        ]);
        let pod: Pod = serde_json::from_value(json!({"metadata": {}, "spec": {"containers": containers}})).unwrap();

        let starved = StarvedResource { signal, threshold: 100 << 20, available: 90 << 20, shortage: 1, is_hard: true };
        let victim = EvictionCandidate { used: 97 << 20, allowance, is_allowance_usual, ..Default::default() };
        eviction_failure(&pod, &starved, &victim, |name| if name == "a" { 96 << 20 } else { 1 << 20 }).message
    }

    #[test]
    fn an_eviction_says_what_was_short_and_who_used_more_than_it_asked_for() {
        assert_eq!(
            message(EvictionSignal::MemoryAvailable, 66 << 20, false),
            "The node was low on resource: memory. Threshold quantity: 100Mi, available: 90Mi. \
             The pod was using 97.0 MiB, and requests 66.0 MiB. \
             Container a was using 96Mi, request is 64Mi, has larger consumption of memory."
        );
        assert_eq!(
            message(EvictionSignal::NodefsAvailable, 0, false),
            "The node was low on resource: ephemeral-storage. Threshold quantity: 100Mi, available: 90Mi. \
             The pod was using 97.0 MiB for temporary files. \
             Container a was using 96Mi, request is 0, has larger consumption of ephemeral-storage."
        );
        assert!(message(EvictionSignal::MemoryAvailable, 70 << 20, true).contains("and usually uses 70.0 MiB."));
        assert!(message(EvictionSignal::MemoryAvailable, 0, true).contains("had just started"));
        assert!(message(EvictionSignal::NodefsInodesFree, 0, false).ends_with("The pod had 101711872 files."));
    }
}
