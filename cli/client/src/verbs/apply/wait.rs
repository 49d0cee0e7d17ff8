//! The wait of `copepod apply`: follows the workloads among the manifests until they are ready, or cannot become so.

use std::time::Duration;

use copepod_project::manifest::ObjectManifest;
use serde_json::json;

use crate::{
    connection::Client,
    deploy::releases::{follow::ReleaseFollower, rollout::Rollout},
    error::{CliError, CliResult},
    follow::Wait,
    output::{list, text},
};

pub async fn until_ready(
    client: &Client,
    manifests: &[ObjectManifest],
    release: Option<ReleaseFollower<'_>>,
    is_unchanged: bool,
    awaits_tasks: bool,
    timeout: Duration,
) -> CliResult {
    check_claims(client, manifests).await?;

    let keys = manifests.iter().map(ObjectManifest::key);
    let mut rollout = Rollout::of_objects(client, keys.collect(), release);
    rollout.awaits_long_tasks = awaits_tasks;
    match rollout.until_ready(timeout).await {
        Err(failure) if failure.hint.is_none() && is_unchanged => {
            Err(failure.hint("this apply has changed nothing; `copepod history` lists earlier changes"))
        }
        Err(failure) if failure.hint.is_none() => Err(failure.hint(match last_apply(client, manifests).await {
            Some(number) => format!("the manifests are applied; to undo that, run `copepod undo {number}`"),
            None => "the manifests are applied".to_owned(),
        })),
        outcome => outcome,
    }
}

/// Pods that still use a PVC that is being deleted are ready, but no new pod can start with it.
async fn check_claims(client: &Client, manifests: &[ObjectManifest]) -> CliResult {
    let mut wait = Wait::new(client, "the rollout");
    for manifest in manifests.iter().filter(|it| it.kind.name == "PersistentVolumeClaim") {
        let ObjectManifest { namespace, name, .. } = manifest;
        let claim = wait.request(async |server| server.api_for(manifest).get(name).await).await?;
        if claim.is_ok_and(|claim| !claim["metadata"]["deletionTimestamp"].is_null()) {
            let why = format!("{} is being deleted, and goes with its last pod", manifest.label());
            return Err(CliError::new(why)
                .hint(format!("the manifests are applied; see `copepod why pvc/{name} -n {namespace}`")));
        }
    }
    Ok(())
}

/// The newest apply that changed one of these objects: this one, unless it found them as they are.
async fn last_apply(client: &Client, manifests: &[ObjectManifest]) -> Option<u64> {
    let objects: Vec<_> = manifests.iter().map(ObjectManifest::place).collect();
    let answer = client.post("/copepod/v1/history", &json!({"objects": objects, "limit": 10})).await.ok()?.ok()?;
    list(&answer["transactions"]).iter().find(|txn| text(&txn["by"]).starts_with("apply"))?["transaction"].as_u64()
}
