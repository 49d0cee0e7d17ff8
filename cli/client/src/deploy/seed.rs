//! Sends the local files of a Compose project to its PVCs, before any service is applied.
//!
//! A new PVC is marked until its first copy is complete, and an interrupted copy continues at the next apply. After
//! that, containers write to the volume too, and only local changes that conflict with none of theirs are sent. Files
//! that Git tracks travel with the release instead.

mod decision;
mod hazards;
mod local;
mod receiver;
mod record;
mod report;
mod tracked;
mod transfer;
mod written;

use std::time::Duration;

use copepod_api::{
    hazards::Hazard,
    json::{has, list_at, set_field, text_at},
};
use copepod_compose::{ComposeSeed, SEEDING_ANNOTATION, SeedKind};
use copepod_project::{manifest::ObjectManifest, plan::DeployIntent};
use k8s_openapi::api::core::v1::{Pod, Secret};
use kube_core::params::{DeleteParams, ListParams, Patch, PatchParams};
use serde_json::{Value, json};

use self::{receiver::ReceiverPod, transfer::SeedTransfer};
use crate::{
    connection::Client,
    deploy::{self, send::MANAGER},
    error::{CliError, CliResult, if_found, unless_forbidden},
    manifests::refusal_of,
    output::{list, plain, with_progress},
};

/// The values of the mark on a new PVC.
const AWAITS_FILES: &str = "true";
const STAYS_EMPTY: &str = "empty";

/// The transfers of an apply, each with the manifest of its PVC.
pub struct SeedPlan<'a> {
    transfers: Vec<(&'a ObjectManifest, SeedTransfer<'a>)>,
    /// The new PVCs that need no pod. They are created with the services, and get their records afterwards.
    empty: Vec<(&'a ObjectManifest, SeedTransfer<'a>)>,
    /// The PVCs that were created for the transfers, and have not been sent any files.
    unused: Vec<&'a ObjectManifest>,
    /// The PVCs and the Namespace that `send` has created ahead of the other objects.
    pub created: Vec<&'a ObjectManifest>,
    /// Prints what was sent, by default to standard output.
    pub report: fn(&str),
    /// Whether tracked files replace those that a container has changed.
    pub is_forced: bool,
}

impl<'a> SeedPlan<'a> {
    /// Reads the local files, and obtains consent to their hazards. It changes nothing.
    pub async fn of(
        client: &'a Client,
        manifests: &'a [ObjectManifest],
        seeds: &'a [ComposeSeed],
        intent: &DeployIntent,
    ) -> CliResult<Self> {
        let mut plan = SeedPlan {
            transfers: Vec::new(),
            empty: Vec::new(),
            unused: Vec::new(),
            created: Vec::new(),
            report: |line| println!("{line}"),
            is_forced: false,
        };
        if seeds.is_empty() {
            return Ok(plan);
        }

        let deployer = match &intent.deployer {
            Some(deployer) => deployer.clone(),
            None => deploy::deployer(client).await?.unwrap_or_default(),
        };
        for seed in seeds {
            let Some(claim) = claims(manifests).find(|claim| claim.name == seed.claim) else { continue };
            let Some(transfer) = SeedTransfer::prepare(client, &claim.namespace, seed, &deployer).await? else {
                continue;
            };
            if !seed.is_new {
                plan.transfers.push((claim, transfer));
                continue;
            }

            let live = get(client, claim).await?;
            check_first_copy(client, claim, live.as_ref(), &transfer).await?;
            match live {
                None if !transfer.needs_pod() => plan.empty.push((claim, transfer)),
                Some(live) if mark(&live).is_none() && !transfer.has_files() => (),
                _ => plan.transfers.push((claim, transfer)),
            }
        }

        if plan.has_changes() && client.limits().await?.is_none() {
            return Err(CliError::new("only a Copepod cluster can receive local files for a PVC")
                .hint("nothing was changed; use a named volume without a seed, and fill it with `copepod cp`"));
        }

        let first_copies = plan.transfers.iter().map(|(_, transfer)| transfer).filter(|it| it.seed.is_new);
        let databases = first_copies.filter_map(|it| hazards::open_database(&it.tree.entries, &it.subject()));
        let of_mirrors = plan.transfers.iter().flat_map(|(_, transfer)| transfer.mirror_hazards());
        let found: Vec<Hazard> = databases.chain(of_mirrors).collect();
        client.obtain_consent(found).await?;
        Ok(plan)
    }

