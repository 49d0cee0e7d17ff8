//! One Compose project on its way to objects: its files, the machine that they may read, and what the cluster knows.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use copepod_api::{
    ClusterLevel, CollectMap,
    compose::{PROJECT_LABEL, pod_template},
};
use copepod_compose::{
    ComposeHost, ComposeProject, ConvertedProject, MetadataByImage, VariablesByService, service_variables, with_slashes,
};
use serde_json::Value;

use super::{
    clones,
    compose::{ComposeOptions, Machine},
    download,
    project_host::{HostPurpose, ProjectHost},
    recording::ProjectRecording,
    sources::{self, ManifestText},
    stored_project::StoredProject,
    variables::{
        containers::containers,
        edit::{EditedProject, VariableEdit},
        judgement::{RunningVariables, judge},
        report::{EditedVariables, VariableReport},
    },
};
use crate::{
    client::Client,
    error::{CliError, CliResult, ErrorContext},
    limited_input, os,
};

#[derive(Clone)]
pub struct ProjectInput {
    /// What the command line says of it. For `is_recorded`, also the machine.
    recording: ProjectRecording,
    is_recorded: bool,
    /// Whether its name is only that of its own folder.
    has_default_name: bool,
    /// This is `None` for an apply.
    edited: Option<EditedVariables>,
    pub stored: StoredProject,
}

/// What a conversion depends on besides its project.
pub struct ConversionSettings<'a> {
    pub builds: bool,
    pub pruned_set: Option<&'a str>,
    pub live: &'a [Value],
    pub image_volumes: &'a MetadataByImage,
    pub salt: Option<&'a str>,
    /// Only the names of the objects are needed.
    pub is_lenient: bool,
}

impl ProjectInput {
    pub fn of_files(options: &ComposeOptions, texts: &[ManifestText]) -> CliResult<ProjectInput> {
        let first = Path::new(&texts[0].name);
        let directory = first.parent().filter(|_| first.is_file()).unwrap_or(Path::new(""));
        let recording = ProjectRecording {
            name: options.project_name.clone().unwrap_or_default(),
            directory: with_slashes(&os::canonical(&Path::new(".").join(directory)).context(directory.display())?),
            files: texts.iter().map(|text| (text.name.clone(), text.text.clone())).collect(),
            profiles: options.profiles.clone(),
            env_file_flags: options.env_files.iter().map(|path| with_slashes(path)).collect(),
            ..ProjectRecording::default()
        };
        let mut input = ProjectInput {
            recording,
            is_recorded: false,
            has_default_name: false,
            edited: None,
            stored: StoredProject::default(),
        };
        input.has_default_name = first.is_file()
            && input
                .on_machine(|machine| copepod_compose::is_named_after_directory(&input.recording.described(), machine));

        // If it has none, the conversion says why.
        let name = input.on_machine(|machine| copepod_compose::project_name(&input.recording.described(), machine));
        if let Some(name) = name {
            input.recording.name = name;
        }
        Ok(input)
    }

    pub fn of_recording(recording: ProjectRecording, stored: StoredProject) -> ProjectInput {
        ProjectInput { recording, is_recorded: true, has_default_name: false, edited: None, stored }
    }

    /// Returns the source of the live release with edited variables, and warnings. A `checkout` of the project may name
    /// env files that no release has yet.
    pub fn edited(
        stored: StoredProject,
        edit: &VariableEdit,
        checkout: Option<&ProjectInput>,
    ) -> CliResult<(ProjectInput, Vec<String>)> {
        let running = released_services(&stored, false);
        let mut input = ProjectInput::of_recording(stored.recording.clone().unwrap_or_default(), stored);
        let edited: EditedVariables =
            edit.entries().map(|(name, value)| (name.into(), value.map(Into::into))).collect_map();

        // A Compose file may be readable only with the variables that are being set.
        let mut complete = input.stored.clone();
        for (name, value) in &edited {
            complete.variables.values.entry(name.clone()).or_insert(value.clone().unwrap_or_default());
        }
        let described = [&input].into_iter().chain(checkout).flat_map(|source| source.services(&complete)).collect();

        let stored = &mut input.stored.variables;
        let warnings =
            EditedProject { stored, recording: &mut input.recording, running: &running, described }.apply(edit)?;
        input.edited = Some(edited);
        Ok((input, warnings))
    }

