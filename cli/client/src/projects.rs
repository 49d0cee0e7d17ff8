//! Changes a Compose project without its directory: its variables, or its file as a text.
//!
//! The functions return the server's answer to the transaction, with `warnings`, and do not wait for the release.

use std::{collections::BTreeMap, path::Path};

use copepod_api::{
    json::set_field,
    releases::{Release, VARIABLES_PREFIX},
    validation::names,
};
use k8s_openapi::api::core::v1::Secret;
use serde_json::{Value, json};

use crate::{
    client::Client,
    error::{CliError, CliResult},
    manifests::{
        ManifestInput, ResolvedInput, project_input::ProjectInput, recording::ProjectRecording,
        sources::ManifestSources, stored_project::StoredProject,
    },
    releases,
    server_limits::APPLY_PATH,
    transactions::{ApplyOptions, MANAGER, Transactions, refused_release},
};

/// So many names are in the note of a release.
const NOTED_NAMES_MAX: usize = 3;

/// The length of a variable's name, so that the note has room for them.
const NAME_BYTES_MAX: usize = 128;

/// The project that a command is about: the named one, that of the Compose file here, or the namespace's only one.
pub async fn choose(client: &Client, namespace: &str, named: Option<&str>) -> CliResult<String> {
    if let Some(named) = named {
        return Ok(copepod_compose::project_label(named));
    }
    if let Some(here) = ProjectInput::name_in(Path::new(".")) {
        return Ok(here);
    }
    let projects: Vec<String> = releases::histories(client, namespace).await?.into_keys().collect();
    match projects.as_slice() {
        [only] => Ok(only.clone()),
        [] => Err(CliError::new(format!("there is no Compose file here, and namespace {namespace} has no releases"))
            .hint("run this in the directory of the project, name the project, or pass -n for another namespace")),
        _ => Err(CliError::new(format!("namespace {namespace} has several projects: {}", projects.join(", ")))
            .hint("run this in the directory of the project, or name the project")),
    }
}

pub async fn variable_names(client: &Client, namespace: &str, project: &str) -> CliResult<Vec<String>> {
    let name = format!("{VARIABLES_PREFIX}{project}");
    match client.api::<Secret>(namespace).get(&name).await? {
        Err(status) if status.code() == 404 => Ok(Vec::new()),
        secret => Ok(secret?["data"].as_object().into_iter().flat_map(|data| data.keys().cloned()).collect()),
    }
}

/// The variables that wait for the next apply, as the live release has them with other values or not at all.
pub async fn unreleased_variables(client: &Client, live: &Release) -> CliResult<Vec<String>> {
    let name = format!("{VARIABLES_PREFIX}{}", live.spec.project);
    let Ok(stored) = client.api::<Secret>(&*live.metadata.namespace).get(&name).await? else { return Ok(Vec::new()) };
    let Some(content) = releases::content(client, live).await? else { return Ok(Vec::new()) };
    let released = content.manifests.iter().find(|manifest| manifest["metadata"]["name"] == name);
    let variables = stored["data"].as_object().into_iter().flatten();
    let unreleased =
        variables.filter(|(name, value)| released.is_none_or(|released| released["data"][name] != **value));
    Ok(unreleased.map(|(name, _)| name.clone()).collect())
}

/// Sets variables, or unsets those with `None`, as a release with the images that run.
pub async fn change_variables(
    client: &Client,
    namespace: &str,
    project: &str,
    changes: &BTreeMap<String, Option<String>>,
    dry_run: bool,
) -> CliResult<Value> {
    let mut stored = StoredProject::read(client, namespace, project).await?;
    let variables = stored.variables.get_or_insert_default();
    for (name, value) in changes {
        check_name(name)?;
        match value {
            Some(value) if value.contains('\0') => {
                return Err(CliError::new(format!("the value of {name} has a NUL byte")));
            }
            Some(value) => drop(variables.insert(name.clone(), value.clone())),
            None if variables.remove(name).is_some() => (),
            None => {
                return Err(CliError::new(format!("project {project} has no variable {name} in the cluster"))
                    .hint("nothing was changed; a variable from a file goes when you apply the file without it"));
            }
        }
    }
    let live = stored.history.as_ref().and_then(|history| history.live());
    let (recording, live) = match (stored.recording.clone(), live) {
        (Some(recording), Some(live)) if live.status.changed.is_empty() => (recording, live),
        // Its manifests would bring back what ran before that change.
        (Some(_), Some(live)) => {
            let why = format!("{} changed since release {}", live.status.changed.join(", "), live.spec.number);
            return only_store(client, &stored, &why, dry_run).await;
        }
        _ => {
            return only_store(client, &stored, &format!("no live release of {project} has its Compose file"), dry_run)
                .await;
        }
    };
    let commit = live.spec.commit.clone();
    let images = releases::pins(live.spec.images());
    let mut input = ManifestInput::of_project(ProjectInput::of_recording(recording, stored));
    input.fixed_images = images;
    let mut resolved =
        input.resolve(client, Some(namespace)).await.map_err(|error| match changes.values().any(Option::is_none) {
            true if error.hint.is_none() => {
                error.hint("nothing was changed; a variable can go once an applied Compose file no longer needs it")
            }
            _ => error,
        })?;
    if let Some(order) = &mut resolved.release {
        order.commit = commit;
        order.note = note(changes);
    }
    // They are those of the last apply, which has shown them.
    resolved.warnings.clear();
    submit(client, namespace, resolved, dry_run).await
}

