//! Changes a Compose project without its directory: its variables, or its file as a text.
//!
//! The functions return the server's answer to the transaction, with `warnings`, and do not wait for the release.

use std::{collections::BTreeMap, path::Path};

use copepod_api::{
    ClusterLevel, CollectMap,
    json::set_field,
    projects::ObjectOwner,
    releases::{Release, ReleaseHistory},
    validation::names,
};
use futures::TryStreamExt;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    client::Client,
    error::{CliError, CliResult},
    manifests::{
        ManifestInput, ResolvedInput,
        owners::LiveOwner,
        project_input::ProjectInput,
        recording::ProjectRecording,
        sources::ManifestSources,
        stored_project::{StoredProject, read_variables},
        variables::{edit::VariableEdit, stored::StoredVariables},
    },
    releases,
    server_limits::APPLY_PATH,
    transactions::{ApplyOptions, MANAGER, Transactions, refused_release},
};

/// So many names are in the note of a release.
const NOTED_NAMES_MAX: usize = 3;

/// The length of a variable's name, so that the note has room for them.
const NAME_BYTES_MAX: usize = 128;

/// A change that the console asks for: variables, or a pasted Compose file.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ProjectChange {
    namespace: String,
    project: String,
    dry_run: bool,
    compose: Option<String>,
    /// A null value removes the variable.
    variables: Option<BTreeMap<String, Option<String>>>,
}

#[derive(Clone, Copy, PartialEq)]
pub enum ChangeMode {
    DryRun,
    /// The change comes from a browser, so a question on this process's terminal would not reach its author.
    Unattended,
    /// The change comes from the command line, and may ask.
    Attended,
}

impl ProjectChange {
    /// Makes the change. Servers also run this, so it must not read the files or the environment of this machine.
    pub async fn carry_out(self, client: &Client) -> CliResult<Value> {
        let ProjectChange { namespace, project, dry_run, compose, variables } = self;
        let mode = if dry_run { ChangeMode::DryRun } else { ChangeMode::Unattended };
        match (compose, variables) {
            (Some(text), None) => apply_text(client, &namespace, &project, &text, mode).await,
            (None, Some(variables)) => {
                let edit = VariableEdit { variables, ..VariableEdit::default() };
                change_variables(client, &namespace, &project, &edit, mode).await
            }
            _ => Err(CliError::new("expected either compose or variables")),
        }
    }
}

/// The project that a command is about: the named one, that of the Compose file here, or the namespace's only one.
pub async fn choose(client: &Client, namespace: &str, named: Option<&str>) -> CliResult<String> {
    if let Some(named) = named {
        return Ok(copepod_compose::project_label(named));
    }
    if let Some(here) = current_checkout(client, namespace).await? {
        if let Some(notice) = here.continuation_notice() {
            eprintln!("{notice}");
        }
        return Ok(here.label());
    }

    // A Secret that was piped in beside an application does not make the choice ambiguous.
    let histories = releases::histories(client, namespace).await?;
    for is_preferred in [|history: &ReleaseHistory| !history.is_of_single_files(), runs_pods] {
        let preferred: Vec<_> = histories.iter().filter(|(_, history)| is_preferred(history)).collect();
        match preferred[..] {
            [] => (),
            [(only, _)] => return Ok(only.clone()),
            _ => break,
        }
    }

    let projects: Vec<String> = histories.into_keys().collect();
    match projects.as_slice() {
        [only] => Ok(only.clone()),
        [] => Err(CliError::new(format!("there is no Compose file here, and namespace {namespace} has no releases"))
            .hint("run this in the directory of the project, name the project, or pass -n for another namespace")),
        _ => Err(CliError::new(format!("namespace {namespace} has several projects: {}", projects.join(", ")))
            .hint("run this in the directory of the project, or name the project")),
    }
}

/// The variables that wait for the next apply, as the live release has them with other values or not at all.
pub async fn unreleased_variables(client: &Client, live: &Release) -> CliResult<Vec<String>> {
    let Some(content) = releases::content(client, live).await? else { return Ok(Vec::new()) };
    let released = StoredVariables::from_objects(&live.spec.project, &content.manifests)?;
    let stored = read_variables(client, &live.metadata.namespace, &live.spec.project).await?;
    Ok(stored.differing_from(&released).into_iter().collect())
}

