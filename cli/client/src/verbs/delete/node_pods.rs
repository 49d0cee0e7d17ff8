//! Warns about the pods that still serve on a node that is being deleted.

use std::time::Duration;

use copepod_api::json::list_at;
use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use kube_core::params::ListParams;
use serde_json::Value;
use tokio::time::timeout;

use crate::{cluster::workloads::is_ready, connection::Client};

/// How long the command waits for the pods of a node.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// Prints the warnings. A user who may not list all pods gets none.
pub async fn warn(client: &Client, nodes: &[&str]) {
    let api = client.api::<Pod>(None);
    let on_node = |node: &&str| ListParams::default().fields(&format!("spec.nodeName={node}"));
    let lists = join_all(nodes.iter().map(|node| timeout(LIST_TIMEOUT, api.list(on_node(node))))).await;

    for (node, pods) in nodes.iter().zip(lists) {
        if let Ok(Ok(pods)) = pods
            && pods.iter().any(would_have_moved)
        {
            eprintln!("warning: node {node} still runs pods, which stop without waiting for replacements");
        }
    }
}

/// Whether a pod serves, and does not belong to the node itself.
fn would_have_moved(pod: &Value) -> bool {
    let owners = list_at(pod, "metadata.ownerReferences");
    let belongs_to_node = owners.iter().any(|owner| owner["kind"] == "DaemonSet" || owner["kind"] == "Node");
    is_ready(pod) && pod["metadata"]["deletionTimestamp"].is_null() && !belongs_to_node
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_ready_pods_of_workloads_count() {
        let cases = [("ReplicaSet", "True", true), ("ReplicaSet", "False", false), ("DaemonSet", "True", false)];
        for (owner, ready, expected) in cases {
            let pod = json!({
                "metadata": {"ownerReferences": [{"kind": owner}]},
                "status": {"conditions": [{"type": "Ready", "status": ready}]},
            });
            assert_eq!(would_have_moved(&pod), expected, "{owner}, {ready}");
        }
    }
}
