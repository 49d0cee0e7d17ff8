//! The operator's verbs, one file each. They are those of kubectl, with better messages.

mod alerts;
mod apply;
mod console;
pub mod convert;
mod cordon;
mod cp;
mod create;
mod delete;
mod describe;
pub(crate) mod drain;
mod env;
mod exec;
mod get;
mod history;
mod logs;
mod node_peers;
mod patch;
mod plan;
mod port_forward;
mod releases;
mod rollback;
mod rollout;
mod run;
mod scale;
mod top;
mod undo;
mod volume;
mod why;

use clap::Subcommand;

use crate::{client::Client, error::CliResult};

#[derive(Subcommand)]
pub enum OperatorCommand {
    /// Create or update objects from manifests or a Compose file
    Apply(apply::Apply),
    /// Preview the effects of an apply or a drain
    Plan(plan::PlanArgs),
    /// List the releases of Compose projects and apply sets
    Releases(releases::ReleasesArgs),
    /// Return a project to an earlier release
    Rollback(rollback::RollbackArgs),
    /// Keep the variables of a Compose project in the cluster
    #[command(subcommand, after_help = "Examples:\n  copepod env set --from-file .env\n  copepod env list")]
    Env(env::EnvCommand),
    /// Create a namespace, Secret, ConfigMap, account or token
    #[command(after_help = "Examples:
  copepod create namespace shop
  copepod create secret generic db --from-literal user=shop --from-file password -n shop")]
    Create(create::CreateArgs),
    /// Show who changed which objects, and what else happened
    #[command(after_help = "Examples:
  copepod history
  copepod history deployment/web --all
  copepod history -A --since 02:45 --until 03:15    # also crashes, OOM kills and lost nodes")]
    History(history::HistoryArgs),
    /// Compare objects with their state at an earlier time
    #[command(after_help = "Examples:\n  copepod diff --at 10m\n  copepod diff deployment/web --at 1h")]
    Diff(history::DiffArgs),
    /// Revert a transaction from the history
    Undo(undo::UndoArgs),
    /// Explain why an object is not ready, and suggest a fix
    #[command(after_help = "Examples:\n  copepod why pod/web-0\n  copepod why deployment/web")]
    Why(why::Why),
    /// List alerts, and manage their receivers and silences
    #[command(after_help = "Examples:\n  copepod alerts\n  copepod alerts -n shop -o json")]
    Alerts(alerts::AlertsArgs),
    /// List objects
    #[command(after_help = "Examples:
  copepod get pods -A
  copepod get deployment/web -o yaml
  copepod get pods --sort-by .metadata.creationTimestamp --show-labels
  copepod get secret db -o 'jsonpath={.data.user}'
  copepod get configmaps --at 10m")]
    Get(get::Get),
    /// List events, the newest last
    #[command(after_help = "Examples:\n  copepod events --types Warning\n  copepod events --for pod/web-0 --watch")]
    Events(get::EventsArgs),
    /// Describe objects in words, with their conditions and events
    #[command(after_help = "Examples:\n  copepod describe pod/web-0")]
    Describe(describe::Describe),
    /// Delete objects and wait until they are gone
    Delete(delete::Delete),
    /// Change fields of an object, such as labels, taints or finalizers
    #[command(after_help = r#"Examples:
  copepod patch node/n1 -p '{"metadata":{"labels":{"disk":"ssd"}}}'
  copepod patch node/n1 -p '{"metadata":{"labels":{"disk":null}}}'    # removes it
  copepod patch configmap/web --type merge -p 'metadata: {finalizers: null}' --dry-run"#)]
    Patch(patch::PatchArgs),
    /// Open the web console in a browser
    #[command(after_help = "Examples:\n  copepod console\n  copepod console --no-browser --port 8001")]
    Console(console::ConsoleArgs),
    /// Set the number of replicas of a workload
    #[command(after_help = "Examples:\n  copepod scale deployment/web --replicas 5")]
    Scale(scale::Scale),
    /// Show CPU, memory and disk usage, now or in the last 30 days
    #[command(after_help = "Examples:
  copepod top nodes
  copepod top pods -A
  copepod top disks
  copepod top workloads --since 02:45 --until 03:15
  copepod top routes --since 7d")]
    Top(top::Top),
    /// Watch, restart, pause or roll back a workload
    #[command(
        subcommand,
        after_help = "Examples:\n  copepod rollout status deployment/web\n  copepod rollout undo deployment/web"
    )]
    Rollout(rollout::RolloutCommand),
    /// Print the logs of a container, or of a whole workload
    #[command(after_help = "Examples:
  copepod logs deployment/web --all-pods --follow
  copepod logs -l app=web --since 12h --grep 'status=5'
  copepod logs web-0 --previous --tail 50")]
    Logs(logs::Logs),
    /// Run a one-off command of a service, or a cron job now
    Run(run::RunArgs),
    /// Run a command in a container
    #[command(after_help = "Examples:\n  copepod exec web-0 -- ls /data\n  copepod exec -it deployment/web -- sh")]
    Exec(exec::ExecArgs),
    /// Attach to a container's main process
    #[command(after_help = "Examples:\n  copepod attach -it web-0")]
    Attach(exec::AttachArgs),
    /// Forward local ports to a pod
    #[command(after_help = "Examples:\n  copepod port-forward service/web 8080:80")]
    PortForward(port_forward::PortForward),
    /// Copy files to or from a container
    ///
    /// The container needs `tar` in its PATH, and `test` to copy files into it.
    #[command(after_help = "Examples:
  copepod cp web-0:/data/report.csv report.csv
  copepod cp ./site web-0:/srv/site")]
    Cp(cp::Cp),
    /// Mark nodes as unschedulable
    #[command(after_help = "Examples:\n  copepod cordon n1")]
    Cordon(cordon::CordonArgs),
    /// Mark nodes as schedulable, which also ends their drains
    #[command(after_help = "Examples:\n  copepod uncordon n1")]
    Uncordon(cordon::CordonArgs),
    /// Move pods off nodes, without downtime where possible
    #[command(
        after_help = "Examples:\n  copepod drain n1\n  copepod drain n1 n2 --timeout 5m\n  copepod drain n1 --move-volumes"
    )]
    Drain(drain::Drain),
    /// List, move, promote and recover local volumes
    #[command(subcommand, after_help = "Examples:\n  copepod volume list\n  copepod volume move data-db-0 --to n2")]
    Volume(volume::VolumeCommand),
}

