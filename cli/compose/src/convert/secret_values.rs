//! Keeps the values of variables out of a container's commands, which the role `view` can read.
//!
//! Each value goes into a Secret and reaches the container as an environment variable, to which the command refers.
//! All nodes expand `$(NAME)` in `command` and `args`, and Copepod's nodes also do so in probes and hooks.
//!
//! A probe or hook that starts a shell reads the variable itself, which also works on Kubernetes.
//! Putting `$NAME` into the user's script would change the meaning of quotes and spaces in the value. So an outer
//! shell assembles the original arguments, and replaces itself with the command.

use std::collections::{BTreeMap, BTreeSet};

use base64::{Engine, prelude::BASE64_STANDARD};
use copepod_api::{
    compose::{COMMAND_VALUE_PREFIX, LITERALS_ANNOTATION},
    json::set_field,
};
use serde_json::{Value, json};
use sha2::Digest;

use super::{Pod, Project, environment::escape, list, words::CommandWord};
use crate::{Checked, tree::YamlNode};

/// How much of a variable's name is used in a key of the Secret. The rest of the key's length is for a number.
const KEY_CHARS_MAX: usize = 200;

/// Programs that understand POSIX quoting and `exec`.
const SHELLS: [&str; 4] = ["sh", "ash", "bash", "dash"];

/// The values that one container reads from the Secret `PROJECT-SERVICE.values`.
#[derive(Default)]
pub(super) struct SecretValues {
    values_by_key: BTreeMap<String, String>,
    keys_by_variable: BTreeMap<String, String>,
    /// The keys whose values are written out in the Compose file.
    literals: BTreeSet<String>,
}

impl SecretValues {
    /// Returns an item of `command` or `args` that the node expands to the word.
    pub fn argument(&mut self, word: &CommandWord) -> String {
        if word.first_variable().is_none() {
            return escape(&word.text());
        }

        let mut argument = String::new();
        for part in &word.parts {
            argument += &match part.variable {
                Some(variable) => format!("$({})", self.add_part(variable, &part.text)),
                None => part.text.replace('$', "$$"),
            };
        }
        argument
    }

    /// Returns the command of a probe or hook. If neither a shell nor the node can fill in its values, they stay
    /// visible, with a warning.
    pub fn exec_command(&mut self, project: &mut Project, at: &YamlNode, words: &[CommandWord]) -> Vec<String> {
        if let Some(variable) = words.iter().find_map(CommandWord::first_variable) {
            if let Some(shell) = words.first().filter(|program| is_shell(program)) {
                let quoted: Vec<String> = words.iter().map(|word| self.shell_word(word)).collect();
                return vec![shell.text(), "-c".to_owned(), format!("exec {}", quoted.join(" "))];
            }
            if !project.options.is_portable {
                return words.iter().map(|word| self.argument(word)).collect();
            }

            let form = if &*at.key == "healthcheck" { "CMD-SHELL" } else { "`sh -c`" };
            project.warn(at, format!("the role view can read the value of {variable}; use {form} to hide it"));
        }

        words.iter().map(CommandWord::text).collect()
    }

    /// Gives the container a variable whose name is not a valid key of a Secret.
    pub fn add_variable(&mut self, name: &str, value: &str, is_literal: bool) {
        let key = self.insert(name, value);
        self.literals.extend(is_literal.then(|| key.clone()));
        self.keys_by_variable.insert(name.to_owned(), key);
    }

    fn shell_word(&mut self, word: &CommandWord) -> String {
        if word.parts.is_empty() {
            return "''".to_owned();
        }

        let mut quoted = String::new();
        for part in &word.parts {
            quoted += &match part.variable {
                Some(variable) => format!("\"${}\"", self.add_part(variable, &part.text)),
                None => format!("'{}'", part.text.replace('\'', r"'\''")),
            };
        }
        quoted
    }

    /// Stores a part of a command, and returns the name of the container's variable that has it.
    fn add_part(&mut self, variable: &str, text: &str) -> String {
        let key = self.insert(variable, text);
        let name = format!("{COMMAND_VALUE_PREFIX}{key}");
        self.keys_by_variable.insert(name.clone(), key);
        name
    }

    /// Stores a value and returns its key. A variable that is split into several words needs several keys.
    fn insert(&mut self, variable: &str, value: &str) -> String {
        let mut name = variable.replace(|letter: char| !letter.is_ascii_alphanumeric(), "_");
        name.truncate(KEY_CHARS_MAX);

        let mut key = name.clone();
        let mut number = self.values_by_key.len();
        while self.values_by_key.get(&key).is_some_and(|other| other != value) {
            number += 1;
            key = format!("{name}__{number}");
        }

        self.values_by_key.insert(key.clone(), value.to_owned());
        key
    }
}

/// Creates the Secret with the values of the current container, and adds the variables that read them.
pub(super) fn add(project: &mut Project, pod: &mut Pod, service: &YamlNode) -> Checked {
    let SecretValues { values_by_key, keys_by_variable, literals } = std::mem::take(&mut pod.secret_values);
    if values_by_key.is_empty() {
        return Ok(());
    }

    let secret_name = format!("{}.values", project.prefixed(&service.key));
    project.add(service, "Secret", &secret_name, secret(pod, values_by_key, &literals))?;

    // With `envFrom`, a missing key would start the container with the reference itself as its password.
    let mut env = list(&pod.container["env"]).to_vec();
    for (name, key) in keys_by_variable {
        env.push(json!({"name": name, "valueFrom": {"secretKeyRef": {"name": secret_name, "key": key}}}));
    }
    pod.container["env"] = env.into();
    Ok(())
}

/// Returns a Secret with these values, and makes the pod restart when they change.
pub(super) fn secret(pod: &mut Pod, values: BTreeMap<String, String>, literals: &BTreeSet<String>) -> Value {
    let literals: Vec<&str> = literals.iter().filter(|key| values.contains_key(*key)).map(String::as_str).collect();
    let data: Value = values.into_iter().map(|(key, value)| (key, BASE64_STANDARD.encode(value))).collect();
    pod.configuration.update(data.to_string());

    let mut secret = json!({"data": data});
    if !literals.is_empty() {
        set_field(&mut secret, ["metadata", "annotations", LITERALS_ANNOTATION], literals.join(",").into());
    }
    secret
}

fn is_shell(program: &CommandWord) -> bool {
    program.first_variable().is_none() && program.text().rsplit('/').next().is_some_and(|name| SHELLS.contains(&name))
}
