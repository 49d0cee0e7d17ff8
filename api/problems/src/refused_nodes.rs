//! The nodes whose agents reach the leader, but whose writes an admission webhook refuses.
//!
//! Such a node looks like a machine that is down. Only the leader sees the difference, so it stores the list for the
//! diagnoses of all servers.

use copepod_api::{Key, resource::CONFIG_MAPS};

use crate::ALERTS_NAMESPACE;

/// Returns the key of the ConfigMap with the list. Each entry is the name of a node, and its value is the webhook
/// configuration as commands take it: `validatingwebhookconfiguration/NAME`.
pub fn refused_nodes_key() -> Key {
    Key::new(CONFIG_MAPS, ALERTS_NAMESPACE, "copepod-refused-nodes")
}
