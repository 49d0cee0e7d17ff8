//! The requests `plan` and `why`: what would happen if manifests were applied, and what an object waits for.

use std::{collections::BTreeMap, sync::Arc};

use axum::{
    Extension, Json,
    extract::{Query, State},
    response::Response,
};
use copepod_api::{
    DeleteOptions, Key, Object, Patch, Request, RequestAction, RequestTarget, Resource, Status, Timestamp, User,
    WriteOptions,
    k8s_openapi::api::core::v1::Pod,
    request::FieldValidation,
    resource::{ENDPOINT_SLICES, EVENTS, PODS},
};
use copepod_controllers::ALL;
use copepod_forecast::{Forecast, forecast};
use copepod_store::{ClusterStore, View};
use rand::{Rng, SeedableRng, rngs::StdRng};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{AdminApiState, answer, refusal};

/// Resources that a plan leaves out, because they only follow from the others.
const DERIVED_RESOURCES: [Resource; 4] =
    [EVENTS, ENDPOINT_SLICES, Resource::known("", "endpoints"), Resource::known("apps", "controllerrevisions")];

/// What is to be done, one after the other.
#[derive(Deserialize)]
pub struct PlanRequest {
    objects: Vec<PlannedRequest>,
    #[serde(default)]
    force: bool,
    manager: String,
}

#[derive(Deserialize)]
struct PlannedRequest {
    group: String,
    version: String,
    plural: String,
    #[serde(default)]
    namespace: String,
    name: String,
    #[serde(flatten)]
    action: PlannedAction,
}

/// The field that an object of a plan has besides its place.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
enum PlannedAction {
    /// A manifest that is applied.
    Object(Value),
    MergePatch(Value),
    JsonPatch(Value),
    Delete {},
}

impl From<PlannedAction> for RequestAction {
    fn from(planned: PlannedAction) -> RequestAction {
        match planned {
            PlannedAction::Object(object) => RequestAction::Patch { patch: Patch::Apply(object) },
            PlannedAction::MergePatch(patch) => RequestAction::Patch { patch: Patch::Merge(patch) },
            PlannedAction::JsonPatch(patch) => RequestAction::Patch { patch: Patch::Json(patch) },
            PlannedAction::Delete {} => RequestAction::Delete { options: DeleteOptions::default() },
        }
    }
}

pub async fn plan(
    State(context): AdminApiState,
    Extension(user): Extension<User>,
    Json(wish): Json<PlanRequest>,
) -> Response {
    let options = WriteOptions {
        dry_run: false,
        field_manager: wish.manager,
        field_validation: FieldValidation::Strict,
        force: wish.force,
        creation_refused: None,
        purpose: None,
    };
    let requests = wish.objects.into_iter().map(|wished| Request {
        user: user.clone(),
        target: RequestTarget {
            resource: Resource::new(wished.group, wished.plural),
            version: wished.version.into(),
            namespace: wished.namespace.into(),
            name: wished.name.into(),
            subresource: "".into(),
        },
        action: wished.action.into(),
        options: options.clone(),
    });
    let (requests, view) = (requests.collect::<Vec<_>>(), context.store.view());
    let play = move || {
        let mut dice = StdRng::from_rng(&mut rand::rng());
        forecast(&view, &requests, Timestamp::now(), &mut || dice.next_u64())
    };
    match tokio::task::spawn_blocking(play).await {
        Ok(Ok(forecast)) => answer(200, &forecast_to_json(&forecast)),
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
    let what = match (before, after) {
        (None, None) => return None,
        (None, Some(_)) => "created",
        (Some(_), None) => "deleted",
        (Some(before), Some(after)) if desired_fields(before) == desired_fields(after) => return None,
        (Some(_), Some(_)) => "changed",
    };
    let pod = after.as_ref().or(before.as_ref()).filter(|object| object.key.resource == PODS);
    Some(json!({
        "group": key.resource.group, "plural": key.resource.plural, "namespace": key.namespace(), "name": key.name(),
        "change": what, "node": pod.map(|pod| &pod.node), "waits": pod.and_then(|pod| unscheduled(pod)),
    }))
}

/// The fields that users set, without the status.
fn desired_fields(object: &Object) -> Value {
    let mut value: Value = serde_json::from_slice(&object.bytes()).unwrap_or_default();
    let metadata = json!({"labels": value["metadata"]["labels"], "annotations": value["metadata"]["annotations"]});
    if let Some(fields) = value.as_object_mut() {
        fields.remove("status");
        fields.insert("metadata".to_owned(), metadata);
    }
    value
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
