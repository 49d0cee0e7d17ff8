//! Names of collections.

use std::{borrow::Cow, cmp::Ordering, fmt};

use serde::{Deserialize, Serialize};

/// The name of a collection: `pods`, `deployments.apps`. It has no version: an object is the same object in every
/// version that a client uses.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Resource {
    pub group: Cow<'static, str>,
    pub plural: Cow<'static, str>,
}

impl Resource {
    pub const fn known(group: &'static str, plural: &'static str) -> Self {
        Resource { group: Cow::Borrowed(group), plural: Cow::Borrowed(plural) }
    }

    pub fn new(group: impl Into<String>, plural: impl Into<String>) -> Self {
        Resource { group: Cow::Owned(group.into()), plural: Cow::Owned(plural.into()) }
    }
}

impl Resource {
    /// The collection with this name. Frequent names need no allocation.
    pub fn named(group: &str, plural: &str) -> Self {
        let usual = FREQUENT_RESOURCES.iter().find(|usual| usual.plural == plural && usual.group == group);
        usual.cloned().unwrap_or_else(|| Resource::new(group, plural))
    }
}

impl Ord for Resource {
    fn cmp(&self, other: &Resource) -> Ordering {
        order(&self.group, &other.group).then_with(|| order(&self.plural, &other.plural))
    }
}

impl PartialOrd for Resource {
    fn partial_cmp(&self, other: &Resource) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// Orders strings. Every lookup in a view compares a handful of resources, and most of them differ in their first byte
/// or are the same string in memory.
fn order(one: &str, other: &str) -> Ordering {
    if std::ptr::eq(one, other) {
        return Ordering::Equal;
    }
    let first = |text: &str| text.as_bytes().first().copied();
    first(one).cmp(&first(other)).then_with(|| one.cmp(other))
}

impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.group.is_empty() { f.write_str(&self.plural) } else { write!(f, "{}.{}", self.plural, self.group) }
    }
}

/// The resources with the most objects.
const FREQUENT_RESOURCES: &[Resource] = &[
    PODS,
    EVENTS,
    CONFIG_MAPS,
    SECRETS,
    NODES,
    LEASES,
    SERVICES,
    ENDPOINT_SLICES,
    REPLICA_SETS,
    DEPLOYMENTS,
    NAMESPACES,
    SERVICE_ACCOUNTS,
];

pub const NAMESPACES: Resource = Resource::known("", "namespaces");
pub const NODES: Resource = Resource::known("", "nodes");
pub const PODS: Resource = Resource::known("", "pods");
pub const SERVICES: Resource = Resource::known("", "services");
pub const BACKUP_SCHEDULES: Resource = Resource::known("copepod.io", "backupschedules");
pub const CONFIG_MAPS: Resource = Resource::known("", "configmaps");
pub const SECRETS: Resource = Resource::known("", "secrets");
pub const SERVICE_ACCOUNTS: Resource = Resource::known("", "serviceaccounts");
pub const EVENTS: Resource = Resource::known("", "events");
pub const DEPLOYMENTS: Resource = Resource::known("apps", "deployments");
pub const REPLICA_SETS: Resource = Resource::known("apps", "replicasets");
pub const ENDPOINT_SLICES: Resource = Resource::known("discovery.k8s.io", "endpointslices");
pub const SERVICE_CIDRS: Resource = Resource::known("networking.k8s.io", "servicecidrs");
pub const NETWORK_POLICIES: Resource = Resource::known("networking.k8s.io", "networkpolicies");
pub const INGRESSES: Resource = Resource::known("networking.k8s.io", "ingresses");
pub const INGRESS_CLASSES: Resource = Resource::known("networking.k8s.io", "ingressclasses");
pub const LEASES: Resource = Resource::known("coordination.k8s.io", "leases");
pub const PERSISTENT_VOLUMES: Resource = Resource::known("", "persistentvolumes");
pub const PERSISTENT_VOLUME_CLAIMS: Resource = Resource::known("", "persistentvolumeclaims");
pub const STORAGE_CLASSES: Resource = Resource::known("storage.k8s.io", "storageclasses");
pub const RUNTIME_CLASSES: Resource = Resource::known("node.k8s.io", "runtimeclasses");
pub const POD_DISRUPTION_BUDGETS: Resource = Resource::known("policy", "poddisruptionbudgets");
pub const STATEFUL_SETS: Resource = Resource::known("apps", "statefulsets");
pub const DAEMON_SETS: Resource = Resource::known("apps", "daemonsets");
pub const CONTROLLER_REVISIONS: Resource = Resource::known("apps", "controllerrevisions");
pub const JOBS: Resource = Resource::known("batch", "jobs");
pub const CRON_JOBS: Resource = Resource::known("batch", "cronjobs");
pub const REPLICATION_CONTROLLERS: Resource = Resource::known("", "replicationcontrollers");
pub const RESOURCE_QUOTAS: Resource = Resource::known("", "resourcequotas");
pub const ENDPOINTS: Resource = Resource::known("", "endpoints");
pub const CUSTOM_RESOURCE_DEFINITIONS: Resource = Resource::known("apiextensions.k8s.io", "customresourcedefinitions");
pub const API_SERVICES: Resource = Resource::known("apiregistration.k8s.io", "apiservices");
pub const HORIZONTAL_POD_AUTOSCALERS: Resource = Resource::known("autoscaling", "horizontalpodautoscalers");
pub const RESOURCE_CLAIMS: Resource = Resource::known("resource.k8s.io", "resourceclaims");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resources_stand_in_the_order_of_their_texts() {
        let mut sorted =
            [PODS, DEPLOYMENTS, NODES, Resource::new("apps", "daemonsets"), Resource::new("", "pods"), LEASES];
        sorted.sort();
        let texts: Vec<String> =
            sorted.iter().map(|resource| format!("{}/{}", resource.group, resource.plural)).collect();
        assert!(texts.is_sorted_by_key(|text| text.split_once('/')), "{texts:?}");
        assert_eq!(PODS.cmp(&Resource::new("", "pods")), Ordering::Equal);
    }
}
