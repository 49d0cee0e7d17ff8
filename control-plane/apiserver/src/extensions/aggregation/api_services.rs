//! Which extension API server serves which group and version, read from the APIServices of a view.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

use copepod_api::{CollectMap, Object, Resource};
use copepod_registry::version_priority;
use copepod_store::View;
use serde_json::Value;

pub const API_SERVICES: Resource = Resource::known("apiregistration.k8s.io", "apiservices");

const HTTPS: u16 = 443;

/// An extension API server, and the service it runs behind.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RemoteApiServer {
    pub namespace: String,
    pub service: String,
    pub port: u16,
    /// The CA certificates to verify it with, PEM in base64; without them those that this machine trusts.
    pub ca_bundle: Option<String>,
    pub insecure_skip_tls_verify: bool,
    pub is_available: bool,
}

#[derive(Clone, Debug, Default)]
struct ApiServiceRegistration {
    group_priority: i64,
    version_priority: i64,
    remote: Option<RemoteApiServer>,
}

/// All APIServices of a view, by group and version.
#[derive(Clone, Debug, Default)]
pub struct ApiServiceRegistrations {
    known: BTreeMap<(String, String), ApiServiceRegistration>,
}

impl ApiServiceRegistrations {
    /// Computed once for each state of the APIServices.
    pub fn of(view: &View) -> Arc<ApiServiceRegistrations> {
        let make = |objects: &mut dyn Iterator<Item = &Arc<Object>>| ApiServiceRegistrations {
            known: objects.filter_map(read).collect_map(),
        };
        view.derived(&API_SERVICES, make).unwrap_or_default()
    }

    /// The extension API server that answers for a group and version; `None` if this server does.
    pub fn remote(&self, group: &str, version: &str) -> Option<&RemoteApiServer> {
        self.registered(group, version).filter(|remote| serves(group, version, remote))
    }

    /// All groups and versions that extension API servers answer for.
    pub fn remotes(&self) -> impl Iterator<Item = (&str, &str, &RemoteApiServer)> {
        self.all_registered().filter(|(group, version, remote)| serves(group, version, remote))
    }

    /// The extension API server registered for a group and version, whether it is available or not.
    pub fn registered(&self, group: &str, version: &str) -> Option<&RemoteApiServer> {
        self.known.get(&(group.to_owned(), version.to_owned()))?.remote.as_ref()
    }

    pub fn all_registered(&self) -> impl Iterator<Item = (&str, &str, &RemoteApiServer)> {
        let all = self.known.iter();
        all.filter_map(|((group, version), known)| Some((&**group, &**version, known.remote.as_ref()?)))
    }

    /// Sorts groups and their versions by the priorities of their APIServices. Those without an APIService come after
    /// the others. Versions of equal priority, as those of a group's CRDs, go by their names: `v1` before `v1beta1`.
    pub fn sort(&self, groups: &mut [(&str, Vec<&str>)]) {
        let of = |group: &str, version: &str| self.known.get(&(group.to_owned(), version.to_owned()));
        for (group, versions) in groups.iter_mut() {
            versions.sort_by_cached_key(|version| {
                Reverse((of(group, version).map(|known| known.version_priority), version_priority(version)))
            });
        }
        let priority = |group: &str, versions: &[&str]| {
            versions.iter().filter_map(|version| of(group, version)).map(|known| known.group_priority).max()
        };
        groups.sort_by_cached_key(|(group, versions)| Reverse(priority(group, versions)));
    }
}

/// Whether the extension API server answers for this version. Resource metrics are built in, so this server answers for
/// them until a registered extension is available.
fn serves(group: &str, version: &str, remote: &RemoteApiServer) -> bool {
    remote.is_available || (group, version) != (METRICS_GROUP, METRICS_VERSION)
}

fn read(object: &Arc<Object>) -> Option<((String, String), ApiServiceRegistration)> {
    let value: Value = serde_json::from_slice(&object.bytes()).ok()?;
    let spec = &value["spec"];
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let service = &spec["service"];
    let conditions = value["status"]["conditions"].as_array();
    let is_available = |condition: &Value| condition["type"] == "Available" && condition["status"] == "True";
    let remote = service.is_object().then(|| RemoteApiServer {
        namespace: text(&service["namespace"]),
        service: text(&service["name"]),
        port: service["port"].as_u64().and_then(|port| u16::try_from(port).ok()).unwrap_or(HTTPS),
        ca_bundle: spec["caBundle"].as_str().filter(|ca_bundle| !ca_bundle.is_empty()).map(str::to_owned),
        insecure_skip_tls_verify: spec["insecureSkipTLSVerify"] == true,
        is_available: conditions.into_iter().flatten().any(is_available),
    });
    let known = ApiServiceRegistration {
        group_priority: spec["groupPriorityMinimum"].as_i64().unwrap_or(0),
        version_priority: spec["versionPriority"].as_i64().unwrap_or(0),
        remote,
    };
    Some(((text(&spec["group"]), text(&spec["version"])), known))
}

/// The API that this server serves itself while no extension API server is available for it.
pub const METRICS_GROUP: &str = "metrics.k8s.io";

pub const METRICS_VERSION: &str = "v1beta1";
