//! A pod runs where its volumes are.
//!
//! A claim that no pod has used yet may have no volume (`WaitForFirstConsumer`). It gets one on the node of its first
//! pod: an existing free volume, or a new one. Agents make their volumes while the pod starts. Where an external
//! provisioner makes the volume, the pod waits, nominated for the node that the provisioner was given.

use std::collections::BTreeSet;

use copepod_api::{
    LabelSelector, Quantity, TypedObject,
    k8s_openapi::api::{
        core::v1::{PersistentVolume, PersistentVolumeClaim, TopologySelectorTerm},
        storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass},
    },
    persistent_volumes,
    volume_state::{ClaimMarks, VolumeMarks},
};
use copepod_store::{View, previews::data_to_copy};

use super::Filter;
use crate::{filters::FilterContext, fit_error::FilterReason, nodes::table::NodeTable, pods::shape::PodShape};

pub const FILTER: Filter = Filter { fits, why };

const UNBOUND: &str = "pod has unbound immediate PersistentVolumeClaims";

/// What the claims of a class of pods require of nodes.
#[derive(Default)]
pub struct VolumeBindingState {
    volumes: Vec<TypedObject<PersistentVolume>>,
    /// The nodes on which agents make volumes for the claims, and those on which a `hostPath` PV has its first pod.
    nodes: Vec<String>,
    /// Why no node can take the pods.
    pub obstacle: Option<String>,
    /// Claims that get their volumes on the node that is chosen for the pod.
    pub unbound: Vec<UnboundClaim>,
    /// The node on which an external provisioner makes a volume that the pods wait for.
    pub awaited: Option<String>,
    /// A claim is `ReadWriteOncePod`: only one pod may use it.
    pub are_exclusive: bool,
    /// A `hostPath` PV will be tied to the node of the first pod.
    awaits_first_use: bool,
}

/// A claim without a volume.
pub struct UnboundClaim {
    pub claim: TypedObject<PersistentVolumeClaim>,
    /// The volumes that match the claim and that nobody has, the smallest first.
    free: Vec<TypedObject<PersistentVolume>>,
    pub maker: VolumeProvisioner,
    /// Where the class allows volumes; everywhere if empty.
    topologies: Vec<TopologySelectorTerm>,
    /// The nodes from which the driver has room for the volume; `None` if it does not say.
    room: Option<Vec<LabelSelector>>,
    /// The rows of the nodes at which the driver has registered. A provisioner that is given another node fails for good.
    /// Empty if there are none, as for provisioners that are no CSI drivers.
    with_driver: BTreeSet<usize>,
}

/// Who makes the volumes of a storage class.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VolumeProvisioner {
    Nobody,
    /// The agent of the node, when the pod starts there.
    Agent,
    /// An external provisioner, which is given the selected node.
    Provisioner,
}

/// What happens to an unbound claim on a node: it takes a volume, or one is made for it.
pub struct VolumeChoice<'a> {
    pub unbound: &'a UnboundClaim,
    pub volume: Option<&'a TypedObject<PersistentVolume>>,
}

impl VolumeBindingState {
    pub fn of(table: &NodeTable, view: &View, shape: &PodShape) -> VolumeBindingState {
        let mut claims = VolumeBindingState::default();
        for name in &shape.claims {
            if let Err(obstacle) = claims.add(table, view, shape, name) {
                claims.obstacle = Some(obstacle);
            }
        }
        claims
    }

    /// Whether the place of one pod decides where the others of its class can run.
    pub fn depends_on_first_pod(&self) -> bool {
        !self.unbound.is_empty() || self.are_exclusive || self.awaits_first_use
    }

