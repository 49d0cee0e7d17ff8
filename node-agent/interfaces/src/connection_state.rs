//! The state of a node's connection to its cluster, for its operator.

/// Covers the time from the first start until the node is deleted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum AgentConnectionState {
    /// The node has not joined yet, or has not taken over its running containers yet.
    #[default]
    Starting,
    /// The last attempt to join has failed, for this reason.
    Joining(String),
    /// Another machine is this node. The agent has stopped its pods and connects no more. The text says what to do.
    Duplicate(String),
    /// No server answers, with the reason of the last one. Pods run on as they were assigned.
    Disconnected(String),
    /// A session with this server is established.
    Connected { server: String },
    /// The Node object was deleted during a session. The node gets no pods until the next session, which creates it
    /// again.
    Deleted,
}

impl AgentConnectionState {
    /// One line that also says what to do.
    pub fn told(&self, node: &str) -> String {
        match self {
            AgentConnectionState::Starting => format!("node {node} is starting, or waiting to join the cluster"),
            AgentConnectionState::Joining(why) => format!("node {node} has not joined the cluster yet ({why})"),
            AgentConnectionState::Duplicate(why) => format!("this machine does not run node {node}: {why}"),
            AgentConnectionState::Disconnected(why) => format!(
                "node {node} is not connected to a server ({why}); its pods keep running. If all servers have new \
                 addresses, restart the agent with --server"
            ),
            AgentConnectionState::Connected { server } => format!("node {node} is connected to server {server}"),
            AgentConnectionState::Deleted => format!(
                "node {node} was deleted from the cluster: its pods are stopped and it gets no new ones; restart this \
                 agent to register it again, or remove it with `copepod uninstall`"
            ),
        }
    }
}
