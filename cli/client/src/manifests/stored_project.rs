//! What the cluster knows of a Compose project: its variables, and what its live release was made from.
//!
//! Its variables win over the shell and over files, so every member of a team deploys the same. A conversion is refused
//! where a machine lacks a value that the project runs with.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use copepod_api::{
    compose::PROJECT_LABEL,
    releases::{ReleaseHistory, VARIABLES_PREFIX},
};
use copepod_compose::{ComposeHost, EnvFileUse, ProjectFile, env_file_entries};
use k8s_openapi::{ByteString, api::core::v1::Secret};
use serde::Deserialize;
use serde_json::{Value, json};

use super::recording::{ProjectRecording, RecordedFile};
use crate::{
    client::Client,
    error::{CliResult, ErrorContext},
    releases,
    server_limits::ServerLimits,
    workloads::typed,
};

/// A variable with one of these words in its name is never meant to be empty by accident.
const SECRET_WORDS: [&str; 5] = ["SECRET", "PASSWORD", "PASS", "TOKEN", "KEY"];

#[derive(Clone, Default)]
pub struct StoredProject {
    pub namespace: String,
    /// As in labels.
    pub name: String,
    /// `None` if no release can be made.
    pub history: Option<ReleaseHistory>,
    /// `None` if it has never had any.
    pub variables: Option<BTreeMap<String, String>>,
    pub recording: Option<ProjectRecording>,
    requires_secret_variables: bool,
}

impl StoredProject {
    pub async fn read(client: &Client, namespace: &str, name: &str) -> CliResult<StoredProject> {
        let limits = ServerLimits::of(client).await?;
        let mut project =
            StoredProject { namespace: namespace.to_owned(), name: name.to_owned(), ..Default::default() };
        if let Some(limits) = limits.filter(|limits| limits.keeps_releases) {
            project.history = releases::history(client, namespace, name).await?;
            project.requires_secret_variables = limits.requires_secret_variables;
        }
        let live = project.history.as_ref().and_then(ReleaseHistory::live);
        if let Some(live) = live
            && let Some(content) = releases::content(client, live).await?
        {
            project.recording = Option::deserialize(&content.source).context("the source of the live release")?;
        }
        let secret = project.secret_name();
        let is_needed = live.is_some_and(|live| live.spec.objects.iter().any(|object| object.name == secret));
        project.variables = match client.api::<Secret>(namespace).get(&secret).await? {
            Err(status) if status.code() == 404 || status.code() == 403 && !is_needed => None,
            stored => Some(decode(typed(&stored?)?)?),
        };
        Ok(project)
    }

    pub fn secret_name(&self) -> String {
        format!("{VARIABLES_PREFIX}{}", self.name)
    }

    /// The manifest of the Secret with the variables. As part of each release, it goes back with a rollback.
    pub fn secret(&self) -> Option<Value> {
        let encode = |(name, value): (&String, &String)| (name.clone(), json!(ByteString(value.clone().into_bytes())));
        let data: Value = self.variables.as_ref()?.iter().map(encode).collect();
        Some(json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": self.secret_name()}, "data": data}))
    }

    fn has(&self, name: &str) -> bool {
        self.variables.as_ref().is_some_and(|variables| variables.contains_key(name))
    }

    fn command(&self, words: &str) -> String {
        format!("`copepod env set {words} --project-name {} -n {}`", self.name, self.namespace)
    }
}

fn decode(secret: Secret) -> CliResult<BTreeMap<String, String>> {
    let text = |(name, value): (String, ByteString)| {
        let value = String::from_utf8(value.0).context(format_args!("the variable {name} in the cluster"))?;
        Ok((name, value))
    };
    secret.data.into_iter().flatten().map(text).collect()
}

/// A machine with the project's variables in front of it. It records what is read.
pub struct ProjectHost<'a> {
    machine: &'a dyn ComposeHost,
    project: &'a StoredProject,
    /// Only the names of the objects are needed, so no value is missed.
    is_lenient: bool,
    /// The hidden variables with a value that its services have now; `None` if it has no workload.
    running: Option<BTreeSet<&'a str>>,
    recording: RefCell<ProjectRecording>,
    /// The files that a service has all variables of.
    whole_files: RefCell<BTreeSet<String>>,
    data_directories: RefCell<BTreeSet<String>>,
}