    /// Returns the hazards that `send` finds, unless a container has changed the files. It needs no pod.
    pub fn possible_replacements(&self) -> Vec<Hazard> {
        self.transfers.iter().filter_map(|(_, transfer)| transfer.possible_replacement()).collect()
    }

    /// Returns the mark that a new PVC must be created with, because it gets files.
    pub fn mark_of(&self, claim: &str) -> Option<&'static str> {
        let (_, transfer) = self.transfers.iter().find(|(_, transfer)| transfer.seed.claim == claim)?;
        Some(if transfer.has_files() { AWAITS_FILES } else { STAYS_EMPTY })
    }

    pub fn has_transfers(&self) -> bool {
        !self.transfers.is_empty()
    }

    pub fn has_changes(&self) -> bool {
        self.transfers
            .iter()
            .any(|(_, transfer)| transfer.seed.is_new || transfer.needs_pod() || transfer.needs_check())
    }

    pub fn would_change(&self) -> bool {
        self.transfers.iter().any(|(_, transfer)| transfer.would_change())
    }

    pub fn print(&self) {
        self.transfers.iter().for_each(|(_, transfer)| transfer.print_plan());
    }

    pub fn to_json(&self) -> Value {
        self.transfers.iter().map(|(_, transfer)| transfer.to_json()).collect()
    }

    /// Sends the files. After a failure, a new PVC remains only if its copy has begun, and the next apply continues that.
    pub async fn send(&mut self, client: &Client, manifests: &'a [ObjectManifest], timeout: Duration) -> CliResult {
        let Some(&(first, _)) = self.transfers.first() else { return Ok(()) };
        // The caller has had the manifests reviewed, and everything else here is temporary.
        let client = &client.without_review();
        let mut pod = ReceiverPod::new(client, &first.namespace, timeout);

        let mut sent = self.create_claims(client, manifests, &first.namespace).await;
        if sent.is_ok() {
            sent = self.send_all(client, &mut pod).await;
        }
        // The next apply removes the pod if this fails.
        if let Err(error) = sent.and(pod.remove().await) {
            for claim in &self.unused {
                if let Err(error) = delete_unless_mounted(client, claim).await {
                    eprintln!("warning: failed to delete the new PVC {}: {}", claim.name, plain(&error.message));
                }
            }
            return Err(error);
        }

        // The marks are removed last. Otherwise a failed apply would settle on a database that is still in use locally.
        for (claim, _) in self.transfers.iter().filter(|(_, transfer)| transfer.seed.is_new) {
            apply(client, claim, None).await?;
        }
        Ok(())
    }

    /// Records that nothing was sent to the PVCs that were created with the services, so that later files count as new.
    pub async fn record_empty_claims(self, client: &Client) {
        for (claim, mut transfer) in self.empty {
            if let Err(error) = record_empty_claim(client, claim, &mut transfer).await {
                eprintln!("warning: failed to record that the PVC {} is empty: {}", claim.name, plain(&error.message));
            }
        }
    }

    async fn send_all(&mut self, client: &Client, pod: &mut ReceiverPod<'_>) -> CliResult {
        self.check_all(client, pod).await?;

        // The versions come first, because a retry does not look at the files that a record calls sent.
        for (claim, transfer) in &self.transfers {
            if let Some(versions) = transfer.next_versions()? {
                let live = client.api_for(claim).get(&claim.name).await??;
                record::save_versions(&client.api::<Secret>(&*claim.namespace), &live, &versions).await?;
            }
        }

        for (claim, transfer) in &mut self.transfers {
            let doing = format!("copying {} into the PVC {}", transfer.seed.directory.display(), claim.name);
            let sending = send_one(client, pod, claim, transfer, &mut self.unused);
            with_progress(|| doing.clone(), sending).await.map_err(|error| failure(&doing, error))?;
            transfer.print_outcome(&claim.label(), self.report);
        }
        Ok(())
    }

    /// Compares tracked files, and those that somebody else has sent, with all volumes before anything is sent.
    async fn check_all(&mut self, client: &Client, pod: &mut ReceiverPod<'_>) -> CliResult {
        let mut overwrites = Vec::new();
        let mut replacements = Vec::new();
        for (claim, transfer) in &mut self.transfers {
            let may_replace = transfer.possible_replacement().is_some();
            if !transfer.needs_check() && !may_replace {
                continue;
            }

            let doing = format!("comparing {} with the PVC {}", transfer.seed.directory.display(), claim.name);
            with_progress(|| doing.clone(), pod.start(transfer.seed)).await.map_err(|error| failure(&doing, error))?;
            if transfer.needs_check() {
                overwrites.extend(with_progress(|| doing.clone(), transfer.check(pod)).await?);
            }
            if may_replace {
                replacements.extend(with_progress(|| doing.clone(), transfer.check_replacements(pod)).await?);
            }
        }

        for overwrite in overwrites.iter().filter(|_| self.is_forced) {
            eprintln!("with --force, this will {}", overwrite.effect);
            client.consent().specify(overwrite.id.clone());
        }
        client.obtain_consent([overwrites, replacements].concat()).await
    }

    /// Creates the PVCs that get files, and those that the receiving pods mount beside them.
    async fn create_claims(&mut self, client: &Client, manifests: &'a [ObjectManifest], namespace: &str) -> CliResult {
        if !self.has_changes() {
            return Ok(());
        }

        for manifest in manifests.iter().filter(|it| it.kind.name == "Namespace" && it.name == namespace) {
            if get(client, manifest).await?.is_none() {
                apply(client, manifest, None).await?;
                self.created.push(manifest);
            }
        }

        for claim in claims(manifests).filter(|claim| claim.namespace == namespace) {
            let transfers = self.transfers.iter().map(|(_, transfer)| transfer);
            let own = transfers.clone().find(|transfer| transfer.seed.claim == claim.name);
            let with_pods = transfers.filter(|it| it.needs_pod() || it.needs_check());
            let mut mounted = with_pods.flat_map(|it| list(&it.seed.pod["spec"]["volumes"]));
            if own.is_none() && !mounted.any(|volume| volume["name"] == claim.name) {
                continue;
            }

            // A PVC that is still marked is applied again, because its size may have been raised.
            let live = get(client, claim).await?;
            if live.as_ref().is_none_or(|live| own.is_some() && mark(live).is_some()) {
                apply(client, claim, self.mark_of(&claim.name)).await?;
            }
            if live.is_none() {
                self.unused.push(claim);
                self.created.push(claim);
            }
        }
        Ok(())
    }
}

