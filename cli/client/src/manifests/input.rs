//! From the texts of all sources to the objects to apply, with what else that takes: builds, seeds, deletions, a release.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use copepod_api::{projects::ObjectOwner, pulled_images::TagRefresh, releases::ReleaseOrder};
use copepod_base::task;
use copepod_compose::{ComposeBuild, ComposeObject, ComposeSteps, ConvertedProject, MetadataByImage, is_compose};
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use super::{
    ManifestPosition, ObjectManifest, Parsed, combine_errors, compose, deletion_advice, documents, external_volumes,
    host_names,
    image_digests::{ImageDigests, NEEDS_RELEASE},
    image_volumes,
    owners::{ContinuedProject, continuation_notice},
    printed, printed_pins,
    project_input::{ConversionSettings, ProjectInput},
    release_order, salts,
    sources::{ManifestSources, ManifestText},
    value,
    variables::report::VariableReport,
};
use crate::{
    client::Client,
    error::{CliError, CliResult, ErrorContext},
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
    /// As `ManifestSources::name`.
    source: String,
    pub set: Option<String>,
    /// Whether `--set` has given the name, so that no other project is looked for.
    pub is_set_named: bool,
    pub prunes: bool,
    /// By the complete name of a pushed image: the manifest to run, whatever its newest push is.
    pub fixed_images: BTreeMap<String, String>,
    pub refresh: TagRefresh,
    is_for_names_only: bool,
    image_volumes: MetadataByImage,
    salt: Option<String>,
}

pub struct ResolvedInput {
    /// In an order in which they can be created.
    pub manifests: Vec<ObjectManifest>,
    pub steps: ComposeSteps,
    pub release: Option<ReleaseOrder>,
    /// The project that replaces the one of the path, because it owns the objects.
    pub continued: Option<ContinuedProject>,
    pub notices: Vec<String>,
    pub warnings: Vec<String>,
    pub variables: VariableReport,
    pub images: ImageDigests,
}

impl ResolvedInput {
    /// Prints the warnings, and the names of the variables that change.
    pub fn warn(&self) {
        self.notices.iter().for_each(|notice| eprintln!("{}", crate::output::plain(notice)));
        self.warnings.iter().chain(&self.variables.warnings).for_each(|warning| eprintln!("warning: {warning}"));
        self.images.print();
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
        Ok(ManifestInput {
            projects,
            texts,
            directory: sources.directory(),
            source: sources.name(),
            ..ManifestInput::default()
        })
    }

    pub fn of_project(project: ProjectInput) -> ManifestInput {
        ManifestInput { projects: vec![project], refresh: TagRefresh::Nothing, ..ManifestInput::default() }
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
        let commit = self.start_reading_commit();
        let (mut live, hidden) = self.read_cluster(client, scope).await?;
        self.salt = salts::prepare(client, &self.projects, &mut live, &hidden).await?;
        let (mut release, of_images) = self.order_of_project(&mut live).unzip();
        let (mut parsed, mut images) = self.parse_with_images(client, scope, release.as_ref(), &mut live).await?;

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
        let mut manifests = super::resolve(parsed, client, namespace).await?;
        if !self.is_for_names_only {
            printed::skip_release_records(&mut manifests, &mut warnings)?;
            printed_pins::remove_unknown(client, &mut manifests, self.refresh).await?;
        }
        if let Some(history) = self.projects.first().and_then(|project| project.stored.history.as_ref()) {
            steps.obsolete.extend(images.rename_jobs(&mut manifests, history, &live));
        }
        steps.obsolete.retain(|old| {
            !manifests.iter().any(|it| old["kind"] == *it.kind.name && old["metadata"]["name"] == it.name)
        });

        if !self.is_for_names_only && !hidden.contains(&"persistentvolumeclaims") {
            warnings.extend(external_volumes::warnings(&manifests, &live));
        }

        let mut notices: Vec<String> = self.projects.iter().filter_map(ProjectInput::continuation_notice).collect();
        let continued = self.continued_project(client, &manifests).await?;
        if let Some(project) = &continued {
            self.set = Some(project.set.clone());
            notices.push(continuation_notice(&ObjectOwner::Set(project.set.clone())));
            warnings.extend(project.pruning_warning().filter(|_| self.prunes));
        }
        if self.projects.is_empty() && !self.is_for_names_only {
            release = release_order::of_manifests(
                client,
                &manifests,
                self.set.as_deref(),
                &self.source,
                self.directory.as_deref(),
                &mut notices,
            )
            .await?;
            let objects = manifests.iter().map(|manifest| value(&manifest.json));
            images = ImageDigests::look_up(client, release.as_ref(), self.refresh, objects).await?;
        }

        let home = release_order::only_namespace(&manifests);
        if home.is_none() && self.refresh == TagRefresh::All {
            return Err(CliError::new(NEEDS_RELEASE));
        }
        if self.projects.len() > 1 || release.is_some() && home.is_none() {
            warnings
                .push("no release is recorded, because that requires one Compose project and one namespace".to_owned());
        }

        let commit = match commit {
            Some(reading) => reading.await.context("failed to read the Git commit")?,
            None => String::new(),
        };
        let release = release.filter(|_| home.is_some()).map(|order| ReleaseOrder {
            source,
            commit,
            digests: images.resolved(),
            ..order
        });
        if let Some((order, directory)) = release.as_ref().zip(self.checkout()) {
            warnings.extend(release_order::older_checkout_warning(client, order, directory).await?);
        }
        Ok(ResolvedInput { manifests, steps, release, continued, notices, warnings, variables, images })
    }

