//! The state of a node's connection to its cluster, for its operator.

use copepod_api::join_first;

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
    /// The same, and these pods do not start until a server says that they are still this node's.
    AwaitingServer { why: String, pods: Vec<String> },
    /// A session with this server is established.
    Connected { server: String },
    /// The Node object was deleted, and with it the node's key has ended.
    Deleted,
}

/// How many waiting pods a line names.
const NAMED_PODS_MAX: usize = 10;

impl AgentConnectionState {
    pub fn with_unconfirmed_pods(self, pods: &[String]) -> AgentConnectionState {
        match self {
            AgentConnectionState::Disconnected(why) if !pods.is_empty() => {
                AgentConnectionState::AwaitingServer { why, pods: pods.to_vec() }
            }
            other => other,
        }
    }

    /// One line that also says what to do.
    pub fn told(&self, node: &str) -> String {
        match self {
            AgentConnectionState::Starting => format!("node {node} is starting, or waiting to join the cluster"),
            AgentConnectionState::Joining(why) => format!("node {node} has not joined the cluster yet ({why})"),
            AgentConnectionState::Duplicate(why) => format!("this machine does not run node {node}: {why}"),
            AgentConnectionState::Disconnected(why) => format!(
                "node {node} is not connected to a server ({why}); running pods keep running, but after a reboot, \
                 those that need a Secret wait for a server. If all servers have new addresses, restart the agent with \
                 --server"
            ),
            AgentConnectionState::AwaitingServer { why, pods } => {
                let named = join_first(pods, NAMED_PODS_MAX);
                format!(
                    "node {node} is not connected to a server ({why}). These pods wait for a server, because they may \
                     be running on another node by now: {named}. After a reboot, so do pods that need a Secret. \
                     If all servers have new addresses, restart the agent with --server"
                )
            }
            AgentConnectionState::Connected { server } => format!("node {node} is connected to server {server}"),
            AgentConnectionState::Deleted => format!(
                "node {node} was deleted from the cluster: its pods are stopped and its key is revoked. To join again, \
                 restart this agent with --token (`copepod token create`); or remove it with `copepod uninstall`"
            ),
        }
    }
}
