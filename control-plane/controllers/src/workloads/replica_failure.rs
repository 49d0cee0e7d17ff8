//! The condition ReplicaFailure, for sets whose pods are refused because a quota is used up or a policy forbids them;
//! and which events may end that.

use std::sync::Arc;

use copepod_api::{
    Key, Object, Plan, Status, Timestamp, User,
    resource::{NAMESPACES, SERVICE_ACCOUNTS},
    resource_quota, time as api_time,
};
use copepod_store::{View, WatchEvent, WatchEventKind};
use serde_json::{Value, json};

use crate::{requests, time};

const FAILURE: &str = "ReplicaFailure";

/// How long a condition keeps its message at least. A refusal may have another message each time, and the condition
/// must not be written as often as pods are tried: each write wakes whoever watches the set.
const WORDS_SECONDS: i64 = 60;

/// The conditions of a set as its status has them.
pub fn conditions(set: &Object) -> Vec<Value> {
    set.value()["status"]["conditions"].as_array().cloned().unwrap_or_default()
}

pub fn is_failure(condition: &Value) -> bool {
    condition["type"] == FAILURE
}

/// Pods of this set were refused when they were last tried.
pub fn is_refused(set: &Object) -> bool {
    conditions(set).iter().any(is_failure)
}

/// Adds to a plan why the set waits for pods, in the words of the condition.
pub fn explain(plan: &mut Plan, conditions: &[Value]) {
    if let Some(failure) = conditions.iter().find(|condition| is_failure(condition)) {
        plan.because(format!("pod creation was rejected: {}", failure["message"].as_str().unwrap_or_default()));
    }
}

/// The message of a refusal. Each try has pods with other names, but the message must stay the same. So the random end
/// of the name is left out, as when a server refuses a pod before it has a name.
pub fn refusal_message(why: &Status) -> String {
    let name = why.details().and_then(|details| details.name.as_deref()).unwrap_or_default();
    match name.rsplit_once('-') {
        Some((stem, _)) => why.message().replace(name, &format!("{stem}-")),
        None => why.message().to_owned(),
    }
}

/// Adds this failure to the conditions; leaves them as they are if they have it.
pub fn with_failure(mut conditions: Vec<Value>, message: &str, now: Timestamp) -> Vec<Value> {
    let keeps = |condition: &Value| {
        let since = condition["lastTransitionTime"].as_str().and_then(|at| at.parse().ok());
        let is_new = since.is_some_and(|since| time::end_of_wait(since, WORDS_SECONDS, now) > now);
        condition["message"] == message || is_new
    };
    if !conditions.iter().any(|condition| is_failure(condition) && keeps(condition)) {
        conditions.retain(|condition| !is_failure(condition));
        conditions.push(json!({
            "type": FAILURE, "status": "True", "reason": "FailedCreate", "message": message,
            "lastTransitionTime": api_time::rfc3339(now),
        }));
    }
    conditions
}

/// Records the same failure as an event, which counts how often it occurs.
pub fn record_failure(
    plan: &mut Plan,
    view: &View,
    user: &User,
    set: &Object,
    (message, why): (String, &Status),
    now: Timestamp,
) {
    let news = requests::ControllerEvent { kind: "Warning", reason: "FailedCreate", message };
    requests::record_refusal(plan, view, user, set, (news, why), now);
}

/// Reports a rejected plan as an event, for controllers whose objects have no condition for it.
pub fn report_refusal(view: &View, user: &str, key: &Key, why: &Status, now: Timestamp) -> Plan {
    requests::report_refusal(view, &User::system(user), key, (refusal_message(why), why), time::whole_seconds(now))
}

/// Where plans that were refused may be allowed now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RetryScope {
    Nowhere,
    In(Arc<str>),
    Everywhere,
}

