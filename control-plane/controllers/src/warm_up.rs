//! Whether a ready pod of a Deployment can already serve requests.
//!
//! A pod without probes is ready as soon as it starts. Its ports need not be declared, and a worker has none, so the pod is
//! compared with its siblings, old and new: it is warm once it listens on as many ports as any of them. Ports are counted
//! and not matched, because some programs choose theirs at random.

use copepod_api::{
    Object,
    k8s_openapi::api::core::v1::PodTemplateSpec,
    resource::{PODS, REPLICA_SETS},
    rollouts,
};
use copepod_store::View;

use crate::pods;

/// What shows that a ready pod of a ReplicaSet is warm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WarmUp {
    /// Its probes have passed.
    Probed,
    /// It listens on at least this many ports.
    Ports(u8),
    /// Nothing does, because the ports of some sibling are not reported.
    Unknown,
}

impl WarmUp {
    pub fn of(view: &View, set: &Object, template: &PodTemplateSpec) -> WarmUp {
        if rollouts::has_probes(template) {
            return WarmUp::Probed;
        }
        let Some(deployment) = set.meta.controller() else { return WarmUp::Unknown };

        let sets = view.dependents(&deployment.uid).filter(|it| it.key.resource == REPLICA_SETS);
        let siblings = sets.flat_map(|set| view.dependents(&set.meta.uid));
        let mut serving =
            siblings.filter(|it| it.key.resource == PODS && pods::is_ready(it) && !it.meta.is_terminating());
        let most = serving.try_fold(0, |most, pod| Some(pod.facts().n_listening_ports?.max(most)));
        most.map_or(WarmUp::Unknown, WarmUp::Ports)
    }

    /// Returns whether a ready pod is warm, or `None` if that is not known.
    pub fn is_warm(self, pod: &Object) -> Option<bool> {
        match self {
            WarmUp::Probed => Some(true),
            WarmUp::Ports(n_wanted) => pod.facts().n_listening_ports.map(|n_ports| n_ports >= n_wanted),
            WarmUp::Unknown => None,
        }
    }
}
