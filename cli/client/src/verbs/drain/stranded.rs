//! Finds the volumes that a drain deletes, and those that no pod can reach afterwards.

use copepod_api::volume_moves::PlannedMove;
use copepod_api::{
    FromJson,
    k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod},
    persistent_volumes,
    volume_state::VolumeMarks,
};
use serde_json::Value;

use super::preview::named;
use crate::{cluster::workloads::is_ready, connection::Client, error::CliResult, output::text};

/// The taints of a node that still takes pods that fit nowhere else.
const PRESSURE_TAINTS: [&str; 3] =
    ["node.kubernetes.io/memory-pressure", "node.kubernetes.io/disk-pressure", "node.kubernetes.io/pid-pressure"];

/// A warning for each such volume. `pods` are those that are evicted.
pub async fn warnings(
    client: &Client,
    drained: &[String],
    pods: &[Value],
    moves: &[PlannedMove],
) -> CliResult<Vec<String>> {
    let (nodes, mut volumes) =
        (client.api::<Node>(None).all().await?, client.api::<PersistentVolume>(None).all().await?);
    let moved = || moves.iter().flat_map(|planned| &planned.volumes);
    volumes.retain(|volume| !moved().any(|name| volume["metadata"]["name"] == *name));
    let mut warnings = Vec::new();
    for claim in client.api::<PersistentVolumeClaim>(None).all().await? {
        let bound = volumes.iter().position(|it| it["spec"]["claimRef"]["uid"] == claim["metadata"]["uid"]);
        if let Some(index) = bound.filter(|_| !claim["metadata"]["deletionTimestamp"].is_null()) {
            warnings.extend(of_deleted_claim(&claim, &volumes.remove(index), pods));
        }
    }
    warnings.extend(volumes.iter().filter_map(|volume| of_standby(volume, drained)));
    warnings.extend(find(&nodes, volumes, drained, pods));
    Ok(warnings)
}

/// The leader begins to replace a standby when its node is cordoned, and the drain does not wait for that.
fn of_standby(volume: &Value, drained: &[String]) -> Option<String> {
    let node = drained.iter().find(|node| VolumeMarks::of(volume).standby_node == Some(node.as_str()))?;
    let [namespace, name] = ["namespace", "name"].map(|field| text(&volume["spec"]["claimRef"][field]));
    Some(format!(
        "PVC {namespace}/{name} has its standby on {node}; keep that node running until `copepod get pvc -n {namespace}` \
         shows another"
    ))
}

/// Only its pods keep a claim that was deleted.
fn of_deleted_claim(claim: &Value, volume: &Value, evicted: &[Value]) -> Option<String> {
    let uses = |pod: &&Value| {
        let names_it =
            |pod: Pod| persistent_volumes::claims(&pod).any(|(_, name, _)| claim["metadata"]["name"] == name);
        pod["metadata"]["namespace"] == claim["metadata"]["namespace"] && Pod::from_value(pod).is_ok_and(names_it)
    };
    let (pod, name) = (named(evicted.iter().find(uses)?), text(&volume["metadata"]["name"]));
    let spec = PersistentVolume::from_value(volume).ok()?.spec?;
    let fate = match persistent_volumes::local(&spec) {
        _ if persistent_volumes::is_retained(&spec) => format!("its files stay in the retained PV {name}"),
        Some(_) => format!("its files will be deleted; for a day, `copepod volume adopt {name}` brings them back"),
        None => "its files will be deleted".to_owned(),
    };
    Some(format!("PVC {} was deleted, and goes away with pod {pod}: {fate}", named(claim)))
}

fn find(nodes: &[Value], volumes: Vec<Value>, drained: &[String], pods: &[Value]) -> Vec<String> {
    let name = |node: &Value| text(&node["metadata"]["name"]).to_owned();
    let (leaving, others): (Vec<&Value>, Vec<&Value>) = nodes.iter().partition(|node| drained.contains(&name(node)));
    let evicted = pods.iter();
    let evicted: Vec<(String, Pod)> =
        evicted.filter_map(|pod| Some((named(pod), Pod::from_value(pod).ok()?))).collect();
    let stranded = volumes.into_iter().filter_map(|volume| {
        let volume = PersistentVolume::from_value(&volume).ok()?;
        let spec = volume.spec.as_ref().filter(|spec| spec.node_affinity.is_some())?;
        let claim = persistent_volumes::claim_of_volume(&volume)
            .filter(|_| volume.status.as_ref().is_some_and(|it| it.phase.as_deref() == Some("Bound")))?;
        let reaches = |node: &Value| {
            persistent_volumes::is_reachable(spec, &name(node), |key| node["metadata"]["labels"][key].as_str())
        };
        let node = leaving
            .iter()
            .find(|node| reaches(node))
            .filter(|_| !others.iter().any(|other| is_open_despite(other, &PRESSURE_TAINTS) && reaches(other)))?;
        let users = evicted.iter().filter(|(_, pod)| {
            pod.metadata.namespace.as_deref() == Some(claim.namespace())
                && persistent_volumes::claims(pod).any(|(_, name, _)| name == claim.name())
        });
        let users: Vec<&str> = users.map(|(name, _)| name.as_str()).collect();
        let who = if users.is_empty() {
            "pods that use it".to_owned()
        } else {
            format!("the replacement for pod {}", users.join(", "))
        };
        let (claim, node) = (format!("{}/{}", claim.namespace(), claim.name()), name(node));
        let cure = if persistent_volumes::local(spec).is_some() { "; --move-volumes takes it along" } else { "" };
        Some(format!(
            "the volume of PVC {claim} stays on {node}: {who} cannot start until that node is schedulable again{cure}"
        ))
    });
    stranded.collect()
}

/// Whether a node is ready and accepts pods without tolerations.
pub fn is_open(node: &Value) -> bool {
    is_open_despite(node, &[])
}

/// Returns whether a node would be open without the taints that have these keys.
fn is_open_despite(node: &Value, ignored: &[&str]) -> bool {
    let closes = |taint: &Value| {
        matches!(taint["effect"].as_str(), Some("NoSchedule" | "NoExecute"))
            && !ignored.iter().any(|key| taint["key"] == *key)
    };
    is_ready(node)
        && node["spec"]["unschedulable"] != true
        && !node["spec"]["taints"].as_array().into_iter().flatten().any(closes)
}
