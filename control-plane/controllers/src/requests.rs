//! The requests that controllers make, each with preconditions that have a stale plan refused.

use copepod_api::{
    DeleteOptions, Key, Object, Patch, Plan, REFUSAL_ANNOTATION, RefusalCause, Request, RequestAction, RequestTarget,
    Status, Timestamp, TypedObject, TypedResource, User,
    json::set_field,
    k8s_openapi::api::core::v1::{Event, Namespace},
    resource, time,
    validation::names,
};
use copepod_store::View;
use serde::Serialize;
use serde_json::{Value, json};

use crate::hash;

/// Replaces the status of an object. Refused if the object has changed since it was read.
pub fn update_status<T: TypedResource>(user: &User, object: &TypedObject<T>, status: &impl Serialize) -> Request {
    let mut value = object.object().to_value();
    set_field(&mut value, ["status"], json!(status));
    of_status(request_for(user, object.object(), RequestAction::Update { object: value }))
}

/// Sets fields of an object's status, and leaves others there as they are; `None` if nothing changes. Refused if the object has
/// changed since it was read.
pub fn set_status_fields(user: &User, object: &Object, fields: &impl Serialize) -> Option<Request> {
    let mut value = object.to_value();
    let former = value["status"].clone();
    let Ok(Value::Object(fields)) = serde_json::to_value(fields) else { return None };
    for (name, field) in fields {
        set_field(&mut value, ["status", &name], field);
    }
    if value["status"] == former {
        return None;
    }
    Some(of_status(request_for(user, object, RequestAction::Update { object: value })))
}

/// A merge patch on the object itself. Refused if the object has changed since it was read.
pub fn patch(user: &User, object: &Object, mut patch: Value) -> Request {
    set_field(&mut patch, ["metadata", "resourceVersion"], json!(object.revision.to_string()));
    set_field(&mut patch, ["metadata", "uid"], json!(object.meta.uid));
    request_for(user, object, RequestAction::Patch { patch: Patch::Merge(patch) })
}

/// The same through the subresource `status`.
pub fn patch_status(user: &User, object: &Object, fields: Value) -> Request {
    of_status(patch(user, object, fields))
}

/// Redirects a request to the subresource `status`.
pub fn of_status(mut request: Request) -> Request {
    request.target.subresource = "status".into();
    request
}

/// Removes a finalizer. Refused if the object has changed since it was read.
pub fn remove_finalizer(user: &User, object: &Object, finalizer: &str) -> Request {
    let left: Vec<&String> = object.meta.finalizers().iter().filter(|held| *held != finalizer).collect();
    patch(user, object, json!({"metadata": {"finalizers": left}}))
}

/// Deletes exactly this object, not another one that has taken its name.
pub fn delete(user: &User, object: &Object, options: DeleteOptions) -> Request {
    let options = DeleteOptions { uid: Some(object.meta.uid.clone()), ..options };
    request_for(user, object, RequestAction::Delete { options })
}

/// Deletes this object only if it is as it was read: for decisions that depend on its content.
pub fn delete_unchanged(user: &User, object: &Object) -> Request {
    delete(user, object, DeleteOptions { revision: Some(object.revision), ..DeleteOptions::default() })
}

/// A request about a stored object of any kind, in the API version in which it is stored.
pub fn request_for(user: &User, object: &Object, action: RequestAction) -> Request {
    let named = object.type_meta();
    let version = named.api_version.rsplit('/').next().unwrap_or_default();
    Request::to(user, RequestTarget::of(object.key.clone(), version), action)
}

/// A terminating namespace takes no new objects, and a plan that tried to create one would be refused again and again.
pub fn is_namespace_active(view: &View, namespace: &str) -> bool {
    view.get::<Namespace>("", namespace).is_some_and(|namespace| !namespace.meta().is_terminating())
}

/// What an event says.
pub struct ControllerEvent<'a> {
    /// `Normal` or `Warning`.
    pub kind: &'a str,
    pub reason: &'a str,
    pub message: String,
}

