//! What the scheduler has to know about a pod, and nothing more.

use std::{collections::BTreeMap, sync::Arc};

use copepod_api::{
    CollectMap,
    k8s_openapi::api::core::v1::{
        NodeAffinity, Pod, PodAffinityTerm, Toleration, TopologySpreadConstraint, WeightedPodAffinityTerm,
    },
    persistent_volumes,
    pod::{node_affinity, resource_requests::ResourceAmounts},
    selector::LabelSelector,
};

use crate::pods::{affinity_term::AffinityTerm, raw_pod::may_be_resized};

pub type LabelMap = BTreeMap<String, String>;

#[derive(Clone)]
pub struct PodShape(Arc<PodRequirements>);

pub struct PodRequirements {
    pub namespace: String,
    pub labels: LabelMap,
    /// The uid of the controller. The pods of one controller are spread over nodes and zones.
    pub owner: Option<String>,
    pub priority: i32,
    /// It may preempt pods of lower priority.
    pub preempts: bool,
    pub requests: ResourceAmounts,
    pub ports: Vec<HostPortRequest>,
    pub node_selector: LabelMap,
    pub node_affinity: Option<NodeAffinity>,
    pub tolerations: Vec<Toleration>,
    pub pod_affinity: Vec<AffinityTerm>,
    pub pod_anti_affinity: Vec<AffinityTerm>,
    /// The preferred terms with their weights, which are negative for anti-affinity.
    pub preferred_pods: Vec<(i64, AffinityTerm)>,
    pub spread: Vec<SpreadConstraint>,
    pub images: Vec<String>,
    /// Persistent volume claims, of the same namespace.
    pub claims: Vec<String>,
    /// The claims among them that must have been made for this very pod, and the pod's uid. Pods with such claims share
    /// no shape.
    pub own_claims: Vec<String>,
    pub uid: String,
    /// Devices that it requests by claims (KEP-4381).
    pub devices: Vec<DeviceClaim>,
}

/// A claim for devices.
pub struct DeviceClaim {
    /// The name that the pod gives it.
    pub name: String,
    /// The ResourceClaim, of the same namespace; `None` until one is made from the template that the pod names.
    pub claim: Option<String>,
}

/// A port of the node itself.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostPortRequest {
    pub protocol: String,
    pub port: i32,
    /// Empty for all addresses.
    pub ip: String,
}

/// A topology spread constraint.
#[derive(Clone)]
pub struct SpreadConstraint {
    pub key: String,
    pub max_skew: i64,
    pub min_domains: i64,
    pub required: bool,
    pub selector: LabelSelector,
    pub honors_affinity: bool,
    pub honors_taints: bool,
}

impl std::ops::Deref for PodShape {
    type Target = PodRequirements;

    fn deref(&self) -> &PodRequirements {
        &self.0
    }
}

impl PodShape {
    pub fn of(pod: &Pod) -> PodShape {
        let spec = pod.spec.clone().unwrap_or_default();
        let labels = pod.metadata.labels.clone().unwrap_or_default();
        let namespace = pod.metadata.namespace.clone().unwrap_or_default();
        let owners = pod.metadata.owner_references.iter().flatten();
        let affinity = spec.affinity.clone().unwrap_or_default();
        let required = |terms: Option<Vec<PodAffinityTerm>>| -> Vec<AffinityTerm> {
            terms.into_iter().flatten().map(|term| AffinityTerm::read(&term, &namespace, &labels)).collect()
        };
        let preferred = |sign: i64, terms: Option<Vec<WeightedPodAffinityTerm>>| -> Vec<(i64, AffinityTerm)> {
            let read = |term: WeightedPodAffinityTerm| {
                (sign * term_weight(term.weight), AffinityTerm::read(&term.pod_affinity_term, &namespace, &labels))
            };
            terms.into_iter().flatten().map(read).collect()
        };
        let pod_affinity = affinity.pod_affinity.unwrap_or_default();
        let pod_anti_affinity = affinity.pod_anti_affinity.unwrap_or_default();

        let mut preferred_pods = preferred(1, pod_affinity.preferred_during_scheduling_ignored_during_execution);
        preferred_pods.extend(preferred(-1, pod_anti_affinity.preferred_during_scheduling_ignored_during_execution));

        PodShape(Arc::new(PodRequirements {
            owner: owners.filter(|owner| owner.controller == Some(true)).map(|owner| owner.uid.clone()).next(),
            priority: spec.priority.unwrap_or(0),
            preempts: spec.preemption_policy.as_deref() != Some("Never"),
            requests: match may_be_resized(pod.metadata.generation.unwrap_or(0)) {
                true => ResourceAmounts::held_by(pod),
                false => ResourceAmounts::of_pod(&spec),
            },
            ports: host_ports(&spec),
            node_selector: spec.node_selector.unwrap_or_default(),
            node_affinity: affinity.node_affinity,
            tolerations: spec.tolerations.unwrap_or_default(),
            pod_affinity: required(pod_affinity.required_during_scheduling_ignored_during_execution),
            pod_anti_affinity: required(pod_anti_affinity.required_during_scheduling_ignored_during_execution),
            preferred_pods,
            spread: spec
                .topology_spread_constraints
                .into_iter()
                .flatten()
                .map(|constraint| SpreadConstraint::read(constraint, &labels))
                .collect(),
            claims: persistent_volumes::claims(pod).map(|(_, claim, _)| claim).collect(),
            own_claims: persistent_volumes::ephemeral_claim_names(pod).collect(),
            devices: device_claims(pod),
            uid: pod.metadata.uid.clone().unwrap_or_default(),
            images: spec.containers.into_iter().filter_map(|container| container.image).collect(),
            namespace,
            labels,
        }))
    }