/// Edits variables, as a release with the images of the live one. `unreached` in the answer lists the running services
/// that keep an old value.
pub async fn change_variables(
    client: &Client,
    namespace: &str,
    project: &str,
    edit: &VariableEdit,
    mode: ChangeMode,
) -> CliResult<Value> {
    for (name, value) in edit.entries() {
        check_name(name)?;
        if value.is_some_and(|value| value.contains('\0')) {
            return Err(CliError::new(format!("the value of {name} has a NUL byte")));
        }
    }

    let stored = StoredProject::read(client, namespace, project).await?;
    let checkout = if edit.files.is_empty() { None } else { current_checkout(client, namespace).await? };
    let checkout = checkout.filter(|checkout| checkout.label() == project);
    let (edited, mut warnings) = ProjectInput::edited(stored, edit, checkout.as_ref())?;
    let (Some(live), Some(_)) = (edited.stored.live().cloned(), &edited.stored.recording) else {
        return only_store(client, &edited.stored, warnings, mode == ChangeMode::DryRun).await;
    };

    let unreported_edits = if edited.stored.level < ClusterLevel::FOUR { &live.status.changed[..] } else { &[] };
    let mut input = ManifestInput::of_project(edited);
    input.fixed_images = releases::pins(live.spec.images());
    let mut resolved = input.resolve(client, Some(namespace)).await?;
    if let Some(order) = &mut resolved.release {
        order.commit = live.spec.commit;
        order.note = note(&edit.entries().collect_map());
    }

    // A server of 0.3.0 overwrites manual edits only by force, and does not report them. Force must not take an object
    // from another project.
    let mut options = ApplyOptions::default();
    if !unreported_edits.is_empty() {
        let owners: Vec<LiveOwner> = LiveOwner::of_all(client, &resolved.manifests).try_collect().await?;
        let allowed =
            [LiveOwner::Absent, LiveOwner::Nobody, LiveOwner::Project(ObjectOwner::Compose(project.to_owned()))];
        options.force = owners.iter().all(|owner| allowed.contains(owner));
    }
    for workload in unreported_edits {
        warnings.push(format!(
            "{workload} was changed outside a release; the Compose file of release {} overwrites the fields that it sets",
            live.spec.number
        ));
    }

    // The warnings about the Compose file are those of the last apply, which has shown them.
    resolved.warnings = warnings;
    submit(client, namespace, resolved, &options, mode).await
}

async fn apply_text(client: &Client, namespace: &str, project: &str, text: &str, mode: ChangeMode) -> CliResult<Value> {
    let stored = StoredProject::read(client, namespace, &copepod_compose::project_label(project)).await?;
    let resolved = ManifestInput::of_project(pasted(project, text, stored)).resolve(client, Some(namespace)).await?;
    submit(client, namespace, resolved, &ApplyOptions::default(), mode).await
}

/// Returns a project that consists of one text. It has no other files, and only its stored variables.
fn pasted(project: &str, text: &str, stored: StoredProject) -> ProjectInput {
    let recording = ProjectRecording {
        name: project.to_owned(),
        directory: format!("/{}", stored.name),
        files: vec![("compose.yaml".to_owned(), text.to_owned())],
        ..ProjectRecording::default()
    };
    ProjectInput::of_recording(recording, stored)
}

/// Returns the Compose project of the working directory, with the name that an apply would use.
pub async fn current_checkout(client: &Client, namespace: &str) -> CliResult<Option<ProjectInput>> {
    let Some(mut here) = ProjectInput::in_directory(Path::new(".")) else { return Ok(None) };
    here.continue_original(client, namespace).await?;
    Ok(Some(here))
}

fn runs_pods(history: &ReleaseHistory) -> bool {
    history.live().is_some_and(|live| live.spec.images().next().is_some())
}

fn check_name(name: &str) -> CliResult {
    let too_long = (name.len() > NAME_BYTES_MAX).then(|| format!("must be at most {NAME_BYTES_MAX} characters"));
    match too_long.or(names::config_key(name).err()) {
        Some(why) => Err(CliError::new(format!("invalid name of a variable: {why}"))),
        None => Ok(()),
    }
}

/// `set A, B and 2 more`.
fn note(changes: &BTreeMap<&str, Option<&str>>) -> String {
    let verb = match changes.values().filter(|value| value.is_some()).count() {
        0 => "unset",
        n if n == changes.len() => "set",
        _ => "change",
    };
    let names: Vec<&str> = changes.keys().take(NOTED_NAMES_MAX).copied().collect();
    let more = (changes.len() > names.len()).then(|| format!(" and {} more", changes.len() - names.len()));
    format!("{verb} {}{}", names.join(", "), more.unwrap_or_default())
}

