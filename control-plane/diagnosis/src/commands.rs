//! Commands that change one object, as they can be run.

use copepod_api::{Key, shell_word};
use serde_json::Value;

/// `TYPE/NAME`, with the namespace if it has one.
pub fn target(key: &Key) -> String {
    let object = shell_word(&format!("{}/{}", key.resource, key.name()));
    if key.namespace().is_empty() { object } else { format!("{object} -n {}", key.namespace()) }
}

/// The command for a merge patch.
pub fn patch_command(key: &Key, patch: &Value) -> String {
    format!("copepod patch {} --type merge -p {}", target(key), shell_word(&patch.to_string()))
}
