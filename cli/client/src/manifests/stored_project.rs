//! What the cluster knows of a Compose project: its variables, and what its live release was made from.

use copepod_api::releases::{Release, ReleaseHistory};
use k8s_openapi::api::core::v1::Secret;
use serde::Deserialize;

use super::{
    recording::ProjectRecording,
    variables::{
        containers::{ContainersByService, containers},
        stored::StoredVariables,
    },
};
use crate::{
    client::Client,
    error::{CliResult, ErrorContext},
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
            project.released_variables = StoredVariables::from_objects(name, &content.manifests)?;
            project.released_containers = containers(name, &content.manifests);
        }

        let names = StoredVariables::secret_names(name);
        let is_needed = live.is_some_and(|live| live.spec.objects.iter().any(|object| names.contains(&object.name)));
        project.variables = match read_variables(client, namespace, name).await {
            Err(error) if error.is_forbidden() && !is_needed => StoredVariables::default(),
            variables => variables?,
        };
        Ok(project)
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
    let mut secrets = Vec::new();
    for name in StoredVariables::secret_names(project) {
        match client.api::<Secret>(namespace).get(&name).await? {
            Err(status) if status.code() == 404 => (),
            secret => secrets.push(secret?),
        }
    }
    StoredVariables::from_objects(project, &secrets)
}
