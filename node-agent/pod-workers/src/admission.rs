//! Admission of pods: whether the node has the resources, and whether the pod's constraints match the node.

use std::{cmp::Reverse, collections::BTreeMap, sync::Mutex};

use copepod_api::{
    pod::{resource_requests::ResourceAmounts, sysctl::SysctlAllowlist},
    quantity::Quantity,
};
use copepod_base::lock;
use copepod_cluster_client::ApiClient;
use copepod_pods::{
    PodFailure, QosClass,
    admission::{self, NodeProperties},
    observed::NodeHeadroom,
};
use k8s_openapi::api::core::v1::{self as core, Pod};

use crate::security_context;

pub struct NodeAdmission {
    api: ApiClient,
    sysctls: SysctlAllowlist,
    allocatable: ResourceAmounts,
    /// The resources reserved for each pod, by its uid.
    promised: Mutex<BTreeMap<String, ResourceAmounts>>,
    /// In the order in which they get room. Locked before `promised`.
    deferred: Mutex<Vec<DeferredResize>>,
    /// This node's properties, as the cluster last reported them.
    node: Mutex<NodeProperties>,
}

struct DeferredResize {
    uid: String,
    asked: ResourceAmounts,
    /// The pod's priority and class.
    rank: (Reverse<i32>, QosClass),
}

impl NodeAdmission {
    pub fn new(
        name: &str,
        allocatable: &BTreeMap<String, Quantity>,
        sysctls: SysctlAllowlist,
        api: ApiClient,
    ) -> NodeAdmission {
        NodeAdmission {
            api,
            sysctls,
            allocatable: ResourceAmounts::of_quantities(allocatable.iter().map(|(name, amount)| (name, *amount))),
            promised: Mutex::default(),
            deferred: Mutex::default(),
            node: Mutex::new(NodeProperties { name: name.to_owned(), ..NodeProperties::default() }),
        }
    }

    /// Reserves the requests of a pod, if enough is free. Otherwise its former reservation stays.
    pub fn try_reserve(&self, uid: &str, asked: &ResourceAmounts) -> Result<(), PodFailure> {
        let mut promised = lock(&self.promised);
        if promised.get(uid) == Some(asked) {
            return Ok(());
        }
        match admission::insufficient_resources(asked, &beside(&promised, uid), &self.allocatable) {
            Some(verdict) => Err(verdict),
            None => {
                promised.insert(uid.to_owned(), asked.clone());
                Ok(())
            }
        }
    }

    /// Reserves room for this resize and the deferred ones, as far as they fit: by priority, then by QoS class, then the
    /// oldest first.
    pub fn request_resize(&self, uid: &str, pod: &Pod, asked: &ResourceAmounts) {
        let mut deferred = lock(&self.deferred);
        if let Some(own) = deferred.iter_mut().find(|resize| resize.uid == uid) {
            own.asked = asked.clone();
        } else {
            let priority = pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or_default();
            let rank = (Reverse(priority), QosClass::of(pod));
            let place = deferred.partition_point(|resize| resize.rank <= rank);
            deferred.insert(place, DeferredResize { uid: uid.to_owned(), asked: asked.clone(), rank });
        }
        deferred.retain(|resize| self.try_reserve(&resize.uid, &resize.asked).is_err());
    }

    /// Reserves resources without a check, for a pod that has them already.
    pub fn reserve(&self, uid: &str, amounts: &ResourceAmounts) {
        lock(&self.deferred).retain(|resize| resize.uid != uid);
        let mut promised = lock(&self.promised);
        if promised.get(uid) != Some(amounts) {
            promised.insert(uid.to_owned(), amounts.clone());
        }
    }

    pub fn release(&self, uid: &str) {
        lock(&self.deferred).retain(|resize| resize.uid != uid);
        lock(&self.promised).remove(uid);
    }

    /// The resources that this node has for a pod besides the others.
    pub fn headroom_for(&self, uid: &str) -> NodeHeadroom {
        NodeHeadroom { allocatable: self.allocatable.clone(), taken: beside(&lock(&self.promised), uid) }
    }

