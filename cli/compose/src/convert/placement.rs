//! The nodes that a pod may run on.

use std::collections::BTreeSet;

use copepod_api::{
    compose::SERVICE_LABEL,
    json::{at, has},
};
use serde_json::{Value, json};

use super::{Pod, Project, image_volumes, list, push, replacement};
use crate::{Checked, tree::YamlNode};

const HOSTNAME: &str = "kubernetes.io/hostname";
const ARCHITECTURE: &str = "kubernetes.io/arch";
const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";

/// The label to which the pod affinity of templates from version 0.4.0 and earlier refers.
const VOLUMES_LABEL: &str = "compose.copepod.io/volumes";

pub(super) fn add<'a>(project: &mut Project<'a>, pod: &mut Pod<'a>) -> Checked {
    let service = pod.service;
    let architecture = match service.text_at("platform")? {
        Some(platform) => architecture_of(platform),
        None => pushed_architecture(project, service),
    };
    if let Some(architecture) = architecture {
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
    Ok(service.text_at("platform")?.and_then(architecture_of))
}

pub(super) fn architecture_of(platform: &str) -> Option<&str> {
    // WebAssembly runs on every architecture, by the service's `runtime`.
    platform.split('/').nth(1).filter(|_| !platform.starts_with("wasi")).map(go_architecture)
}

/// Returns the architecture on which a built image runs now. A new one follows the project's other builds, with which
/// it may share a base or a volume.
pub(super) fn previous_architecture<'a>(project: &Project<'a>, image: &str) -> Option<&'a str> {
    let services = || project.services.iter().copied().filter(|it| it.peek("platform").is_none());
    let users = services().filter(|service| project.image_of(service) == image);
    let others = services().filter(|service| service.peek("build").is_some());
    users.chain(others).find_map(|service| live_architecture(project, service))
}

/// Returns the architecture of a pod's pushed images, which have only one. A running service gets it with its next
/// change, because adding it would restart the service.
fn pushed_architecture<'a>(project: &mut Project<'a>, service: &'a YamlNode) -> Option<&'a str> {
    let member = project.members(service).into_iter().find(|it| project.is_pushed(&project.image_of(it)))?;
    let live = live_architecture(project, service);
    if !replacement::gets_new_pods(project, service) {
        return live;
    }

    let image = project.image_of(member);
    image_volumes::look_up(project, member, &image).and_then(|metadata| metadata.architecture.as_deref()).or(live)
}

fn live_architecture<'a>(project: &Project<'a>, service: &YamlNode) -> Option<&'a str> {
    let templates = replacement::live_templates(project, service);
    templates.into_iter().find_map(|template| at(template, "spec.nodeSelector")[ARCHITECTURE].as_str())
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

/// Keeps new PVCs on the node of those that services mount with them, and returns these groups of PVCs.
///
/// A PVC stays on the node of its first pod. If two pods took theirs to two nodes, a third that needs both could run
/// nowhere. Only a pod that will choose a node gets an affinity, so a new service restarts no other.
pub(super) fn keep_volumes_together(project: &Project, pods: &mut [Pod]) -> Vec<BTreeSet<String>> {
    for pod in pods.iter_mut().filter(|pod| !replacement::gets_new_pods(project, pod.service)) {
        keep_live_affinity(project, pod);
    }

    let mut groups: Vec<(BTreeSet<String>, Vec<&mut Pod>)> = Vec::new();
    for pod in pods {
        let is_own = |claim: &&str| project.objects.keys().any(|(_, name)| name == claim);
        let own: BTreeSet<String> = claims_of(pod).filter(is_own).map(str::to_owned).collect();
        let mut group = (own.clone(), vec![pod]);
        for (claims, members) in groups.extract_if(.., |(claims, _)| !claims.is_disjoint(&own)) {
            group.0.extend(claims);
            group.1.extend(members);
        }
        groups.push(group);
    }
    groups.retain(|(claims, members)| claims.len() > 1 && members.len() > 2);

    for (_, members) in &mut groups {
        let names: BTreeSet<&str> = members.iter().map(|pod| pod.name.as_str()).collect();
        let selector = json!({
            "matchLabels": project.labels(),
            "matchExpressions": [{"key": SERVICE_LABEL, "operator": "In", "values": names}],
        });
        for pod in members.iter_mut().filter(|pod| chooses_node(project, pod)) {
            pod.spec["affinity"]["podAffinity"][REQUIRED] =
                json!([{"topologyKey": HOSTNAME, "labelSelector": selector}]);
        }
    }
    groups.into_iter().map(|(claims, _)| claims).collect()
}

/// Returns whether a service gets a new pod that none of its PVCs ties to a node.
fn chooses_node(project: &Project, pod: &Pod) -> bool {
    let is_bound = |name| project.live("PersistentVolumeClaim", name).is_some_and(|it| has(it, "spec.volumeName"));
    replacement::gets_new_pods(project, pod.service) && !claims_of(pod).any(is_bound)
}

/// Copies the affinity of a running service, because removing it would restart the service.
fn keep_live_affinity(project: &Project, pod: &mut Pod) {
    let Some(live) = replacement::live_templates(project, pod.service).pop() else { return };

    if let Some(terms) = at(live, "spec.affinity.podAffinity").get(REQUIRED) {
        pod.spec["affinity"]["podAffinity"][REQUIRED] = terms.clone();
    }
    if let Some(group) = at(live, "metadata.labels").get(VOLUMES_LABEL) {
        pod.metadata["labels"][VOLUMES_LABEL] = group.clone();
    }
}

fn claims_of<'a>(pod: &'a Pod) -> impl Iterator<Item = &'a str> {
    list(&pod.spec["volumes"]).iter().filter_map(|volume| volume["persistentVolumeClaim"]["claimName"].as_str())
}
