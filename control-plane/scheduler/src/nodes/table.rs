//! The nodes, as columns.
//!
//! Filters and scores read one or two columns over thousands of nodes; rows with all fields would drag the rest through
//! the cache as well. A node keeps its row as long as it exists; rows of deleted nodes are used again.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use copepod_api::{
    NamespacedName, NodeReadiness, Object,
    k8s_openapi::api::core::v1::{Node, Taint},
    pod::resource_requests::ResourceAmounts,
};

use crate::{
    nodes::{candidates::CandidateCache, topology::Topology},
    pods::{
        by_shape::{PodShapeGroup, PodsByShape},
        raw_pod::is_leaving,
        shape::{HostPortRequest, LabelMap, PodShape},
    },
    weights::{MeasuredMemory, OwnedSet, PodWeight, PodWeights},
};

#[derive(Clone, Default)]
pub struct NodeTable {
    rows: BTreeMap<Arc<str>, usize>,
    free: Vec<usize>,
    pub names: Vec<Option<Arc<str>>>,
    pub labels: Vec<LabelMap>,
    pub taints: Vec<Vec<Taint>>,
    /// The taints that only rank a node last. They are not among `taints`.
    pub pressure_taints: Vec<Vec<Taint>>,
    /// Whether the node has a drain request.
    pub drained: Vec<bool>,
    pub cordoned: Vec<bool>,
    pub capacity: Vec<ResourceAmounts>,
    pub used: Vec<ResourceAmounts>,
    /// The sum of the weights of each node's pods. Call `update_loads` before reading it.
    pub load: Vec<PodWeight>,
    weights: PodWeights,
    /// Rows with pods whose weights may have changed since they were added.
    stale_loads: BTreeSet<usize>,
    pub ports: Vec<BTreeMap<HostPortRequest, usize>>,
    /// How many claims the pods of a node name, each as often as it is named.
    pub n_claims: Vec<usize>,
    pub images: Vec<BTreeSet<String>>,
    pods_on: Vec<BTreeSet<NamespacedName>>,
    pods: BTreeMap<NamespacedName, PlacedPod>,
    pub crowds: PodsByShape,
    pub cached_candidates: CandidateCache,
    topologies: RefCell<BTreeMap<String, Arc<Topology>>>,
}

/// How many topologies are cached, one for each label that rules use. A cluster has a handful.
const TOPOLOGIES_MAX: usize = 64;

/// What has changed about a node.
#[derive(Clone, Copy)]
pub struct NodeChange {
    pub is_new: bool,
    pub matters: bool,
    /// Its labels, and so the domains that it is in.
    pub domains: bool,
}

/// A pod on a node.
#[derive(Clone)]
pub struct PlacedPod {
    pub pod: Arc<Object>,
    pub node: Arc<str>,
    pub shape: PodShape,
}

impl NodeTable {
    pub fn knows(&self, node: &str) -> bool {
        self.rows.contains_key(node)
    }

