//! `copepod delete`.

mod node_pods;
mod node_volumes;
mod own_objects;

use std::time::Duration;

use clap::Args;
use copepod_api::{Kind, releases::ReleaseOrder};
use kube_core::params::{DeleteParams, ListParams};
use serde_json::{Value, json};

use crate::{
    client::{Api, Client},
    error::{CliError, CliResult},
    flags::seconds,
    manifests::sources::ManifestSources,
    releases,
    targets::{self, label},
    transactions::volumes::DeletedVolumes,
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Objects of one forecast, which has the limits of a transaction.
const FORECAST_OBJECTS_MAX: usize = 5_000;

#[derive(Args)]
#[command(
    after_help = "Examples:\n  copepod delete pod/web-1\n  copepod delete -f compose.yaml\n  copepod delete namespace shop --dry-run"
)]
pub struct Delete {
    /// The objects, as TYPE/NAME... or TYPE NAME...
    what: Vec<String>,
    #[command(flatten)]
    sources: ManifestSources,
    /// Delete the objects that match this label selector
    #[arg(long = "selector", short = 'l')]
    labels: Option<String>,
    /// Project whose objects -f may delete, if they were applied from another path
    #[arg(long, value_name = "NAME", conflicts_with = "what")]
    set: Option<String>,
    /// Delete all objects of the type in the namespace
    #[arg(long)]
    all: bool,
    /// Succeed if an object does not exist
    #[arg(long)]
    ignore_not_found: bool,
    /// Do not wait until the objects are gone
    #[arg(long)]
    no_wait: bool,
    /// Time that containers get to exit [default: terminationGracePeriodSeconds]
    #[arg(long, value_name = "TIME", value_parser = seconds)]
    grace_period: Option<u32>,
    /// Print the objects and volumes that would be deleted, without deleting them
    #[arg(long, value_name = "WHERE", action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true,
        default_value = "none", default_missing_value = "server", value_parser = crate::flags::is_dry_run())]
    dry_run: bool,
}

struct Target {
    kind: &'static Kind,
    namespace: String,
    name: String,
    uid: Option<String>,
}

impl Target {
    fn api<'a>(&self, client: &'a Client) -> Api<'a> {
        client.api_of(self.kind, &*self.namespace)
    }
}

pub async fn run(delete: Delete, client: &Client, namespace: Option<&str>) -> CliResult {
    let client = &client.keeping_connections();
    let (mut targets, project) = targets(&delete, client, namespace).await?;
    if targets.is_empty() {
        eprintln!("nothing to delete");
        return Ok(());
    }
    let options = DeleteParams {
        dry_run: delete.dry_run,
        grace_period_seconds: delete.grace_period,
        ..DeleteParams::background()
    };
    for targets in targets.chunks(FORECAST_OBJECTS_MAX) {
        let volumes = DeletedVolumes::of_objects(client, &targets.iter().map(deletion).collect::<Vec<_>>()).await;
        if delete.dry_run { volumes.print() } else { volumes.warn() }
    }

    let nodes = targets.iter().filter(|target| target.kind.group.is_empty() && &*target.kind.plural == "nodes");
    let nodes: Vec<&str> = nodes.map(|node| &*node.name).collect();
    tokio::join!(node_pods::warn(client, &nodes), node_volumes::warn(client, &nodes));

    if let Some(project) = project.filter(|_| !delete.dry_run) {
        delete_releases(client, &project).await?;
    }
    let outcome = if delete.dry_run { "would be deleted" } else { "deleted" };
    for target in &mut targets {
        match target.api(client).delete(&target.name, &options).await? {
            Ok(answer) => {
                let uid = answer["metadata"]["uid"].as_str().or(answer["details"]["uid"].as_str());
                target.uid = uid.map(str::to_owned);
                println!("{} {outcome}", label(target.kind, &target.name));
            }
            Err(status) if status.code() == 404 && delete.ignore_not_found => (),
            Err(status) if status.code() == 404 && !delete.sources.is_empty() => {
                println!("{} was not there", label(target.kind, &target.name));
            }
            Err(status) => return Err(status.into()),
        }
    }
    if !delete.no_wait && !delete.dry_run {
        for target in &targets {
            wait_until_gone(client, target).await?;
        }
    }
    Ok(())
}

