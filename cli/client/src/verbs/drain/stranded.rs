//! Finds the volumes that a drain deletes, and the standbys that it displaces.

use copepod_api::volume_moves::PlannedMove;
use copepod_api::{
    FromJson,
    k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod},
    persistent_volumes,
    volume_state::VolumeMarks,
};
use serde_json::Value;

use super::preview::named;
use crate::{connection::Client, error::CliResult, output::text};

/// A warning for each such volume. `pods` are those that are evicted.
pub async fn warnings(
    client: &Client,
    drained: &[String],
    pods: &[Value],
    moves: &[PlannedMove],
) -> CliResult<Vec<String>> {
    let mut volumes = client.api::<PersistentVolume>(None).all().await?;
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
        Some(_) => format!("its files will be deleted; for a week, `copepod volume adopt {name}` brings them back"),
        None => "its files will be deleted".to_owned(),
    };
    Some(format!("PVC {} was deleted, and goes away with pod {pod}: {fate}", named(claim)))
}