    pub fn rows(&self) -> impl Iterator<Item = usize> + '_ {
        self.rows.values().copied()
    }

    pub fn count(&self) -> usize {
        self.rows.len()
    }

    pub fn row(&self, node: &str) -> Option<usize> {
        self.rows.get(node).copied()
    }

    pub fn name(&self, row: usize) -> Arc<str> {
        self.names[row].clone().unwrap_or_else(|| "".into())
    }

    /// Records a node; `None` if the object cannot be decoded.
    pub fn put_node(&mut self, object: &Object) -> Option<NodeChange> {
        // Not kept decoded: what matters is in the columns.
        let node: Node = object.decoded().ok()?;
        let name: Arc<str> = object.key.name.name.clone();
        let is_new = !self.knows(&name);
        let spec = node.spec.clone().unwrap_or_default();
        let status = node.status.as_ref();
        let mut taints = taints(object.node_facts().health, spec.taints.unwrap_or_default());
        let pressure_taints = super::pressure::take_pressure_taints(&mut taints);
        let cordoned = spec.unschedulable == Some(true) || object.meta.is_terminating();
        let drained = copepod_api::drain::is_requested(&object.meta);
        let capacity = status
            .and_then(|status| status.allocatable.as_ref().or(status.capacity.as_ref()))
            .map(ResourceAmounts::read)
            .unwrap_or_default();
        let images: BTreeSet<String> = status
            .and_then(|status| status.images.as_ref())
            .into_iter()
            .flatten()
            .flat_map(|image| image.names.clone().unwrap_or_default())
            .collect();
        let row = match self.rows.get(&name) {
            Some(row) => *row,
            None => self.new_row(name),
        };
        let labels = object.meta.labels.to_map();
        let domains = self.labels[row] != labels;
        let matters = self.taints[row] != taints
            || self.pressure_taints[row] != pressure_taints
            || self.cordoned[row] != cordoned
            || self.drained[row] != drained
            || self.capacity[row] != capacity
            || domains;
        if matters {
            self.cached_candidates.clear();
        } else if self.images[row] != images {
            // Images change how well the node scores, not whether pods may run there.
            self.cached_candidates.touch(row);
        }
        if domains {
            self.topologies.get_mut().clear();
        }
        self.taints[row] = taints;
        self.pressure_taints[row] = pressure_taints;
        self.cordoned[row] = cordoned;
        self.drained[row] = drained;
        self.capacity[row] = capacity;
        self.images[row] = images;
        self.labels[row] = labels;
        Some(NodeChange { is_new, matters, domains })
    }

    fn new_row(&mut self, name: Arc<str>) -> usize {
        let row = self.free.pop().unwrap_or_else(|| {
            self.names.push(None);
            self.labels.push(LabelMap::new());
            self.taints.push(Vec::new());
            self.pressure_taints.push(Vec::new());
            self.drained.push(false);
            self.cordoned.push(false);
            self.capacity.push(ResourceAmounts::default());
            self.used.push(ResourceAmounts::default());
            self.load.push(PodWeight::default());
            self.ports.push(BTreeMap::new());
            self.n_claims.push(0);
            self.images.push(BTreeSet::new());
            self.pods_on.push(BTreeSet::new());
            self.names.len() - 1
        });
        self.names[row] = Some(name.clone());
        self.used[row] = ResourceAmounts::default();
        self.load[row] = PodWeight::default();
        self.ports[row].clear();
        self.n_claims[row] = 0;
        self.pods_on[row].clear();
        self.rows.insert(name, row);
        self.nodes_changed();
        row
    }

    fn nodes_changed(&mut self) {
        self.cached_candidates.clear();
        self.topologies.get_mut().clear();
    }

    /// The domains of a label.
    pub fn topology(&self, key: &str) -> Arc<Topology> {
        if let Some(known) = self.topologies.borrow().get(key) {
            return known.clone();
        }
        let topology = Arc::new(Topology::of(self, key));
        let mut topologies = self.topologies.borrow_mut();
        if topologies.len() >= TOPOLOGIES_MAX {
            topologies.clear();
        }
        topologies.insert(key.to_owned(), topology.clone());
        topology
    }

    pub fn remove_node(&mut self, name: &str) -> bool {
        let Some(row) = self.rows.remove(name) else { return false };
        self.nodes_changed();
        self.names[row] = None;
        for pod in std::mem::take(&mut self.pods_on[row]) {
            if let Some(placed) = self.pods.get(&pod) {
                self.crowds.remove(&placed.shape, is_leaving(&placed.pod), row);
            }
        }
        self.free.push(row);
        true
    }

    /// Records that a pod takes room on a node.
    pub fn add(&mut self, pod: &Arc<Object>, node: &str, shape: &PodShape) {
        let name = &pod.key.name;
        self.remove(name);
        if let Some(row) = self.row(node) {
            self.take(row, shape, self.weights.of_placed(pod, shape));
            self.pods_on[row].insert(name.clone());
            self.crowds.add(shape, is_leaving(pod), row);
        }
        self.pods.insert(name.clone(), PlacedPod { pod: pod.clone(), node: node.into(), shape: shape.clone() });
    }

    /// Adds a pod again that was removed to try something.
    pub fn put_back(&mut self, placed: &PlacedPod) {
        self.add(&placed.pod, &placed.node, &placed.shape);
    }

    /// Replaces a pod by a later revision of it; false if the table does not have it on that node.
    pub fn renew(&mut self, pod: &Arc<Object>) -> bool {
        match self.pods.get_mut(&pod.key.name) {
            Some(placed) if pod.node.as_deref() == Some(&*placed.node) => {
                placed.pod = pod.clone();
                true
            }
            _ => false,
        }
    }

    /// The pods on a node.
    pub fn pods_at(&self, row: usize) -> impl Iterator<Item = &PlacedPod> {
        self.pods_on[row].iter().filter_map(|name| self.pods.get(name))
    }

    /// The name of a pod that uses a claim.
    pub fn user_of(&self, namespace: &str, claim: &str) -> Option<&str> {
        let has = |placed: &&PlacedPod| placed.shape.claims.iter().any(|own| own == claim);
        let mut users = self.pods.values().filter(|placed| placed.shape.namespace == namespace).filter(has);
        users.next().map(|placed| placed.pod.key.name())
    }

    /// The rows of the nodes with a pod that uses one of these claims, some of them repeatedly.
    pub fn rows_with_claims<'a>(
        &'a self,
        namespace: &'a str,
        is_wanted: &'a dyn Fn(&str) -> bool,
    ) -> impl Iterator<Item = usize> + 'a {
        let crowds = self.crowds.all().filter(move |crowd| crowd.shape.namespace == namespace);
        let users = crowds.filter(move |crowd| crowd.shape.claims.iter().any(|claim| is_wanted(claim)));
        users.flat_map(|crowd| crowd.rows().map(|(row, _)| row))
    }

    /// The id of the shape with which a pod was added.
    pub fn shape_of(&self, name: &NamespacedName) -> Option<usize> {
        self.pods.get(name).map(|placed| placed.shape.id())
    }

    /// Removes a pod and frees its room. Returns what the table had of it.
    pub fn remove(&mut self, name: &NamespacedName) -> Option<PlacedPod> {
        let placed = self.pods.remove(name)?;
        if let Some(row) = self.row(&placed.node)
            && self.pods_on[row].remove(name)
        {
            self.release(row, &placed.shape, self.weights.of_placed(&placed.pod, &placed.shape));
            self.crowds.remove(&placed.shape, is_leaving(&placed.pod), row);
        }
        Some(placed)
    }

    pub fn weights(&self) -> &PodWeights {
        &self.weights
    }

    /// Whether the pods of a group are neither leaving nor being replaced by a rollout.
    pub fn will_stay(&self, crowd: &PodShapeGroup) -> bool {
        !crowd.is_leaving && !self.weights.is_superseded(&crowd.shape)
    }

    pub fn set_measured_memory(&mut self, measured: MeasuredMemory) {
        if measured != self.weights.measured {
            self.stale_loads.extend(self.rows.values());
        }

        // An equal value is kept too, so that the next comparison with it ends at the pointer.
        self.weights.measured = measured;
    }

    /// Records the workload of a ReplicaSet or Job, or that it has none.
    pub fn put_set(&mut self, uid: &str, set: Option<OwnedSet>) {
        if self.weights.sets.get(uid) == set.as_ref() {
            return;
        }

        match set {
            Some(set) => self.weights.sets.insert(uid.to_owned(), set),
            None => self.weights.sets.remove(uid),
        };

        for crowd in self.crowds.of_owner(uid) {
            self.stale_loads.extend(crowd.rows().map(|(row, _)| row));
        }
    }

    /// Sums up the loads again that new measurements or rollouts have changed.
    pub fn update_loads(&mut self) {
        for row in std::mem::take(&mut self.stale_loads) {
            let weights = self.pods_at(row).map(|placed| self.weights.of_placed(&placed.pod, &placed.shape));
            self.load[row] = weights.fold(PodWeight::default(), PodWeight::plus);
        }
    }

    /// Takes the room of one pod without recording which one: for trying.
    pub fn take(&mut self, row: usize, shape: &PodShape, weight: PodWeight) {
        self.load[row] = self.load[row].plus(weight);
        self.used[row].add(&shape.requests);
        self.n_claims[row] += shape.claims.len();
        for port in &shape.ports {
            *self.ports[row].entry(port.clone()).or_insert(0) += 1;
        }
    }

    pub fn release(&mut self, row: usize, shape: &PodShape, weight: PodWeight) {
        self.load[row] = self.load[row].minus(weight);
        self.used[row].subtract(&shape.requests);
        self.n_claims[row] -= shape.claims.len();
        for port in &shape.ports {
            if let Some(users) = self.ports[row].get_mut(port) {
                *users -= 1;
                if *users == 0 {
                    self.ports[row].remove(port);
                }
            }
        }
    }
}

/// A node's taints, with those that follow from its readiness and may not have been written yet.
fn taints(health: NodeReadiness, mut taints: Vec<Taint>) -> Vec<Taint> {
    let implied = match health {
        NodeReadiness::Ready => None,
        NodeReadiness::Unknown => Some("node.kubernetes.io/unreachable"),
        NodeReadiness::NotReady => Some("node.kubernetes.io/not-ready"),
    };
    if let Some(key) = implied.filter(|key| !taints.iter().any(|taint| taint.key == *key)) {
        taints.push(Taint { key: key.to_owned(), effect: "NoSchedule".to_owned(), ..Taint::default() });
    }
    taints
}