/// Records an event about an object. Its name follows from its content, and an event that exists already is not written
/// again. So an event never causes a plan to be refused.
pub fn record_event(
    plan: &mut Plan,
    view: &View,
    user: &User,
    object: &Object,
    news: ControllerEvent<'_>,
    now: Timestamp,
) {
    let key = event_key(object, &object.revision.to_string(), &news);
    if is_namespace_active(view, key.namespace()) && view.object(&key).is_none() {
        plan.push(event_request(user, object, key, news, None, now));
    }
}

/// Repetitions within this time are not counted: each count is a write.
const COUNT_SECONDS: i64 = 10;

/// Records something that happens again and again as one event with a count, whatever else changes about the object.
pub fn record_repeated_event(
    plan: &mut Plan,
    view: &View,
    user: &User,
    object: &Object,
    news: ControllerEvent<'_>,
    now: Timestamp,
) {
    record_counted(plan, view, user, object, (news, None), now);
}

/// The same for a refused write. The event names the cause of the refusal in an annotation.
pub fn record_refusal(
    plan: &mut Plan,
    view: &View,
    user: &User,
    object: &Object,
    (news, refusal): (ControllerEvent<'_>, &Status),
    now: Timestamp,
) {
    record_counted(plan, view, user, object, (news, refusal.refusal_cause()), now);
}

/// Returns a plan that only records why something could not be created for an object, if the object still exists.
pub fn report_refusal(view: &View, user: &User, key: &Key, (message, why): (String, &Status), now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    if let Some(object) = view.object(key) {
        let news = ControllerEvent { kind: "Warning", reason: "FailedCreate", message };
        record_refusal(&mut plan, view, user, object, (news, why), now);
    }
    plan
}

fn record_counted(
    plan: &mut Plan,
    view: &View,
    user: &User,
    object: &Object,
    (news, cause): (ControllerEvent<'_>, Option<RefusalCause>),
    now: Timestamp,
) {
    let key = event_key(object, "", &news);
    if !is_namespace_active(view, key.namespace()) {
        return;
    }
    let Some(known) = view.object(&key) else { return plan.push(event_request(user, object, key, news, cause, now)) };
    // Decoded separately, so that the stored event does not keep the decoded form.
    let value = known.to_value();
    let last = value["lastTimestamp"].as_str().and_then(|at| at.parse().ok());
    if last.is_none_or(|last| crate::time::end_of_wait(last, COUNT_SECONDS, now) <= now) {
        let count = value["count"].as_i64().unwrap_or(1) + 1;
        plan.push(patch(user, known, json!({"count": count, "lastTimestamp": time::rfc3339(now)})));
    }
}

fn event_key(object: &Object, revision: &str, news: &ControllerEvent<'_>) -> Key {
    let namespace = if object.key.namespace().is_empty() { "default" } else { object.key.namespace() };
    let parts = [&object.meta.uid, revision, news.reason, &news.message].map(str::as_bytes);
    let name = names::with_suffix(object.key.name(), &format!(".{:016x}", hash::fnv1a(&parts)));
    Key::new(resource::EVENTS, namespace, name)
}

fn event_request(
    user: &User,
    object: &Object,
    key: Key,
    news: ControllerEvent<'_>,
    cause: Option<RefusalCause>,
    now: Timestamp,
) -> Request {
    let named = object.type_meta();
    let at = time::rfc3339(now);
    let component = user.name.rsplit(':').next().unwrap_or_default();
    let mut event = json!({
        "apiVersion": "v1", "kind": "Event",
        "metadata": {"name": key.name(), "namespace": key.namespace()},
        "involvedObject": {
            "apiVersion": named.api_version, "kind": named.kind, "name": object.key.name(),
            "namespace": object.key.namespace(), "uid": object.meta.uid, "resourceVersion": object.revision.to_string(),
        },
        "type": news.kind, "reason": news.reason, "message": news.message, "count": 1,
        "firstTimestamp": at, "lastTimestamp": at,
        "source": {"component": component}, "reportingComponent": component, "reportingInstance": "",
    });
    if let Some(cause) = cause {
        set_field(&mut event, ["metadata", "annotations", REFUSAL_ANNOTATION], json!(cause.reason()));
    }
    Request::of::<Event>(user, key.namespace(), key.name(), "", RequestAction::Create { object: event })
}