fn failure(doing: &str, error: CliError) -> CliError {
    let message = format!("{doing} failed, and no service was changed: {}", error.message);
    let needs_pod = "uploads use a temporary pod, so they need room in the namespace's quota and the role `edit`";
    let hint = error.hint.clone().or(error.is_forbidden().then(|| needs_pod.to_owned()));
    CliError { message, hint, ..error }
}

/// Checks that a new PVC can be made equal to the local files.
async fn check_first_copy(
    client: &Client,
    claim: &ObjectManifest,
    live: Option<&Value>,
    transfer: &SeedTransfer<'_>,
) -> CliResult {
    let name = &claim.name;
    let shown = transfer.seed.directory.display();
    if !transfer.has_files() {
        if live.and_then(mark) == Some(AWAITS_FILES) {
            return Err(CliError::new(format!("the PVC {name} is not filled yet, and {shown} has no files"))
                .hint("nothing was changed; apply from the directory that has the files, or delete the PVC"));
        }
        return Ok(());
    }

    if live.is_some_and(|live| has(live, "metadata.deletionTimestamp")) {
        return Err(CliError::new(format!("the PVC {name} is being deleted"))
            .hint("nothing was changed; stop the services that use it, and apply again when it is gone"));
    }
    if transfer.seed.kind == SeedKind::Mirror {
        return Ok(());
    }

    // A pod that waits for a deleted PVC would start on half of the files, and the copy would delete what it writes.
    let pods = unless_forbidden(mounting_pods(client, claim).await)?.unwrap_or_default();
    // The receiving pod of an interrupted apply has no owner.
    if let Some(pod) = pods.iter().find(|pod| has(pod, "metadata.ownerReferences")) {
        let pod = text_at(pod, "metadata.name");
        return Err(CliError::new(format!("pod {pod} would use the PVC {name} while {shown} is copied into it"))
            .hint("nothing was changed; delete the pod's workload, and apply again"));
    }
    Ok(())
}