    /// The name of the project, as in labels.
    pub fn label(&self) -> String {
        copepod_compose::project_label(&self.recording.name)
    }

    pub fn in_directory(directory: &Path) -> Option<ProjectInput> {
        let options = ComposeOptions::default();
        let read = |path: &PathBuf| {
            sources::text(
                &path.display().to_string(),
                limited_input::read_file(path, limited_input::MANIFEST_BYTES_MAX).ok()?,
            )
            .ok()
        };
        let texts: Vec<ManifestText> = options.files_of(directory).iter().map(read).collect::<Option<_>>()?;
        let input = ProjectInput::of_files(&options, Some(&texts).filter(|texts| !texts.is_empty())?).ok()?;
        (!input.recording.name.is_empty()).then_some(input)
    }

    /// `None` unless its files are on this machine.
    pub fn directory(&self) -> Option<&Path> {
        (!self.is_recorded && !self.is_downloaded()).then(|| Path::new(&self.recording.directory))
    }

    /// Takes the name of the project that this checkout is a clone of, if there is exactly one.
    pub async fn continue_original(&mut self, client: &Client, namespace: &str) -> CliResult {
        if !self.has_default_name || self.is_downloaded() {
            return Ok(());
        }

        let mut originals = clones::originals(client, namespace, &self.recording).await?;
        originals.retain(|original| self.shares_services(original));
        if let [StoredProject { recording: Some(original), .. }] = originals.as_slice() {
            self.recording.name.clone_from(&original.name);
            self.recording.is_clone = true;
            self.has_default_name = false;
        }
        Ok(())
    }

    /// Returns the line that reports the project which `continue_original` has found.
    pub fn continuation_notice(&self) -> Option<String> {
        if self.is_recorded || !self.recording.is_clone {
            return None;
        }

        Some(format!(
            "continuing the Compose project {}, which was applied from another checkout of this repository; `name:` \
             in the Compose file selects another project",
            self.label()
        ))
    }

    /// That of a recording comes with it.
    pub async fn read_stored(&mut self, client: &Client, namespace: &str) -> CliResult {
        self.continue_original(client, namespace).await?;
        if !self.is_recorded && !self.recording.name.is_empty() {
            self.stored = StoredProject::read(client, namespace, &self.label()).await?;
        }
        Ok(())
    }

    fn shares_services(&self, other: &StoredProject) -> bool {
        let released = released_services(other, false);
        self.services(other).keys().any(|service| released.contains_key(service))
    }

    fn is_downloaded(&self) -> bool {
        self.recording.files.iter().any(|(name, _)| download::is_address(name))
    }

    fn on_machine<T>(&self, work: impl FnOnce(&dyn ComposeHost) -> T) -> T {
        let env_files = self.recording.described().env_files;
        match self.is_recorded {
            true => work(&self.recording),
            false => work(&Machine { only: self.is_downloaded().then_some(&env_files) }),
        }
    }