    fn add(&mut self, table: &NodeTable, view: &View, shape: &PodShape, name: &str) -> Result<(), String> {
        let claim = view.get::<PersistentVolumeClaim>(&shape.namespace, name);
        let claim = claim.ok_or_else(|| format!("persistentvolumeclaim \"{name}\" not found"))?;
        if claim.meta().is_terminating() {
            return Err(format!("persistentvolumeclaim \"{name}\" is being deleted"));
        }
        if let Some(hold) = ClaimMarks::of(&claim).adoption_hold(name) {
            return Err(hold);
        }
        if shape.own_claims.iter().any(|own| own == name) && !persistent_volumes::is_owned_by_pod(&claim, &shape.uid) {
            return Err(format!("persistentvolumeclaim \"{name}\" was not created for this pod"));
        }
        if persistent_volumes::is_single_pod(&claim) {
            self.are_exclusive = true;
            if let Some(user) = table.user_of(&shape.namespace, name) {
                let why =
                    "node has pod using PersistentVolumeClaim with the same name and ReadWriteOncePod access mode";
                return Err(format!("{why}: {user} uses \"{name}\""));
            }
        }
        let spec = claim.spec.clone().unwrap_or_default();
        if let Some(named) = spec.volume_name.filter(|volume| !volume.is_empty()) {
            let is_pending = claim.status.as_ref().is_none_or(|status| status.phase.as_deref() == Some("Pending"));
            return match view.get::<PersistentVolume>("", &named) {
                Some(volume) if persistent_volumes::is_bound_to(&claim, &volume) => {
                    let hold = VolumeMarks::of(&volume).pod_hold(name);
                    self.follow_first_use(table, shape, name, &volume);
                    self.volumes.push(volume);
                    hold.map_or(Ok(()), Err)
                }
                None if !is_pending => Err(format!("persistentvolumeclaim \"{name}\" has lost its volume")),
                _ => Err(format!("{UNBOUND}: \"{name}\" is not bound to its requested volume \"{named}\"")),
            };
        }
        if data_to_copy(view, &shape.namespace, name).is_some() {
            return Err(format!("{UNBOUND}: \"{name}\" is waiting for the copy of its data"));
        }
        let class = spec.storage_class_name.filter(|class| !class.is_empty());
        let class = class.and_then(|class| view.get::<StorageClass>("", &class)).ok_or(UNBOUND)?;
        let maker = match class.provisioner.as_str() {
            persistent_volumes::LOCAL_PROVISIONER => VolumeProvisioner::Agent,
            persistent_volumes::NO_PROVISIONER => VolumeProvisioner::Nobody,
            _ => VolumeProvisioner::Provisioner,
        };
        // A copy of a local volume is made on the node of its source, whatever pod asks for it.
        let source = spec.data_source_ref.map(|it| it.kind).or(spec.data_source.map(|it| it.kind));
        if maker == VolumeProvisioner::Agent
            && matches!(source.as_deref(), Some("PersistentVolumeClaim" | "VolumeSnapshot"))
        {
            return Err(format!("{UNBOUND}: \"{name}\" is waiting for its data source to be cloned"));
        }
        if maker != VolumeProvisioner::Agent && !persistent_volumes::waits_for_pod(&class) {
            return Err(UNBOUND.to_owned());
        }
        // A node that is gone will get no volume, whoever was to make it.
        let node =
            claim.meta().annotations.get(persistent_volumes::SELECTED_NODE_ANNOTATION).filter(|node| table.knows(node));
        match (node, maker) {
            (Some(node), VolumeProvisioner::Agent) => self.nodes.push(node.to_owned()),
            (Some(node), VolumeProvisioner::Provisioner) => {
                self.awaited = Some(node.to_owned());
                let who = &class.provisioner;
                return Err(format!("waiting for {who} to provision the volume of \"{name}\" on node {node}"));
            }
            _ => {
                // A volume was reserved for the claim when an earlier pod with it was scheduled.
                if view.list::<PersistentVolume>(None).any(|volume| is_kept(&volume, &claim)) {
                    return Err(format!("{UNBOUND}: \"{name}\" is about to bind to the volume reserved for it"));
                }
                let free = persistent_volumes::available_volumes(view.list::<PersistentVolume>(None), &claim);
                let topologies = class.allowed_topologies.clone().unwrap_or_default();
                let room = room(view, &class, &claim);
                let has_driver = |node: &CSINode| node.spec.drivers.iter().any(|it| it.name == class.provisioner);
                let with_driver = view.list::<CSINode>(None).filter(|node| has_driver(node));
                let with_driver = with_driver.filter_map(|node| table.row(node.key().name())).collect();
                self.unbound.push(UnboundClaim { claim, free, maker, topologies, room, with_driver });
            }
        }
        Ok(())
    }

    /// Keeps the pods of a `hostPath` PV together until a controller has recorded their node in it.
    fn follow_first_use(&mut self, table: &NodeTable, shape: &PodShape, claim: &str, volume: &PersistentVolume) {
        // A pod that names its node, such as that of a DaemonSet, has no choice.
        if !needs_first_node(volume) || shape.nodes().is_some() {
            return;
        }

        let row = table.rows_with_claims(&shape.namespace, &|name| name == claim).next();
        match row {
            Some(row) => self.nodes.push(table.name(row).to_string()),
            None => self.awaits_first_use = true,
        }
    }

