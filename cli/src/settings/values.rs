//! Converts the values in a file to the arguments that their flags take.

use clap::{Arg, ArgAction, Command};
use serde_json::{Map, Value};

/// The arguments, if the flag accepts them. An empty value gives none.
pub fn of(flag: &Arg, value: &Value) -> Result<Vec<String>, String> {
    let words = words(flag, value)?;
    check(flag, &words)?;
    Ok(words)
}

fn words(flag: &Arg, value: &Value) -> Result<Vec<String>, String> {
    let form = flag.get_value_names().and_then(|names| names.first()).map(|name| name.as_str()).unwrap_or_default();
    let words: Result<Vec<String>, String> = match value {
        Value::Null => Ok(Vec::new()),
        // `{zone: a}` means the same as `zone=a`.
        Value::Object(map) => {
            let Some(sign) = form.chars().find(|sign| ['=', '<'].contains(sign)) else {
                return Err("expected a string or a list, not a mapping".to_owned());
            };
            map.iter().map(|(name, value)| Ok(format!("{name}{sign}{}", word(value, form == "KEY=VALUE")?))).collect()
        }
        Value::Array(list) => list
            .iter()
            .map(|item| match item {
                Value::Object(taint) if form.ends_with(":EFFECT") => self::taint(taint),
                item => word(item, false),
            })
            .collect(),
        Value::Bool(choice) if form == "BOOL" => Ok(vec![choice.to_string()]),
        one => word(one, false).map(|word| vec![word]),
    };
    match (words?, flag.get_action()) {
        (words, ArgAction::Append) => Ok(words),
        (words, _) if words.is_empty() => Ok(words),
        (words, _) => Ok(vec![words.join(",")]),
    }
}

/// Accepts numbers only where the text could not mean anything else: YAML reads `1.10` as 1.1, and `0123` as another
/// number.
fn word(value: &Value, is_text: bool) -> Result<String, String> {
    match value {
        Value::String(text) => Ok(text.clone()),
        Value::Number(number) if !number.is_f64() && !is_text => Ok(number.to_string()),
        Value::Number(_) | Value::Bool(_) => Err(format!("expected a string, found {value}; put it in quotes")),
        _ => Err("expected a string or a number".to_owned()),
    }
}

/// A taint as in a KubeletConfiguration.
fn taint(taint: &Map<String, Value>) -> Result<String, String> {
    if let Some(other) = taint.keys().find(|name| !["key", "value", "effect"].contains(&name.as_str())) {
        return Err(format!("unknown taint field {other:?}; expected key, value or effect"));
    }
    let part = |name: &str| taint.get(name).map(|value| word(value, true)).transpose();
    let (key, effect) = (part("key")?.unwrap_or_default(), part("effect")?.unwrap_or_default());
    let value = part("value")?.map(|value| format!("={value}")).unwrap_or_default();
    Ok(format!("{key}{value}:{effect}"))
}

/// Has clap validate the arguments as it does on the command line.
fn check(flag: &Arg, words: &[String]) -> Result<(), String> {
    if words.is_empty() {
        return Ok(());
    }
    let name = flag.get_long().unwrap_or_default();
    let command = Command::new("file").no_binary_name(true).arg(flag.clone());
    let read = command.try_get_matches_from(words.iter().map(|word| format!("--{name}={word}")));
    read.map(drop).map_err(|error| match std::error::Error::source(&error) {
        // Errors about numbers do not name the value.
        Some(cause) if cause.is::<std::num::ParseIntError>() => format!("{:?}: {cause}", words.join(" ")),
        Some(cause) => cause.to_string(),
        None => error.to_string().lines().next().unwrap_or_default().trim_start_matches("error: ").to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::settings::{DaemonRole, setting_names};

    fn read(name: &str, value: Value) -> Result<String, String> {
        let command = DaemonRole::Agent.command();
        of(setting_names::named(&command, name).unwrap(), &value).map(|words| words.join(" | "))
    }

    #[test]
    fn values_are_written_as_people_know_them() {
        for (name, value, words) in [
            ("maxPods", json!(200), "200"),
            ("nodeLabels", json!({"zone": "a", "disk": "ssd"}), "disk=ssd | zone=a"),
            ("nodeLabels", json!(["zone=a"]), "zone=a"),
            (
                "evictionHard",
                json!({"memory.available": "200Mi", "nodefs.available": "5%"}),
                "memory.available<200Mi,nodefs.available<5%",
            ),
            ("evictionHard", json!("memory.available<200Mi"), "memory.available<200Mi"),
            ("systemReserved", json!({"cpu": 1, "memory": "1Gi"}), "cpu=1,memory=1Gi"),
            ("allowedUnsafeSysctls", json!(["kernel.msg*", "net.core.somaxconn"]), "kernel.msg*,net.core.somaxconn"),
            (
                "registerWithTaints",
                json!([{"key": "gpu", "value": "a", "effect": "NoSchedule"}, "b:NoExecute"]),
                "gpu=a:NoSchedule | b:NoExecute",
            ),
            (
                "containerRuntimeEndpoint",
                json!("unix:///run/containerd/containerd.sock"),
                "unix:///run/containerd/containerd.sock",
            ),
            ("maxPods", json!(null), ""),
        ] {
            assert_eq!(read(name, value.clone()).as_deref(), Ok(words), "{name}: {value}");
        }
    }

    #[test]
    fn what_cannot_be_meant_is_refused() {
        for (name, value, told) in [
            ("maxPods", json!("many"), "invalid digit"),
            ("maxPods", json!({"a": 1}), "not a mapping"),
            ("name", json!(true), "put it in quotes"),
            ("name", json!(1.1), "put it in quotes"),
            ("nodeLabels", json!({"rack": 7}), "put it in quotes"),
            ("nodeLabels", json!({"rack": {"a": "b"}}), "a string or a number"),
            ("registerWithTaints", json!([{"key": "gpu", "efect": "NoSchedule"}]), "unknown taint field \"efect\""),
            ("registerWithTaints", json!([{"key": "gpu"}]), "use one of NoSchedule"),
            ("tunnel", json!("sometimes"), "auto"),
        ] {
            let why = read(name, value.clone()).unwrap_err();
            assert!(why.contains(told), "{name}: {value}: {why}");
        }
    }
}
