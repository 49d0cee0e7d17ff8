//! What nodes know of pods on other nodes, for NetworkPolicies: their labels, addresses and named ports.
//!
//! There is one list per node, with the pods' objects and everything else left out. It has a resource name of its own,
//! so that no agent takes these for pods to run. Such a list changes much less often than the pods do.
//!
//! Without policies, the lists have only the pods that isolated Compose projects may admit, and without such a project
//! there are none.
//!
//! A list is sent to all nodes whenever one of its pods changes, so its size is bounded. Of a pod with many labels it
//! has only those that some policy selects on. If it is still too long, its largest pods are only named in `leftOut`:
//! their own node isolates them from their full objects, and no node admits them as peers.

use std::{cell::OnceCell, collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use copepod_api::{
    Object,
    compose::isolation::{is_isolated, networks_of, reads_label},
    json,
    k8s_openapi::api::{core::v1::Pod, networking::v1::NetworkPolicy},
    previews::PARENT_LABEL,
    resource::{NETWORK_POLICIES, PODS},
};
use copepod_store::View;
use serde_json::{Value, json};

/// Pods with at most this many labels keep all of them, so a changed policy does not change their lists.
const LABELS_MAX: usize = 32;

/// The size of the pods in one list: 2,000 bytes for each of a thousand.
const LIST_BYTES_MAX: usize = 2 << 20;

/// The resource name of these lists. Each list is named after the node that runs the pods.
pub const NEIGHBOURS: &str = "neighbours";

/// The pods that the lists have. It only grows while a server leads, so a later policy does not send all lists again.
#[derive(Default)]
pub struct NeighbourScope {
    /// There are NetworkPolicies, or there have been. In a rehearsal, nodes isolate all pods.
    has_all: bool,
    /// The namespaces that have or had pods of an isolated project or a preview.
    namespaces: BTreeSet<String>,
}

impl NeighbourScope {
    pub fn of(view: &View) -> NeighbourScope {
        let has_all = view.is_rehearsal() || view.objects(&NETWORK_POLICIES, None).next().is_some();
        let isolated = view.objects(&PODS, None).filter(|pod| is_isolated_by_default(pod));
        NeighbourScope { has_all, namespaces: isolated.map(|pod| pod.key.namespace().to_owned()).collect() }
    }

    pub fn is_empty(&self) -> bool {
        !self.has_all && self.namespaces.is_empty()
    }

    /// Increases whenever the scope grows.
    pub fn version(&self) -> usize {
        self.namespaces.len() + usize::from(self.has_all)
    }

    pub fn contains(&self, pod: &Object) -> bool {
        self.has_all
            || self.namespaces.contains(pod.key.namespace())
            || !self.is_empty() && networks_of(pod.meta.labels.keys()).next().is_some()
    }

    /// Grows with a changed object. Returns the nodes whose lists must be sent again.
    pub fn grow(&mut self, object: &Object, view: &View) -> Vec<Arc<str>> {
        if self.has_all {
            return Vec::new();
        }

        let namespace = object.key.namespace();
        let concerned = if object.key.resource == NETWORK_POLICIES {
            self.has_all = true;
            None
        } else if object.key.resource == PODS && is_isolated_by_default(object) && !self.namespaces.contains(namespace)
        {
            self.namespaces.insert(namespace.to_owned());
            // The first namespace also adds the members of networks.
            (self.namespaces.len() > 1).then_some(namespace)
        } else {
            return Vec::new();
        };
        view.objects(&PODS, concerned).filter_map(|pod| pod.node.clone()).collect()
    }
}

/// `None` for a pod that has ended, has no address, or uses its node's address.
pub fn of(pod: &Object) -> Option<Value> {
    if pod.facts().has_ended() || pod.facts().addresses.is_empty() {
        return None;
    }
    let typed = pod.decoded::<Pod>().ok()?;
    let (spec, status) = (typed.spec.as_ref()?, typed.status.as_ref()?);
    let addresses = status.pod_ips.as_ref().filter(|addresses| !addresses.is_empty())?;
    if spec.host_network == Some(true) {
        return None;
    }
    let containers = spec.init_containers.iter().flatten().chain(&spec.containers).map(|container| {
        let ports = container.ports.iter().flatten().filter(|port| port.name.is_some());
        json!({"name": container.name, "ports": ports.collect::<Vec<_>>()})
    });
    Some(json!({
        "metadata": {
            "name": typed.metadata.name, "namespace": typed.metadata.namespace, "labels": typed.metadata.labels,
        },
        "spec": {"containers": containers.collect::<Vec<_>>()},
        "status": {"podIPs": addresses},
    }))
}

fn is_isolated_by_default(pod: &Object) -> bool {
    is_isolated(&pod.meta.labels) || pod.meta.labels.contains_key(PARENT_LABEL)
}

fn has_many_labels(pod: &Object) -> bool {
    pod.meta.labels.keys().nth(LABELS_MAX).is_some()
}

/// The nodes whose lists depend on the policies.
pub fn nodes_with_filtered_labels(view: &View) -> impl Iterator<Item = Arc<str>> {
    view.objects(&PODS, None).filter(|pod| has_many_labels(pod)).filter_map(|pod| pod.node.clone())
}

/// Builds the lists of one view.
pub struct NeighbourLists<'a> {
    view: &'a View,
    scope: &'a NeighbourScope,
    selected_keys: OnceCell<BTreeSet<String>>,
}

