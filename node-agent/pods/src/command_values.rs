//! The secret values in the probes and hooks of a Compose service.
//!
//! The role `view` can read a pod and its events. So a command refers to such a value as `$(COMPOSE_VALUE_NAME)`, and the
//! value is removed from the command's output. A command without such a reference runs exactly as it is written.

use std::collections::BTreeMap;

use copepod_api::{CollectMap, compose::COMMAND_VALUE_PREFIX};
use k8s_openapi::api::core::v1::Container;

use crate::env::{self, ContainerEnv};

const HIDDEN: &str = "(hidden)";

/// A shorter value, such as a number of workers, is hidden only as a complete word. It occurs in others by chance.
const DISTINCT_BYTES_MIN: usize = 3;

/// The values that a container was started with, by the names of their variables.
#[derive(Default)]
pub struct CommandValues(pub BTreeMap<String, String>);

impl CommandValues {
    /// Selects the values from a container's resolved environment.
    pub fn of(container: &Container, env: &ContainerEnv) -> CommandValues {
        let values = names(container).filter_map(|name| Some((name.to_owned(), env.get(name)?.to_owned())));
        CommandValues(values.collect_map())
    }

    /// Returns the arguments to run for a probe or hook of the container.
    pub fn expand(&self, container: &Container, command: &[String]) -> Result<Vec<String>, String> {
        let mut referenced = ContainerEnv::default();
        for name in names(container) {
            let reference = format!("$({name})");
            if command.iter().any(|word| word.contains(&reference)) {
                let Some(value) = self.0.get(name) else {
                    return Err(format!("the container's value of {name} is unknown; restart the pod"));
                };
                referenced.set(name, value);
            }
        }

        if referenced == ContainerEnv::default() {
            return Ok(command.to_vec());
        }
        env::expand(command, &referenced)
    }

    /// Replaces the values in a command's output, or in the error of a runtime, which may quote them.
    pub fn hide(&self, text: &str) -> String {
        // All occurrences are marked first, because two values may overlap.
        let mut is_secret = vec![false; text.len()];
        for value in self.0.values().map(|value| value.trim()).filter(|value| !value.is_empty()) {
            let quoted = format!("{value:?}");
            for (start, found) in text.match_indices(value).chain(text.match_indices(&quoted[1..quoted.len() - 1])) {
                let end = start + found.len();
                let is_in_word =
                    text[..start].ends_with(char::is_alphanumeric) || text[end..].starts_with(char::is_alphanumeric);
                if found.len() >= DISTINCT_BYTES_MIN || !is_in_word {
                    is_secret[start..end].fill(true);
                }
            }
        }

        let mut shown = String::new();
        for (index, letter) in text.char_indices() {
            if !is_secret[index] {
                shown.push(letter);
            } else if index == 0 || !is_secret[index - 1] {
                shown.push_str(HIDDEN);
            }
        }
        shown
    }
}

/// Returns the names of the container's variables that hold parts of commands.
pub fn names(container: &Container) -> impl Iterator<Item = &str> {
    let all = container.env.iter().flatten().map(|variable| variable.name.as_str());
    all.filter(|name| name.starts_with(COMMAND_VALUE_PREFIX))
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::EnvVar;

    use super::*;

    fn started(variables: &[(&str, &str)]) -> (Container, CommandValues) {
        let mut container = Container::default();
        let mut env = ContainerEnv::default();
        for &(name, value) in variables {
            container.env.get_or_insert_default().push(EnvVar { name: name.into(), ..EnvVar::default() });
            env.set(name, value);
        }

        let values = CommandValues::of(&container, &env);
        (container, values)
    }

    #[test]
    fn only_a_command_with_a_reference_is_expanded() {
        let (container, values) = started(&[("COMPOSE_VALUE_P", "a $$ $(B)"), ("B", "b")]);
        for (written, expected) in [
            (["$$", "-p$(COMPOSE_VALUE_P)"], ["$", "-pa $$ $(B)"]),
            (["$$ $(B)", "$(COMPOSE_VALUE_OTHER)"], ["$$ $(B)", "$(COMPOSE_VALUE_OTHER)"]),
        ] {
            assert_eq!(values.expand(&container, &written.map(String::from)).unwrap(), expected);
        }

        assert!(CommandValues::default().expand(&container, &["$(COMPOSE_VALUE_P)".into()]).is_err());
    }

    #[test]
    fn overlapping_and_quoted_values_are_hidden() {
        let (_, values) =
            started(&[("COMPOSE_VALUE_A", "xyü"), ("COMPOSE_VALUE_B", "ü\"z"), ("COMPOSE_VALUE_C", ""), ("D", "no")]);
        assert_eq!(values.hide(r#"xyü"z: no "ü\"z""#), r#"(hidden): no "(hidden)""#);

        let (_, short) = started(&[("COMPOSE_VALUE_N", "1")]);
        assert_eq!(short.hide("1 worker on port 8001"), "(hidden) worker on port 8001");
    }
}
