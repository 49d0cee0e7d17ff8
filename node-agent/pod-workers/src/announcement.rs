//! Lets other nodes learn the address of a new pod before its first container starts.
//!
//! An isolated Compose pod on another node drops packets from an address that it does not know, and TCP repeats the
//! first one only after a second. So the address is reported at once, while the container is prepared. The leader sends
//! this node's list of pods to all nodes together, so its arrival here shows that the others are getting it too.

use std::time::Duration;

use copepod_api::compose::isolation::{is_isolated, networks_of};
use copepod_assignments::NodeViewReader;
use copepod_interfaces::{ClusterNetworkState, PolicyPod};
use k8s_openapi::api::core::v1::Pod;

/// Longer than a write usually takes. Without a leader, each start is delayed by this much.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_millis(200);

/// Returns whether an isolated pod on another node may admit this pod, and does not know its address yet.
pub fn is_pending(cluster: &ClusterNetworkState, node: &str, pod: &Pod, ips: &[String]) -> bool {
    if ips.is_empty() || cluster.pods_by_node.is_empty() || copepod_pods::spec::is_host_network(pod) {
        return false;
    }

    let own = PolicyPod::of(pod);
    let is_listed = |listed: &PolicyPod| {
        (&listed.namespace, &listed.name) == (&own.namespace, &own.name)
            && listed.addresses.iter().any(|address| ips.contains(&address.to_string()))
    };
    if cluster.pods_by_node.get(node).is_some_and(|pods| pods.iter().any(|listed| is_listed(listed))) {
        return false;
    }

    // This spares a cluster with NetworkPolicies the search through all pods, except for the clients of projects.
    let networks: Vec<&str> = networks_of(own.labels.keys().map(String::as_str)).collect();
    let prefix = format!("{}/", own.namespace);
    let mut services = cluster.services.range(prefix.clone()..).take_while(|(key, _)| key.starts_with(&prefix));
    if networks.is_empty() && !services.any(|(_, it)| it.metadata.annotations.as_ref().is_some_and(is_isolated)) {
        return false;
    }

    let elsewhere = cluster.pods_by_node.iter().filter(|(name, _)| *name != node).flat_map(|(_, pods)| pods.iter());
    elsewhere.filter(|other| is_isolated(&other.labels)).any(|other| {
        other.namespace == own.namespace
            || networks_of(other.labels.keys().map(String::as_str)).any(|network| networks.contains(&network))
    })
}

/// Waits briefly while the announcement is pending.
pub async fn wait(view: &NodeViewReader, node: &str, pod: &Pod, ips: &[String]) {
    let announced = view.until(|view| !is_pending(view.network(), node, pod, ips));
    let _ = tokio::time::timeout(ANNOUNCEMENT_TIMEOUT, announced).await;
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, sync::Arc};

    use copepod_api::compose::isolation::ISOLATED;
    use serde_json::json;

    use super::*;

    fn pod(namespace: &str, name: &str) -> Pod {
        let labels = json!({ISOLATED: "true", format!("network.compose.copepod.io/{namespace}"): "true"});
        let metadata = json!({"namespace": namespace, "name": name, "labels": labels});
        serde_json::from_value(json!({"metadata": metadata, "status": {"podIPs": [{"ip": "10.244.0.2"}]}})).unwrap()
    }

    #[test]
    fn a_pod_waits_only_until_it_is_listed_and_only_for_peers_on_other_nodes() {
        for (listed, expected) in [
            (vec![("there", "shop", "db")], true),
            (vec![("there", "shop", "db"), ("here", "shop", "web")], false),
            (vec![("here", "shop", "db")], false),
            (vec![("there", "blog", "db")], false),
        ] {
            let mut cluster = ClusterNetworkState::default();
            for (node, namespace, name) in &listed {
                let pods = BTreeSet::from([Arc::new(PolicyPod::of(&pod(namespace, name)))]);
                cluster.pods_by_node.insert((*node).to_owned(), pods.into());
            }
            assert_eq!(
                is_pending(&cluster, "here", &pod("shop", "web"), &["10.244.0.2".into()]),
                expected,
                "{listed:?}"
            );
        }
    }
}
