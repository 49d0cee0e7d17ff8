//! What the cluster knows of a Compose project: its variables, and what its live release was made from.

use copepod_api::{
    ClusterLevel,
    releases::{Release, ReleaseHistory, content::ReleaseContent},
};
use k8s_openapi::api::core::v1::Secret;
use serde::Deserialize;

use super::{
    recording::ProjectRecording,
    variables::{
        containers::{ContainersByService, containers},
        stored::{StoredVariables, needs_access},
    },
};
use crate::{
    client::Client,
    error::{CliError, CliResult, ErrorContext},
    releases,
    server_limits::ServerLimits,
};

#[derive(Clone, Default)]
pub struct StoredProject {
    pub namespace: String,
    /// As in labels.
    pub name: String,
    /// `None` if no release can be made.
    pub history: Option<ReleaseHistory>,
    pub variables: StoredVariables,
    /// The variables that the live release was made with.
    pub released_variables: StoredVariables,
    pub released_containers: ContainersByService,
    pub recording: Option<ProjectRecording>,
    pub requires_secret_variables: bool,
    pub level: ClusterLevel,
}

impl StoredProject {
    pub async fn read(client: &Client, namespace: &str, name: &str) -> CliResult<StoredProject> {
        let limits = ServerLimits::of(client).await?;
        let mut project =
            StoredProject { namespace: namespace.to_owned(), name: name.to_owned(), ..Default::default() };
        if let Some(limits) = limits.filter(|limits| limits.keeps_releases) {
            project.history = releases::history(client, namespace, name).await?;
            project.requires_secret_variables = limits.requires_secret_variables;
            project.level = limits.level;
        }
        let live = project.live().cloned();
        if let Some(live) = &live
            && let Some(content) = releases::content(client, live).await?
        {
            project.set_released(&content)?;
        }

        let [values_name, files_name] = StoredVariables::secret_names(name);
        let released: Vec<&String> = live.iter().flat_map(|live| &live.spec.objects).map(|it| &it.name).collect();
        project.variables = match read_variables(client, namespace, name).await {
            Err(error) if error.is_forbidden() && !released.contains(&&values_name) => StoredVariables::default(),
            variables => variables?,
        };
        if project.variables.has_unknown_files() && released.contains(&&files_name) {
            return Err(CliError::new(needs_access(&format!("project {name}"), &files_name)));
        }
        Ok(project)
    }

    /// Takes the source, variables and containers from the content of the live release.
    pub fn set_released(&mut self, content: &ReleaseContent) -> CliResult {
        self.recording = Option::deserialize(&content.source).context("the source of the live release")?;
        self.released_variables = StoredVariables::from_objects(&self.name, &content.manifests)?;
        self.released_containers = containers(&self.name, &content.manifests);
        Ok(())
    }

    pub fn live(&self) -> Option<&Release> {
        self.history.as_ref()?.live()
    }

    /// Returns a `copepod env` command for this project, for a message.
    pub fn command(&self, words: &str) -> String {
        format!("`copepod env {words} --project-name {} -n {}`", self.name, self.namespace)
    }
}

pub async fn read_variables(client: &Client, namespace: &str, project: &str) -> CliResult<StoredVariables> {
    let [values_name, files_name] = StoredVariables::secret_names(project);

    let mut secrets = Vec::new();
    for name in [&values_name, &files_name] {
        match client.api::<Secret>(namespace).get(name).await? {
            Err(status) if status.code() == 404 => (),
            Err(status) if status.code() == 403 && *name == files_name => {
                return StoredVariables::from_outline(project, &secrets);
            }
            secret => secrets.push(secret?),
        }
    }
    StoredVariables::from_objects(project, &secrets)
}