    /// Why this machine rejects the pod, whatever resources are free.
    pub fn rejection(&self, pod: &Pod) -> Option<PodFailure> {
        security_context::admission_failure(&self.sysctls, pod)
    }

    /// Why the pod should not run on this node. Only the cluster knows all labels and taints of the node. If no server
    /// answers, the assignment is trusted.
    pub async fn misplaced(&self, pod: &Pod) -> Option<PodFailure> {
        if let Some(foreign) = admission::os_mismatch(pod) {
            return Some(foreign);
        }
        let known = lock(&self.node).clone();
        if admission::is_scheduled(pod) && admission::node_mismatch(pod, &known).is_none() {
            return None;
        }
        let told = self.api.get::<core::Node>(&known.name).await;
        let told = told.inspect_err(|error| tracing::debug!(%error, "the node's labels are not known")).ok()?;
        let node = NodeProperties {
            name: known.name,
            labels: told.metadata.labels.unwrap_or_default(),
            taints: told.spec.and_then(|spec| spec.taints).unwrap_or_default(),
        };
        let verdict = admission::node_mismatch(pod, &node);
        *lock(&self.node) = node;
        verdict
    }
}

fn beside(promised: &BTreeMap<String, ResourceAmounts>, uid: &str) -> ResourceAmounts {
    let mut taken = ResourceAmounts::default();
    promised.iter().filter(|(own, _)| *own != uid).for_each(|(_, amounts)| taken.add(amounts));
    taken
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn cpu(cpu: i64) -> ResourceAmounts {
        ResourceAmounts { cpu, ..ResourceAmounts::default() }
    }

    fn two_cores() -> NodeAdmission {
        let allocatable = [("cpu".to_owned(), Quantity::from_value(2))].into();
        NodeAdmission::new("n1", &allocatable, SysctlAllowlist::default(), ApiClient::default())
    }

    #[test]
    fn deferred_resizes_get_room_by_priority_class_and_age() {
        let pod = |priority: i32, resources: Value| -> Pod {
            let spec = json!({"priority": priority, "containers": [{"name": "c", "resources": resources}]});
            serde_json::from_value(json!({ "spec": spec })).unwrap()
        };
        let (burstable, guaranteed) = (json!({"limits": {"cpu": "1"}}), json!({"limits": {"cpu": "1", "memory": "1"}}));
        let (machine, plain) = (two_cores(), pod(0, burstable.clone()));
        let (guaranteed, urgent) = (pod(0, guaranteed), pod(9, burstable));
        machine.reserve("first", &cpu(1500));
        for (uid, pod) in
            [("undone", &urgent), ("old", &plain), ("guaranteed", &guaranteed), ("urgent", &urgent), ("new", &plain)]
        {
            machine.request_resize(uid, pod, &cpu(1500));
        }
        machine.reserve("undone", &cpu(0));
        for (gone, next) in [("first", "urgent"), ("urgent", "guaranteed"), ("guaranteed", "old"), ("old", "new")] {
            machine.release(gone);
            machine.request_resize("new", &plain, &cpu(1500));
            assert_eq!([next, "other"].map(|uid| machine.headroom_for(uid).taken.cpu), [0, 1500], "{next}");
        }
    }

    #[test]
    fn what_one_pod_has_is_no_other_pods() {
        let machine = two_cores();
        machine.try_reserve("a", &cpu(1500)).unwrap();
        let refused = machine.try_reserve("b", &cpu(1000)).unwrap_err();
        assert_eq!(refused.reason, "OutOfcpu");
        machine.try_reserve("b", &cpu(500)).unwrap();
        assert!(machine.try_reserve("b", &cpu(501)).is_err());
        assert_eq!(machine.headroom_for("a").taken, cpu(500), "it has what it was promised before");
        // Pods that run when the agent starts are not checked.
        machine.reserve("c", &cpu(9000));
        machine.release("a");
        assert!(machine.try_reserve("d", &cpu(1)).is_err());
        machine.release("c");
        machine.try_reserve("d", &cpu(1)).unwrap();
    }
}
