//! A node whose disk returns errors or has become read-only.
//!
//! Such a node is Ready, so its volumes cannot be promoted or restored elsewhere. It usually cannot hand them over
//! either, because a move writes to its disk. Every message about it therefore gives the advice of this module.

use k8s_openapi::api::core::v1::Node;

use crate::Object;

/// The reason of a node's `DiskPressure` if its disk returns errors, however much space it has.
pub const DISK_FAILING: &str = "DiskFailing";

pub fn is_failing(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|it| it.status == "True" && it.reason.as_deref() == Some(DISK_FAILING))
}

/// Returns the advice for a node with local volumes, or `None` if its disk works.
pub fn advice_for(node: &Object) -> Option<String> {
    let name = node.key.name();
    let promote = format!("run `copepod volume promote --node {name}`");
    node.decoded().is_ok_and(|node| is_failing(&node)).then(|| advice(name, &promote))
}

/// `when_off` says how to continue without the node.
pub fn advice(node: &str, when_off: &str) -> String {
    format!(
        "restart the machine of {node}, and check its file system with fsck; its kernel log has the errors. If the disk \
         is broken, switch the machine off, wait until the node is NotReady, and {when_off}"
    )
}