impl<'a> NeighbourLists<'a> {
    pub fn new(view: &'a View, scope: &'a NeighbourScope) -> NeighbourLists<'a> {
        NeighbourLists { view, scope, selected_keys: OnceCell::new() }
    }

    /// The list of a node's pods; `None` if there are none.
    pub fn on(&self, node: &str) -> Option<Bytes> {
        let pods = self.view.pods_on(node).filter(|pod| self.scope.contains(pod));
        let mut items: Vec<(&Object, String)> =
            pods.filter_map(|pod| Some((&**pod, self.item(pod)?.to_string()))).collect();
        if items.is_empty() {
            return None;
        }
        let mut n_bytes: usize = items.iter().map(|(_, item)| item.len()).sum();
        if n_bytes > LIST_BYTES_MAX {
            items.sort_by_key(|(_, item)| item.len());
        }
        let mut left_out = Vec::new();
        while let Some((pod, item)) = items.pop_if(|_| n_bytes > LIST_BYTES_MAX) {
            n_bytes -= item.len();
            let status = of(pod).map(|mut pod| json::take(&mut pod, "status"));
            left_out.push(
                json!({"metadata": {"name": pod.key.name(), "namespace": pod.key.namespace()}, "status": status}),
            );
        }
        let items = items.into_iter().map(|(_, item)| item).collect::<Vec<_>>().join(",");
        let left_out = if left_out.is_empty() { String::new() } else { format!(r#","leftOut":{}"#, json!(left_out)) };
        Some(format!(r#"{{"apiVersion":"v1","items":[{items}],"kind":"PodList"{left_out},"metadata":{{}}}}"#).into())
    }

    fn item(&self, pod: &Object) -> Option<Value> {
        let mut item = of(pod)?;
        if has_many_labels(pod) {
            let selected = self.selected_keys.get_or_init(|| selected_keys(self.view));
            json::find_mut(&mut item, "metadata.labels")
                .and_then(Value::as_object_mut)?
                .retain(|key, _| selected.contains(key) || reads_label(key) || key == PARENT_LABEL);
        }
        Some(item)
    }
}

/// The label keys in the pod selectors of all policies.
fn selected_keys(view: &View) -> BTreeSet<String> {
    let mut keys = BTreeSet::new();
    for spec in view.objects(&NETWORK_POLICIES, None).filter_map(|policy| policy.decoded::<NetworkPolicy>().ok()?.spec)
    {
        let from = spec.ingress.into_iter().flatten().flat_map(|rule| rule.from);
        let to = spec.egress.into_iter().flatten().flat_map(|rule| rule.to);
        for selector in from.chain(to).flatten().filter_map(|peer| peer.pod_selector).chain(spec.pod_selector) {
            keys.extend(selector.match_labels.unwrap_or_default().into_keys());
            keys.extend(selector.match_expressions.into_iter().flatten().map(|expression| expression.key));
        }
    }
    keys
}