/// As an object of a transaction.
fn deletion(target: &Target) -> Value {
    let namespace = if target.kind.is_namespaced() { &*target.namespace } else { "" };
    let mut object = targets::place(target.kind, namespace, &target.name);
    (object["version"], object["delete"]) = (json!(target.kind.version), json!({}));
    object
}

/// They go first, so that none brings an object back. The newest goes last: until then, no other counts as live.
async fn delete_releases(client: &Client, project: &ReleaseOrder) -> CliResult {
    let history = releases::history(client, &project.namespace, &project.project).await?.unwrap_or_default();
    for release in history.all().iter().rev() {
        match releases::api(client, &project.namespace)
            .delete(&release.metadata.name, &DeleteParams::background())
            .await?
        {
            Err(status) if status.code() == 403 => {
                eprintln!("warning: the releases of {} stay: {}", project.project, status.message());
                break;
            }
            Err(status) if status.code() != 404 => return Err(status.into()),
            _ => (),
        }
    }
    Ok(())
}

/// With the project whose files `-f` names, if it has releases.
async fn targets(
    delete: &Delete,
    client: &Client,
    namespace: Option<&str>,
) -> CliResult<(Vec<Target>, Option<ReleaseOrder>)> {
    let mut project = None;
    let scope = namespace.unwrap_or(client.namespace());
    let mut targets = Vec::new();
    // In reverse order of creation, so that objects go before their namespace.
    if !delete.sources.is_empty() {
        let (manifests, release) = own_objects::read(delete, client, namespace).await?;
        project = release;
        let manifests = manifests.into_iter().rev();
        targets.extend(manifests.map(|it| Target { kind: it.kind, namespace: it.namespace, name: it.name, uid: None }));
    }
    if delete.what.is_empty() {
        if targets.is_empty() {
            return Err(CliError::new("specify what to delete: TYPE/NAME, TYPE NAME..., or -f FILE"));
        }
        return Ok((targets, project));
    }
    for (kind, name) in targets::parse(client, &delete.what).await? {
        targets::check_scope(kind, namespace)?;
        match name {
            Some(name) => targets.push(Target { kind, namespace: scope.to_owned(), name, uid: None }),
            None if delete.all || delete.labels.is_some() => {
                let selector = ListParams { label_selector: delete.labels.clone(), ..ListParams::default() };
                for item in client.api_of(kind, scope).list(selector).await? {
                    let text = |field: &str| item["metadata"][field].as_str().unwrap_or_default().to_owned();
                    targets.push(Target { kind, namespace: text("namespace"), name: text("name"), uid: None });
                }
            }
            None => {
                return Err(CliError::new(format!("which {}?", kind.plural))
                    .hint("name them, select them with -l, or pass --all"));
            }
        }
    }
    Ok((targets, project))
}

/// Waits until the object is gone, or another one has its name.
async fn wait_until_gone(client: &Client, target: &Target) -> CliResult {
    let mut told = false;
    loop {
        match target.api(client).get(&target.name).await? {
            Err(status) if status.code() == 404 => return Ok(()),
            Err(status) => return Err(status.into()),
            Ok(object) => {
                let uid = object["metadata"]["uid"].as_str();
                if target.uid.is_some() && uid != target.uid.as_deref() {
                    return Ok(());
                }
                let finalizers = object["metadata"]["finalizers"].as_array().filter(|list| !list.is_empty());
                if let (Some(finalizers), false) = (finalizers, told) {
                    told = true;
                    let names: Vec<&str> = finalizers.iter().filter_map(|name| name.as_str()).collect();
                    eprintln!("{} waits for {}", label(target.kind, &target.name), names.join(", "));
                }
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
