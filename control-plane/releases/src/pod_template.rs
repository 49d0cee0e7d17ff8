//! Whether two templates make the same pods.
//!
//! An empty field often means the same as a missing one: `env: []`, `hostNetwork: false`. Whoever tidies a manifest
//! does not want all pods replaced. Where the two have different meanings (`labelSelector: {}`,
//! `automountServiceAccountToken: false`), the templates differ.

use copepod_api::template_pins::inlined;
use serde_json::Value;

/// Maps that mean the same empty or missing. Elsewhere `{}` is a choice without options, which is not the same as none.
const MAPS: &[&str] = &["annotations", "labels", "limits", "matchLabels", "nodeSelector", "overhead", "requests"];

/// Fields for which `false`, 0 or an empty text means the same as a missing field.
const PLAIN: &[&str] = &[
    "hostIP",
    "hostIPC",
    "hostNetwork",
    "hostPID",
    "hostPort",
    "initialDelaySeconds",
    "readOnly",
    "stdin",
    "stdinOnce",
    "subPath",
    "tty",
    "value",
    "workingDir",
];

pub fn is_equivalent(left: &Value, right: &Value) -> bool {
    has_same_meaning(&inlined(left), &inlined(right))
}

fn has_same_meaning(left: &Value, right: &Value) -> bool {
    match (left, right) {
        (Value::Object(left), Value::Object(right)) => {
            let fits = |(field, value): (&String, &Value)| match right.get(field) {
                Some(other) => has_same_meaning(value, other),
                None => is_default(field, value),
            };
            left.iter().all(fits)
                && right.iter().all(|(field, value)| left.contains_key(field) || is_default(field, value))
        }
        (Value::Array(left), Value::Array(right)) => {
            left.len() == right.len() && left.iter().zip(right).all(|(left, right)| has_same_meaning(left, right))
        }
        _ => left == right,
    }
}

fn is_default(field: &str, value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Array(items) => items.is_empty(),
        Value::Object(map) => map.is_empty() && MAPS.contains(&field),
        Value::Bool(is_on) => !is_on && PLAIN.contains(&field),
        Value::Number(number) => number.as_i64() == Some(0) && PLAIN.contains(&field),
        Value::String(text) => text.is_empty() && PLAIN.contains(&field) || field == "divisor" && text == "0",
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn what_is_empty_and_what_is_not_there() {
        let plain = json!({"spec": {"containers": [{"name": "c"}]}});
        let with = |field: &str, value: Value| {
            let mut template = plain.clone();
            template["spec"][field] = value.clone();
            template["spec"]["containers"][0][field] = value;
            is_equivalent(&plain, &template) && is_equivalent(&template, &plain)
        };
        for (field, value) in [
            ("env", json!([])),
            ("nodeSelector", json!({})),
            ("hostNetwork", json!(false)),
            ("initialDelaySeconds", json!(0)),
            ("value", json!("")),
            ("divisor", json!("0")),
        ] {
            assert!(with(field, value.clone()), "{field}: {value}");
        }
        for (field, value) in [
            ("env", json!([{"name": "A"}])),
            ("securityContext", json!({})),
            ("automountServiceAccountToken", json!(false)),
            ("runAsUser", json!(0)),
            ("hostNetwork", json!(true)),
            ("storageClassName", json!("")),
        ] {
            assert!(!with(field, value.clone()), "{field}: {value}");
        }
    }
}