impl<'a> ProjectHost<'a> {
    /// `begun` has what the command line says of the project. `live` is what the namespace has.
    pub fn new(
        machine: &'a dyn ComposeHost,
        project: &'a StoredProject,
        begun: ProjectRecording,
        live: &'a [Value],
        is_lenient: bool,
    ) -> ProjectHost<'a> {
        let own = || live.iter().filter(|object| object["metadata"]["labels"][PROJECT_LABEL] == project.name);
        let is_environment = |it: &&Value| it["metadata"]["name"].as_str().is_some_and(|name| name.ends_with("-env"));
        let values = own().filter(is_environment).filter_map(|secret| secret["data"].as_object()).flatten();
        let names = values.filter(|(_, value)| *value != "").map(|(name, _)| name.as_str());
        let running = own().any(|object| object["spec"]["template"].is_object()).then(|| names.collect());
        ProjectHost {
            machine,
            project,
            is_lenient,
            running,
            recording: begun.into(),
            whole_files: RefCell::default(),
            data_directories: RefCell::default(),
        }
    }

    /// A `.env` often has more than a project needs. That stays on its machine, and so does data.
    pub fn into_recording(self) -> ProjectRecording {
        let mut recording = self.recording.into_inner();
        let whole_files = self.whole_files.into_inner();
        for directory in self.data_directories.into_inner() {
            let why = format!("a release does not keep the data in {directory}");
            recording.trees.insert(directory, Err(why));
        }
        for (path, text) in &mut recording.env_files {
            let is_kept =
                |name: &str| !self.project.has(name) && (whole_files.contains(path) || recording.used.contains(name));
            *text =
                env_file_entries(text).into_iter().filter(|(name, _)| is_kept(name)).map(|(_, lines)| lines).collect();
        }
        recording
    }

    /// The variables that the project runs with and would lose, as this machine lacks a file.
    fn lost_without(&self, path: &str, usage: EnvFileUse) -> Vec<String> {
        let names: Vec<String> = match &self.project.recording {
            Some(earlier) => {
                let entries = env_file_entries(earlier.env_files.get(path).map_or("", String::as_str));
                entries.into_iter().map(|(name, _)| name).collect()
            }
            None if usage == EnvFileUse::Service && self.project.variables.is_some() => {
                self.running.iter().flatten().map(|name| (*name).to_owned()).collect()
            }
            None => Vec::new(),
        };
        let is_in_shell = |name: &str| usage == EnvFileUse::Interpolation && self.machine.variable(name).is_some();
        names.into_iter().filter(|name| !self.project.has(name) && !is_in_shell(name)).collect()
    }

    fn earlier_value(&self, name: &str) -> Option<String> {
        let earlier = self.project.recording.as_ref()?;
        let in_file = |text: &String| copepod_compose::read_env_file("", text, &|_| None).ok()?.0.remove(name);
        earlier.variable(name).or_else(|| earlier.env_files.values().find_map(in_file))
    }
}

impl ComposeHost for ProjectHost<'_> {
    fn variable(&self, name: &str) -> Option<String> {
        self.recording.borrow_mut().used.insert(name.to_owned());
        if let Some(value) = self.project.variables.as_ref().and_then(|variables| variables.get(name)) {
            return Some(value.clone());
        }
        let value = self.machine.variable(name).or_else(|| self.earlier_value(name).filter(|_| self.is_lenient))?;
        self.recording.borrow_mut().environment.insert(name.to_owned(), value.clone());
        Some(value)
    }

    fn stored_variables(&self) -> BTreeMap<String, String> {
        self.project.variables.clone().unwrap_or_default()
    }

    fn note_data(&self, directory: &Path) {
        self.data_directories.borrow_mut().insert(self.recording.borrow().key(directory));
    }

    fn allow_unset(&self, name: &str) -> Result<(), String> {
        self.recording.borrow_mut().unset.insert(name.to_owned());
        let earlier = self.project.recording.as_ref();
        let had_value = match earlier {
            Some(earlier) => earlier.used.contains(name) && !earlier.unset.contains(name),
            None => self.project.history.is_some() && self.running.as_ref().is_some_and(|names| names.contains(name)),
        };
        let ran_without = earlier.map_or(self.running.is_some(), |earlier| earlier.unset.contains(name));
        let is_secret = name.split('_').any(|word| SECRET_WORDS.contains(&word.to_ascii_uppercase().as_str()));
        let why = match () {
            () if self.is_lenient => return Ok(()),
            () if had_value => "the running release has a value for it",
            () if is_secret && !ran_without && self.project.requires_secret_variables => "it would be empty",
            () => return Ok(()),
        };
        let set = self.project.command(&format!("{name}=VALUE"));
        Err(format!("variable {name} is not set, and {why}; run {set}, or write ${{{name}:-}} if it may be empty"))
    }

    fn env_file(&self, path: &Path, usage: EnvFileUse) -> Result<Option<String>, String> {
        let key = self.recording.borrow().key(path);
        let mut text = self.machine.env_file(path, usage)?;
        if text.is_none() {
            let lost = self.lost_without(&key, usage);
            if !lost.is_empty() && !self.is_lenient {
                return Err(format!(
                    "file {key} not found, and the running release has {}, which the cluster's variables lack; where \
                     that file is, run {}. To drop them, create an empty file",
                    lost.join(", "),
                    self.project.command(&format!("--from-file {key}"))
                ));
            }
            let is_stood_in_for = usage == EnvFileUse::Service && (self.is_lenient || self.project.variables.is_some());
            text = is_stood_in_for.then(String::new);
        }
        self.whole_files.borrow_mut().extend((usage == EnvFileUse::Service).then(|| key.clone()));
        self.recording.borrow_mut().env_files.extend(text.clone().map(|text| (key, text)));
        Ok(text)
    }

    fn text(&self, path: &Path) -> Result<Option<String>, String> {
        let text = self.machine.text(path)?;
        let mut recording = self.recording.borrow_mut();
        let key = recording.key(path);
        recording.texts.extend(text.clone().map(|text| (key, text)));
        Ok(text)
    }

    fn is_file(&self, path: &Path) -> bool {
        let is_file = self.machine.is_file(path);
        let mut recording = self.recording.borrow_mut();
        let key = recording.key(path);
        recording.regular_files.extend(is_file.then_some(key));
        is_file
    }

    fn files(&self, path: &Path) -> Result<Option<Vec<ProjectFile>>, String> {
        let files = self.machine.files(path);
        let tree = match &files {
            Ok(None) => return files,
            Ok(Some(files)) => Ok(files.iter().map(RecordedFile::of).collect()),
            Err(why) => Err(why.clone()),
        };
        let mut recording = self.recording.borrow_mut();
        let key = recording.key(path);
        recording.trees.insert(key, tree);
        files
    }
}

