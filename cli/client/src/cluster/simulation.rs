//! Recognizes the nodes of `copepod up --simulated`, so that commands do not suggest that something runs on them.

use serde_json::Value;

/// What commands print on standard error.
pub const NOTE: &str = "note: this cluster is simulated: pods are scheduled and reported, but no container runs";

/// Returns whether a node's `containerRuntimeVersion` is that of a simulated node.
pub fn is_simulated_runtime(version: &Value) -> bool {
    version.as_str().is_some_and(|version| version.starts_with("simulated://"))
}
