//! Commands that change one object, as they can be run.

use copepod_api::{Key, shell_word};
use serde_json::{Map, Value, json};

/// `TYPE/NAME`, with the namespace if it has one.
pub fn target(key: &Key) -> String {
    let object = shell_word(&format!("{}/{}", key.resource, key.name()));
    if key.namespace().is_empty() { object } else { format!("{object} -n {}", key.namespace()) }
}

/// The command for a merge patch. It is `copepod annotate` if the patch changes only annotations.
pub fn patch_command(key: &Key, patch: &Value) -> String {
    if let Some(annotations) = patch["metadata"]["annotations"].as_object()
        && *patch == json!({"metadata": {"annotations": annotations}})
    {
        return annotate_command(key, annotations);
    }

    format!("copepod patch {} --type merge -p {}", target(key), shell_word(&patch.to_string()))
}

fn annotate_command(key: &Key, annotations: &Map<String, Value>) -> String {
    let mut command = format!("copepod annotate {}", target(key));
    for (name, value) in annotations {
        command += &match value.as_str() {
            Some(value) => format!(" {}={}", shell_word(name), shell_word(value)),
            None => format!(" {}-", shell_word(name)),
        };
    }

    if annotations.values().any(Value::is_string) {
        command += " --overwrite";
    }
    command
}
