//! Applies manifests by the Kubernetes API alone, for servers without transactions. Everything that can be checked is
//! checked before the first change.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use copepod_api::{CollectMap, Kind, Status, transactions::ApplyRequest};
use copepod_project::manifest::ObjectManifest;
use futures::{StreamExt, TryStreamExt, stream};
use kube_core::params::{Patch, PatchParams};

use super::MANAGER;
use crate::{
    cluster::workloads::condition,
    connection::{Client, ObjectResult, rest_mapper::discovered, transactions::encode},
    error::{
        CliError, CliResult, MISTAKES_MAX, combine_errors,
        foreign_messages::{misses_object, names_in},
    },
    follow::Wait,
    manifests::refusal_of,
    output::with_progress,
};

/// Requests that are under way at once. Their writes share the server's waits for its disk.
const IN_FLIGHT_MAX: usize = 16;

/// How long a cluster may take to serve the kinds of a new definition. Kubernetes takes about a second.
const SERVED_MAX: Duration = Duration::from_secs(30);

/// Some manifests can only be applied once others exist: a pod after its service account, a custom resource after its
/// definition. So this works in rounds, usually one. Each round checks all remaining manifests and applies those that
/// need no others. `created` lists the manifests whose objects this command has already created.
pub async fn run(
    client: &Client,
    manifests: &[ObjectManifest],
    created: &[&ObjectManifest],
    force: bool,
    dry_run: bool,
) -> CliResult {
    let mut left: Vec<&ObjectManifest> = manifests.iter().collect();
    let mut n_applied = 0;
    while !left.is_empty() {
        let (ready, waiting) = check(client, &left, force, n_applied).await?;
        let is_foreseen = n_applied > 0 || waiting.is_empty() || forecast_all(client, &ready, &waiting, force).await?;
        if dry_run {
            ready.iter().for_each(|(manifest, _)| println!("{} can be applied", manifest.label()));
            let told =
                if is_foreseen { "can be applied" } else { "can only be validated once the other objects exist" };
            waiting.iter().for_each(|manifest| println!("{} {told}", manifest.label()));
            return Ok(());
        }
        for batch in batches(&ready) {
            let (done, mut failures) = (batch.iter().map(|it| apply_one(client, *it, force)), Vec::new());
            for ((manifest, _), done) in batch.iter().zip(futures::future::join_all(done).await) {
                match done.and_then(|done| done.map_err(|status| refusal_of(manifest, &status))) {
                    Ok(_) if created.iter().any(|it| it.place() == manifest.place()) => {
                        println!("{} created", manifest.label());
                    }
                    Ok(done) => println!("{} {done}", manifest.label()),
                    Err(failure) => failures.push(failure),
                }
            }
            n_applied += batch.len() - failures.len();
            combine_errors(failures, n_applied)?;
        }
        let kinds: BTreeMap<_, &Kind> =
            waiting.iter().map(|it| ((it.kind.resource(), &it.kind.version), it.kind)).collect_map();
        for (definition, _) in ready.iter().filter(|(manifest, _)| manifest.kind.name == "CustomResourceDefinition") {
            let kinds: Vec<&Kind> = kinds.values().copied().filter(|kind| definition.defines(kind)).collect();
            until_served(client, definition, &kinds).await?;
        }
        left = waiting;
    }
    Ok(())
}

/// Fails where the first round of [`run`] would, and changes nothing.
pub async fn review(client: &Client, manifests: &[ObjectManifest], force: bool) -> CliResult {
    check(client, &Vec::from_iter(manifests), force, 0).await.map(drop)
}

/// A manifest that can be applied, and whether its object exists.
type Ready<'a> = (&'a ObjectManifest, bool);

/// Manifests whose order does not matter: neighbours of one kind, for different objects.
fn batches<'r, 'a>(ready: &'r [Ready<'a>]) -> impl Iterator<Item = &'r [Ready<'a>]> {
    let mut seen = BTreeSet::new();
    let together = move |(one, _): &Ready<'a>, (next, _): &Ready<'a>| {
        seen.insert((one.kind.resource(), &one.namespace, &one.name));
        std::ptr::eq(one.kind, next.kind) && !seen.contains(&(next.kind.resource(), &next.namespace, &next.name))
    };
    ready.chunk_by(together).flat_map(|run| run.chunks(IN_FLIGHT_MAX))
}

