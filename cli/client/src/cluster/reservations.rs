//! What the pods of a node have reserved with their requests. The scheduler adds them up in the same way.

use std::collections::BTreeMap;

use copepod_api::{FromJson, Quantity, pod::resource_requests::ResourceAmounts};
use k8s_openapi::api::core::v1::Pod;
use serde_json::Value;

use crate::{
    error::{CliError, CliResult},
    output::text,
};

/// Adds up the requests of the pods that have not ended, by the name of their node.
pub fn by_node(pods: &[Value]) -> CliResult<BTreeMap<String, ResourceAmounts>> {
    let mut reserved: BTreeMap<String, ResourceAmounts> = BTreeMap::new();

    for pod in pods {
        let node = text(&pod["spec"]["nodeName"]);
        if node.is_empty() || matches!(text(&pod["status"]["phase"]), "Succeeded" | "Failed") {
            continue;
        }

        let name = text(&pod["metadata"]["name"]);
        let pod = Pod::from_value(pod).map_err(|error| CliError::new(format!("cannot read pod {name}: {error}")))?;
        reserved.entry(node.to_owned()).or_default().add(&ResourceAmounts::held_by(&pod));
    }

    Ok(reserved)
}

/// Describes what is reserved of a node, with a line for CPU, memory, pods and each other requested resource.
pub fn describe(node: &Value, pods: &[Value]) -> CliResult<Vec<String>> {
    let reserved = by_node(pods)?.remove(text(&node["metadata"]["name"])).unwrap_or_default();

    let listed = node["status"]["allocatable"].as_object().into_iter().flatten();
    let quantities = listed.filter_map(|(name, amount)| Some((name, Quantity::parse(text(amount)).ok()?)));
    let allocatable = ResourceAmounts::of_quantities(quantities);

    let mut names = vec!["cpu", "memory", "pods"];
    if reserved.storage > 0 {
        names.push("ephemeral-storage");
    }
    names.extend(reserved.other.keys().map(String::as_str));

    let lines = names.into_iter().map(|name| {
        let part = reserved.of(name);
        let whole = allocatable.of(name);
        format!("{name} {} of {} ({})", format_amount(name, part), format_amount(name, whole), percentage(part, whole))
    });

    Ok(lines.collect())
}

/// Formats a share in whole percent, or as `?` if the whole is unknown.
pub fn percentage(part: i64, whole: i64) -> String {
    if whole > 0 { format!("{}%", part.saturating_mul(100) / whole) } else { "?".to_owned() }
}

fn format_amount(resource: &str, amount: i64) -> String {
    if resource == "cpu" {
        format!("{amount}m")
    } else if matches!(resource, "memory" | "ephemeral-storage") || resource.starts_with("hugepages-") {
        format!("{}Mi", amount >> 20)
    } else {
        amount.to_string()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(node: &str, phase: &str, requests: Value) -> Value {
        let container = json!({"name": "c", "resources": {"requests": requests}});
        json!({"metadata": {}, "spec": {"nodeName": node, "containers": [container]}, "status": {"phase": phase}})
    }

    #[test]
    fn only_pods_that_hold_room_on_the_node_count() {
        let allocatable = json!({"cpu": "2", "memory": "4Gi", "pods": "100", "example.com/gpu": "4"});
        let node = json!({"metadata": {"name": "n1"}, "status": {"allocatable": allocatable}});
        let pods = [
            pod("n1", "Running", json!({"cpu": "400m", "memory": "1Gi"})),
            pod("n1", "Pending", json!({"cpu": "100m", "example.com/gpu": "1"})),
            pod("n1", "Running", json!({})),
            pod("n1", "Succeeded", json!({"cpu": "1"})),
            pod("n2", "Running", json!({"cpu": "1"})),
            pod("", "Pending", json!({"cpu": "1"})),
        ];

        let expected = [
            "cpu 500m of 2000m (25%)",
            "memory 1024Mi of 4096Mi (25%)",
            "pods 3 of 100 (3%)",
            "example.com/gpu 1 of 4 (25%)",
        ];
        assert_eq!(describe(&node, &pods).unwrap(), expected);
    }
}
