//! Copies directories into the new PVCs of a Compose project, each through a pod that does nothing else.
//!
//! A PVC is marked while its copy is incomplete, and no service is applied before the mark is gone.

use std::{
    fs,
    time::{Duration, Instant},
};

use copepod_api::{json::set_field, percent_encoding::encode, pod::status, rollouts::verdict::PodDelay};
use copepod_compose::{ComposeSeed, SEEDING_ANNOTATION};
use k8s_openapi::api::core::v1::Pod;
use kube_core::params::{DeleteParams, Patch, PatchParams};
use serde_json::{Value, json};

use crate::{
    client::{Api, Client},
    error::{CliError, CliResult, ErrorContext},
    manifests::ObjectManifest,
    output::{list, text, with_progress},
    streams::tar_upload::{self, ScriptLineEnds},
    transactions::MANAGER,
    workloads,
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub async fn run(client: &Client, manifests: &[ObjectManifest], seeds: &[ComposeSeed], timeout: Duration) -> CliResult {
    let is_mounted =
        |name: &str| seeds.iter().flat_map(|seed| list(&seed.pod["spec"]["volumes"])).any(|it| it["name"] == name);
    let claims = manifests.iter().filter(|it| it.kind.name == "PersistentVolumeClaim" && is_mounted(&it.name));
    let mut unfilled = Vec::new();
    for claim in claims {
        let seed = seeds.iter().find(|seed| seed.claim == claim.name);
        match claim.api(client).get(&claim.name).await? {
            Ok(live) if live["metadata"]["annotations"][SEEDING_ANNOTATION].is_null() => continue,
            Ok(_) => (),
            Err(status) if status.code() == 404 => apply_claim(client, claim, seed.is_some()).await?,
            Err(status) => return Err(status.into()),
        }
        unfilled.extend(seed.map(|seed| (claim, seed)));
    }
    for (claim, seed) in unfilled {
        let (pods, name) = (client.api::<Pod>(&*claim.namespace), text(&seed.pod["metadata"]["name"]));
        let doing = || format!("copying {} into the PVC {}", seed.directory.display(), seed.claim);
        remove(&pods, name, timeout).await?;
        let copied = with_progress(doing, copy(client, &pods, seed, timeout)).await;
        let removed = remove(&pods, name, timeout).await;
        copied.map_err(|error| {
            CliError::new(format!("{} failed, and no service was changed: {}", doing(), error.message)).hint(
                "the service's image needs sleep and tar; otherwise name another with `x-copepod: {seed_image: IMAGE}`",
            )
        })?;
        removed?;
        apply_claim(client, claim, false).await?;
        println!("{} seeded from {}", claim.label(), seed.directory.display());
    }
    Ok(())
}

async fn apply_claim(client: &Client, claim: &ObjectManifest, is_marked: bool) -> CliResult {
    let mut object: Value = serde_json::from_str(&claim.json).context(claim.label())?;
    if is_marked {
        set_field(&mut object, ["metadata", "annotations", SEEDING_ANNOTATION], json!("true"));
    }
    let answer = claim.api(client).patch(&claim.name, &PatchParams::apply(MANAGER), &Patch::Apply(object)).await?;
    answer.map(drop).map_err(|status| claim.refused(&status))
}

async fn copy(client: &Client, pods: &Api<'_>, seed: &ComposeSeed, timeout: Duration) -> CliResult {
    let (name, began) = (text(&seed.pod["metadata"]["name"]), Instant::now());
    pods.create(&seed.pod, false).await??;
    loop {
        let pod: Pod = workloads::typed(&pods.get(name).await??)?;
        let Some(delay) = PodDelay::of(&pod) else { break };
        if let Some(end) = status::containers(&pod).iter().find_map(status::terminated) {
            let [reason, message] = [&end.reason, &end.message].map(|text| text.as_deref().unwrap_or_default());
            return Err(CliError::new(format!("pod {name} has ended: {reason} {message}")));
        }
        if delay.needs_a_change() || began.elapsed() > timeout {
            return Err(CliError::new(format!("pod {name} {delay}")));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let mut path = format!("{}/exec?stdin=true&stdout=true&stderr=true", pods.path(name));
    path.extend(
        ["tar", "-xpf", "-", "-C", &format!("/seed/{}", seed.claim)].map(|word| format!("&command={}", encode(word))),
    );
    let directory = seed.directory.clone();
    // Not the directory itself: only root could give the volume its owner and mode.
    tar_upload::upload(client, &path, &seed.directory, move |archive| {
        fs::read_dir(directory)?.try_for_each(|entry| {
            let entry = entry?;
            tar_upload::append(archive, &entry.path(), entry.file_name().as_ref(), ScriptLineEnds::LineFeeds)
        })
    })
    .await
}

async fn remove(pods: &Api<'_>, name: &str, timeout: Duration) -> CliResult {
    let began = Instant::now();
    loop {
        match pods.delete(name, &DeleteParams::default()).await? {
            Err(status) if status.code() == 404 => return Ok(()),
            Err(status) => return Err(status.into()),
            Ok(_) if began.elapsed() > timeout => return Err(CliError::new(format!("pod {name} does not terminate"))),
            Ok(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}