pub async fn run(verb: OperatorCommand, client: &Client, namespace: Option<&str>) -> CliResult {
    let scope = namespace.unwrap_or(client.namespace());
    match verb {
        OperatorCommand::Apply(apply) => apply::run(apply, client, namespace).await,
        OperatorCommand::Plan(plan) => plan::run(plan, client, namespace).await,
        OperatorCommand::Releases(args) => releases::run(args, client, scope).await,
        OperatorCommand::Rollback(args) => rollback::run(args, client, scope).await,
        OperatorCommand::Env(command) => env::run(command, client, scope).await,
        OperatorCommand::History(history) => history::history(history, client, namespace).await,
        OperatorCommand::Diff(diff) => history::diff(diff, client, namespace).await,
        OperatorCommand::Undo(undo) => undo::run(undo, client, scope).await,
        OperatorCommand::Alerts(alerts) => alerts::run(alerts, client, namespace).await,
        OperatorCommand::Why(why) => why::run(why, client, scope).await,
        OperatorCommand::Create(create) => create::run(create, client, namespace).await,
        OperatorCommand::Events(events) => get::events(events, client, namespace).await,
        OperatorCommand::Get(get) => get::run(get, client, namespace).await,
        OperatorCommand::Describe(describe) => describe::run(describe, client, namespace).await,
        OperatorCommand::Delete(delete) => delete::run(delete, client, namespace).await,
        OperatorCommand::Patch(args) => patch::run(args, client, namespace).await,
        OperatorCommand::Console(console) => console::run(console, client, namespace).await,
        OperatorCommand::Scale(scale) => scale::run(scale, client, scope).await,
        OperatorCommand::Top(top) => top::run(top, client, scope).await,
        OperatorCommand::Rollout(rollout) => rollout::run(rollout, client, scope).await,
        OperatorCommand::Logs(logs) => logs::run(logs, client, scope).await,
        OperatorCommand::Run(args) => run::run(args, client, scope).await,
        OperatorCommand::Exec(exec) => exec::exec(exec, client, scope).await,
        OperatorCommand::Attach(attach) => exec::attach(attach, client, scope).await,
        OperatorCommand::PortForward(forward) => port_forward::run(forward, client, scope).await,
        OperatorCommand::Cp(cp) => cp::run(cp, client, scope).await,
        OperatorCommand::Cordon(nodes) => cordon::run(nodes, client, true).await,
        OperatorCommand::Uncordon(nodes) => cordon::run(nodes, client, false).await,
        OperatorCommand::Drain(drain) => drain::run(drain, client).await,
        OperatorCommand::Volume(volume) => volume::run(volume, client, namespace, scope).await,
    }
}
