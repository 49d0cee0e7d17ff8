//! `ulimits`: an annotation from which the node sets the resource limits of a container.

use copepod_api::compose::lifecycle::{ULIMITS_ANNOTATION_PREFIX, Ulimit, Ulimits};
use serde_json::json;

use super::{Pod, Project, dns_label, replacement};
use crate::{Checked, ComposeMessage, tree::YamlNode};

pub(super) fn add(project: &mut Project, pod: &mut Pod, service: &YamlNode) {
    let Some(at) = service.get("ulimits") else { return };
    if !at.is_map() {
        ignore(project, at, at.expected("a mapping"));
        return;
    }

    let mut limits = Ulimits::new();
    for entry in service.entries("ulimits").unwrap_or_default() {
        match parse(entry) {
            Ok(limit) => {
                limits.insert(entry.key.to_string(), limit);
            }
            Err(problem) => ignore(project, entry, problem),
        }
    }
    if limits.is_empty() {
        return;
    }

    if replacement::has_current_template(project, service) {
        pod.annotate(&format!("{ULIMITS_ANNOTATION_PREFIX}{}", dns_label(&service.key)), &json!(limits).to_string());
    } else {
        project.warn(at, "the limits take effect when the service is created or updated at cluster level 4");
    }
}

/// Warns of a malformed setting. It is not an error, because 0.3.0 applied such files.
fn ignore(project: &mut Project, setting: &YamlNode, mut problem: ComposeMessage) {
    setting.dismiss();
    problem.text.push_str("; the setting is ignored");
    project.warnings.push(problem);
}

fn parse(entry: &YamlNode) -> Checked<Ulimit> {
    if Ulimit::default_hard(&entry.key).is_none() {
        return Err(entry.message("unknown ulimit; use a name such as nofile, nproc or memlock"));
    }

    let limit = Ulimit { soft: number(entry.short_or("soft")?)?, hard: number(entry.short_or("hard")?)? };
    if limit.soft > limit.hard {
        return Err(entry.message("the soft limit exceeds the hard limit; lower `soft` or raise `hard`"));
    }
    Ok(limit)
}

fn number(value: &YamlNode) -> Checked<u64> {
    match value.text()? {
        "-1" => Ok(Ulimit::UNLIMITED),
        text => text.parse().map_err(|_| value.expected("a non-negative integer, or -1 for no limit")),
    }
}
