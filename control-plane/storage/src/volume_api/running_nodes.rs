//! Adds the hazard `still-runs` to the plans that take volumes from a node.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    hazards::Hazard,
    standby::PlannedPromotion,
    volume_copies::VolumeRecord,
    volume_operations::{OperationSource, OperationSpec},
};
use copepod_apiserver::still_runs;
use futures::future::join_all;

use crate::backups::ClusterBackups;

/// `requested` is the node that the user gives up. After a restore of the state, a PV may point to another one.
pub async fn add_to_promotions(backups: &ClusterBackups, requested: Option<&str>, plans: &mut [PlannedPromotion]) {
    let nodes_of = |plan: &PlannedPromotion| match plan.source {
        Some(_) => BTreeSet::from([plan.from.clone(), requested.unwrap_or(&plan.from).to_owned()]),
        None => BTreeSet::new(),
    };
    let nodes = plans.iter().flat_map(nodes_of).collect();
    let hazards = by_node(backups, nodes).await;

    for plan in plans {
        let own = nodes_of(plan);
        plan.hazards.extend(own.iter().filter_map(|node| hazards.get(node)).cloned());
    }
}

/// Returns the nodes whose volumes an adoption replaces with copies on another node. Other operations have none.
pub fn left_by_adoption(backups: &ClusterBackups, namespace: &str, spec: &OperationSpec) -> BTreeSet<String> {
    if !matches!(spec.source, OperationSource::Copy { .. }) {
        return BTreeSet::new();
    }

    let view = backups.store.view();
    let volumes = spec.claims.iter().filter_map(|claim| view.bound_volume(namespace, claim));
    let nodes = volumes.filter_map(|volume| Some(VolumeRecord::of(&volume)?.node.to_owned()));
    nodes.filter(|node| Some(node) != spec.node.as_ref()).collect()
}

/// Returns the hazard of each node that still runs.
pub async fn by_node(backups: &ClusterBackups, nodes: BTreeSet<String>) -> BTreeMap<String, Hazard> {
    let view = backups.store.view();
    let checks: Vec<_> = nodes.iter().map(|node| still_runs(&view, &*backups.tunnels, node)).collect();
    let found = join_all(checks).await;

    nodes.into_iter().zip(found).filter_map(|(node, hazard)| Some((node, hazard?))).collect()
}