    /// Identifies this shape as long as anything holds it.
    pub fn id(&self) -> usize {
        Arc::as_ptr(&self.0).addr()
    }

    /// Whether something else holds this shape too.
    pub fn is_shared(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    /// Whether pods of both shapes may run on the same nodes and score them equally, whatever else runs there. Has to
    /// compare every field that the fixed filters and scores read.
    pub fn has_same_node_rules(&self, other: &PodShape) -> bool {
        self.node_selector == other.node_selector
            && self.node_affinity == other.node_affinity
            && self.tolerations == other.tolerations
            && self.images == other.images
    }

    /// The nodes that the required affinity selects by name; `None` if it also selects others.
    pub fn nodes(&self) -> Option<Vec<&str>> {
        let required = self.node_affinity.as_ref()?.required_during_scheduling_ignored_during_execution.as_ref()?;
        node_affinity::names(&required.node_selector_terms)
    }

    /// Whether it depends on other pods where this one can run, or where it runs best. Such a pod is woken whenever
    /// other pods come, go or move.
    pub fn depends_on_other_pods(&self) -> bool {
        !(self.pod_affinity.is_empty()
            && self.pod_anti_affinity.is_empty()
            && self.preferred_pods.is_empty()
            && self.spread.is_empty())
    }
}

impl SpreadConstraint {
    fn read(constraint: TopologySpreadConstraint, labels: &LabelMap) -> SpreadConstraint {
        // A missing selector selects nothing, an empty one everything.
        let selector = constraint.label_selector.map_or_else(LabelSelector::nothing, |selector| {
            crate::pods::affinity_term::with_match_label_keys(
                selector,
                constraint.match_label_keys.as_deref(),
                None,
                labels,
            )
        });
        SpreadConstraint {
            key: constraint.topology_key,
            max_skew: constraint.max_skew.into(),
            min_domains: constraint.min_domains.unwrap_or(1).into(),
            required: constraint.when_unsatisfiable == "DoNotSchedule",
            selector,
            honors_affinity: constraint.node_affinity_policy.as_deref() != Some("Ignore"),
            honors_taints: constraint.node_taints_policy.as_deref() == Some("Honor"),
        }
    }
}

/// The weight of a preferred term, within the range that validation allows.
pub fn term_weight(weight: i32) -> i64 {
    weight.clamp(0, 100).into()
}

fn device_claims(pod: &Pod) -> Vec<DeviceClaim> {
    let made = pod.status.iter().flat_map(|status| status.resource_claim_statuses.iter().flatten());
    let made: BTreeMap<&str, Option<&String>> =
        made.map(|made| (made.name.as_str(), made.resource_claim_name.as_ref())).collect_map();
    let asked = pod.spec.iter().flat_map(|spec| spec.resource_claims.iter().flatten());
    asked
        .filter_map(|asked| {
            let claim = match (&asked.resource_claim_name, made.get(asked.name.as_str())) {
                (Some(named), _) => Some(named.clone()),
                // The controller that makes claims from templates has found that this pod needs none.
                (None, Some(None)) => return None,
                (None, Some(Some(made))) => Some((*made).clone()),
                (None, None) => None,
            };
            Some(DeviceClaim { name: asked.name.clone(), claim })
        })
        .collect()
}

fn host_ports(spec: &copepod_api::k8s_openapi::api::core::v1::PodSpec) -> Vec<HostPortRequest> {
    let sidecars = spec.init_containers.iter().flatten().filter(|c| c.restart_policy.as_deref() == Some("Always"));
    let ports = spec.containers.iter().chain(sidecars).flat_map(|container| container.ports.iter().flatten());
    ports
        .filter_map(|port| {
            let number = port.host_port.or((spec.host_network == Some(true)).then_some(port.container_port))?;
            let ip = port.host_ip.clone().unwrap_or_default();
            (number > 0).then(|| HostPortRequest {
                protocol: port.protocol.clone().unwrap_or_else(|| "TCP".to_owned()),
                port: number,
                ip: if matches!(ip.as_str(), "0.0.0.0" | "::") { String::new() } else { ip },
            })
        })
        .collect()
}
