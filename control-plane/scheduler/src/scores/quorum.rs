//! With two machines, prefers the one without the server for the first replica of a workload that has no data.
//!
//! If that node fails, the server replaces the pod. If the server's machine fails, nothing can be replaced, but the pod
//! keeps running. A pod on the server's machine survives only the first of these failures.

use copepod_api::{
    Object,
    k8s_openapi::api::{apps::v1::ReplicaSet, core::v1::PodSpec, discovery::v1::EndpointSlice},
    node::restriction::SEEN_AT_ANNOTATION,
    resource::{NODES, REPLICA_SETS},
};
use copepod_store::View;

use crate::{
    filters::CountScope,
    nodes::table::NodeTable,
    pods::shape::PodShape,
    scores::{POINT, SchedulingContext},
};

/// More than any difference in load, and less than the price of another replica on the node.
const WEIGHT: i64 = 200 * POINT;

/// The preference ends where the node's pods would need more than this share of its memory, by their measurements.
/// Rebalancing has the same limit.
const MEMORY_PERCENT_MAX: i64 = 80;

/// Returns the node that runs no server, if the cluster is two nodes and the other one runs the only server.
pub fn node_without_server(view: &View) -> Option<&Object> {
    if view.count(&NODES) != 2 {
        return None;
    }

    let servers = view.get::<EndpointSlice>("default", "kubernetes")?;
    let [server] = servers.endpoints.as_deref()? else { return None };
    let runs_server = |node: &Object| {
        node.meta.annotations.get(SEEN_AT_ANNOTATION).is_some_and(|seen| server.addresses.iter().any(|it| it == seen))
    };

    let mut others = view.objects(&NODES, None).filter(|node| !runs_server(node));
    let node = others.next()?;
    others.next().is_none().then_some(&**node)
}

/// Returns the row of the node that pods of this shape prefer.
pub fn preferred_row(table: &NodeTable, view: &View, shape: &PodShape) -> Option<usize> {
    let node = node_without_server(view)?;

    let owner = shape.owner.as_ref().filter(|_| shape.claims.is_empty())?;
    let set = view.objects(&REPLICA_SETS, Some(&shape.namespace)).find(|set| set.meta.uid == *owner)?;
    let spec = set.typed::<ReplicaSet>().ok()?.spec.as_ref()?.template.as_ref()?.spec.as_ref()?;
    if uses_host_path(spec) { None } else { table.row(node.key.name()) }
}

pub fn score(context: &SchedulingContext<'_>, row: usize) -> i64 {
    if context.quorum_row != Some(row) || context.count_scope == CountScope::Domain || context.replicas.on(row) > 0 {
        return 0;
    }

    let measured = context.table.load[row].plus(context.weight).measured_memory;
    if measured <= context.table.capacity[row].memory / 100 * MEMORY_PERCENT_MAX { WEIGHT } else { 0 }
}

fn uses_host_path(pod: &PodSpec) -> bool {
    pod.volumes.iter().flatten().any(|volume| volume.host_path.is_some())
}