#[cfg(test)]
mod tests {
    use copepod_compose::ComposeProject;

    use super::*;

    const FILE: &str = "services: {web: {image: web, env_file: web.env, environment: {URL: 'db://${DB_PASSWORD}'}}}";

    fn machine(env_files: &[(&str, &str)]) -> ProjectRecording {
        let env_files = env_files.iter().map(|(path, text)| ((*path).to_owned(), (*text).to_owned())).collect();
        ProjectRecording { directory: "/shop".to_owned(), env_files, ..ProjectRecording::default() }
    }

    fn stored(variables: &[(&str, &str)], recording: Option<&ProjectRecording>) -> StoredProject {
        let own = variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        let variables = (!variables.is_empty()).then(|| own.collect());
        StoredProject {
            variables,
            recording: recording.cloned(),
            requires_secret_variables: true,
            ..Default::default()
        }
    }

    /// The variables of the service, and what was recorded.
    fn convert(on: &ProjectRecording, stored: &StoredProject) -> Result<(String, ProjectRecording), String> {
        let host = ProjectHost::new(on, stored, machine(&[]), &[], false);
        let project =
            ComposeProject { files: vec![("compose.yaml", FILE)], directory: "/shop".into(), ..Default::default() };
        let converted = copepod_compose::convert(&project, &host).map_err(|errors| errors[0].to_string())?;
        let secret = converted.objects.iter().find(|it| it.object["kind"] == "Secret").unwrap();
        let variables = decode(typed(&secret.object).unwrap()).unwrap();
        let variables: Vec<String> = variables.iter().map(|(name, value)| format!("{name}={value}")).collect();
        Ok((variables.join(" "), host.into_recording()))
    }

    fn first_release() -> ProjectRecording {
        let laptop = machine(&[(".env", "DB_PASSWORD=one\nCLOUD_TOKEN='a\nb'\n"), ("web.env", "DEBUG=0\n")]);
        convert(&laptop, &stored(&[], None)).unwrap().1
    }

    #[test]
    fn a_recording_converts_with_other_variables_and_has_only_what_was_used() {
        let first = first_release();
        assert!(!json!(first).to_string().contains("CLOUD_TOKEN"));
        let (variables, second) = convert(&first, &stored(&[("DB_PASSWORD", "two")], Some(&first))).unwrap();
        assert_eq!(variables, "DB_PASSWORD=two DEBUG=0 URL=db://two");
        // The value from the file does not come back when the variable is unset.
        let refusal = convert(&second, &stored(&[("OTHER", "")], Some(&second))).err().unwrap();
        assert!(refusal.contains("DB_PASSWORD is not set, and the running release has a value"), "{refusal}");
    }

    #[test]
    fn a_machine_without_the_files_deploys_only_once_the_cluster_has_all_their_values() {
        let first = first_release();
        let teammate =
            |variables| convert(&machine(&[]), &stored(variables, Some(&first))).map(|(variables, _)| variables);
        assert!(teammate(&[]).unwrap_err().contains("file .env not found, and the running release has DB_PASSWORD"));
        assert!(teammate(&[("DB_PASSWORD", "one")]).unwrap_err().contains("has DEBUG"));
        assert_eq!(
            teammate(&[("DB_PASSWORD", "one"), ("DEBUG", "0")]).unwrap(),
            "DB_PASSWORD=one DEBUG=0 URL=db://one"
        );
    }

    #[test]
    fn a_new_project_does_not_get_an_empty_password() {
        let refusal = convert(&machine(&[("web.env", "")]), &stored(&[], None)).err().unwrap();
        assert!(refusal.contains("variable DB_PASSWORD is not set, and it would be empty"), "{refusal}");
    }
}
