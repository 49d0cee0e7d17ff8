//! Variables and labels of a container.
//!
//! All values go into a Secret, because the role `view` can read the pod's spec. A running pod that has the literals of
//! the Compose file in its spec keeps them there until it is replaced for another reason.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{compose::SERVICE_LABEL, json::text_at, validation::names};
use serde_json::{Value, json};

use super::{Pod, Project, container_values::container_values, dns_label, list, push, replacement, secret_values};
use crate::{Checked, load::budget::check_variable_size, tree::YamlNode};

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
            chosen.insert(name, value_of(project, pod, variable)?);
        }
    }

    for (name, value) in hidden.iter().chain(&plain) {
        check_variable_size(name, value).map_err(|why| service.message(why))?;
    }

    if keeps_literals_in_spec(project, service, &plain) {
        for (name, value) in std::mem::take(&mut plain) {
            push(&mut pod.container["env"], json!({"name": name, "value": escape(&value)}));
        }
    }
    let literals: BTreeSet<String> = plain.keys().cloned().collect();
    hidden.extend(plain);

    // `exec --user` keeps `HOME` only if the spec lists that name.
    let is_listed = |name: &str| names::config_key(name).is_err() || name == "HOME" && literals.contains(name);
    for (name, value) in hidden.extract_if(.., |name, _| is_listed(name)) {
        pod.secret_values.add_variable(&name, &value, literals.contains(&name));
    }
    if !hidden.is_empty() {
        let name = project.prefixed(&format!("{}-env", service.key));
        project.add(service, "Secret", &name, secret_values::secret(pod, hidden, &literals))?;
        pod.container["envFrom"] = json!([{"secretRef": {"name": name}}]);
    }
    for (name, value) in from_files(project, service, "label_file")? {
        pod.metadata["annotations"][name] = json!(value);
    }
    if let Some(label) = service
        .entries("labels")?
        .iter()
        .find(|label| label.key.ends_with(".rule") && label.key.starts_with("traefik."))
    {
        project.warn(
            label,
            "Traefik's labels have no effect; give the service a host name with `x-copepod: {host: NAME}`",
        );
    }
    annotate(project, &mut pod.metadata, service.entries("labels")?)?;
    annotate(project, &mut pod.metadata, service.entries("annotations")?)
}

/// Returns whether a container runs with these literals in its spec, and nothing else replaces it.
fn keeps_literals_in_spec(project: &Project, service: &YamlNode, literals: &BTreeMap<String, String>) -> bool {
    let templates = replacement::kept_templates(project, service);
    let containers = templates.into_iter().flat_map(|template| list(&template["spec"]["containers"]));

    containers.filter(|container| container["name"] == dns_label(&service.key)).any(|container| {
        let inline = list(&container["env"]).iter().filter(|variable| variable["valueFrom"].is_null());
        let inline: BTreeSet<(&str, &str)> = inline.map(|it| (text_at(it, "name"), text_at(it, "value"))).collect();
        literals.iter().all(|(name, value)| inline.contains(&(name.as_str(), escape(value).as_str())))
    })
}

/// Docker reads a value without quotes as a boolean or a number, and prints that. A service that already has the value as
/// it is written keeps it: it may be the password of its database.
fn value_of(project: &mut Project, pod: &Pod, variable: &YamlNode) -> Checked<String> {
    let written = variable.text()?;
    let Some(read) = typed(written).filter(|read| variable.is_plain && read != written) else {
        return Ok(written.into());
    };
    let own = project.live_workloads().filter(|it| it["metadata"]["labels"][SERVICE_LABEL] == pod.name);
    let containers = own.flat_map(|it| list(&super::pod_template(it)["spec"]["containers"]));
    let mut running = containers.filter_map(|it| container_values(it, project.options.live).remove(&*variable.key));
    if running.any(|value| value.text == written) {
        return Ok(written.to_owned());
    }
    if read.parse::<bool>().is_err() {
        project.warn(variable, format!("{written} without quotes is the number {read}; quote it to keep it as it is"));
    }
    Ok(read)
}

fn typed(text: &str) -> Option<String> {
    if ["True", "TRUE", "False", "FALSE"].contains(&text) {
        return Some(text.to_ascii_lowercase());
    }
    let (sign, digits) = text.strip_prefix('-').map_or((1, text.strip_prefix('+').unwrap_or(text)), |rest| (-1, rest));
    let digits =
        Some(digits.replace('_', "")).filter(|_| digits.starts_with(|it: char| it.is_ascii_digit() || it == '.'))?;
    let radixes = [("0x", 16), ("0o", 8), ("0b", 2), ("0", 8), ("", 10)];
    let whole =
        radixes.iter().find_map(|(prefix, radix)| u64::from_str_radix(digits.strip_prefix(prefix)?, *radix).ok());
    // Go prints an exponent beyond this range.
    let fraction = || digits.parse::<f64>().ok().filter(|it| *it == 0.0 || (1e-4..1e21).contains(it));
    whole
        .map(|it| (i128::from(it) * i128::from(sign)).to_string())
        .or_else(|| Some((fraction()? * f64::from(sign)).to_string()))
}

/// Docker's labels hold any text, which only annotations do.
pub(super) fn annotate(project: &mut Project, metadata: &mut Value, labels: &[YamlNode]) -> Checked {
    for label in labels {
        match names::qualified_name(&label.key) {
            Ok(()) => metadata["annotations"][&*label.key] = json!(label.text()?),
            // Only programs that use Docker's socket read labels, and that has its own warning.
            Err(_) if label.key.starts_with("traefik.") || label.key.starts_with("caddy") => (),
            Err(_) => project.warn(label, "ignored; use at most 63 letters, digits, `-`, `_` and `.` in the key"),
        }
    }
    Ok(())
}

fn from_files(project: &mut Project, service: &YamlNode, key: &str) -> Checked<BTreeMap<String, String>> {
    let mut all = BTreeMap::new();
    for file in project.env_files.read(service, key, project.host)? {
        all.append(&mut file.values.clone());
        project.warnings.extend(file.warnings.iter().cloned());
    }
    Ok(all)
}

/// Keeps nodes from reading `$(NAME)` and `$$` in commands and variables.
pub(super) fn escape(text: &str) -> String {
    if text.contains("$(") || text.contains("$$") { text.replace('$', "$$") } else { text.to_owned() }
}