pub async fn apply_text(
    client: &Client,
    namespace: &str,
    project: &str,
    text: &str,
    dry_run: bool,
) -> CliResult<Value> {
    let stored = StoredProject::read(client, namespace, &copepod_compose::project_label(project)).await?;
    let recording = ProjectRecording {
        name: project.to_owned(),
        directory: format!("/{}", stored.name),
        files: vec![("compose.yaml".to_owned(), text.to_owned())],
        ..ProjectRecording::default()
    };
    let resolved = ManifestInput::of_project(ProjectInput::of_recording(recording, stored))
        .resolve(client, Some(namespace))
        .await?;
    submit(client, namespace, resolved, dry_run).await
}

fn check_name(name: &str) -> CliResult {
    let too_long = (name.len() > NAME_BYTES_MAX).then(|| format!("must be at most {NAME_BYTES_MAX} characters"));
    match too_long.or(names::config_key(name).err()) {
        Some(why) => Err(CliError::new(format!("invalid name of a variable: {why}"))),
        None => Ok(()),
    }
}

/// `set A, B and 2 more`.
fn note(changes: &BTreeMap<String, Option<String>>) -> String {
    let verb = match changes.values().filter(|value| value.is_some()).count() {
        0 => "unset",
        n if n == changes.len() => "set",
        _ => "change",
    };
    let names: Vec<&str> = changes.keys().take(NOTED_NAMES_MAX).map(String::as_str).collect();
    let more = (changes.len() > names.len()).then(|| format!(" and {} more", changes.len() - names.len()));
    format!("{verb} {}{}", names.join(", "), more.unwrap_or_default())
}

async fn only_store(client: &Client, stored: &StoredProject, why: &str, dry_run: bool) -> CliResult<Value> {
    let object = json!({
        "plural": "secrets", "version": "v1", "namespace": stored.namespace, "name": stored.secret_name(),
        "object": stored.secret(),
    });
    let txn = json!({"manager": MANAGER, "force": true, "dryRun": dry_run, "objects": [object]});
    let mut answer = client.post(APPLY_PATH, &txn).await?.map_err(|status| refused_release(&status))?;
    set_field(&mut answer, ["warnings"], json!([format!("the variables take effect at the next apply, as {why}")]));
    Ok(answer)
}

async fn submit(client: &Client, namespace: &str, resolved: ResolvedInput, dry_run: bool) -> CliResult<Value> {
    let ResolvedInput { manifests, steps, release, warnings } = resolved;
    if !steps.conflicts.is_empty() {
        return Err(CliError::new(steps.conflicts.join("\n")).hint("nothing was changed; delete the old service first"));
    }
    if let Some(seed) = steps.seeds.first() {
        return Err(CliError::new(format!("the PVC {} has to be filled from a directory", seed.claim))
            .hint("nothing was changed; run `copepod apply` in the directory of the project"));
    }
    let options = ApplyOptions::default();
    let transactions =
        Transactions::of(client, &manifests, &ManifestSources::default(), &options, Some(namespace)).await?;
    let transactions = transactions.ok_or_else(|| CliError::new("this server does not support transactions"))?;
    let mut answer = transactions.deleting(&steps.obsolete).releasing(release).send_whole(dry_run).await?;
    set_field(&mut answer, ["warnings"], json!(warnings));
    Ok(answer)
}
