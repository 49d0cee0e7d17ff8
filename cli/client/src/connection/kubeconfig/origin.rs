//! The extension by which Copepod recognises the cluster entries that it has written.

use std::collections::BTreeMap;

use copepod_api::json::{self, list, text};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

const EXTENSION: &str = "copepod.io/origin";

/// Records for whom a cluster entry was written. The user entry of the same name has that user's credentials.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct EntryOrigin {
    /// It is empty if Copepod has only added `servers` to an existing entry.
    pub user: String,
    /// The name of the cluster at that time.
    pub cluster: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uid: Option<String>,
    /// The addresses of all servers, if `copepod up` wrote the entry.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub local_servers: Vec<String>,
    /// The context that was current before `copepod up` selected that of this entry.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replaced_context: Option<String>,
    /// The `host:port` of each server to fail over to. The key is the server's name if known, and otherwise the address.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub servers: BTreeMap<String, String>,
    /// The entry's `server` when `servers` was written.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub written_for: Option<String>,
}

impl EntryOrigin {
    pub fn of_cluster(cluster: &Value) -> Option<EntryOrigin> {
        EntryOrigin::of_extensions(list(&cluster["extensions"]), text(&cluster["server"]))
    }

    /// Reads the origin of an entry whose URL is `server`. If somebody has changed that to an unknown address, `servers`
    /// is left out, because the address may be of a restored copy, which has the same CA as the original cluster.
    pub fn of_extensions(extensions: &[Value], server: &str) -> Option<EntryOrigin> {
        let named = extensions.iter().find(|extension| extension["name"] == EXTENSION)?;
        let mut origin = EntryOrigin::deserialize(&named["extension"]).ok()?;

        let address_of = |url: &str| super::address(url).ok().map(|(address, _)| address);
        if let (Some(earlier), Some(current)) = (origin.written_for.as_deref().and_then(address_of), address_of(server))
            && current != earlier
            && !origin.servers.values().any(|known| *known == current)
        {
            origin.servers.clear();
        }
        Some(origin)
    }

    /// Stores this in a cluster entry, and keeps the extensions of other programs.
    pub fn write_to(&self, cluster: &mut Value) {
        let written_for = cluster["server"].as_str().filter(|_| !self.servers.is_empty()).map(str::to_owned);
        let origin = EntryOrigin { written_for, ..self.clone() };

        let mut extensions = list(&cluster["extensions"]).to_vec();
        extensions.retain(|extension| extension["name"] != EXTENSION);
        extensions.push(json!({"name": EXTENSION, "extension": origin}));

        json::set(cluster, "extensions", extensions);
    }

    /// Returns the name of the local cluster, if the entry is that of one.
    pub fn local_cluster(&self) -> Option<&str> {
        (!self.local_servers.is_empty()).then_some(self.cluster.as_str())
    }
}
