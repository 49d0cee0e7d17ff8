//! Warns when a new number of replicas will not hold.
//!
//! Each warning needs a permission that scaling does not. A warning that is refused is left out.

use std::{collections::BTreeMap, time::Duration};

use copepod_api::{
    Kind,
    forecasts::{ForecastChangeKind, ForecastReply},
    json::{set_field, text_at},
};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use serde_json::{Value, json};
use tokio::time::{error::Elapsed, timeout};

use crate::{
    cluster::targets::{self, label},
    connection::Client,
    deploy::send::{MANAGER, forecast::PendingForecast},
    output::{counted, plain},
};

/// How long the command waits for its warnings. This is longer than the server's limit for rehearsing node failures.
const WARNINGS_TIMEOUT: Duration = Duration::from_secs(15);

/// The forecast of more new pods than this gets only `LARGE_STEP_TIMEOUT`, so that it does not hold up the command.
const LARGE_STEP: u64 = 100;
const LARGE_STEP_TIMEOUT: Duration = Duration::from_secs(1);

const NOT_CHECKED: &str = "the check whether the new pods have room, also after a node fails, was skipped, because it \
                           took too long; run `copepod status`";

/// A change of the number of replicas.
pub struct Resize<'a> {
    pub kind: &'a Kind,
    pub namespace: &'a str,
    pub name: &'a str,
    pub from: u64,
    pub to: u64,
}