    /// Judges the project's variables and converts it. Also returns what the conversion has read.
    pub fn convert(
        &self,
        settings: &ConversionSettings<'_>,
    ) -> Result<(ConvertedProject, ProjectRecording, VariableReport), Vec<CliError>> {
        let ConversionSettings { builds, pruned_set, live, image_volumes, salt, is_lenient } = *settings;
        if builds && self.is_downloaded() {
            return Err(vec![CliError::new("--build does not take a Compose file from a URL; download it first")]);
        }

        let image_volumes = image_volumes.clone();
        let level = self.stored.level;
        let project =
            ComposeProject { builds, level, pruned_set, live, image_volumes, salt, ..self.recording.described() };
        let running = RunningVariables::new(released_services(&self.stored, builds), &self.stored.name, live);
        let purpose = match self.edited {
            _ if is_lenient => HostPurpose::Names,
            Some(_) => HostPurpose::Replay(&self.stored.variables),
            None => HostPurpose::Apply(&running),
        };

        self.on_machine(|machine| {
            // The judgement comes first, because a lost value can also make the conversion fail, and explains why.
            let host = ProjectHost::new(machine, &self.stored, &self.recording, purpose);
            let next = service_variables(&project, &host);
            let warnings = host.warnings();
            let report = match next {
                Ok(next) if !is_lenient => self.report(&running, &next, machine, &host.into_recording()),
                // The conversion reports this error with all the others.
                _ => Ok(VariableReport::default()),
            };
            let mut report = report.map_err(|error| with_notes(vec![error], &warnings))?;

            let host = ProjectHost::new(machine, &self.stored, &self.recording, purpose);
            let converted = copepod_compose::convert(&project, &host).map_err(|errors| {
                with_notes(errors.iter().map(|error| CliError::new(error.to_string())).collect(), &warnings)
            })?;
            report.warnings.extend(host.warnings());

            let objects: Vec<Value> = converted.objects.iter().map(|it| it.object.clone()).collect();
            let next = containers(&self.stored.name, &objects);
            report.add_secret_changes(&self.stored.released_containers, &next);
            if level < ClusterLevel::FOUR {
                let running = containers(&self.stored.name, live);
                report.add_manual_overrides(&self.stored, &running, &next, self.edited.as_ref());
            }
            Ok((converted, host.into_recording(), report))
        })
    }

    /// Returns the Secrets that the project's workloads use now, or would use after an apply.
    pub fn secret_names(&self, live: &[Value]) -> BTreeSet<String> {
        let project = ComposeProject { live, level: self.stored.level, ..self.recording.described() };
        let converted = self.on_machine(|machine| {
            let host = ProjectHost::new(machine, &self.stored, &self.recording, HostPurpose::Names);
            copepod_compose::convert(&project, &host)
        });

        // The conversion for the apply reports any errors.
        let next = converted.iter().flat_map(|converted| &converted.objects).map(|it| &it.object);
        let own = live.iter().chain(next).filter(|it| it["metadata"]["labels"][PROJECT_LABEL] == self.stored.name);
        own.flat_map(|it| copepod_compose::secret_names(&pod_template(it)["spec"])).map(str::to_owned).collect()
    }

    fn report(
        &self,
        running: &RunningVariables,
        next: &VariablesByService,
        machine: &dyn ComposeHost,
        read: &ProjectRecording,
    ) -> CliResult<VariableReport> {
        let judgement = judge(running, next, &self.stored.variables, &|name| machine.variable(name));
        match &self.edited {
            Some(edited) => VariableReport::of_edit(judgement, edited, running, &self.stored, read),
            None => VariableReport::of_apply(judgement, &self.stored, read),
        }
    }

    /// Returns the services of all profiles, or none if the Compose files cannot be read.
    fn services(&self, stored: &StoredProject) -> VariablesByService {
        let all_profiles = ["*".to_owned()];
        let project = ComposeProject { profiles: &all_profiles, ..self.recording.described() };
        let services = self.on_machine(|machine| {
            service_variables(&project, &ProjectHost::new(machine, stored, &self.recording, HostPurpose::Names))
        });
        services.unwrap_or_default()
    }
}

/// Returns the variables of the live release's services. If its source is missing or unreadable, there are none, and
/// the services are judged by their Secrets.
fn released_services(stored: &StoredProject, builds: bool) -> VariablesByService {
    let Some(source) = &stored.recording else { return VariablesByService::new() };
    let host = ProjectHost::new(source, stored, source, HostPurpose::Replay(&stored.released_variables));
    service_variables(&ComposeProject { builds, ..source.described() }, &host).unwrap_or_default()
}

/// Adds the warnings about ignored values to the last error, because they may be its cause.
fn with_notes(mut errors: Vec<CliError>, warnings: &[String]) -> Vec<CliError> {
    if let Some(last) = errors.last_mut() {
        last.message.extend(warnings.iter().map(|warning| format!("\nnote: {warning}")));
    }
    errors
}