/// Returns the pods that use a PVC or wait for it.
async fn mounting_pods(client: &Client, claim: &ObjectManifest) -> CliResult<Vec<Value>> {
    let mut pods = client.api::<Pod>(&*claim.namespace).list(ListParams::default()).await?;
    pods.retain(|pod| {
        !["Succeeded", "Failed"].contains(&text_at(pod, "status.phase"))
            && list_at(pod, "spec.volumes")
                .iter()
                .any(|it| text_at(it, "persistentVolumeClaim.claimName") == claim.name)
    });
    Ok(pods)
}

async fn record_empty_claim(client: &Client, claim: &ObjectManifest, transfer: &mut SeedTransfer<'_>) -> CliResult {
    // A release may hold the PVC back until after a migration, but the record needs its owner now.
    if get(client, claim).await?.is_none() {
        apply(client, claim, None).await?;
    }

    let live = client.api_for(claim).get(&claim.name).await??;
    transfer.save_record(&live).await
}

async fn delete_unless_mounted(client: &Client, claim: &ObjectManifest) -> CliResult {
    if mounting_pods(client, claim).await?.is_empty() {
        client.api_for(claim).delete(&claim.name, &DeleteParams::default()).await??;
    }
    Ok(())
}

async fn send_one(
    client: &Client,
    pod: &mut ReceiverPod<'_>,
    claim: &ObjectManifest,
    transfer: &mut SeedTransfer<'_>,
    unused: &mut Vec<&ObjectManifest>,
) -> CliResult {
    if transfer.needs_pod() {
        pod.start(transfer.seed).await?;
    }

    let live = client.api_for(claim).get(&claim.name).await??;
    if transfer.seed.is_new && mark(&live).is_none() {
        // That apply relies on the other new PVCs too.
        unused.clear();
        return Err(CliError::new("another apply has filled it meanwhile").hint("apply again"));
    }

    if transfer.has_files() {
        unused.retain(|other| other.name != claim.name);
    }
    transfer.send(pod, &live).await
}

fn claims(manifests: &[ObjectManifest]) -> impl Iterator<Item = &ObjectManifest> {
    manifests.iter().filter(|manifest| manifest.kind.name == "PersistentVolumeClaim")
}

fn mark(claim: &Value) -> Option<&str> {
    claim["metadata"]["annotations"][SEEDING_ANNOTATION].as_str()
}

async fn get(client: &Client, manifest: &ObjectManifest) -> CliResult<Option<Value>> {
    if_found(client.api_for(manifest).get(&manifest.name).await?)
}

async fn apply(client: &Client, manifest: &ObjectManifest, mark: Option<&str>) -> CliResult {
    let mut object = manifest.value();
    if let Some(mark) = mark {
        set_field(&mut object, ["metadata", "annotations", SEEDING_ANNOTATION], json!(mark));
    }
    let answer =
        client.api_for(manifest).patch(&manifest.name, &PatchParams::apply(MANAGER), &Patch::Apply(object)).await?;
    answer.map(drop).map_err(|status| refusal_of(manifest, &status))
}
