//! From the texts of all sources to the objects to apply, with what else that takes: builds, seeds, deletions, a release.

use std::{collections::BTreeMap, path::PathBuf};

use copepod_api::releases::ReleaseOrder;
use copepod_compose::{ComposeBuild, ComposeObject, ComposeSteps, ConvertedProject, DeclaredVolumePaths, is_compose};
use serde_json::{Value, json};

use super::{
    ManifestPosition, ObjectManifest, Parsed, combine_errors, compose, deletion_advice, documents, image_volumes,
    project_input::{ConversionSettings, ProjectInput},
    release_order,
    sources::{ManifestSources, ManifestText},
    variables::report::VariableReport,
};
use crate::{
    client::Client,
    error::{CliError, CliResult},
    releases,
};

pub(super) const IS_ORPHAN: &str = "is of a service that has left the Compose file";

/// Standard input can be read only once, and a Compose project is converted again after a build.
#[derive(Clone, Default)]
pub struct ManifestInput {
    projects: Vec<ProjectInput>,
    texts: Vec<ManifestText>,
    /// Where the manifests are.
    directory: Option<PathBuf>,
    /// Whether the images of Compose projects are built.
    pub builds: bool,
    pub set: Option<String>,
    pub prunes: bool,
    /// By the complete name of a pushed image: the manifest to run, whatever its newest push is.
    pub fixed_images: BTreeMap<String, String>,
    is_for_names_only: bool,
    image_volumes: DeclaredVolumePaths,
    salt: Option<String>,
}

pub struct ResolvedInput {
    /// In an order in which they can be created.
    pub manifests: Vec<ObjectManifest>,
    pub steps: ComposeSteps,
    pub release: Option<ReleaseOrder>,
    pub warnings: Vec<String>,
    pub variables: VariableReport,
}

impl ResolvedInput {
    /// Prints the warnings, and the names of the variables that change.
    pub fn warn(&self) {
        self.warnings.iter().chain(&self.variables.warnings).for_each(|warning| eprintln!("warning: {warning}"));
        self.variables.changes.iter().for_each(|line| eprintln!("{line}"));
    }
}

impl ManifestInput {
    pub async fn read(sources: &ManifestSources) -> CliResult<ManifestInput> {
        if sources.is_empty() {
            return Err(CliError::new("specify manifests with -f FILE or -k DIRECTORY"));
        }
        let (files, texts): (Vec<_>, _) = sources.read().await?.into_iter().partition(|it| is_compose(&it.text));
        let projects = compose::projects(&files).map(|files| ProjectInput::of_files(&sources.compose, files));
        let projects = projects.collect::<CliResult<_>>()?;
        Ok(ManifestInput { projects, texts, directory: sources.directory(), ..ManifestInput::default() })
    }

    pub fn of_project(project: ProjectInput) -> ManifestInput {
        ManifestInput { projects: vec![project], ..ManifestInput::default() }
    }

    /// For commands that apply nothing, and so miss no variable.
    pub(super) fn for_names_only(self) -> ManifestInput {
        ManifestInput { is_for_names_only: true, ..self }
    }

    /// The images that the Compose files say how to build.
    pub async fn images(&mut self, client: &Client, namespace: &str) -> CliResult<Vec<ComposeBuild>> {
        if self.projects.is_empty() {
            return Err(CliError::new("--build requires a Compose file").hint(
                "put a compose.yaml beside the Dockerfile, such as `services: {web: {build: ., ports: [8080:8080]}}`",
            ));
        }
        let (live, _) = self.read_cluster(client, namespace).await?;
        let mut parsed = Parsed::default();
        self.convert(&mut parsed, &live);
        combine_errors(parsed.failures, 0).map(|()| parsed.steps.builds)
    }

    /// Releases are read before objects: if one comes in between, the server refuses what is made of both.
    async fn read_cluster(&mut self, client: &Client, namespace: &str) -> CliResult<(Vec<Value>, Vec<&'static str>)> {
        for project in &mut self.projects {
            project.read_stored(client, namespace).await?;
        }
        if self.projects.is_empty() { Ok(Default::default()) } else { compose::live_objects(client, namespace).await }
    }