/// Has the server simulate all changes, so that mistakes in manifests that wait for others are found before the first
/// change. Kubernetes' own API servers cannot do that.
async fn forecast_all(
    client: &Client,
    ready: &[Ready<'_>],
    waiting: &[&ObjectManifest],
    force: bool,
) -> CliResult<bool> {
    let all: Vec<&ObjectManifest> = ready.iter().map(|(manifest, _)| manifest).chain(waiting).copied().collect();
    // A server that does not know the path may close the connection under a large body.
    match forecast(client, &all, force).await {
        Ok(Ok(_)) => Ok(true),
        // Refusals of the others are ignored. Their dry run succeeded, perhaps thanks to a mutating webhook, and
        // forecasts do not call webhooks.
        Ok(Err(status)) => {
            match copepod_api::request::refusals::failed_request(&status).filter(|index| *index >= ready.len()) {
                Some(index) => all.get(index).map_or(Ok(false), |manifest| Err(refusal_of(manifest, &status))),
                None => Ok(false),
            }
        }
        Err(_) => Ok(false),
    }
}

/// Asks for a forecast in the words that every version of Copepod knows.
pub async fn forecast(client: &Client, manifests: &[&ObjectManifest], force: bool) -> super::ForecastResult {
    let objects = manifests.iter().map(|manifest| manifest.to_apply()).collect();
    super::forecast::ask(client, encode(&ApplyRequest { objects, force, ..ApplyRequest::default() })?).await
}

/// Applies one manifest, and says whether it was created, configured or unchanged.
async fn apply_one(
    client: &Client,
    (manifest, exists): Ready<'_>,
    force: bool,
) -> CliResult<Result<&'static str, Status>> {
    let before = if exists { client.api_for(manifest).get(&manifest.name).await?.ok() } else { None };
    let after = apply(client, manifest, force, false).await?;
    Ok(after.map(|after| match before {
        None if !exists => "created",
        Some(before) if before["metadata"]["resourceVersion"] == after["metadata"]["resourceVersion"] => "unchanged",
        _ => "configured",
    }))
}

async fn apply(client: &Client, manifest: &ObjectManifest, force: bool, dry_run: bool) -> CliResult<ObjectResult> {
    let params = PatchParams { force, dry_run, ..PatchParams::apply(MANAGER).validation_strict() };
    client.api_for(manifest).patch(&manifest.name, &params, &Patch::Apply(manifest)).await
}

/// Reports all mistakes of all manifests at once. Returns the manifests that can be applied, and those that need others
/// first.
async fn check<'a>(
    client: &Client,
    manifests: &[&'a ObjectManifest],
    force: bool,
    n_applied: usize,
) -> CliResult<(Vec<Ready<'a>>, Vec<&'a ObjectManifest>)> {
    let n_checked = Cell::new(0);
    let try_one = async |manifest: &&ObjectManifest| {
        let answer = apply(client, manifest, force, true).await?;
        n_checked.set(n_checked.get() + 1);
        // What a dry run would create has no revision.
        CliResult::Ok(answer.map(|object| object["metadata"]["resourceVersion"].is_string()))
    };
    let answers = stream::iter(manifests).map(&try_one).buffered(IN_FLIGHT_MAX).try_collect();
    let answers: Vec<_> =
        with_progress(|| format!("{} of {} objects checked", n_checked.get(), manifests.len()), answers).await?;
    // If every manifest is refused, none will ever make another one possible.
    let is_stuck = answers.iter().all(Result::is_err);
    let mut named: BTreeMap<&str, BTreeMap<&str, &ObjectManifest>> = BTreeMap::new();
    for manifest in manifests.iter().filter(|_| !is_stuck) {
        named.entry(&manifest.name).or_default().entry(&manifest.kind.name).or_insert(manifest);
    }
    let waits = |manifest: &ObjectManifest, status: &Status| {
        let definition = manifest.kind.resource().to_string();
        let mut others =
            names_in(status).chain([&*definition]).filter_map(|name| named.get(name)).flat_map(BTreeMap::values);
        others.any(|other| !std::ptr::eq(*other, manifest) && needs(manifest, status, other))
    };
    let (mut ready, mut waiting, mut failures) = (Vec::new(), Vec::new(), Vec::new());
    for (manifest, answer) in manifests.iter().copied().zip(answers) {
        match answer {
            Ok(exists) => ready.push((manifest, exists)),
            Err(status) if waits(manifest, &status) => waiting.push(manifest),
            Err(status) if failures.len() < MISTAKES_MAX => failures.push(refusal_of(manifest, &status)),
            Err(_) => break,
        }
    }
    combine_errors(failures, n_applied)?;
    Ok((ready, waiting))
}

/// Whether a manifest was refused because `other` does not exist yet.
pub fn needs(manifest: &ObjectManifest, refusal: &Status, other: &ObjectManifest) -> bool {
    other.defines(manifest.kind) || misses_object(refusal, other.kind, &other.name)
}

/// Waits until the API serves these kinds of a definition.
async fn until_served(client: &Client, definition: &ObjectManifest, kinds: &[&Kind]) -> CliResult {
    if kinds.is_empty() {
        return Ok(());
    }
    let name = |kind: &Kind| (kind.resource(), kind.version.clone());
    let mut wait = Wait::new(client, definition.label()).timeout(SERVED_MAX);
    while !wait.is_late() {
        let object = wait.poll(async |server| Ok(server.api_for(definition).get(&definition.name).await??)).await?;
        if let Some(refusal) = condition(&object, "NamesAccepted").filter(|it| it["status"] == "False") {
            let message = refusal["message"].as_str().unwrap_or_default();
            return Err(CliError::new(format!("{} is not served: {message}", definition.label())));
        }
        let served: Vec<_> = discovered(wait.request(Client::discovery).await?).map(|kind| name(&kind)).collect();
        if kinds.iter().all(|kind| served.contains(&name(kind))) {
            return Ok(());
        }
    }
    Err(CliError::new(format!("{} is not served after {} s", definition.label(), SERVED_MAX.as_secs())))
}