/// Where an event may allow plans that were refused. Requests of controllers are refused because of other objects near
/// theirs, so they wait for a change of those. What is refused for any other reason, as by a webhook, is tried again
/// after a while.
pub fn retry_scope(event: &WatchEvent) -> RetryScope {
    let key = &event.object.key;
    let is_of = |plural: &str| *key.resource.plural == *plural;
    let here = match &*key.resource.group {
        "" if key.resource == SERVICE_ACCOUNTS => event.kind == WatchEventKind::Added,
        // Its labels decide which pods are allowed.
        "" if key.resource == NAMESPACES => {
            let labels = event.previous.as_ref().map(|before| &before.meta.labels);
            return match labels.is_some_and(|labels| *labels != event.object.meta.labels) {
                true => RetryScope::In(key.name().into()),
                false => RetryScope::Nowhere,
            };
        }
        "" if is_of("limitranges") => true,
        "" if is_of("resourcequotas") => event.kind == WatchEventKind::Deleted || has_more_room(event),
        "admissionregistration.k8s.io" => return RetryScope::Everywhere,
        "scheduling.k8s.io" | "node.k8s.io" if key.namespace().is_empty() => return RetryScope::Everywhere,
        _ => false,
    };
    if here { RetryScope::In(key.namespace().into()) } else { RetryScope::Nowhere }
}

/// Whether a quota has more room than before. Each pod that is created charges the quota, and that is no reason to try
/// the others again.
fn has_more_room(event: &WatchEvent) -> bool {
    let Some(before) = &event.previous else { return false };
    let read = |quota: &Arc<Object>| -> Value { quota.to_value() };
    let (before, now) = (read(before), read(&event.object));
    let used = |quota: &Value| resource_quota::resource_list_from_json(&quota["status"]["used"]);
    let used_now = used(&now);
    before["spec"] != now["spec"]
        || used(&before).iter().any(|(name, was)| used_now.get(name).is_none_or(|is| is < was))
}

#[cfg(test)]
mod tests {
    use copepod_api::resource::PODS;
    use serde_json::json;

    use super::*;
    use crate::fixture::ControllerFixture;

    #[test]
    fn the_same_refusal_of_another_pod_is_the_same() {
        let refused = |name: &str, why: &str| refusal_message(&Status::forbidden(&PODS, name, why));
        let words = r#"pods "web-5d4-" is forbidden: exceeded quota: q"#;
        assert_eq!(refused("web-5d4-x2x7k", "exceeded quota: q"), words);
        assert_eq!(refused("web-5d4-9dsdv", "exceeded quota: q"), words);
        assert_eq!(refused("", "no"), "pods is forbidden: no");
    }

    #[test]
    fn words_that_are_others_each_time_are_not_written_each_time() {
        let start = Timestamp::from_second(1_000_000_000).unwrap();
        let first = with_failure(Vec::new(), "denied at 12:00:01", start);
        assert_eq!(with_failure(first.clone(), "denied at 12:00:02", time::after(start, 1)), first);
        let later = with_failure(first.clone(), "denied at 12:01:02", time::after(start, 61));
        assert_eq!((later.len(), &later[0]["message"]), (1, &json!("denied at 12:01:02")));
    }

    #[test]
    fn refused_pods_are_tried_again_when_something_allows_more() {
        let mut world = ControllerFixture::read("configmap c");
        let quota = json!({"spec": {"hard": {"pods": "2"}}, "status": {"hard": {"pods": "2"}, "used": {"pods": "1"}}});
        world.create("", "resourcequotas", "ResourceQuota", "default", "q", quota);
        let here = RetryScope::In("default".into());
        let mut after = |key: &str, change: fn(&mut Value)| {
            let events = world.edited(key, change);
            events.iter().map(retry_scope).collect::<Vec<_>>()
        };
        const QUOTA: &str = "resourcequotas default/q";
        assert_eq!(
            after(QUOTA, |quota| quota["status"]["used"]["pods"] = json!("2")),
            [RetryScope::Nowhere],
            "one more"
        );
        assert_eq!(
            after(QUOTA, |quota| quota["status"]["used"]["pods"] = json!("0")),
            std::slice::from_ref(&here),
            "some have gone"
        );
        assert_eq!(after(QUOTA, |quota| quota["spec"]["hard"]["pods"] = json!("9")), std::slice::from_ref(&here));
        let label = |namespace: &mut Value| namespace["metadata"]["labels"] = json!({"a": "b"});
        assert_eq!(after("namespaces default", label), [here]);
        assert_eq!(after("configmaps default/c", |map| map["data"] = json!({"a": "b"})), [RetryScope::Nowhere]);
    }
}
