//! Discovery and OpenAPI documents of extension API servers, cached for a few seconds because clients ask often and
//! they change seldom.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use bytes::Bytes;
use copepod_api::CollectMap;
use copepod_store::View;
use futures::future::join_all;
use kube_core::discovery::v2::APIVersionDiscovery;
use serde_json::Value;

use super::{ApiServiceRegistrations, RemoteApiServer, availability, discovery_v2};
use crate::Tunnels;

/// The lifetime of a cached answer. A client reads several documents within this time during discovery, and whoever
/// installs another version of an extension waits no longer than this.
const CACHE_TTL: Duration = Duration::from_secs(10);

/// The last answers, by host and path.
pub struct DiscoveryCache {
    tunnels: Arc<dyn Tunnels>,
    known: Mutex<BTreeMap<(String, String), CachedAnswer>>,
}

/// An answer, and when it arrived.
type CachedAnswer = (Instant, Arc<Value>);

impl DiscoveryCache {
    pub fn new(tunnels: Arc<dyn Tunnels>) -> DiscoveryCache {
        DiscoveryCache { tunnels, known: Mutex::default() }
    }

    /// The document at a path, and whether it is fresh. If the extension API server does not answer, its last answer is
    /// returned as stale.
    pub async fn ask(&self, view: &View, remote: &RemoteApiServer, path: &str) -> (Option<Arc<Value>>, bool) {
        let known = || self.known.lock().unwrap_or_else(PoisonError::into_inner);
        let key = (format!("{}:{}", remote.host(), remote.port), path.to_owned());
        let last = known().get(&key).cloned();
        if let Some((at, value)) = &last
            && at.elapsed() < CACHE_TTL
        {
            return (Some(value.clone()), true);
        }
        let answered = match remote.is_available {
            true => availability::get(view, &*self.tunnels, remote, path, "application/json").await,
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
pub type DiscoveredVersions = BTreeMap<(String, String), APIVersionDiscovery>;

/// What all extension API servers serve. One that does not answer is listed with its last answer, marked as stale.
pub async fn discover_versions(cache: &DiscoveryCache, view: &View) -> DiscoveredVersions {
    let owned = |(group, version, remote): (&str, &str, &RemoteApiServer)| {
        ((group.to_owned(), version.to_owned()), remote.clone())
    };
    let all: Vec<_> = ApiServiceRegistrations::of(view).remotes().map(owned).collect();
    let entries = all.into_iter().map(|(key, remote)| async move {
        let entry = entry(cache, view, &key, &remote).await;
        (key, entry)
    });
    join_all(entries).await.into_iter().collect_map()
}

async fn entry(
    cache: &DiscoveryCache,
    view: &View,
    (group, version): &(String, String),
    remote: &RemoteApiServer,
) -> APIVersionDiscovery {
    let (list, is_current) = cache.ask(view, remote, &format!("/apis/{group}/{version}")).await;
    let listed = list.as_deref().and_then(|list| list["resources"].as_array());
    discovery_v2::of_version(group, version, listed.map_or(&[], Vec::as_slice), is_current)
}
