//! The OpenAPI documents of extension API servers.
//!
//! In v3 each group and version has a document of its own: the index lists the extension's, and requests for it are
//! proxied. In v2 there is one document for everything, and the extension's paths are merged into it.

use std::sync::Arc;

use copepod_api::CollectMap;
use copepod_store::View;
use futures::future::join_all;
use serde_json::{Map, Value};

use super::{ApiServiceRegistrations, RemoteApiServer, discovery_cache::DiscoveryCache};

/// The extension API server whose document this is: `apis/GROUP/VERSION`.
pub fn owner(view: &View, path: &str) -> Option<RemoteApiServer> {
    let (group, version) = path.strip_prefix("apis/")?.split_once('/')?;
    ApiServiceRegistrations::of(view).remote(group, version).cloned()
}

/// The entries of extension API servers in the index of v3.
pub async fn v3_index_entries(cache: &DiscoveryCache, view: &View) -> Map<String, Value> {
    let indexes = all(cache, view, "/openapi/v3").await;
    let entry = |(group, version, index): (String, String, Arc<Value>)| {
        let path = format!("apis/{group}/{version}");
        index["paths"].get(&path).cloned().map(|entry| (path, entry))
    };
    indexes.into_iter().filter_map(entry).collect_map()
}

/// The v2 documents of extension API servers, each with the path prefix of its group and version.
pub async fn v2_documents(cache: &DiscoveryCache, view: &View) -> Vec<(Arc<Value>, String)> {
    let documents = all(cache, view, "/openapi/v2").await;
    documents.into_iter().map(|(group, version, document)| (document, format!("/apis/{group}/{version}/"))).collect()
}

/// The answers of all extension API servers that have one.
async fn all(cache: &DiscoveryCache, view: &View, path: &str) -> Vec<(String, String, Arc<Value>)> {
    let owned = |(group, version, remote): (&str, &str, &RemoteApiServer)| {
        (group.to_owned(), version.to_owned(), remote.clone())
    };
    let all: Vec<_> = ApiServiceRegistrations::of(view).remotes().map(owned).collect();
    let answers = all.into_iter().map(|(group, version, remote)| async move {
        let (document, _) = cache.ask(view, &remote, path).await;
        document.map(|document| (group, version, document))
    });
    join_all(answers).await.into_iter().flatten().collect()
}
