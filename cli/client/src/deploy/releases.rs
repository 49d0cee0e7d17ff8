//! What the client reads of releases, and how it follows one.

pub mod follow;
pub mod lists;
mod outdated_volumes;
pub mod rollout;
pub mod turns;

use std::collections::BTreeMap;

use copepod_api::{
    CollectMap,
    releases::{RELEASE_OF, RELEASES, Release, ReleaseHistory},
};
use kube_core::params::ListParams;
use serde::Deserialize;
use serde_json::Value;

use crate::{
    connection::{Api, Client},
    error::{CliResult, ErrorContext, unless_forbidden},
};

pub fn api<'a>(client: &'a Client, namespace: &str) -> Api<'a> {
    client.custom_api([&RELEASES.group, "v1", "Release", &RELEASES.plural], Some(namespace))
}

pub fn parse(object: &Value) -> CliResult<Release> {
    Release::deserialize(object).context("failed to read a Release; upgrade this client")
}

/// By project. Fails if the server has no releases, or the user may not list them.
pub async fn histories(client: &Client, namespace: &str) -> CliResult<BTreeMap<String, ReleaseHistory>> {
    list(client, namespace, None).await
}

/// Does the same for one project, or for all.
pub async fn list(
    client: &Client,
    namespace: &str,
    project: Option<&str>,
) -> CliResult<BTreeMap<String, ReleaseHistory>> {
    let label_selector = project.map(|project| format!("{RELEASE_OF}={project}"));
    let selector = ListParams { label_selector, ..ListParams::default() };

    let mut projects: BTreeMap<String, Vec<Release>> = BTreeMap::new();
    for object in api(client, namespace).list(selector).await? {
        let release = parse(&object)?;
        projects.entry(release.spec.project.clone()).or_default().push(release);
    }
    Ok(projects.into_iter().map(|(project, releases)| (project, ReleaseHistory::new(releases))).collect_map())
}

/// `None` if the user may not list releases.
pub async fn history(client: &Client, namespace: &str, project: &str) -> CliResult<Option<ReleaseHistory>> {
    let all = unless_forbidden(list(client, namespace, Some(project)).await)?;
    Ok(all.map(|mut all| all.remove(project).unwrap_or_default()))
}

/// The releases of the project that has an object; `None` also if the server cannot tell.
pub async fn history_with(client: &Client, namespace: &str, plural: &str, name: &str) -> Option<ReleaseHistory> {
    let has_it = |release: &Release| release.spec.objects.iter().any(|it| it.plural == plural && it.name == name);
    let listing = histories(client, namespace).await.ok()?.into_values().filter(|it| it.newest().is_some_and(has_it));

    // The project from which an object has moved lists it until its next release.
    listing.max_by_key(|history| history.newest().and_then(|newest| newest.metadata.creation_timestamp))
}
