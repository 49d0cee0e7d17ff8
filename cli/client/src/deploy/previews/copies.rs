//! Creates the PVCs that a preview copies from its parent, and waits for their data.
//!
//! The PVCs of one transaction are copied in one pause of the parent. An apply would create them at different times,
//! because it uploads files first and holds objects back during a migration. So they all go ahead of it.

use std::{collections::BTreeSet, time::Duration};

use copepod_api::{
    json::{has, set_field, text_at},
    previews::PreviewCopyState,
    transactions::{ApplyRequest, TxnAction, TxnObject},
};
use copepod_compose::SEEDING_ANNOTATION;
use copepod_project::{
    manifest::ObjectManifest,
    plan::{DeployIntent, DeployPlan},
};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube_core::params::ListParams;
use serde_json::{Value, json};

use crate::{
    cluster::workloads::typed,
    connection::Client,
    deploy::{seed::SeedPlan, send::Transactions},
    error::{CliError, CliResult},
    follow::{Wait, Watched},
    output::plain,
};

/// How long the cluster gets to begin a copy. It begins none if the parent's PVC has gone since the preview was opened.
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns when the copies among the manifests are complete. The new ones are added to `files.created`.
pub async fn copy_volumes<'a>(
    client: &Client,
    intent: &DeployIntent,
    plan: &'a DeployPlan,
    files: &mut SeedPlan<'a>,
    timeout: Duration,
) -> CliResult {
    let is_copy =
        |it: &&ObjectManifest| it.kind.name == "PersistentVolumeClaim" && intent.copied_volumes.contains(&it.name);
    let mut claims = Vec::from_iter(plan.manifests.iter().filter(is_copy));
    if claims.is_empty() {
        return Ok(());
    }

    let live = client.api::<PersistentVolumeClaim>(&*intent.namespace).all().await?;
    claims.retain(|claim| !live.iter().any(|it| name_of(it) == claim.name && is_bound(it)));

    let missing =
        Vec::from_iter(claims.iter().copied().filter(|claim| live.iter().all(|it| name_of(it) != claim.name)));
    if !missing.is_empty() {
        // The parent is not paused for an apply that would be refused.
        if let Some(transactions) = Transactions::of(&client.without_warnings(), plan).await? {
            transactions.check().await?;
        }

        let objects = missing.iter().map(|claim| creation(claim, files)).collect();
        client.without_review().transact(&ApplyRequest { objects, ..ApplyRequest::default() }).await??;
        files.created.extend(missing);
    }

    await_data(client, &intent.namespace, claims.iter().map(|claim| claim.name.as_str()).collect(), timeout).await
}

fn creation(claim: &ObjectManifest, files: &SeedPlan<'_>) -> TxnObject {
    let mut object = claim.value();
    if let Some(mark) = files.mark_of(&claim.name) {
        set_field(&mut object, ["metadata", "annotations", SEEDING_ANNOTATION], json!(mark));
    }
    TxnObject { place: claim.place(), version: claim.kind.version.to_string(), action: TxnAction::Object(object) }
}

async fn await_data(client: &Client, namespace: &str, mut awaited: BTreeSet<&str>, timeout: Duration) -> CliResult {
    let mut wait = Wait::new(client, "the copies of the volumes").timeout(timeout);
    let mut claims = Watched::list(client.api::<PersistentVolumeClaim>(namespace), ListParams::default());
    while !awaited.is_empty() {
        if wait.is_late() {
            let error = CliError::new("timed out waiting for the copies of the volumes");
            return Err(error.hint("they continue in the cluster; apply again, or wait longer with --timeout"));
        }
        wait.next([&mut claims]).await?;

        for name in awaited.clone() {
            let claim = claims.objects().find(|claim| name_of(claim) == name);
            let state = claim.map(typed::<PersistentVolumeClaim>).transpose()?.as_ref().and_then(PreviewCopyState::of);
            match state {
                _ if claim.is_some_and(is_bound) => {
                    println!("copied the volume {name} into the preview");
                    awaited.remove(name);
                }
                Some(PreviewCopyState::Failed(why)) => {
                    let error = CliError::new(format!("failed to copy the volume {name}: {}", plain(&why)));
                    return Err(error.hint("no service was started on it; fix the cause, and apply again"));
                }
                None if wait.elapsed() > START_TIMEOUT => drop(awaited.remove(name)),
                _ => (),
            }
        }
        if !awaited.is_empty() {
            wait.report(&format!("copying {}", Vec::from_iter(awaited.iter().copied()).join(", ")));
        }
    }
    Ok(())
}

fn name_of(claim: &Value) -> &str {
    text_at(claim, "metadata.name")
}

fn is_bound(claim: &Value) -> bool {
    has(claim, "spec.volumeName")
}
