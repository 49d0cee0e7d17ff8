//! Asks the leader to plan moves of local volumes and to carry them out.

use copepod_api::volume_moves::{MoveRequest, PlannedMove, size_for_people};
use copepod_api::{FromJson, persistent_volumes, volume_operations::OperationSpec};
use k8s_openapi::api::core::v1::PersistentVolume;
use serde_json::json;

use crate::{
    connection::Client,
    error::{CliError, CliResult, ErrorContext},
    output::{counted, plain, text, with_progress},
    volumes::volume_operations,
};

pub async fn plan(client: &Client, request: &MoveRequest) -> CliResult<Vec<PlannedMove>> {
    let asked = volume_operations::query(client, "/copepod/v1/volume-moves/plan", json!(request));
    let moves = with_progress(|| "the nodes are measuring the volumes".to_owned(), asked).await?;
    serde_json::from_value(moves.map_err(volume_operations::refusal)?).context("the server's plan")
}

/// The local data on these nodes that no move takes along and no backup holds, each with its node.
pub async fn immovable(client: &Client, nodes: &[String]) -> CliResult<Vec<(String, String)>> {
    let mut found = Vec::new();
    for value in client.api::<PersistentVolume>(None).all().await? {
        let Some(spec) = PersistentVolume::from_value(&value).ok().and_then(|volume| volume.spec) else { continue };
        let is_kept = value["status"]["phase"] != "Bound" && persistent_volumes::is_retained(&spec);
        if let Some((node, _)) = persistent_volumes::local(&spec).filter(|_| is_kept) {
            found.push((format!("the retained PV {}", text(&value["metadata"]["name"])), node.to_owned()));
        }
    }
    // Their CRD is optional.
    let contents = client.get("/apis/snapshot.storage.k8s.io/v1/volumesnapshotcontents").await?.unwrap_or_default();
    for content in contents["items"].as_array().into_iter().flatten() {
        let place = text(&content["status"]["snapshotHandle"]).split_once('/');
        if let Some((node, _)) = place.filter(|_| content["spec"]["driver"] == persistent_volumes::LOCAL_PROVISIONER) {
            let [namespace, name] = ["namespace", "name"].map(|it| text(&content["spec"]["volumeSnapshotRef"][it]));
            found.push((format!("VolumeSnapshot {namespace}/{name}"), node.to_owned()));
        }
    }
    found.retain(|(_, node)| nodes.contains(node));
    Ok(found)
}

/// What would happen, or why not.
pub fn describe(planned: &PlannedMove) -> String {
    let (PlannedMove { from, to, size, .. }, label) = (planned, planned.label());
    match &planned.problem {
        Some(why) => format!("{label} cannot be moved: {}", plain(why)),
        None if from == to => format!("{label} is already on {to}"),
        None => {
            let amount = size_for_people(size.n_bytes);
            format!("{label} would move from {from} to {to}: {amount} in {}", counted(size.n_files, "file"))
        }
    }
}

/// Fails if any of the moves cannot be made.
pub fn check(moves: &[PlannedMove]) -> CliResult {
    let problems: Vec<String> = moves.iter().filter(|it| it.problem.is_some()).map(describe).collect();
    if problems.is_empty() { Ok(()) } else { Err(CliError::new(problems.join("\n")).hint("nothing was changed")) }
}

pub async fn carry_out(client: &Client, planned: &PlannedMove) -> CliResult {
    let spec = OperationSpec::of_move(&planned.request());
    volume_operations::run(client, &planned.namespace, &spec, &planned.label()).await
}
