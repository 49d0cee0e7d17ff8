//! `ulimits`: an annotation from which the node sets the resource limits of a container.

use copepod_api::compose::lifecycle::{ULIMITS_ANNOTATION_PREFIX, Ulimit, Ulimits};
use serde_json::json;

use super::{Pod, Project, dns_label, replacement};
use crate::{Checked, tree::YamlNode};

pub(super) fn add(project: &mut Project, pod: &mut Pod, service: &YamlNode) -> Checked {
    let mut limits = Ulimits::new();
    for entry in service.entries("ulimits")? {
        limits.insert(entry.key.to_string(), parse(entry)?);
    }

    if !limits.is_empty() && replacement::takes_effect(project, service, service.require("ulimits")?, "this setting") {
        pod.annotate(&format!("{ULIMITS_ANNOTATION_PREFIX}{}", dns_label(&service.key)), &json!(limits).to_string());
    }
    Ok(())
}

pub(super) fn parse(entry: &YamlNode) -> Checked<Ulimit> {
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
