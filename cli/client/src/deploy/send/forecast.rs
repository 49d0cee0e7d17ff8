//! What the server expects a transaction to lead to, and how that is put in words.

use std::collections::BTreeMap;

use copepod_api::{
    Kind, StatusResult,
    forecasts::{ForecastChangeKind, ForecastEntry, ForecastReply},
    transactions::ObjectPlace,
};
use http::Method;
use serde_json::Value;

use crate::{
    cluster::targets::label_at,
    connection::{Client, ResponseReader},
    error::{CliResult, ErrorContext},
    output::{counted, field_lines, with_progress},
};

const PROGRESS: &str = "the server is simulating the change";

/// A forecast, or the server's refusal.
pub type ForecastResult = CliResult<StatusResult<ForecastReply>>;

/// A forecast that the server is computing. Its starting state is fixed, so the change itself can be made meanwhile.
pub struct PendingForecast(ResponseReader);

impl PendingForecast {
    /// Returns `None` if the request fails.
    pub async fn start(client: &Client, txn: &Value) -> Option<PendingForecast> {
        let asked = client.post_stream("/copepod/v1/plan?earlyHeaders=true", txn);
        with_progress(|| PROGRESS.to_owned(), asked).await.ok()?.ok().map(PendingForecast)
    }

    /// Returns `None` if the simulation fails.
    pub async fn finish(mut self) -> Option<ForecastReply> {
        let body = with_progress(|| PROGRESS.to_owned(), self.0.line()).await?;
        let answer = serde_json::from_slice::<Value>(&body).ok().filter(|answer| answer["kind"] != "Status")?;
        serde_json::from_value(answer).ok()
    }
}

/// Asks the server what a transaction would lead to.
pub async fn ask(client: &Client, txn: String) -> ForecastResult {
    let asked = client.send(Method::POST, "/copepod/v1/plan", "application/json", txn.into());
    match with_progress(|| PROGRESS.to_owned(), asked).await? {
        Ok(answer) => serde_json::from_value(answer).map(Ok).context("failed to read the server's forecast"),
        Err(status) => Ok(Err(status)),
    }
}

/// Pods are counted where the forecast knows what becomes of them.
fn is_counted(entry: &ForecastEntry) -> bool {
    entry.place.plural == "pods"
        && entry.change != ForecastChangeKind::Changed
        && entry.outcome.is_none()
        && !entry.pruned
}

/// Formats a forecast for people; `kinds` are those that are not built in.
pub fn lines(forecast: &ForecastReply, kinds: &[&'static Kind]) -> Vec<String> {
    let named = forecast.changes.iter().filter(|entry| !is_counted(entry));
    let line = |entry: &ForecastEntry| {
        let what = entry.outcome.clone().unwrap_or_else(|| entry.change.to_string());
        [format!("{} would be {what}", label_at(&entry.place, kinds))].into_iter().chain(field_lines(&entry.fields))
    };
    named.flat_map(line).chain(pod_lines(forecast)).collect()
}

pub fn pod_lines(forecast: &ForecastReply) -> Vec<String> {
    let (mut starts, mut ends, mut waits) = (BTreeMap::new(), 0, BTreeMap::new());
    for pod in forecast.changes.iter().filter(|entry| is_counted(entry)) {
        match &pod.waits {
            _ if pod.change == ForecastChangeKind::Deleted => ends += 1,
            Some(why) => *waits.entry(why).or_insert(0) += 1,
            None => *starts.entry(pod.node.as_deref().unwrap_or("a node")).or_insert(0) += 1,
        }
    }
    let mut lines: Vec<String> =
        starts.iter().map(|(node, n)| format!("{} would start on {node}", counted(*n, "pod"))).collect();
    lines.extend((ends > 0).then(|| format!("{} would end", counted(ends, "pod"))));
    lines.extend(waits.iter().map(|(why, n)| format!("{} would wait: {why}", counted(*n, "pod"))));
    lines.extend(downtime_lines(&forecast.downtime));
    if forecast.hidden > 0 {
        lines.push(format!("objects that you may not read would change too: {}", forecast.hidden));
    }
    if !forecast.settled {
        lines.push("and more: the simulation reached its limit before the cluster was stable".to_owned());
    }
    lines
}

/// Returns a line for each workload that would have no ready pod for a while, in the form of a drain's plan.
pub fn downtime_lines(workloads: &[ObjectPlace]) -> impl Iterator<Item = String> {
    workloads.iter().map(|ObjectPlace { plural, namespace, name, .. }| {
        format!("{} {namespace}/{name} is down while its pods are replaced", plural.trim_end_matches('s'))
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
        assert_eq!(lines(&serde_json::from_value(forecast).unwrap(), &[]), told);
        assert!(lines(&ForecastReply { settled: true, ..ForecastReply::default() }, &[]).is_empty());
    }
}
