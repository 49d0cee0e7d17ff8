//! Counts the voting servers that are left without some machines.

use copepod_api::{Object, k8s_openapi::api::discovery::v1::EndpointSlice};
use copepod_controllers::nodes::servers::KnownServer;
use copepod_problems::QuorumAfterLoss;
use copepod_store::View;

/// Returns `None` if the machines run no voting server.
pub fn without(view: &View, servers: &[KnownServer], nodes: &[&Object]) -> Option<QuorumAfterLoss> {
    let voters = servers.iter().filter(|server| server.is_voter);
    let (lost, others): (Vec<_>, Vec<_>) = voters.partition(|server| nodes.iter().any(|node| server.runs_on(node)));
    if lost.is_empty() {
        return None;
    }

    let remaining = others.iter().filter(|server| !is_down(view, server)).count();
    Some(QuorumAfterLoss { voters: lost.len() + others.len(), remaining })
}

/// The leader records this in the endpoints of the Service `kubernetes`, so every server gives the same answer.
fn is_down(view: &View, server: &KnownServer) -> bool {
    let slice = view.get::<EndpointSlice>("default", "kubernetes");
    let mut endpoints = slice.iter().flat_map(|slice| slice.endpoints.iter().flatten());

    endpoints.any(|endpoint| {
        endpoint.addresses.iter().any(|address| address == server.host())
            && endpoint.conditions.as_ref().is_some_and(|conditions| conditions.ready == Some(false))
    })
}
