//! The state of the pod network, for a condition of the node.

/// The state of the node's network, as its `NetworkUnavailable` condition reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkCondition {
    pub is_available: bool,
    pub reason: &'static str,
    pub message: String,
}

impl NetworkCondition {
    /// Nodes that are alive answer no probes. The fault may be theirs, so this taints none.
    pub const PEERS_UNREACHABLE: &str = "PeersUnreachable";
    /// Some pods cannot be reached. The cause may be the same on all nodes, so this taints none.
    pub const ROUTES_BROKEN: &str = "RoutesBroken";
    /// No name server of the machine resolves names. Other nodes probably have the same ones, so this taints none.
    pub const NAME_SERVERS_DOWN: &str = "NameServersDown";

    pub fn is_fault(&self) -> bool {
        self.status() != "False"
    }

    /// The `status` of the condition.
    pub fn status(&self) -> &'static str {
        match (self.is_available, self.reason) {
            (false, _) => "True",
            (true, Self::PEERS_UNREACHABLE | Self::ROUTES_BROKEN | Self::NAME_SERVERS_DOWN) => "Unknown",
            (true, _) => "False",
        }
    }
}

impl Default for NetworkCondition {
    fn default() -> NetworkCondition {
        let message = "no fault is known; pod traffic to other nodes has not been probed".to_owned();
        NetworkCondition { is_available: true, reason: "NotProbed", message }
    }
}