    /// Parses the input, and looks up the images of its Compose projects. Only a conversion shows which images those
    /// are, and the objects depend on the responses. So the conversion is repeated whenever its input has changed.
    async fn parse_with_images(
        &mut self,
        client: &Client,
        namespace: &str,
        order: Option<&ReleaseOrder>,
        live: &mut Vec<Value>,
    ) -> CliResult<(Parsed, ImageDigests)> {
        let mut images = ImageDigests::default();
        if self.projects.is_empty() {
            return Ok((self.parse(live), images));
        }

        let pods = host_names::running_pods(client, namespace, live).await?;
        live.extend(pods);

        let mut parsed = self.clone().parse(live);
        if parsed.failures.is_empty() && !self.is_for_names_only {
            let objects = parsed.objects.iter().map(|(json, _)| value(json));
            images = ImageDigests::look_up(client, order, self.refresh, objects).await?;
        }
        if images.mark_replaced(live) {
            parsed = self.clone().parse(live);
        }

        let unknown = parsed.steps.unknown_images.clone();
        self.image_volumes = image_volumes::look_up(client, namespace, unknown, &images, live).await;
        if !self.image_volumes.is_empty() {
            parsed = self.parse(live);
        }
        Ok((parsed, images))
    }

    /// Returns the directory of the files, if they are on this machine.
    fn checkout(&self) -> Option<&Path> {
        self.projects.first().map_or(self.directory.as_deref(), ProjectInput::directory)
    }

    /// Starts Git, so that it runs while the cluster is being read.
    fn start_reading_commit(&self) -> Option<JoinHandle<String>> {
        let directory = self.checkout().filter(|_| !self.is_for_names_only)?.to_owned();
        Some(task::blocking("git commit", move || releases::commit(&directory)))
    }

    async fn continued_project(
        &self,
        client: &Client,
        manifests: &[ObjectManifest],
    ) -> CliResult<Option<ContinuedProject>> {
        match &self.set {
            Some(derived) if self.projects.is_empty() && !self.is_set_named => {
                ContinuedProject::find(client, manifests, derived, self.directory.as_deref()).await
            }
            _ => Ok(None),
        }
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
            parsed.variables.extend(report);
            parsed.recordings.push(recording);
            parsed.steps.binds.extend(steps.binds);
            parsed.steps.builds.extend(steps.builds);
            parsed.steps.seeds.extend(steps.seeds);
            parsed.steps.unknown_images.extend(steps.unknown_images);
            parsed.steps.obsolete.extend(steps.obsolete);
            parsed.steps.orphans.extend(steps.orphans);
            parsed.steps.conflicts.extend(steps.conflicts);
        }
    }
}
