//! Withdraws the address of a retiring machine from the statuses of sites, while the machine still serves them.

use std::time::Duration;

use copepod_api::{
    Timestamp,
    json::{list_at, text_at},
    time::format_seconds,
};
use copepod_gateways::withdrawal::{self, PublishedSite, WITHDRAWAL_ANNOTATION};
use k8s_openapi::api::core::v1::Node;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{connection::Client, error::CliResult};

/// Returns how long the withdrawal will still take, or `None` if nothing is left to do.
pub async fn remaining_withdrawal(client: &Client, node: &Value) -> CliResult<Option<Duration>> {
    if let Some(until) = node["metadata"]["annotations"][WITHDRAWAL_ANNOTATION].as_str() {
        return Ok(Some(withdrawal::time_left(until, Timestamp::now())).filter(|left| !left.is_zero()));
    }

    let mut sites = Vec::new();
    for resource in withdrawal::site_resources() {
        let prefix = if resource.group.is_empty() { "/api".to_owned() } else { format!("/apis/{}", resource.group) };
        // The CRDs of Gateway API are optional.
        let list = client.get(&format!("{prefix}/v1/{}", resource.plural)).await?.unwrap_or_default();
        sites.extend(list_at(&list, "items").iter().filter_map(|site| PublishedSite::deserialize(site).ok()));
    }

    let entries = list_at(node, "status.addresses").iter();
    let addresses: Vec<String> = entries.map(|entry| text_at(entry, "address").to_owned()).collect();
    Ok(withdrawal::duration(&sites, &addresses))
}

/// Withdraws the addresses of a drained node, and records how long visitors may still use them.
pub async fn withdraw(client: &Client, name: &str, duration: Duration) -> CliResult {
    let until = withdrawal::annotation(duration, Timestamp::now());
    let patch = json!({"metadata": {"annotations": {WITHDRAWAL_ANNOTATION: until}}});
    client.api::<Node>(None).merge(name, &patch).await??;

    eprintln!("the address of node/{name} is withdrawn{}", describe_wait(duration));
    Ok(())
}

/// Returns the end of a sentence about a withdrawal.
pub fn describe_wait(duration: Duration) -> String {
    if duration <= withdrawal::STATUS_DELAY {
        return String::new();
    }
    format!("; its DNS records get {} to expire", format_seconds(duration.as_secs() as i64))
}
