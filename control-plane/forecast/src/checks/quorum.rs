//! Counts the voting servers that are left without some machines.

use copepod_api::{
    Object,
    json::{list_at, text_at},
    k8s_openapi::api::discovery::v1::EndpointSlice,
};
use copepod_problems::QuorumAfterLoss;
use copepod_store::View;

/// A member of the control plane.
pub struct KnownServer {
    pub name: String,
    /// `host:port`.
    pub address: String,
    pub is_voter: bool,
}

/// Returns `None` if the machines run no voting server.
pub fn without(view: &View, servers: &[KnownServer], nodes: &[&Object]) -> Option<QuorumAfterLoss> {
    let voters = servers.iter().filter(|server| server.is_voter);
    let (lost, others): (Vec<_>, Vec<_>) = voters.partition(|server| nodes.iter().any(|node| server.runs_on(node)));
    if lost.is_empty() {
        return None;
    }

    let remaining = others.iter().filter(|server| !server.is_down(view)).count();
    Some(QuorumAfterLoss { voters: lost.len() + others.len(), remaining })
}

impl KnownServer {
    /// A server shares a machine with a node if it has the node's name or one of its addresses.
    pub fn runs_on(&self, node: &Object) -> bool {
        self.name == node.key.name()
            || list_at(&node.to_value(), "status.addresses").iter().any(|it| text_at(it, "address") == self.host())
    }

    /// The leader records this in the endpoints of the Service `kubernetes`, so every server gives the same answer.
    fn is_down(&self, view: &View) -> bool {
        let slice = view.get::<EndpointSlice>("default", "kubernetes");
        let mut endpoints = slice.iter().flat_map(|slice| slice.endpoints.iter().flatten());

        endpoints.any(|endpoint| {
            endpoint.addresses.iter().any(|address| address == self.host())
                && endpoint.conditions.as_ref().is_some_and(|conditions| conditions.ready == Some(false))
        })
    }

    fn host(&self) -> &str {
        self.address.rsplit_once(':').map_or(&*self.address, |(host, _)| host).trim_matches(['[', ']'])
    }
}
