//! Names of the settings in files: those of the kubelet and other Kubernetes programs, where these have the setting.

use clap::{Arg, ArgAction, Command};

use super::DaemonRole;

/// Flags whose setting names cannot be derived.
const OWN_NAMES: [(&str, &str); 5] = [
    ("label", "nodeLabels"),
    ("mirror", "mirrors"),
    ("pod-max-pids", "podPidsLimit"),
    ("runtime-socket", "containerRuntimeEndpoint"),
    ("tls-san", "certSANs"),
];

/// Words that are written as abbreviations.
const ABBREVIATIONS: [(&str, &str); 6] =
    [("ca", "CA"), ("cidr", "CIDR"), ("dns", "DNS"), ("eab", "EAB"), ("gc", "GC"), ("tos", "TOS")];

/// The setting name of a flag. `None` if it cannot be set in a file, such as the path of the file itself.
pub fn key(arg: &Arg) -> Option<String> {
    let flag = arg.get_long().filter(|flag| *flag != "config" && !arg.is_hide_set())?;
    if let Some((_, name)) = OWN_NAMES.iter().find(|(own, _)| *own == flag) {
        return Some((*name).to_owned());
    }
    let word = |(place, word): (usize, &str)| match ABBREVIATIONS.iter().find(|(plain, _)| *plain == word) {
        Some((_, written)) => (*written).to_owned(),
        None if place == 0 => word.to_owned(),
        None => word[..1].to_uppercase() + &word[1..],
    };
    Some(flag.split('-').enumerate().map(word).collect())
}

/// The flag with this setting name.
pub fn named<'a>(command: &'a Command, name: &str) -> Option<&'a Arg> {
    command.get_arguments().find(|arg| key(arg).as_deref() == Some(name))
}

/// A suggestion for an unknown name: the setting of a flag with that name, or a similar setting name.
pub fn meant(command: &Command, name: &str) -> Option<String> {
    let keys: Vec<String> = command.get_arguments().filter_map(key).collect();
    let flag = name.trim_start_matches('-').replace('_', "-").to_lowercase();
    let as_flag = command.get_arguments().find(|arg| arg.get_long() == Some(flag.as_str())).and_then(key);
    as_flag.or_else(|| copepod_api::schema::closest_name(name, keys.iter().map(String::as_str)).map(str::to_owned))
}

/// The reference of all settings, as in `docs/reference/settings.md`.
pub fn reference() -> String {
    let mut text = String::new();
    for role in DaemonRole::ALL {
        let command = role.command();
        text.push_str(&format!("## Settings of `copepod {0}`\n\nPut these under `{0}:` in the file.\n\n", role.name()));
        text.push_str("| Setting | Flag | Environment variable | Description |\n|---|---|---|---|\n");
        for arg in command.get_arguments() {
            let (Some(key), Some(flag)) = (key(arg), arg.get_long()) else { continue };
            let variable = arg.get_env().map(|name| format!("`{}`", name.to_string_lossy())).unwrap_or_default();
            let form = if matches!(arg.get_action(), ArgAction::Append) { " (list)" } else { "" };
            let description = crate::help::description(arg).replace("; can be repeated", "");
            text.push_str(&format!("| `{key}`{form} | `--{flag}` | {variable} | {description} |\n"));
        }
        text.push('\n');
    }
    text.truncate(text.trim_end().len());
    text.push('\n');
    text
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn keys(role: DaemonRole) -> Vec<String> {
        role.command().get_arguments().filter_map(key).collect()
    }

    #[test]
    fn settings_are_called_as_those_of_kubelets() {
        let agent = keys(DaemonRole::Agent);
        for known in [
            "allowedUnsafeSysctls",
            "containerRuntimeEndpoint",
            "evictionHard",
            "evictionSoftGracePeriod",
            "imageGCHighThresholdPercent",
            "imageMinimumGCAge",
            "maxPods",
            "podPidsLimit",
            "registerWithTaints",
            "staticPodPath",
            "systemReserved",
        ] {
            assert!(agent.iter().any(|key| key == known), "{known}: {agent:?}");
        }
        assert!(!agent.iter().any(|key| key == "config" || key == "cgroup"));
        let network = copepod_api::ClusterNetwork::default().settings();
        let server: BTreeSet<String> = keys(DaemonRole::Server).into_iter().collect();
        assert!(network.keys().all(|part| server.contains(part)), "errors name them so: {server:?}");
    }

    #[test]
    fn every_setting_has_a_name_of_its_own_and_a_variable() {
        for role in DaemonRole::ALL {
            let keys = keys(role);
            assert_eq!(keys.iter().collect::<BTreeSet<_>>().len(), keys.len());
            for arg in role.command().get_arguments().filter(|arg| key(arg).is_some()) {
                let variable = arg.get_env().and_then(|name| name.to_str()).unwrap_or_default();
                assert!(variable.starts_with("COPEPOD_"), "{arg}");
                assert!(arg.get_help().is_some(), "{arg}");
            }
        }
    }

    #[test]
    fn what_was_meant_is_found() {
        let command = DaemonRole::Agent.command();
        for (name, key) in
            [("maxPod", "maxPods"), ("node-labels", "nodeLabels"), ("label", "nodeLabels"), ("max-pods", "maxPods")]
        {
            assert_eq!(meant(&command, name).as_deref(), Some(key), "{name}");
        }
    }
}
