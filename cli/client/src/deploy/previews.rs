//! `--preview`: opens the namespace of a pull request, in which the rest of the command is an ordinary deploy.
//!
//! A preview's lifetime counts from the end of the apply. So the first request asks for enough time for a build, and a
//! second one sets the lifetime that the user has chosen.

mod copies;

use std::time::Duration;

use copepod_api::{
    Meta, Timestamp,
    previews::{self, LIFETIME_MAX, OpenedPreview, PASSWORD_KEY, PreviewMark, PreviewRequest, SETTINGS_NAME, VISITOR},
    time::rfc3339_at,
    validation::names,
};
use copepod_project::{checkout::ProjectCheckout, manifest::ObjectManifest};
use k8s_openapi::api::core::v1::Namespace;
use serde::Deserialize;
use serde_json::json;

pub use self::copies::copy_volumes;
use crate::{
    connection::Client,
    error::{CliError, CliResult, ErrorContext, if_found, refused_by_endpoint, unless_forbidden},
    flags::moments::{self, TypedTime},
    follow::Wait,
    output::plain,
};

/// The shortest lifetime that a preview has during an apply. Common CI systems end a job after this time.
const APPLY_ALLOWANCE: Duration = Duration::from_secs(6 * 3600);

/// How long to wait for the deletion of a previous preview, whose pods have a minute to exit.
const DELETION_TIMEOUT: Duration = Duration::from_secs(180);

/// The preview that a command line specifies.
pub struct PreviewTarget {
    parent: String,
    name: String,
    pub namespace: String,
}

impl PreviewTarget {
    pub fn new(parent: &str, name: &str) -> PreviewTarget {
        PreviewTarget { parent: parent.into(), name: name.into(), namespace: previews::namespace_of(parent, name) }
    }

    /// The value parser of `--preview`.
    pub fn parse_name(text: &str) -> Result<String, String> {
        names::dns_label(text).map(|()| text.to_owned()).map_err(|why| format!("{why}; use a name such as pr-12"))
    }

    /// Creates the preview, or keeps it from expiring during the apply.
    pub async fn open(
        &self,
        client: &Client,
        checkout: &ProjectCheckout,
        builds: bool,
        until: Option<TypedTime>,
    ) -> CliResult<OpenedPreview> {
        copepod_project::previews::check(checkout)?;
        let lifetime = until.map(|until| checked_lifetime(until, Timestamp::now())).transpose()?;

        self.await_deletion(client).await?;
        if !builds && self.metadata(client).await?.is_none() {
            copepod_project::previews::check_without_build(checkout)?;
        }

        let opened = self.request(client, lifetime.map(|lifetime| lifetime.max(APPLY_ALLOWANCE)), "").await?;
        if opened.namespace != self.namespace {
            return Err(CliError::new(format!("the server has opened the namespace {}", plain(&opened.namespace))));
        }
        if opened.is_new {
            println!("created the preview {} of {}", self.namespace, self.parent);
        }
        Ok(opened)
    }

    /// Does the checks of `open` for a command that changes nothing. Returns the PVCs that begin as a copy.
    pub async fn require(&self, client: &Client, checkout: &ProjectCheckout) -> CliResult<Vec<String>> {
        copepod_project::previews::check(checkout)?;
        if self.metadata(client).await?.is_some() {
            let opened = unless_forbidden(self.request(client, None, "?dryRun=All").await)?;
            return Ok(opened.map(|opened| opened.volumes).unwrap_or_default());
        }

        let PreviewTarget { parent, name, .. } = self;
        let message = format!("{parent} has no preview {name}, so there are no variables and volumes to plan with");
        Err(CliError::new(message).hint(format!("create it with `copepod -n {parent} apply --preview {name}`")))
    }

    /// Starts the lifetime after an apply, and returns the outcome of the command. `outcome` has what was applied.
    pub async fn finish(
        &self,
        client: &Client,
        until: Option<TypedTime>,
        outcome: CliResult<Vec<ObjectManifest>>,
    ) -> CliResult {
        // A renewal would repeat a failed copy and pause the parent again, so a failure keeps the lifetime from `open`.
        let manifests = outcome?;
        self.renew(client, until).await?;

        let kinds = Vec::from_iter(manifests.iter().map(|manifest| &*manifest.kind.name));
        if let Some(line) = self.access_line(&kinds) {
            println!("{line}");
        }
        match self.metadata(client).await?.as_ref().and_then(|metadata| PreviewMark::of(metadata)?.expires_at) {
            Some(at) => println!("the preview expires at {}", rfc3339_at(at, &moments::local_zone())),
            None => println!("the preview has expired"),
        }
        Ok(())
    }

