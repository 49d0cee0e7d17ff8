//! Decodes the objects that the data path is built from, and keeps the network backend up to date with them.

use std::{collections::BTreeSet, pin::pin, sync::Arc, time::Duration};

use copepod_api::{FromJson, Timestamp};
use copepod_routes::{ALL_ENTRIES, ROUTE_ENTRIES, RouteEntry, TlsCertificate, entry_key};
use k8s_openapi::{
    List,
    api::{
        core::v1::{Namespace, Pod, Secret, Service},
        networking::v1::NetworkPolicy,
    },
};
use serde::Deserialize;
use serde_json::Value;

use super::{NodeAgent, decode};
use crate::{
    backends::{
        interfaces::{BackendError, InvolvedObjectRef, ObjectWarning},
        network_state::{PolicyPod, SharedObjects},
    },
    host::stalls::AgentWork,
    state::assignments::AssignedObjectKey,
};

/// The data path is applied again after this time even without a change. Restarted firewalls remove rules of others,
/// and links that go down remove routes, without telling anybody.
const LOOK_AGAIN: Duration = Duration::from_secs(30);

/// The backoff after the data path could not be applied. Nothing is acknowledged meanwhile.
const APPLY_AGAIN: Duration = Duration::from_secs(1);

/// An attempt that takes longer counts as failing until it ends.
const APPLY_SLOW: Duration = Duration::from_secs(5);

/// The lists of each node's pods, for NetworkPolicies.
const NEIGHBOURS: &str = "neighbours";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct DataPathTarget {
    pub revision: u64,
    /// Incremented with every change of the data path.
    pub version: u64,
}

/// The pods that did not fit into a node's list. They have a name and addresses.
#[derive(Deserialize)]
struct UnlistedPods {
    #[serde(rename = "leftOut")]
    pods: Vec<Value>,
}

impl NodeAgent {
    /// Decodes changed objects of the data path; true if there are any.
    pub(super) fn data_path(&self, places: &BTreeSet<AssignedObjectKey>) -> bool {
        let mut changed = false;
        for place in places {
            let key = format!("{}/{}", place.namespace, place.name);
            let bytes = self.machine.assignments().get(place).cloned();
            let mut cluster = self.machine.cluster();
            match place.plural.as_str() {
                "services" => update::<Service>(&mut cluster.services, key, place, bytes.as_ref()),
                "networkpolicies" => update::<NetworkPolicy>(&mut cluster.policies, key, place, bytes.as_ref()),
                ROUTE_ENTRIES => update_route(&mut cluster.routes, place, bytes.as_ref()),
                "namespaces" => update::<Namespace>(&mut cluster.namespaces, place.name.clone(), place, bytes.as_ref()),
                "topology" => {
                    let told = bytes.and_then(|bytes| serde_json::from_slice::<serde_json::Value>(&bytes).ok());
                    cluster.zone = told.and_then(|told| told["zone"].as_str().map(Arc::from));
                }
                NEIGHBOURS => match bytes.map(|bytes| decode::<List<Pod>>(place, &bytes)) {
                    Some(Some(pods)) => {
                        let pods = pods.items.iter().map(|pod| Arc::new(PolicyPod::of(pod))).collect();
                        put(&mut cluster.pods_by_node, place.name.clone(), Some(pods));
                    }
                    // Without the list, the node's pods would lose their isolation.
                    Some(None) => continue,
                    None => put(&mut cluster.pods_by_node, place.name.clone(), None),
                },
                _ => continue,
            }
            changed = true;
        }
        if places
            .iter()
            .any(|place| place.plural == "pods" || (place.plural == NEIGHBOURS && place.name == self.machine.name))
        {
            changed |= self.add_unlisted_pods();
        }
        if places.iter().any(|place| [ROUTE_ENTRIES, "secrets"].contains(&place.plural.as_str())) {
            changed |= self.update_certificates(places);
        }
        changed
    }

    /// Reads those certificates of the gateway that are new or among `changed`; true if one differs.
    fn update_certificates(&self, changed: &BTreeSet<AssignedObjectKey>) -> bool {
        let assignments = self.machine.assignments();
        let mut cluster = self.machine.cluster();
        let named: BTreeSet<&str> =
            cluster.routes.iter().flat_map(|routes| routes.values()).flat_map(|entry| entry.secrets()).collect();
        let mut certificates = cluster.certificates.clone();
        for unused in cluster.certificates.keys().filter(|secret| !named.contains(secret.as_str())) {
            certificates.remove(unused);
        }
        for (secret, (namespace, name)) in
            named.into_iter().filter_map(|secret| Some((secret, secret.split_once('/')?)))
        {
            let place = AssignedObjectKey::new("secrets", namespace, name);
            if certificates.contains_key(secret) && !changed.contains(&place) {
                continue;
            }
            let object = assignments.get(&place).and_then(|bytes| decode::<Secret>(&place, bytes));
            let data = object.and_then(|object| object.data).unwrap_or_default();
            let text = |key: &str| data.get(key).and_then(|bytes| String::from_utf8(bytes.0.clone()).ok());
            match (text("tls.crt"), text("tls.key")) {
                (Some(chain), Some(key)) => {
                    certificates.insert(secret.to_owned(), Arc::new(TlsCertificate { chain, key }))
                }
                _ => certificates.remove(secret),
            };
        }
        std::mem::replace(&mut cluster.certificates, certificates.clone()) != certificates
    }