impl Resize<'_> {
    /// Returns the change as an object of a transaction.
    fn to_txn_object(&self) -> Value {
        let mut object = targets::place(self.kind, self.namespace, self.name);
        set_field(&mut object, ["version"], json!(self.kind.version));
        set_field(&mut object, ["mergePatch"], json!({"spec": {"replicas": self.to}}));
        object
    }

    /// Requests the forecast of new pods. Call this before the change, and `warnings` after it.
    pub async fn start_forecast(&self, client: &Client) -> Result<Option<PendingForecast>, Elapsed> {
        if self.to <= self.from {
            return Ok(None);
        }

        let txn = json!({"manager": MANAGER, "objects": [self.to_txn_object()]});
        timeout(self.forecast_timeout(), PendingForecast::start(client, &txn)).await
    }

    pub async fn warnings(&self, client: &Client, started: Result<Option<PendingForecast>, Elapsed>) -> Vec<String> {
        let (forecast, autoscalers) =
            tokio::join!(self.finish_forecast(started), timeout(WARNINGS_TIMEOUT, self.fetch_autoscalers(client)),);

        let mut warnings = Vec::new();
        if forecast.is_err() {
            warnings.push(NOT_CHECKED.to_owned());
        }
        if let Ok(Some(forecast)) = forecast {
            // Pods that have no room today have none after a failure either.
            let missing_room = self.missing_room(&forecast);
            warnings.extend(if missing_room.is_empty() {
                forecast.loss_warnings.iter().map(|it| plain(it)).collect()
            } else {
                missing_room
            });
        }
        if let Ok(Some(autoscalers)) = autoscalers {
            warnings.extend(autoscalers.iter().filter_map(|autoscaler| self.reverting_autoscaler(autoscaler)));
        }

        warnings
    }

    async fn finish_forecast(
        &self,
        started: Result<Option<PendingForecast>, Elapsed>,
    ) -> Result<Option<ForecastReply>, Elapsed> {
        let Some(pending) = started? else { return Ok(None) };
        timeout(self.forecast_timeout(), pending.finish()).await
    }

    fn forecast_timeout(&self) -> Duration {
        if self.to > self.from + LARGE_STEP { LARGE_STEP_TIMEOUT } else { WARNINGS_TIMEOUT }
    }

    async fn fetch_autoscalers(&self, client: &Client) -> Option<Vec<Value>> {
        client.api::<HorizontalPodAutoscaler>(self.namespace).all().await.ok()
    }

    fn missing_room(&self, forecast: &ForecastReply) -> Vec<String> {
        // An unfinished forecast has pods that only wait for their turn.
        if !forecast.settled {
            return Vec::new();
        }

        let changes = forecast.changes.iter();
        let new_pods: Vec<_> =
            changes.filter(|it| it.place.plural == "pods" && it.change == ForecastChangeKind::Created).collect();

        let mut pending: BTreeMap<&str, usize> = BTreeMap::new();
        for reason in new_pods.iter().filter_map(|pod| pod.waits.as_deref()) {
            *pending.entry(reason).or_default() += 1;
        }

        let mut warnings = Vec::new();
        for (reason, n_pods) in pending {
            warnings.push(format!("{} will be Pending: {reason}", counted(n_pods, "pod")));
        }

        // Only a Deployment creates all its pods at once, and the user may not be allowed to see them.
        let shows_all_pods = &*self.kind.plural == "deployments" && (forecast.hidden == 0 || !new_pods.is_empty());
        if shows_all_pods && self.from + (new_pods.len() as u64) < self.to {
            warnings.push(format!(
                "not all new pods can be created, for example because a ResourceQuota has no room; \
                 `copepod why {} -n {}` reports the cause",
                label(self.kind, self.name),
                self.namespace,
            ));
        }

        warnings
    }

    fn reverting_autoscaler(&self, autoscaler: &Value) -> Option<String> {
        let target = &autoscaler["spec"]["scaleTargetRef"];
        if target["kind"] != *self.kind.name || target["name"] != self.name {
            return None;
        }

        let min = autoscaler["spec"]["minReplicas"].as_u64().unwrap_or(1);
        let max = autoscaler["spec"]["maxReplicas"].as_u64()?;

        // An autoscaler leaves a stopped workload alone, unless it scales from zero.
        let is_stopped = self.to == 0 && min > 0;
        if is_stopped || (min, max) == (self.to, self.to) {
            return None;
        }

        let verb = if (min..=max).contains(&self.to) { "may" } else { "will" };
        let name = text_at(autoscaler, "metadata.name");
        Some(format!(
            "the autoscaler hpa/{name} {verb} undo this, because it chooses {min} to {max} replicas by load; change its \
             minReplicas or maxReplicas instead"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection::rest_mapper::built_in_named;

    fn resize(kind: &str, from: u64, to: u64) -> Resize<'static> {
        Resize { kind: built_in_named(kind).unwrap(), namespace: "shop", name: "web", from, to }
    }

    #[test]
    fn pods_without_room_are_counted() {
        let placed = json!({"plural": "pods", "change": "created", "node": "n1"});
        let pending = json!({"plural": "pods", "change": "created", "waits": "Insufficient cpu"});
        let forecast = json!({"settled": true, "hidden": 0, "changes": [placed, pending, pending]});
        let mut forecast: ForecastReply = serde_json::from_value(forecast).unwrap();
        assert_eq!(resize("deployment", 1, 4).missing_room(&forecast), ["2 pods will be Pending: Insufficient cpu"]);

        forecast.settled = false;
        assert!(resize("deployment", 1, 4).missing_room(&forecast).is_empty());
    }

    #[test]
    fn refused_pods_are_reported_unless_they_may_be_hidden_or_come_later() {
        for (kind, hidden, warns) in [("deployment", 0, true), ("deployment", 3, false), ("statefulset", 0, false)] {
            let forecast = ForecastReply { settled: true, hidden, ..ForecastReply::default() };

            assert_eq!(resize(kind, 1, 4).missing_room(&forecast).concat().contains("ResourceQuota"), warns);
        }
    }

    #[test]
    fn an_autoscaler_is_reported_if_it_can_change_the_number() {
        for (target, min, max, to, expected) in [
            ("Deployment/web", 2, 4, 8, Some("will undo this")),
            ("Deployment/web", 2, 4, 1, Some("will undo this")),
            ("Deployment/web", 2, 4, 3, Some("may undo this")),
            ("Deployment/web", 0, 4, 0, Some("may undo this")),
            ("Deployment/web", 2, 4, 0, None),
            ("Deployment/web", 3, 3, 3, None),
            ("Deployment/other", 2, 4, 8, None),
            ("StatefulSet/web", 2, 4, 8, None),
        ] {
            let (kind, name) = target.split_once('/').unwrap();
            let spec = json!({"scaleTargetRef": {"kind": kind, "name": name}, "minReplicas": min, "maxReplicas": max});
            let autoscaler = json!({"metadata": {"name": "auto"}, "spec": spec});

            let warning = resize("deployment", 2, to).reverting_autoscaler(&autoscaler);
            let effect =
                warning.as_deref().and_then(|it| it.strip_prefix("the autoscaler hpa/auto ")?.split(',').next());
            assert_eq!(effect, expected, "{target}, {min} to {max}, scaled to {to}");
        }
    }
}
