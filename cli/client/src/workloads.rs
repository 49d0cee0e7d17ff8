//! What the client reads of workloads and their pods. The verdict on a rollout is `copepod_api::rollouts::verdict`.

use copepod_api::{
    FromJson, Timestamp, earlier_releases,
    rollouts::{
        FAILED_CONTAINER, FAILURE,
        verdict::{self, RolloutFailure, WorkloadDelay},
    },
};
use k8s_openapi::api::{
    apps::v1::Deployment,
    core::v1::{Event, Pod},
};
use kube_core::params::ListParams;
use serde_json::Value;

pub use copepod_api::rollouts::REVISION;

use crate::{
    client::Client,
    error::{CliResult, ErrorContext},
    log_excerpt,
    output::{list, text},
};

/// How often the log of a failed release is asked for. That of a program that writes nothing costs a second.
const RELEASE_LOG_TRIES: usize = 4;

/// The typed form of an object that a server has sent.
pub fn typed<T: FromJson + k8s_openapi::Resource>(object: &Value) -> CliResult<T> {
    T::from_value(object).context(format_args!(
        "failed to decode the {} {}",
        T::KIND,
        text(&object["metadata"]["name"])
    ))
}

pub fn is_unseen(object: &Value) -> bool {
    object["status"]["observedGeneration"].as_u64() < object["metadata"]["generation"].as_u64()
}

pub fn condition<'a>(object: &'a Value, kind: &str) -> Option<&'a Value> {
    list(&object["status"]["conditions"]).iter().find(|it| it["type"] == kind)
}

/// For pods and nodes.
pub fn is_ready(object: &Value) -> bool {
    condition(object, "Ready").is_some_and(|ready| ready["status"] == "True")
}

pub fn is_owned_by(object: &Value, owner: &Value) -> bool {
    list(&object["metadata"]["ownerReferences"]).iter().any(|it| it["uid"] == owner["metadata"]["uid"])
}

/// What the status of a workload says; `None` if it is ready.
pub fn own_delay(kind: &str, object: &Value) -> CliResult<Option<WorkloadDelay>> {
    Ok(match kind {
        "Pod" => WorkloadDelay::of_pod(&typed(object)?, Timestamp::now()),
        "Job" => WorkloadDelay::of_job(&typed(object)?),
        "Deployment" => WorkloadDelay::of_deployment(&typed(object)?),
        "StatefulSet" => WorkloadDelay::of_stateful_set(&typed(object)?),
        _ => WorkloadDelay::of_daemon_set(&typed(object)?),
    })
}

/// How the controller has given up the newest rollout of a Deployment, if it has.
pub fn rollout_failure(deployment: &Deployment) -> Option<RolloutFailure<'_>> {
    let status = deployment.status.as_ref().filter(|it| it.observed_generation >= deployment.metadata.generation)?;
    RolloutFailure::of(status)
}

/// The end of the log of the container whose crash has failed the release of a ReplicaSet. Its node keeps that for a
/// while.
pub async fn log_of_failed_release(client: &Client, namespace: &str, replica_set: &Value) -> String {
    let annotations = &replica_set["metadata"]["annotations"];
    let failed = text(&annotations[FAILED_CONTAINER]).split_once('/');
    let failed = failed.or_else(|| earlier_releases::failed_container(text(&annotations[FAILURE])));
    let Some((pod, container)) = failed else { return String::new() };
    log_of_failure(client, namespace, pod, container).await
}

/// The end of the log of a container that has failed, on lines of its own.
pub async fn log_of_failure(client: &Client, namespace: &str, pod: &str, container: &str) -> String {
    // The container may have restarted and written nothing yet, and its pod is being deleted meanwhile.
    let mut tries = tokio::time::interval(std::time::Duration::from_millis(250));
    for _ in 0..RELEASE_LOG_TRIES {
        tries.tick().await;
        for previous in [true, false] {
            let words = log_tail(client, namespace, pod, container, previous).await;
            if !words.is_empty() {
                return words;
            }
        }
    }
    String::new()
}

/// The end of a crashing container's log, on lines of its own.
pub async fn log_of_crash(client: &Client, namespace: &str, pod: &Pod) -> String {
    let Some((name, container)) = pod.metadata.name.as_deref().zip(verdict::crashing_container(pod)) else {
        return String::new();
    };
    log_tail(client, namespace, name, container, false).await
}

async fn log_tail(client: &Client, namespace: &str, name: &str, container: &str, previous: bool) -> String {
    let lines = log_excerpt::read(client, namespace, name, Some(container), previous).await;
    lines.iter().flatten().flat_map(|line| ["\n  ", line]).collect()
}

/// What the server says that a pod with the gate of `depends_on` waits for.
pub async fn why_gated(client: &Client, pod: &Pod) -> Option<String> {
    let name = pod.metadata.name.as_deref()?;
    let path =
        format!("/copepod/v1/diagnosis?plural=pods&namespace={}&name={name}", pod.metadata.namespace.as_deref()?);
    let answer = client.get(&path).await.ok()?.ok()?;
    let finding = list(&answer["findings"]).iter().find(|finding| finding["cause"] == "Waiting")?;
    Some(format!("pod {name} is not scheduled: {}", text(&finding["message"])))
}

/// When an event happened last. Its two APIs have different fields for that.
pub fn event_time(event: &Value) -> Option<copepod_api::Timestamp> {
    let fields = ["/series/lastObservedTime", "/lastTimestamp", "/eventTime", "/metadata/creationTimestamp"];
    fields.into_iter().find_map(|field| event.pointer(field)?.as_str()?.parse().ok())
}

/// The events of an object, oldest first.
pub async fn events_of(client: &Client, object: &Value) -> CliResult<Vec<Value>> {
    let selector = ListParams::default().fields(&format!("involvedObject.uid={}", text(&object["metadata"]["uid"])));
    let mut events =
        client.api::<Event>(object["metadata"]["namespace"].as_str().unwrap_or("default")).list(selector).await?;
    events.sort_by_key(event_time);
    Ok(events)
}
