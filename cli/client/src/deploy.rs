//! The steps of a deploy that need this machine or the cluster. `copepod-project` makes the decisions between them.

pub mod changes;
pub mod gather;
mod git;
pub mod image;
pub mod previews;
pub mod releases;
pub(crate) mod secret_fields;
pub(crate) mod seed;
pub mod send;

use clap::Args;
use copepod_api::json::{list_at, text_at};
use copepod_project::{
    compose::variables::report::VariableReport,
    identity::{ProjectClues, ProjectIdentity, ProjectUse, identify},
    plan::{DeployIntent, DeployPlan},
    senders::Deployer,
};
use k8s_openapi::api::authentication::v1::SelfSubjectReview;
use serde_json::json;

use crate::{
    connection::Client,
    error::{CliError, CliResult},
    manifests, os,
    output::plain,
};

#[derive(Args, Default)]
pub struct ApplyOptions {
    /// Take ownership of objects that belong to another project or deployment tool, and replace tracked files that a
    /// container has changed
    #[arg(long, alias = "force-conflicts")]
    pub force: bool,
    /// Delete objects that belong to the apply set but are no longer in the manifests. Services that have left a
    /// Compose file since the live release are deleted without this flag
    #[arg(long)]
    prune: bool,
    /// Name of the apply set, the group of objects that are applied and pruned together [default: derived from the path
    /// of the manifests]
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    set: Option<String>,
}

impl ApplyOptions {
    pub fn intent(&self, namespace: &str) -> DeployIntent {
        let ApplyOptions { force, prune, set } = self;
        DeployIntent {
            namespace: namespace.to_owned(),
            force: *force,
            prunes: *prune,
            prunes_services: true,
            set: set.clone(),
            ..Default::default()
        }
    }

    pub fn check_without_transactions(&self) -> CliResult {
        match self.prune || self.set.is_some() {
            true => Err(CliError::new(
                "--prune and --set require a transaction, which this server does not support for these objects",
            )
            .hint("Kubernetes and aggregated APIs have no transactions; nothing was changed")),
            false => Ok(()),
        }
    }
}

/// Prints a plan's new warnings, and the names of the variables that it changes.
pub fn warn(plan: &DeployPlan) {
    plan.notices.iter().for_each(|notice| eprintln!("{}", plain(notice)));
    for warning in plan.warnings.iter().chain(&plan.variables.warnings) {
        if !plan.repeated_warnings.contains(warning) {
            eprintln!("warning: {warning}");
        }
    }
    copepod_compose::bind_notes(&plan.steps.binds).iter().for_each(|note| eprintln!("note: {}", plain(note)));
    manifests::print_left_out(&plan.steps);
    if let Some(note) = plan.steps.preview_note() {
        eprintln!("note: {}", plain(&note));
    }
    plan.images.lines().for_each(|line| eprintln!("{}", plain(&line)));
    plan.variables.changes.iter().for_each(|line| eprintln!("{line}"));
}

/// Finds out who deploys. Returns `None` for Kubernetes, which has no releases to record that in.
pub async fn deployer(client: &Client) -> CliResult<Option<Deployer>> {
    if client.limits().await?.is_none() {
        return Ok(None);
    }

    let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"});
    let review = client.api::<SelfSubjectReview>(None).create(&review, false).await??;
    let groups = list_at(&review, "status.userInfo.groups");
    Ok(Some(Deployer {
        user: text_at(&review, "status.userInfo.username").to_owned(),
        is_shared: groups.iter().any(|group| *group == copepod_identity::MASTERS_GROUP),
        is_ci_job: std::env::var("CI").is_ok_and(|value| !["", "0", "false"].contains(&value.as_str())),
        host_name: os::host_name()?,
        machine_id: machine_id(),
    }))
}

/// Returns a random ID from the user's state directory, and creates it on first use.
fn machine_id() -> Option<String> {
    let directory = os::paths::state_directory(os::home_directory())?.join("copepod");
    let path = directory.join("machine-id");
    if !path.exists() && !os::is_foreign_to_root(&path) {
        os::create_directory(&directory, 0o700).ok()?;
        os::write_private(&path, copepod_identity::random_uuid().as_bytes()).ok()?;
    }
    os::limited_input::read_text_file(&path).ok()
}

/// Prints what a deploy would take from this machine alone.
pub fn print_local_inputs(report: &VariableReport) {
    report.local_inputs.iter().for_each(|line| eprintln!("{}", plain(line)));
}

/// Returns the project of a command without `-f`: the one with this name, or else that of the working directory.
pub async fn find_project(
    client: &Client,
    namespace: &str,
    name: Option<&str>,
    usage: ProjectUse,
) -> CliResult<Option<ProjectIdentity>> {
    let checkout = manifests::working_directory();
    let clues = ProjectClues { name, ..ProjectClues::new(usage, namespace, &checkout) };
    gather::decide(client, |facts| identify(&clues, facts)).await
}

/// Does the same for a command that cannot do without a project, and reports a choice that the user may not expect.
pub async fn project(client: &Client, namespace: &str, name: Option<&str>, usage: ProjectUse) -> CliResult<String> {
    let identity = find_project(client, namespace, name, usage).await?;
    let identity = identity.ok_or_else(|| CliError::new("this directory has no project"))?;
    if let Some(notice) = identity.notice() {
        eprintln!("{}", plain(&notice));
    }
    Ok(identity.project)
}
