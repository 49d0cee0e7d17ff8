//! One Compose project on its way to objects: its files, the machine that they may read, and what the cluster knows.

use std::path::{Path, PathBuf};

use copepod_compose::{ComposeHost, ComposeProject, ConvertedProject, DeclaredVolumePaths, with_slashes};
use serde_json::Value;

use super::{
    compose::{ComposeOptions, Machine},
    download,
    recording::ProjectRecording,
    sources::{self, ManifestText},
    stored_project::{ProjectHost, StoredProject},
};
use crate::{
    client::Client,
    error::{CliError, CliResult, ErrorContext},
    os,
};

#[derive(Clone)]
pub struct ProjectInput {
    /// What the command line says of it. For `is_recorded`, also the machine.
    recording: ProjectRecording,
    is_recorded: bool,
    pub stored: StoredProject,
}

/// What a conversion depends on besides its project.
pub struct ConversionSettings<'a> {
    pub builds: bool,
    pub pruned_set: Option<&'a str>,
    pub live: &'a [Value],
    pub image_volumes: &'a DeclaredVolumePaths,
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
        let mut input = ProjectInput { recording, is_recorded: false, stored: StoredProject::default() };
        // If it has none, the conversion says why.
        let name = input.on_machine(|machine| copepod_compose::project_name(&input.described(), machine));
        if let Some(name) = name {
            input.recording.name = name;
        }
        Ok(input)
    }

    pub fn of_recording(recording: ProjectRecording, stored: StoredProject) -> ProjectInput {
        ProjectInput { recording, is_recorded: true, stored }
    }

    /// The name of the project in a directory, as in labels.
    pub fn name_in(directory: &Path) -> Option<String> {
        let options = ComposeOptions::default();
        let read = |path: &PathBuf| sources::text(&path.display().to_string(), std::fs::read(path).ok()?).ok();
        let texts: Vec<ManifestText> = options.files_of(directory).iter().map(read).collect::<Option<_>>()?;
        let input = ProjectInput::of_files(&options, Some(&texts).filter(|texts| !texts.is_empty())?).ok()?;
        (!input.recording.name.is_empty()).then(|| copepod_compose::project_label(&input.recording.name))
    }

    /// `None` unless its files are on this machine.
    pub fn directory(&self) -> Option<&Path> {
        (!self.is_recorded && !self.is_downloaded()).then(|| Path::new(&self.recording.directory))
    }

    /// That of a recording comes with it.
    pub async fn read_stored(&mut self, client: &Client, namespace: &str) -> CliResult {
        if !self.is_recorded && !self.recording.name.is_empty() {
            let name = copepod_compose::project_label(&self.recording.name);
            self.stored = StoredProject::read(client, namespace, &name).await?;
        }
        Ok(())
    }

    fn is_downloaded(&self) -> bool {
        self.recording.files.iter().any(|(name, _)| download::is_address(name))
    }

    fn described(&self) -> ComposeProject<'_> {
        let ProjectRecording { name, directory, files, profiles, env_file_flags, .. } = &self.recording;
        ComposeProject {
            files: files.iter().map(|(name, text)| (name.as_str(), text.as_str())).collect(),
            directory: directory.into(),
            name: Some(name.as_str()).filter(|name| !name.is_empty()),
            profiles,
            env_files: env_file_flags.iter().map(PathBuf::from).collect(),
            ..ComposeProject::default()
        }
    }

    fn on_machine<T>(&self, work: impl FnOnce(&dyn ComposeHost) -> T) -> T {
        let env_files = self.described().env_files;
        match self.is_recorded {
            true => work(&self.recording),
            false => work(&Machine { only: self.is_downloaded().then_some(&env_files) }),
        }
    }

    /// Also returns what it has read.
    pub fn convert(
        &self,
        settings: &ConversionSettings<'_>,
    ) -> Result<(ConvertedProject, ProjectRecording), Vec<CliError>> {
        let ConversionSettings { builds, pruned_set, live, image_volumes, is_lenient } = *settings;
        if builds && self.is_downloaded() {
            return Err(vec![CliError::new("--build does not take a Compose file from a URL; download it first")]);
        }
        let project =
            ComposeProject { builds, pruned_set, live, image_volumes: image_volumes.clone(), ..self.described() };
        let ProjectRecording { name, directory, files, profiles, env_file_flags, .. } = self.recording.clone();
        let begun =
            ProjectRecording { name, directory, files, profiles, env_file_flags, ..ProjectRecording::default() };
        self.on_machine(|machine| {
            let host = ProjectHost::new(machine, &self.stored, begun, live, is_lenient);
            match copepod_compose::convert(&project, &host) {
                Ok(converted) => Ok((converted, host.into_recording())),
                Err(errors) => Err(errors.iter().map(|error| CliError::new(error.to_string())).collect()),
            }
        })
    }

    /// For variables that the shell sets in vain.
    pub fn overridden_variables(&self, read: &ProjectRecording) -> Vec<String> {
        let stored =
            self.stored.variables.iter().flatten().filter(|(name, _)| read.used.contains(*name) && !self.is_recorded);
        let differing =
            stored.filter(|(name, value)| self.on_machine(|it| it.variable(name)).is_some_and(|own| own != **value));
        differing
            .map(|(name, _)| format!("variable {name} has the value from the cluster, not that of this shell"))
            .collect()
    }
}
