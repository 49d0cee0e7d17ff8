//! Reads the messages of Kubernetes' API server and of container runtimes, where they have no field that says the same.
//!
//! This is the only place in the client that may look at their words. Copepod's servers use those of Kubernetes here.

use copepod_api::{Kind, Status};

/// Whether the server has no such path, as opposed to no such object. Kubernetes forbids most users unknown paths.
pub fn is_unknown_path(status: &Status) -> bool {
    status.message() == Status::no_such_path().message() || status.message().contains("path \"/copepod/")
}

/// The words of a refusal that may be names of objects.
pub fn names_in(refusal: &Status) -> impl Iterator<Item = &str> {
    refusal.message().split(|letter: char| !letter.is_ascii_alphanumeric() && !matches!(letter, '-' | '.'))
}

/// Whether a refusal says that this object, which the refused one refers to, does not exist.
pub fn misses_object(refusal: &Status, kind: &Kind, name: &str) -> bool {
    let message = refusal.message().to_lowercase();
    message.contains("found") && message.contains(&*kind.singular) && names_in(refusal).any(|word| word == name)
}

/// The field that a refusal without causes is about: one of a wrong type, or an unknown one.
pub fn refused_field(refusal: &Status) -> Option<&str> {
    let mistyped = refusal.message().split_once(": Invalid value").and_then(|(before, _)| before.rsplit(' ').next());
    mistyped.or(refusal.message().split('"').nth(1))
}

/// Returns the message of a refusal, without calling a patch invalid if the message has the invalid field.
pub fn without_patch_prefix(message: &str) -> String {
    match message.split_once("patch: Invalid value: ") {
        Some((object, cause)) if cause.contains("Invalid value") => format!("{object}{cause}"),
        _ => message.to_owned(),
    }
}

/// Whether a runtime has failed to start a command because the container lacks its program.
pub fn is_program_missing(message: &str) -> bool {
    message.contains("executable") || message.contains("$PATH")
}

/// Returns whether an agent or a shim has failed a command because it does not know `exec --user`.
pub fn cannot_switch_user(message: &str) -> bool {
    let is_of_runtime = message.contains("in the container") || message.starts_with("cannot run the command");
    is_of_runtime && message.contains(copepod_api::compose::EXEC_AS_COMMAND)
        || message.contains("unknown variant `RunAs`")
}

/// Rewrites a runtime's failure to start a command, without the layers that it has passed through.
pub fn exec_failure(message: &str) -> String {
    if let Some(program) = missing_program(message) {
        return format!("{program}: command not found in the container");
    }

    let layers = ["error in executing process : ", "error executing command in container: "];
    match layers.iter().find_map(|layer| message.split_once(layer)) {
        Some((_, cause)) => format!("cannot run the command: {cause}"),
        None => message.to_owned(),
    }
}

/// Reads the name of a missing program from the message of youki or runc.
fn missing_program(message: &str) -> Option<&str> {
    if let Some((before, _)) = message.split_once("' not found in $PATH") {
        return Some(before.split_once("executable '")?.1);
    }
    let (before, _) = message.split_once("\": executable file not found")?;
    Some(before.rsplit_once('"')?.1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection::rest_mapper::built_in_named;

    #[test]
    fn a_failed_exec_reports_only_its_cause() {
        let missing = "nosuch: command not found in the container";
        for (cause, expected) in [
            ("error in executing process : executable 'nosuch' not found in $PATH", missing),
            ("failed to start exec \"1f\": exec: \"nosuch\": executable file not found in $PATH: unknown", missing),
            ("permission denied", "cannot run the command: permission denied"),
        ] {
            let message = format!("Internal error occurred: error executing command in container: {cause}");
            assert_eq!(exec_failure(&message), expected);
        }
    }

    #[test]
    fn messages_tell_what_is_missing() {
        let is_missed = |message: &str, kind, name| {
            misses_object(&Status::bad_request(message), built_in_named(kind).unwrap(), name)
        };
        let account =
            "pods \"a\" is forbidden: error looking up service account x/web: serviceaccount \"web\" not found";
        assert!(is_missed(account, "serviceaccount", "web"));
        assert!(!is_missed(account, "serviceaccount", "we"));
        assert!(!is_missed(account, "configmap", "web"));
        assert!(is_missed("namespaces \"shop\" not found", "namespace", "shop"));
        assert!(is_missed("no PriorityClass with name high was found", "priorityclass", "high"));
        assert!(!is_missed("spec.serviceAccountName: Invalid value: \"web\"", "serviceaccount", "web"));
    }

    #[test]
    fn an_invalid_value_in_a_patch_is_reported_once() {
        let message = "web is invalid: patch: Invalid value: spec.replicas: Invalid value: x";
        assert_eq!(without_patch_prefix(message), "web is invalid: spec.replicas: Invalid value: x");
    }
}
