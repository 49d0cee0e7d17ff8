//! Discovery and OpenAPI documents of extension API servers, cached for a few seconds because clients ask often and
//! they change seldom.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use bytes::Bytes;
use copepod_store::View;
use futures::future::join_all;
use serde_json::{Value, json};

use super::{ApiServiceRegistrations, RemoteApiServer, availability};
use crate::requests::handler::ApiFrontend;

/// The lifetime of a cached answer. A client reads several documents within this time during discovery, and whoever
/// installs another version of an extension waits no longer than this.
const CACHE_TTL: Duration = Duration::from_secs(10);

/// The last answers, by host and path.
#[derive(Default)]
pub struct DiscoveryCache {
    known: Mutex<BTreeMap<(String, String), CachedAnswer>>,
}

/// An answer, and when it arrived.
type CachedAnswer = (Instant, Arc<Value>);

impl DiscoveryCache {
    /// The document at a path, and whether it is fresh. If the extension API server does not answer, its last answer is
    /// returned as stale.
    pub async fn ask(
        &self,
        front: &ApiFrontend,
        view: &View,
        remote: &RemoteApiServer,
        path: &str,
    ) -> (Option<Arc<Value>>, bool) {
        let known = || self.known.lock().unwrap_or_else(PoisonError::into_inner);
        let key = (format!("{}:{}", remote.host(), remote.port), path.to_owned());
        let last = known().get(&key).cloned();
        if let Some((at, value)) = &last
            && at.elapsed() < CACHE_TTL
        {
            return (Some(value.clone()), true);
        }
        let answered = match remote.is_available {
            true => availability::get(view, &*front.tunnels, remote, path, "application/json").await,
            false => Err("the APIService is not available".to_owned()),
        };
        let read = |bytes: Bytes| serde_json::from_slice::<Value>(&bytes).map_err(|error| error.to_string());
        match answered.and_then(read) {
            Ok(value) => {
                let value = Arc::new(value);
                known().insert(key, (Instant::now(), value.clone()));
                (Some(value), true)
            }
            Err(why) => {
                tracing::debug!(host = key.0, path, why, "a program does not answer");
                (last.map(|(_, value)| value), false)
            }
        }
    }
}

/// The entries of aggregated discovery, by group and version.
pub type DiscoveredVersions = BTreeMap<(String, String), Value>;

/// What all extension API servers serve. One that does not answer is listed with its last answer, marked as stale.
pub async fn discover_versions(front: &ApiFrontend, view: &View) -> DiscoveredVersions {
    let owned = |(group, version, remote): (&str, &str, &RemoteApiServer)| {
        ((group.to_owned(), version.to_owned()), remote.clone())
    };
    let all: Vec<_> = ApiServiceRegistrations::of(view).remotes().map(owned).collect();
    let entries = all.into_iter().map(|(key, remote)| async move {
        let entry = entry(front, view, &key, &remote).await;
        (key, entry)
    });
    join_all(entries).await.into_iter().collect()
}

async fn entry(
    front: &ApiFrontend,
    view: &View,
    (group, version): &(String, String),
    remote: &RemoteApiServer,
) -> Value {
    let (list, is_current) = front.discovery_cache.ask(front, view, remote, &format!("/apis/{group}/{version}")).await;
    let resources = list.map_or_else(|| json!([]), |list| aggregated(group, version, &list));
    json!({"version": version, "resources": resources, "freshness": if is_current { "Current" } else { "Stale" }})
}

/// Converts an `APIResourceList` into the aggregated form, with subresources below their resource.
fn aggregated(group: &str, version: &str, list: &Value) -> Value {
    let mut resources: Vec<Value> = Vec::new();
    let entries = list["resources"].as_array().map(Vec::as_slice).unwrap_or_default();
    let kind = |entry: &Value| {
        let or = |field: &str, default: &str| entry[field].as_str().unwrap_or(default).to_owned();
        json!({"group": or("group", group), "version": or("version", version), "kind": entry["kind"]})
    };
    let is_whole = |entry: &&Value| !entry["name"].as_str().unwrap_or_default().contains('/');
    for entry in entries.iter().filter(is_whole) {
        let mut resource = json!({
            "resource": entry["name"], "responseKind": kind(entry), "singularResource": entry["singularName"],
            "scope": if entry["namespaced"] == true { "Namespaced" } else { "Cluster" }, "verbs": entry["verbs"],
        });
        for field in ["shortNames", "categories"] {
            if let Some(names) = entry.get(field) {
                resource[field] = names.clone();
            }
        }
        let prefix = format!("{}/", entry["name"].as_str().unwrap_or_default());
        let parts = entries.iter().filter_map(|part| Some((part["name"].as_str()?.strip_prefix(&prefix)?, part)));
        let parts: Vec<Value> = parts
            .map(|(name, part)| json!({"subresource": name, "responseKind": kind(part), "verbs": part["verbs"]}))
            .collect();
        if !parts.is_empty() {
            resource["subresources"] = parts.into();
        }
        resources.push(resource);
    }
    resources.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_of_resources_is_told_with_its_subresources_inside() {
        let list = json!({"resources": [
            {"name": "flunders", "singularName": "flunder", "namespaced": true, "kind": "Flunder", "verbs": ["get"]},
            {"name": "flunders/status", "namespaced": true, "kind": "Flunder", "verbs": ["update"]},
        ]});
        let kind = json!({"group": "g", "version": "v1", "kind": "Flunder"});
        let expected = json!([{
            "resource": "flunders", "singularResource": "flunder", "scope": "Namespaced", "verbs": ["get"],
            "responseKind": kind,
            "subresources": [{"subresource": "status", "responseKind": kind, "verbs": ["update"]}],
        }]);
        assert_eq!(aggregated("g", "v1", &list), expected);
    }
}