    /// Says how to reach a preview that has objects of these kinds. Jobs alone cannot be reached.
    fn access_line(&self, kinds: &[&str]) -> Option<String> {
        let PreviewTarget { parent, namespace, .. } = self;
        let has_any = |wanted: &[&str]| kinds.iter().any(|kind| wanted.contains(kind));
        if !has_any(&["Ingress", "HTTPRoute", "GRPCRoute"]) {
            return has_any(&["Deployment", "StatefulSet", "DaemonSet", "ReplicaSet", "Pod"]).then(|| {
                format!("these files have no host; connect with `copepod port-forward SERVICE :PORT -n {namespace}`")
            });
        }
        Some(format!(
            "visitors log in as {VISITOR}, with the {PASSWORD_KEY} in secret/{SETTINGS_NAME} of the namespace {parent}"
        ))
    }

    /// Sets the lifetime. A preview that was deleted during the apply is not created again.
    async fn renew(&self, client: &Client, until: Option<TypedTime>) -> CliResult {
        if self.metadata(client).await?.is_none() {
            return Err(CliError::new(format!("the preview {} was deleted during this apply", self.namespace)));
        }

        // The time may have passed since it was checked.
        let lifetime = until.map(|until| lifetime(until, Timestamp::now()).unwrap_or_default());
        self.request(client, lifetime, "").await.map(drop)
    }

    async fn request(&self, client: &Client, lifetime: Option<Duration>, query: &str) -> CliResult<OpenedPreview> {
        let path = previews::path(&self.parent, &self.name) + query;
        let request = json!(PreviewRequest { lifetime_seconds: lifetime.map(|it| it.as_secs().max(1)) });
        let send =
            async |server: &Client| server.post(&path, &request).await?.map_err(|status| refused_by_endpoint(&status));

        let response = Wait::new(client, "the preview").request(send).await?;
        OpenedPreview::deserialize(response).context("failed to read the server's response")
    }

    /// Waits for a previous preview of this name that is being deleted. The server refuses one that takes too long.
    async fn await_deletion(&self, client: &Client) -> CliResult {
        let mut wait = Wait::new(client, "the deletion of the previous preview").timeout(DELETION_TIMEOUT);
        while wait.poll_slowly(async |server| self.read(server).await).await?.is_some_and(|it| it.is_terminating()) {
            if wait.is_late() {
                break;
            }
            wait.report("waiting until the previous preview is deleted");
        }
        Ok(())
    }

    /// Returns the metadata of the Namespace, unless this preview does not exist or is being deleted.
    async fn metadata(&self, client: &Client) -> CliResult<Option<Meta>> {
        let metadata = Wait::new(client, "the preview").request(async |server| self.read(server).await).await?;
        Ok(metadata.filter(|metadata| !metadata.is_terminating()))
    }

    /// Returns the metadata of the Namespace, if it is a preview of the parent.
    async fn read(&self, server: &Client) -> CliResult<Option<Meta>> {
        let response = if_found(server.api::<Namespace>(None).get(&self.namespace).await?);
        let Some(object) = unless_forbidden(response)?.flatten() else { return Ok(None) };

        let metadata = Meta::deserialize(&object["metadata"]).context("failed to read the namespace")?;
        let is_own = PreviewMark::of(&metadata).is_some_and(|mark| mark.parent == self.parent);
        Ok(is_own.then_some(metadata))
    }
}

/// Returns `None` unless the value of `--until` is in the future.
fn lifetime(until: TypedTime, now: Timestamp) -> Option<Duration> {
    let end = moments::in_future(until, now, &moments::local_zone())?;
    Duration::try_from(end.duration_since(now)).ok().filter(|lifetime| !lifetime.is_zero())
}

fn checked_lifetime(until: TypedTime, now: Timestamp) -> CliResult<Duration> {
    lifetime(until, now).filter(|lifetime| *lifetime <= LIFETIME_MAX).ok_or_else(|| {
        let n_days = LIFETIME_MAX.as_secs() / (24 * 3600);
        CliError::new(format!("--until must be within the next {n_days} days"))
            .hint("pass a duration such as 12h or 7d")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_preview_with_a_route_has_visitors() {
        let line = |kinds: [&str; 2]| PreviewTarget::new("staging", "pr-1").access_line(&kinds);
        assert!(line(["Service", "Ingress"]).unwrap().starts_with("visitors log in"));
        assert!(line(["Service", "Deployment"]).unwrap().ends_with("port-forward SERVICE :PORT -n staging-pr-1`"));
        assert_eq!(line(["CronJob", "Job"]), None);
    }

    #[test]
    fn a_preview_ends_within_two_weeks() {
        let now = "2027-01-01T12:00:00Z".parse().unwrap();
        for (text, expected) in [
            ("20s", Some(20)),
            ("14d", Some(14 * 24 * 3600)),
            ("2027-01-01T13:00:00Z", Some(3600)),
            ("14d1s", None),
            ("0s", None),
            ("2026-12-31", None),
            ("3", None),
        ] {
            let lifetime = checked_lifetime(TypedTime::parse(text).unwrap(), now);
            assert_eq!(lifetime.ok().map(|it| it.as_secs()), expected, "{text}");
        }
    }
}
