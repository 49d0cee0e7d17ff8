//! Variables and labels of a container.
//!
//! What the Compose file spells out is in the pod's spec. What was kept out of it, in other files or the environment,
//! goes into a Secret.

use std::collections::BTreeMap;

use base64::{Engine, prelude::BASE64_STANDARD};
use copepod_api::validation::names;
use serde_json::{Value, json};
use sha2::Digest;

use super::{Pod, Project, push};
use crate::{
    Checked,
    load::{read_named, variables::DotEnv},
    tree::YamlNode,
};

pub(super) fn add(project: &mut Project, pod: &mut Pod, service: &YamlNode) -> Checked {
    let mut hidden = from_files(project, service, "env_file")?;
    let mut plain = BTreeMap::new();
    for variable in service.entries("environment")? {
        let name = variable.key.to_string();
        names::env_var(&name).map_err(|why| variable.message(why))?;
        hidden.remove(&name);
        if variable.is_null() {
            hidden.extend(variable.file.variable(&name, project.host).map(|value| (name, value)));
        } else {
            let chosen = if variable.is_interpolated { &mut hidden } else { &mut plain };
            chosen.insert(name, variable.text()?.to_owned());
        }
    }
    plain.extend(hidden.extract_if(.., |name, _| names::config_key(name).is_err()));
    for (name, value) in plain {
        push(&mut pod.container["env"], json!({"name": name, "value": escape(&value)}));
    }
    if !hidden.is_empty() {
        let name = project.prefixed(&format!("{}-env", service.key));
        let data: Value = hidden.into_iter().map(|(name, value)| (name, BASE64_STANDARD.encode(value))).collect();
        pod.configuration.update(data.to_string());
        project.add(service, "Secret", &name, json!({"data": data}))?;
        pod.container["envFrom"] = json!([{"secretRef": {"name": name}}]);
    }
    for (name, value) in from_files(project, service, "label_file")? {
        pod.metadata["annotations"][name] = json!(value);
    }
    annotate(project, &mut pod.metadata, service.entries("labels")?)?;
    annotate(project, &mut pod.metadata, service.entries("annotations")?)
}

/// Docker's labels hold any text, which only annotations do.
pub(super) fn annotate(project: &mut Project, metadata: &mut Value, labels: &[YamlNode]) -> Checked {
    for label in labels {
        match names::qualified_name(&label.key) {
            Ok(()) => metadata["annotations"][&*label.key] = json!(label.text()?),
            Err(_) => project.warn(label, "ignored: not a valid annotation key"),
        }
    }
    Ok(())
}

fn from_files(project: &mut Project, service: &YamlNode, key: &str) -> Checked<BTreeMap<String, String>> {
    let (mut all, host) = (BTreeMap::new(), project.host);
    for item in service.items(key)? {
        let name = item.short_or("path")?.text()?;
        let text = read_named(item, &item.resolve(name, host)?, item.flag("required", true)?, host)?;
        let file = DotEnv { name, text: &text, is_raw: item.choice("format", &["raw"])?.is_some() };
        project.warnings.extend(file.read_into(&mut all, &|name| item.file.variable(name, host))?);
    }
    Ok(all)
}

/// Keeps nodes from reading `$(NAME)` and `$$` in commands and variables.
pub(super) fn escape(text: &str) -> String {
    if text.contains("$(") || text.contains("$$") { text.replace('$', "$$") } else { text.to_owned() }
}