/// Stores the variables for the next apply. This is not an error, because scripts run `env set` before `apply`.
async fn only_store(
    client: &Client,
    stored: &StoredProject,
    mut warnings: Vec<String>,
    dry_run: bool,
) -> CliResult<Value> {
    let StoredProject { namespace, name, .. } = stored;

    let mut objects = Vec::new();
    for secret in stored.variables.to_secrets(name) {
        let name = &secret["metadata"]["name"];
        objects.push(
            json!({"plural": "secrets", "version": "v1", "namespace": namespace, "name": name, "object": secret}),
        );
    }
    let txn = json!({"manager": MANAGER, "force": true, "dryRun": dry_run, "objects": objects});
    let mut answer = client.post(APPLY_PATH, &txn).await?.map_err(|status| refused_release(&status))?;

    warnings.push(format!(
        "the variables take effect when you next apply the Compose file of {name} in namespace {namespace}"
    ));
    set_field(&mut answer, ["warnings"], json!(warnings));
    Ok(answer)
}

async fn submit(
    client: &Client,
    namespace: &str,
    resolved: ResolvedInput,
    options: &ApplyOptions,
    mode: ChangeMode,
) -> CliResult<Value> {
    let ResolvedInput { manifests, steps, release, mut warnings, variables, images, .. } = resolved;
    images.print();
    if !steps.conflicts.is_empty() {
        return Err(CliError::new(steps.conflicts.join("\n")).hint("nothing was changed; delete the old service first"));
    }
    if let Some(seed) = steps.seeds.iter().find(|seed| seed.is_required) {
        return Err(CliError::new(format!("the PVC {} has to be filled from a directory", seed.claim))
            .hint("nothing was changed; run `copepod apply` in the directory of the project"));
    }
    let transactions =
        Transactions::of(client, &manifests, &ManifestSources::default(), options, Some(namespace)).await?;
    let transactions = transactions.ok_or_else(|| CliError::new("this server does not support transactions"))?;
    let transactions = transactions.deleting(&steps.obsolete).releasing(release);
    if mode == ChangeMode::Attended {
        transactions.confirm_remounts().await?;
    }
    let dry_run = mode == ChangeMode::DryRun;
    let mut answer = transactions.send_whole(dry_run).await?;
    if dry_run {
        match transactions.forecast_whole().await? {
            Ok(forecast) => set_field(&mut answer, ["downtime"], forecast["downtime"].clone()),
            Err(status) => warnings.push(format!("the downtime of services is not shown: {}", status.message())),
        }
    }
    crate::secret_fields::hide_in_answer(&mut answer, &manifests);

    warnings.extend(variables.warnings);
    set_field(&mut answer, ["variables"], json!(variables.changes));
    set_field(&mut answer, ["unreached"], json!(variables.unreached));
    set_field(&mut answer, ["warnings"], json!(warnings));
    Ok(answer)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use copepod_compose::{MetadataByImage, with_slashes};

    use super::*;
    use crate::manifests::project_input::ConversionSettings;

    #[test]
    fn a_pasted_file_reads_neither_files_nor_the_environment() {
        let directory = tempfile::tempdir().unwrap();
        let variables = with_slashes(&directory.path().join("other.env"));
        let other = with_slashes(&directory.path().join("other.yaml"));
        fs::write(&variables, "A=1").unwrap();
        fs::write(&other, "services: {other: {image: other}}").unwrap();

        assert!(converts(&json!({"services": {"web": {"image": "web"}}})));
        for file in [
            json!({"services": {"web": {"image": "web", "environment": {"A": "${PATH:?}"}}}}),
            json!({"services": {"web": {"image": "web", "env_file": variables}}}),
            json!({"services": {"web": {"image": "web"}}, "include": [other]}),
            json!({"services": {"web": {"extends": {"file": other, "service": "other"}}}}),
            json!({"services": {"web": {"image": "web", "secrets": ["key"]}}, "secrets": {"key": {"file": other}}}),
        ] {
            assert!(!converts(&file), "{file}");
        }
    }

    fn converts(file: &Value) -> bool {
        let settings = ConversionSettings {
            builds: false,
            pruned_set: None,
            live: &[],
            image_volumes: &MetadataByImage::default(),
            salt: None,
            is_lenient: false,
        };
        pasted("shop", &format!("{file:#}"), StoredProject::default()).convert(&settings).is_ok()
    }
}
