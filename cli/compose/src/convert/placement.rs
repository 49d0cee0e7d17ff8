//! The nodes that a pod may run on.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{Pod, Project, list, push};
use crate::{Checked, tree::YamlNode};

const HOSTNAME: &str = "kubernetes.io/hostname";
const ARCHITECTURE: &str = "kubernetes.io/arch";
const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";

/// The label of pods that are connected by the claims that they share.
pub(super) const VOLUMES_LABEL: &str = "compose.copepod.io/volumes";

pub(super) fn add(project: &mut Project, pod: &mut Pod) -> Checked {
    let service = pod.service;
    if let Some(architecture) = architecture(service)? {
        pod.spec["nodeSelector"][ARCHITECTURE] = json!(architecture);
    }
    let mut expressions = Vec::new();
    for item in service.items("deploy.placement.constraints")? {
        match constraint(item)? {
            Some(expression) => expressions.push(expression),
            None => item.is_read.set(false),
        }
    }
    if !expressions.is_empty() {
        pod.spec["affinity"]["nodeAffinity"][REQUIRED] =
            json!({"nodeSelectorTerms": [{"matchExpressions": expressions}]});
    }
    let own = json!({"matchLabels": project.selector(&pod.name)});
    for preference in service.items("deploy.placement.preferences")? {
        let spread = preference.require("spread")?;
        let key = node_label(spread.text()?).ok_or_else(|| spread.expected("node.labels.NAME"))?;
        let spread =
            json!({"maxSkew": 1, "topologyKey": key, "whenUnsatisfiable": "ScheduleAnyway", "labelSelector": own});
        push(&mut pod.spec["topologySpreadConstraints"], spread);
    }
    match service.get("deploy.placement.max_replicas_per_node") {
        Some(limit) if limit.number()? == 1 => {
            pod.spec["affinity"]["podAntiAffinity"][REQUIRED] =
                json!([{"topologyKey": HOSTNAME, "labelSelector": own}]);
            pod.is_exclusive = true;
        }
        Some(limit) => limit.is_read.set(false),
        None => (),
    }
    Ok(())
}

pub(super) fn architecture(service: &YamlNode) -> Checked<Option<&str>> {
    // WebAssembly runs on every architecture, by the service's `runtime`.
    let platform = service.text_at("platform")?.filter(|platform| !platform.starts_with("wasi"));
    Ok(platform.and_then(|platform| platform.split('/').nth(1)).map(go_architecture))
}

/// `None` for what only nodes of a swarm have, such as a role.
fn constraint(item: &YamlNode) -> Checked<Option<Value>> {
    let (left, value) = item.text()?.split_once('=').ok_or_else(|| item.expected("ATTRIBUTE == VALUE, or !="))?;
    let operator = if left.ends_with('!') { "NotIn" } else { "In" };
    let value = value.trim_start_matches('=').trim();
    Ok(node_label(left.trim_end_matches('!').trim()).map(|key| {
        let value = if key == ARCHITECTURE { go_architecture(value) } else { value };
        json!({"key": key, "operator": operator, "values": [value]})
    }))
}

fn node_label(attribute: &str) -> Option<&str> {
    match attribute {
        "node.hostname" => Some(HOSTNAME),
        "node.platform.os" => Some("kubernetes.io/os"),
        "node.platform.arch" => Some(ARCHITECTURE),
        _ => attribute.strip_prefix("node.labels."),
    }
}

fn go_architecture(name: &str) -> &str {
    match name {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        _ => name,
    }
}

/// A claim stays on the node of its first pod. If two pods took theirs to two nodes, a third that needs both could run
/// nowhere.
pub(super) fn keep_volumes_together(project: &Project, pods: &mut [Pod]) {
    let mut groups: Vec<(BTreeSet<String>, Vec<&mut Pod>)> = Vec::new();
    for pod in pods {
        let claims =
            list(&pod.spec["volumes"]).iter().filter_map(|it| it["persistentVolumeClaim"]["claimName"].as_str());
        let is_own = |claim: &&str| project.objects.keys().any(|(_, name)| name == claim);
        let own: BTreeSet<String> = claims.filter(is_own).map(str::to_owned).collect();
        let mut group = (own.clone(), vec![pod]);
        for (claims, members) in groups.extract_if(.., |(claims, _)| !claims.is_disjoint(&own)) {
            group.0.extend(claims);
            group.1.extend(members);
        }
        groups.push(group);
    }
    for (claims, members) in groups.into_iter().filter(|(claims, members)| claims.len() > 1 && members.len() > 2) {
        for pod in members {
            pod.metadata["labels"][VOLUMES_LABEL] = json!(claims.first());
            let term =
                json!({"topologyKey": HOSTNAME, "labelSelector": {"matchLabels": {VOLUMES_LABEL: claims.first()}}});
            pod.spec["affinity"]["podAffinity"][REQUIRED] = json!([term]);
        }
    }
}