    /// Isolates this node's pods that did not fit into its list, from their full objects; true if there are any.
    fn add_unlisted_pods(&self) -> bool {
        let machine = &self.machine;
        let list = machine.assignments().get(&AssignedObjectKey::new(NEIGHBOURS, "", &machine.name)).cloned();
        let Some(unlisted) = list.and_then(|list| serde_json::from_slice::<UnlistedPods>(&list).ok()) else {
            return false;
        };
        let mut pods =
            machine.cluster().pods_by_node.get(&machine.name).map(|pods| BTreeSet::clone(pods)).unwrap_or_default();
        for named in unlisted.pods.iter().filter_map(|pod| Pod::from_value(pod).ok()) {
            let PolicyPod { namespace, name, addresses, .. } = PolicyPod::of(&named);
            let Some(pod) = machine.object::<Pod>("pods", &namespace, &name) else { continue };
            pods.retain(|other| (&other.namespace, &other.name) != (&namespace, &name));
            pods.insert(Arc::new(PolicyPod { addresses, ..PolicyPod::of(&pod) }));
            let message = "the pod has too many selected labels or named ports to be sent to other nodes; its own \
                           NetworkPolicies apply, but those of pods on other nodes do not match it as a peer";
            let (object, message) = (InvolvedObjectRef::of(&pod), message.to_owned());
            machine.events.warn(ObjectWarning { object, reason: "PolicyPeerTooLarge", message });
        }
        put(&mut machine.cluster().pods_by_node, machine.name.clone(), Some(pods));
        true
    }

    /// Applies changes to the data path, and then advances `applied_revision`. Runs for as long as the agent does.
    pub async fn keep_data_path(&self) {
        let mut wanted = self.wanted.subscribe();
        let mut applied = 0;
        loop {
            let DataPathTarget { revision, version } = *wanted.borrow_and_update();
            if version != applied {
                if let Err(error) = self.apply_data_path().await {
                    tracing::warn!(%error, revision, "failed to apply network rules; will retry");
                    self.machine.conditions.failed(AgentWork::ApplyNetworkRules, &error.0, Timestamp::now());
                    tokio::time::sleep(APPLY_AGAIN).await;
                    continue;
                }
                self.machine.conditions.succeeded(AgentWork::ApplyNetworkRules, Timestamp::now());
                applied = version;
                self.applied_revision.send_replace(revision);
                let warnings = self.machine.backends.network.warnings().await;
                warnings.into_iter().for_each(|warning| self.machine.events.warn(warning));
            } else {
                self.applied_revision.send_replace(revision);
            }
            match tokio::time::timeout(LOOK_AGAIN, wanted.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return,
                Err(_) => applied = 0,
            }
        }
    }

    async fn apply_data_path(&self) -> Result<(), BackendError> {
        let cluster = self.machine.cluster().clone();
        let mut applying = pin!(self.machine.backends.network.apply(&cluster));
        loop {
            match tokio::time::timeout(APPLY_SLOW, &mut applying).await {
                Ok(applied) => return applied,
                Err(_) => {
                    let cause = "the update has not finished";
                    self.machine.conditions.failed(AgentWork::ApplyNetworkRules, cause, Timestamp::now());
                }
            }
        }
    }
}

fn update<T: FromJson>(
    map: &mut SharedObjects<T>,
    key: String,
    place: &AssignedObjectKey,
    bytes: Option<&bytes::Bytes>,
) {
    put(map, key, bytes.and_then(|bytes| decode(place, bytes)));
}

fn put<T>(map: &mut SharedObjects<T>, key: String, object: Option<T>) {
    match object {
        Some(object) => drop(map.insert(key, object.into())),
        None => drop(map.remove(&key)),
    }
}

fn update_route(
    routes: &mut Option<SharedObjects<RouteEntry>>,
    place: &AssignedObjectKey,
    bytes: Option<&bytes::Bytes>,
) {
    let routes = routes.get_or_insert_default();
    let key = entry_key(&place.name);
    if place.name == ALL_ENTRIES {
        return;
    }
    // Of a later version, perhaps.
    let unknown = |error: &serde_json::Error| tracing::warn!(key, %error, "failed to decode a route; the gateway does not serve it");
    let entry = bytes.and_then(|bytes| serde_json::from_slice(bytes).inspect_err(unknown).ok());
    put(routes, key, entry);
}
