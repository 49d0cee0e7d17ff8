//! The requests `plan` and `why`: what would happen if manifests were applied, and what an object waits for.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{
    Extension, Json,
    extract::{Query, State},
    response::Response,
};
use copepod_api::{
    Key, Object, Resource, Status, Timestamp, User,
    k8s_openapi::api::core::v1::Pod,
    resource::{ENDPOINT_SLICES, EVENTS, PERSISTENT_VOLUMES, PODS},
};
use copepod_apiserver::ClientTxn;
use copepod_controllers::{
    ALL,
    services::{certificates, ingress},
};
use copepod_forecast::{Forecast, forecast};
use copepod_history::changed_fields;
use copepod_store::{ClusterStore, View};
use rand::{Rng, SeedableRng, rngs::StdRng};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::{AdminApiState, answer, refusal};

/// Resources that a plan leaves out, because they only follow from the others.
const DERIVED_RESOURCES: [Resource; 4] =
    [EVENTS, ENDPOINT_SLICES, Resource::known("", "endpoints"), Resource::known("apps", "controllerrevisions")];

/// How long a forecast is played; then it tells what it has so far. `replicas: 1000000` would take a quarter of an hour.
const PLAY_MAX: Duration = Duration::from_secs(20);

/// Each forecast takes a core, and memory for all that it makes.
static PLAYING: Semaphore = Semaphore::const_new(1);

pub async fn plan(
    State(context): AdminApiState,
    Extension(user): Extension<User>,
    Json(wish): Json<ClientTxn>,
) -> Response {
    let turn = PLAYING.acquire().await;
    let view = context.store.view();
    let has_left = CancellationToken::new();
    // This future is dropped when its client leaves.
    let _is_waiting = has_left.clone().drop_guard();
    let play = move || {
        let (_turn, began) = (turn, Instant::now());
        let requests = wish.requests_to_forecast(&user, &view)?.requests;
        let mut dice = StdRng::from_rng(&mut rand::rng());
        let goes_on = || !has_left.is_cancelled() && began.elapsed() < PLAY_MAX;
        forecast(&view, &requests, Timestamp::now(), &mut || dice.next_u64(), &goes_on).map(|it| forecast_to_json(&it))
    };
    match tokio::task::spawn_blocking(play).await {
        Ok(Ok(forecast)) => answer(200, &forecast),
        Ok(Err(status)) => refusal(&status),
        Err(error) => refusal(&Status::internal(error)),
    }
}

fn forecast_to_json(forecast: &Forecast) -> Value {
    let changes = forecast.changes.iter().filter(|(key, _)| !DERIVED_RESOURCES.contains(&key.resource));
    let changes: Vec<Value> = changes.filter_map(|(key, (before, after))| change(key, before, after)).collect();
    json!({"settled": forecast.is_settled, "changes": changes})
}

fn change(key: &Key, before: &Option<Arc<Object>>, after: &Option<Arc<Object>>) -> Option<Value> {
    let value = |object: &Object| serde_json::from_slice(&object.bytes_without_managed_fields()).ok();
    let what = match (before, after) {
        (None, None) => return None,
        (None, Some(_)) => "created",
        (Some(_), None) => "deleted",
        // Simulated nodes do not remove files, which is all that such a volume waits for.
        (_, Some(after)) if key.resource == PERSISTENT_VOLUMES && after.meta.is_terminating() => "deleted",
        (Some(before), Some(after)) if changed_fields(value(before), value(after)).is_empty() => return None,
        (Some(_), Some(_)) => "changed",
    };
    let pod = after.as_ref().or(before.as_ref()).filter(|object| object.key.resource == PODS);
    Some(json!({
        "group": key.resource.group, "plural": key.resource.plural, "namespace": key.namespace(), "name": key.name(),
        "change": what, "node": pod.map(|pod| &pod.node), "waits": pod.and_then(|pod| unscheduled(pod)),
    }))
}

/// Why a pod is not scheduled.
fn unscheduled(pod: &Object) -> Option<String> {
    let conditions = pod.decoded::<Pod>().ok()?.status?.conditions?;
    let waits = conditions.into_iter().find(|it| it.type_ == "PodScheduled" && it.status == "False")?;
    waits.message.filter(|_| pod.node.is_none())
}

/// The object that `why` is to explain.
#[derive(Deserialize)]
pub struct ExplainQuery {
    #[serde(default)]
    group: String,
    plural: String,
    #[serde(default)]
    namespace: String,
    name: String,
}

pub async fn why(State(context): AdminApiState, Query(query): Query<ExplainQuery>) -> Response {
    let resource = Resource::new(query.group, query.plural);
    let key = Key::new(resource, query.namespace.as_str(), query.name);
    let view = context.store.view();
    if view.object(&key).is_none() {
        return refusal(&Status::not_found(&key.resource, key.name()));
    }
    match tokio::task::spawn_blocking(move || reasons(&view, &key, Timestamp::now())).await {
        Ok(reasons) => answer(200, &json!({ "reasons": reasons })),
        Err(error) => refusal(&Status::internal(error)),
    }
}

/// What `why` answers of an Ingress to those who may read it. Only controllers whose reasons concern nobody else are asked.
pub fn ingress_reasons(view: &View, key: &Key) -> Value {
    let reasons = [ingress::WARNINGS, certificates::watch::CONTROLLER]
        .map(|controller| (controller.name, (controller.reconcile)(view, key, Timestamp::now()).reasons));
    let reasons: BTreeMap<_, _> = reasons.into_iter().filter(|(_, reasons)| !reasons.is_empty()).collect();
    json!({ "reasons": reasons })
}

/// The reasons that controllers and scheduler give for the state of an object, by their names.
fn reasons(view: &View, key: &Key, now: Timestamp) -> BTreeMap<&'static str, Vec<String>> {
    let concerned = ALL.iter().filter(|controller| (controller.all)(view).contains(key));
    let mut reasons: BTreeMap<_, _> =
        concerned.map(|controller| (controller.name, (controller.reconcile)(view, key, now).reasons)).collect();
    if key.resource == PODS
        && let Some(pod) = view.get::<Pod>(key.namespace(), key.name())
    {
        reasons.insert("scheduler", copepod_scheduler::explain(view, &pod, now));
    }
    reasons.retain(|_, reasons| !reasons.is_empty());
    reasons
}
