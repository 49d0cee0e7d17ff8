//! What the client reads of workloads and their pods. The verdict on a rollout is `copepod_api::rollouts::workloads`.

use copepod_api::FromJson;
use k8s_openapi::api::core::v1::Event;
use kube_core::params::ListParams;
use serde_json::Value;

pub use copepod_api::rollouts::REVISION;

use crate::{
    cluster::log_excerpt,
    connection::Client,
    error::{CliResult, ErrorContext},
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

/// The end of the log of a container that has failed, on lines of its own. It is empty if no container is named.
pub async fn log_of_failure(client: &Client, namespace: &str, pod: &str, container: &str) -> String {
    if container.is_empty() {
        return String::new();
    }

    // The container may have restarted and written nothing yet, and its pod is being deleted meanwhile.
    let mut tries = tokio::time::interval(std::time::Duration::from_millis(250));
    for _ in 0..RELEASE_LOG_TRIES {
        tries.tick().await;
        for previous in [true, false] {
            let lines = log_excerpt::read(client, namespace, pod, Some(container), previous).await;
            let words: String = lines.iter().flatten().flat_map(|line| ["\n  ", line]).collect();
            if !words.is_empty() {
                return words;
            }
        }
    }
    String::new()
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