    fn reach(&self, context: &FilterContext<'_>, row: usize) -> bool {
        let name = context.table.name(row);
        self.nodes.iter().all(|node| **node == *name)
            && self.volumes.iter().all(|volume| is_there(context.table, row, volume))
            && (self.unbound.is_empty() || self.choose(context.table, row).is_some())
    }

    /// What happens to the unbound claims on a node; `None` if one of them can get no volume there.
    pub fn choose(&self, table: &NodeTable, row: usize) -> Option<Vec<VolumeChoice<'_>>> {
        let mut choices: Vec<VolumeChoice<'_>> = Vec::with_capacity(self.unbound.len());
        for unbound in &self.unbound {
            let is_taken = |volume: &TypedObject<PersistentVolume>| {
                choices.iter().any(|choice| choice.volume.is_some_and(|taken| taken.key() == volume.key()))
            };
            let volume = unbound.free.iter().find(|volume| !is_taken(volume) && is_there(table, row, volume));
            if volume.is_none() && !unbound.can_be_made(table, row) {
                return None;
            }
            choices.push(VolumeChoice { unbound, volume });
        }
        Some(choices)
    }
}

impl UnboundClaim {
    fn can_be_made(&self, table: &NodeTable, row: usize) -> bool {
        let labels = &table.labels[row];
        let holds = |term: &TopologySelectorTerm| {
            let mut rules = term.match_label_expressions.iter().flatten();
            rules.all(|rule| labels.get(&rule.key).is_some_and(|value| rule.values.contains(value)))
        };
        let is_allowed = self.topologies.is_empty() || self.topologies.iter().any(holds);
        let has_driver = self.with_driver.is_empty() || self.with_driver.contains(&row);
        self.maker != VolumeProvisioner::Nobody && is_allowed && has_driver && self.has_room(table, row)
    }

    fn has_room(&self, table: &NodeTable, row: usize) -> bool {
        self.room.as_ref().is_none_or(|places| places.iter().any(|place| place.matches(&table.labels[row])))
    }
}

/// Whether a PV is a directory of a machine, but does not say of which.
pub fn needs_first_node(volume: &PersistentVolume) -> bool {
    volume.spec.as_ref().is_some_and(|spec| spec.host_path.is_some() && spec.node_affinity.is_none())
}

/// Where a driver that publishes its capacity has enough for a claim.
fn room(view: &View, class: &TypedObject<StorageClass>, claim: &PersistentVolumeClaim) -> Option<Vec<LabelSelector>> {
    view.get::<CSIDriver>("", &class.provisioner).filter(|driver| driver.spec.storage_capacity == Some(true))?;
    let asked = persistent_volumes::requested_size(claim);
    let of_class = view.list::<CSIStorageCapacity>(None).filter(|it| it.storage_class_name == class.key().name());
    let places = of_class.filter_map(|it| {
        let largest = Quantity::parse(&it.maximum_volume_size.as_ref().or(it.capacity.as_ref())?.0).ok()?;
        LabelSelector::from_typed(it.node_topology.as_ref().filter(|_| largest >= asked)?).ok()
    });
    Some(places.collect())
}

fn is_kept(volume: &PersistentVolume, claim: &TypedObject<PersistentVolumeClaim>) -> bool {
    let holder = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()?.uid.as_deref());
    holder == Some(claim.uid()) && persistent_volumes::satisfies_reserved_claim(volume, claim)
}

fn is_there(table: &NodeTable, row: usize, volume: &PersistentVolume) -> bool {
    let (name, labels) = (table.name(row), &table.labels[row]);
    let label = |key: &str| labels.get(key).map(String::as_str);
    volume.spec.as_ref().is_some_and(|spec| persistent_volumes::is_reachable(spec, &name, label))
}

fn fits(context: &FilterContext<'_>, row: usize) -> bool {
    context.shape.claims.is_empty() || context.claims.obstacle.is_none() && context.claims.reach(context, row)
}

fn why<'a>(context: &FilterContext<'a>, row: usize, reasons: &mut Vec<FilterReason<'a>>) {
    match &context.claims.obstacle {
        Some(obstacle) => reasons.push(FilterReason::Claim(obstacle)),
        None if fits(context, row) => {}
        None if context.claims.unbound.is_empty() => reasons.push(FilterReason::Volume),
        None if !context.claims.unbound.iter().all(|claim| claim.has_room(context.table, row)) => {
            reasons.push(FilterReason::NoStorage);
        }
        None => reasons.push(FilterReason::NoVolume),
    }
}
