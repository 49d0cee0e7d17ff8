//! Publishes on the Node how to open the ports of Ingresses in the machine's firewall, for clients that cannot reach them.

use std::time::Duration;

use copepod_api::{k8s_openapi::api::core::v1::Node, node::machine_checks::OPEN_FIREWALL_ANNOTATION};
use copepod_base::task;
use copepod_cluster_client::{ApiClient, collection};
use copepod_network::firewall::{self, FirewallPort, HostFirewall};
use serde_json::json;

use crate::config::AgentConfig;

/// How often to look whether nftables has changed, which costs nothing.
const INTERVAL: Duration = Duration::from_secs(3);

/// Keeps the annotation up to date, for as long as the agent runs. A machine without a firewall sends no request.
pub async fn keep_published(config: &AgentConfig, api: &ApiClient) {
    // A hollow node has no machine of its own.
    if config.kubelet_dir.is_none() {
        return std::future::pending().await;
    }

    let mut examined_generation = None;
    let mut wanted = None;
    let mut published = None;
    loop {
        let generation = firewall::generation();
        if generation != examined_generation
            && let Ok(found) = task::blocking("firewall report", HostFirewall::of_this_machine).await
        {
            wanted = found.map(|firewall| firewall.command_to_open(&FirewallPort::OF_INGRESSES));
            examined_generation = generation;
        }

        if wanted != published {
            let patch = json!({"metadata": {"annotations": {OPEN_FIREWALL_ANNOTATION: wanted}}});
            match api.merge(&collection::<Node>(None), &config.name, &patch).await {
                Ok(_) => published.clone_from(&wanted),
                Err(error) => tracing::debug!(%error, "cannot publish the firewall's command; will retry"),
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
