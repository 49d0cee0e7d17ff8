//! What the server expects a transaction to lead to, and how that is put in words.

use std::collections::BTreeMap;

use copepod_api::Kind;
use http::Method;
use serde_json::Value;

use crate::{
    cluster::targets::label_of,
    connection::{Client, ObjectResult, ResponseReader},
    error::CliResult,
    output::{counted, field_lines, list, text, with_progress},
};

const PROGRESS: &str = "the server is simulating the change";

/// A forecast that the server is computing. Its starting state is fixed, so the change itself can be made meanwhile.
pub struct PendingForecast(ResponseReader);

impl PendingForecast {
    /// Returns `None` if the request fails.
    pub async fn start(client: &Client, txn: &Value) -> Option<PendingForecast> {
        let asked = client.post_stream("/copepod/v1/plan?earlyHeaders=true", txn);
        with_progress(|| PROGRESS.to_owned(), asked).await.ok()?.ok().map(PendingForecast)
    }

    /// Returns `None` if the simulation fails.
    pub async fn finish(mut self) -> Option<Value> {
        let body = with_progress(|| PROGRESS.to_owned(), self.0.line()).await?;
        serde_json::from_slice::<Value>(&body).ok().filter(|forecast| forecast["kind"] != "Status")
    }
}

/// Asks the server what a transaction would lead to.
pub async fn ask(client: &Client, txn: String) -> CliResult<ObjectResult> {
    let asked = client.send(Method::POST, "/copepod/v1/plan", "application/json", txn.into());
    with_progress(|| PROGRESS.to_owned(), asked).await
}

/// Pods are counted where the forecast knows what becomes of them.
fn is_counted(change: &Value) -> bool {
    change["plural"] == "pods"
        && change["change"] != "changed"
        && change.get("node").is_some()
        && change["pruned"] != true
}

/// Formats a forecast for people; `kinds` are those that are not built in.
pub fn lines(forecast: &Value, kinds: &[&'static Kind]) -> Vec<String> {
    let named = list(&forecast["changes"]).iter().filter(|change| !is_counted(change));
    let line = |change: &Value| {
        let what = change["outcome"].as_str().unwrap_or(text(&change["change"]));
        [format!("{} would be {what}", label_of(change, kinds))].into_iter().chain(field_lines(&change["fields"]))
    };
    named.flat_map(line).chain(pod_lines(forecast)).collect()
}

pub fn pod_lines(forecast: &Value) -> Vec<String> {
    let (mut starts, mut ends, mut waits) = (BTreeMap::new(), 0, BTreeMap::new());
    for change in list(&forecast["changes"]).iter().filter(|change| is_counted(change)) {
        match change["waits"].as_str() {
            _ if change["change"] == "deleted" => ends += 1,
            Some(why) => *waits.entry(why).or_insert(0) += 1,
            None => *starts.entry(change["node"].as_str().unwrap_or("a node")).or_insert(0) += 1,
        }
    }
    let mut lines: Vec<String> =
        starts.iter().map(|(node, n)| format!("{} would start on {node}", counted(*n, "pod"))).collect();
    lines.extend((ends > 0).then(|| format!("{} would end", counted(ends, "pod"))));
    lines.extend(waits.iter().map(|(why, n)| format!("{} would wait: {why}", counted(*n, "pod"))));
    lines.extend(downtime_lines(&forecast["downtime"]));
    if let Some(n_hidden) = forecast["hidden"].as_u64().filter(|n_hidden| *n_hidden > 0) {
        lines.push(format!("objects that you may not read would change too: {n_hidden}"));
    }
    if forecast["settled"] == false {
        lines.push("and more: the simulation reached its limit before the cluster was stable".to_owned());
    }
    lines
}

/// Returns a line for each workload that would have no ready pod for a while, in the form of a drain's plan.
pub fn downtime_lines(workloads: &Value) -> impl Iterator<Item = String> {
    list(workloads).iter().map(|workload| {
        let kind = text(&workload["plural"]).trim_end_matches('s');
        let namespace = text(&workload["namespace"]);
        let name = text(&workload["name"]);
        format!("{kind} {namespace}/{name} is down while its pods are replaced")
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pods_are_counted_and_the_rest_is_named() {
        let pod = |what: &str, node: Option<&str>, waits: Option<&str>| json!({"group": "", "plural": "pods", "name": "x", "change": what, "node": node, "waits": waits});
        let forecast = json!({"settled": true, "changes": [
            {"group": "apps", "plural": "deployments", "name": "web", "change": "changed",
                "fields": [{"path": "spec.replicas", "before": 2, "after": 5}]},
            pod("created", Some("n1"), None), pod("created", Some("n2"), None), pod("created", Some("n1"), None),
            pod("created", None, Some("no room")), pod("deleted", Some("n1"), None),
        ], "downtime": [{"plural": "statefulsets", "namespace": "shop", "name": "db"}]});
        let told = [
            "deployment.apps/web would be changed",
            "  - spec.replicas: 2",
            "  + spec.replicas: 5",
            "2 pods would start on n1",
            "1 pod would start on n2",
            "1 pod would end",
            "1 pod would wait: no room",
            "statefulset shop/db is down while its pods are replaced",
        ];
        assert_eq!(lines(&forecast, &[]), told);
        assert!(lines(&json!({"settled": true, "changes": []}), &[]).is_empty());
    }
}