    pub async fn resolve(mut self, client: &Client, namespace: Option<&str>) -> CliResult<ResolvedInput> {
        let scope = namespace.unwrap_or(client.namespace());
        let (mut live, hidden) = self.read_cluster(client, scope).await?;
        // A user who cannot read the existing salts would replace them, and restart the pods, with every apply.
        if !hidden.contains(&"secrets") {
            self.salt = Some(self.choose_salt(client, &live).await?);
        }
        let (mut release, of_images) = self.order_of_project(&mut live).unzip();
        let mut first = Parsed::default();
        self.convert(&mut first, &live);
        self.image_volumes = image_volumes::look_up(client, scope, first.steps.unknown_images).await;
        let mut parsed = self.parse(&live);
        let mut warnings = [std::mem::take(&mut parsed.warnings), of_images.unwrap_or_default()].concat();
        let mut steps = std::mem::take(&mut parsed.steps);
        // Without all workloads, nobody knows what the others still use.
        if hidden.iter().any(|plural| ["deployments", "daemonsets", "jobs", "cronjobs"].contains(plural)) {
            steps.obsolete.clear();
        }
        if !hidden.is_empty() {
            let kinds = hidden.join(", ");
            warnings.push(format!("you may not list {kinds}, so objects that left the Compose file may stay"));
        }
        warnings.extend(steps.orphans.iter().map(|orphan| deletion_advice(orphan, IS_ORPHAN)));
        let variables = std::mem::take(&mut parsed.variables);
        let source = json!(parsed.recordings.pop());
        let manifests = super::resolve(parsed, client, namespace).await?;
        steps.obsolete.retain(|old| {
            !manifests.iter().any(|it| old["kind"] == *it.kind.name && old["metadata"]["name"] == it.name)
        });
        let home = release_order::only_namespace(manifests.iter().map(|manifest| &*manifest.namespace));
        if let (Some(home), Some(set), true) = (home, &self.set, self.projects.is_empty()) {
            release = release_order::of_set(client, home, set).await?;
        }
        if self.projects.len() > 1 || release.is_some() && home.is_none() {
            warnings.push("no release is recorded, as that takes one Compose project and one namespace".to_owned());
        }
        let directory = self.projects.first().map_or(self.directory.as_deref(), ProjectInput::directory);
        let commit = || directory.filter(|_| !self.is_for_names_only).map(releases::commit).unwrap_or_default();
        let release =
            release.filter(|_| home.is_some()).map(|order| ReleaseOrder { source, commit: commit(), ..order });
        Ok(ResolvedInput { manifests, steps, release, warnings, variables })
    }

    /// Returns the salt for new Secrets. An apply that is repeated during a migration must produce the same objects,
    /// so that it joins the release.
    async fn choose_salt(&self, client: &Client, live: &[Value]) -> CliResult<String> {
        if let [project] = self.projects.as_slice()
            && let Some(migrating) = project.stored.history.as_ref().and_then(|history| history.migrating())
            && let Some(content) = releases::content(client, migrating).await?
            && let Some(salt) = copepod_compose::pending_salt(&content.manifests, live)
        {
            return Ok(salt.to_owned());
        }
        Ok(copepod_identity::random_uuid())
    }

    /// With warnings. `live` gets the images that the release runs.
    fn order_of_project(&self, live: &mut [Value]) -> Option<(ReleaseOrder, Vec<String>)> {
        let [ProjectInput { stored, .. }] = self.projects.as_slice() else { return None };
        let history = stored.history.as_ref()?;
        let (images, warnings) = release_order::choose_images(history, &self.fixed_images, live);
        let order = ReleaseOrder {
            namespace: stored.namespace.clone(),
            project: stored.name.clone(),
            based_on: Some(history.live().map_or(0, |live| live.spec.number)),
            images,
            ..ReleaseOrder::default()
        };
        Some((order, warnings))
    }

    pub(super) fn parse(&mut self, live: &[Value]) -> Parsed {
        let mut parsed = Parsed::default();
        for text in std::mem::take(&mut self.texts) {
            match documents(text) {
                Ok(more) => parsed.objects.extend(more),
                Err(more) => parsed.failures.extend(more),
            }
        }
        self.convert(&mut parsed, live);
        parsed
    }

    fn convert(&self, parsed: &mut Parsed, live: &[Value]) {
        let settings = ConversionSettings {
            builds: self.builds,
            pruned_set: self.set.as_deref().filter(|_| self.prunes),
            live,
            image_volumes: &self.image_volumes,
            salt: self.salt.as_deref(),
            is_lenient: self.is_for_names_only,
        };
        for project in &self.projects {
            let (ConvertedProject { objects, warnings, steps }, recording, report) = match project.convert(&settings) {
                Ok(converted) => converted,
                Err(more) => {
                    parsed.failures.extend(more);
                    continue;
                }
            };
            let secrets = project.stored.variables.to_secrets(&project.stored.name).into_iter();
            let variables = secrets.filter(|_| project.stored.history.is_some()).map(|object| ComposeObject {
                object,
                file: "variables".into(),
                line: 1,
            });
            let placed = |it: ComposeObject| (it.object.to_string(), ManifestPosition::in_compose(it.file, it.line));
            parsed.objects.extend(variables.chain(objects).map(placed));
            parsed.warnings.extend(warnings.iter().map(ToString::to_string));
            parsed.variables.changes.extend(report.changes);
            parsed.variables.warnings.extend(report.warnings);
            parsed.variables.unreached.extend(report.unreached);
            parsed.recordings.push(recording);
            parsed.steps.builds.extend(steps.builds);
            parsed.steps.seeds.extend(steps.seeds);
            parsed.steps.unknown_images.extend(steps.unknown_images);
            parsed.steps.obsolete.extend(steps.obsolete);
            parsed.steps.orphans.extend(steps.orphans);
            parsed.steps.conflicts.extend(steps.conflicts);
        }
    }
}
