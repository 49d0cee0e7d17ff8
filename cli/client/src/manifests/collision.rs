//! The advice for a Compose project whose names another project in the namespace already has.

use copepod_api::shell_word;

/// Flags with a value that the suggested command leaves out.
const DROPPED_FLAGS: [&str; 4] = ["-n", "--namespace", "-o", "--output"];

/// Returns the hint, which ends with the command. `other` is the Compose project that has the name, if it is known.
/// `arguments` are those of the command that failed.
pub(super) fn hint(project: &str, other: Option<&str>, namespace: &str, arguments: &[String]) -> String {
    let own =
        if project == namespace { copepod_compose::project_label(&format!("{project}-2")) } else { project.into() };
    let other = other.unwrap_or("NAME");
    format!(
        "this project is named {project}. To update the existing application, pass --project-name {other}, or set \
         `name: {other}` in the Compose file.\n\
         For a separate application, give each project its own namespace (existing volumes and variables stay in \
         {namespace}):\n  \
         copepod {} -n {own} --create-namespace",
        apply_arguments(arguments).join(" ")
    )
}

/// Returns the quoted arguments that apply the same files, without a namespace.
fn apply_arguments(arguments: &[String]) -> Vec<String> {
    let mut kept = Vec::new();
    let mut rest = arguments.iter();
    while let Some(argument) = rest.next() {
        if DROPPED_FLAGS.contains(&argument.as_str()) {
            rest.next();
        } else if argument.starts_with("--token") {
            // The hint may end up in the log of a CI job.
            kept.push("--token TOKEN".to_owned());
            if argument == "--token" {
                rest.next();
            }
        } else if !DROPPED_FLAGS.iter().chain(&["--dry-run", "--create-namespace"]).any(|it| argument.starts_with(it)) {
            kept.push(shell_word(argument));
        }
    }

    // The arguments of other commands, such as `env set`, may be secret.
    let Some(verb) = kept.iter_mut().find(|word| ["apply", "plan"].contains(&word.as_str())) else {
        return vec!["apply -f .".to_owned()];
    };
    "apply".clone_into(verb);
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_applies_the_same_files_to_a_new_namespace() {
        for (namespace, arguments, expected) in [
            ("home", "-n,home,apply,-f,my wiki,--wait", "apply -f 'my wiki' --wait -n wiki"),
            ("home", "plan,-f,.,--namespace=home,-ojson,--profile,a", "apply -f . --profile a -n wiki"),
            ("wiki", "apply,-nwiki,--create-namespace,-f,.", "apply -f . -n wiki-2"),
            ("home", "--token,secret,apply,-f,.", "--token TOKEN apply -f . -n wiki"),
            ("home", "apply,--token=secret,-f,.", "apply --token TOKEN -f . -n wiki"),
            ("home", "env,set,PASSWORD=secret", "apply -f . -n wiki"),
        ] {
            let arguments: Vec<String> = arguments.split(',').map(str::to_owned).collect();
            let hint = hint("wiki", Some("notes"), namespace, &arguments);
            assert!(hint.contains("pass --project-name notes,"), "{hint}");
            assert!(hint.ends_with(&format!("\n  copepod {expected} --create-namespace")), "{hint}");
        }
    }
}
