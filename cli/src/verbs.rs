//! The operator's verbs, one file each. They are those of kubectl, with better messages.

mod apply;
mod console;
pub(crate) mod convert;
mod cordon;
mod cp;
mod delete;
mod describe;
mod drain;
mod exec;
mod get;
mod history;
mod logs;
mod manifests;
mod plan;
mod port_forward;
mod progress;
pub(crate) mod resources;
mod rollout;
mod scale;
pub(crate) mod streams;
mod top;
mod undo;
mod why;

use clap::Subcommand;

pub use resources::paths::{collection_of, items};
pub use resources::rest_mapper::{RestMapper, built_in};

use crate::{client::Client, error::CliResult};

#[derive(Subcommand)]
pub enum OperatorCommand {
    /// Makes the cluster be as manifests say: files, directories or standard input
    Apply(apply::Apply),
    /// Shows what applying manifests would lead to, down to the nodes of pods, and changes nothing
    Plan(plan::PlanArgs),
    /// Shows who changed what, and when
    History(history::HistoryArgs),
    /// Shows how objects differ from what they were
    Diff(history::DiffArgs),
    /// Takes a transaction of the history back, after showing its plan
    Undo(undo::UndoArgs),
    /// Says what an object waits for
    Why(why::Why),
    /// Shows objects
    Get(get::Get),
    /// Shows one object in words, with its events
    Describe(describe::Describe),
    /// Deletes objects, and waits until they are gone
    Delete(delete::Delete),
    /// Opens the cluster's console in a browser, logged in
    Console(console::ConsoleArgs),
    /// Sets the number of replicas
    Scale(scale::Scale),
    /// Shows how busy nodes and pods are
    Top(top::Top),
    /// Follows, restarts, pauses and undoes rollouts of deployments
    #[command(subcommand)]
    Rollout(rollout::RolloutCommand),
    /// Prints the logs of a pod's container
    Logs(logs::Logs),
    /// Runs a command in a container
    Exec(exec::ExecArgs),
    /// Shows what a container's own process says, and speaks to it
    Attach(exec::AttachArgs),
    /// Opens ports here that lead to a pod
    PortForward(port_forward::PortForward),
    /// Copies files to and from a container
    Cp(cp::Cp),
    /// Keeps new pods away from a node
    Cordon(cordon::CordonArgs),
    /// Lets new pods onto a node again
    Uncordon(cordon::CordonArgs),
    /// Empties a node, respecting disruption budgets
    Drain(drain::Drain),
}

pub async fn run(verb: OperatorCommand, client: &Client, namespace: Option<&str>) -> CliResult {
    let scope = namespace.unwrap_or(client.namespace());
    match verb {
        OperatorCommand::Apply(apply) => apply::run(apply, client, namespace).await,
        OperatorCommand::Plan(plan) => plan::run(plan, client, namespace).await,
        OperatorCommand::History(history) => history::history(history, client, namespace).await,
        OperatorCommand::Diff(diff) => history::diff(diff, client, namespace).await,
        OperatorCommand::Undo(undo) => undo::run(undo, client, scope).await,
        OperatorCommand::Why(why) => why::run(why, client, scope).await,
        OperatorCommand::Get(get) => get::run(get, client, namespace).await,
        OperatorCommand::Describe(describe) => describe::run(describe, client, namespace).await,
        OperatorCommand::Delete(delete) => delete::run(delete, client, namespace).await,
        OperatorCommand::Console(console) => console::run(console, client).await,
        OperatorCommand::Scale(scale) => scale::run(scale, client, scope).await,
        OperatorCommand::Top(top) => top::run(top, client, scope).await,
        OperatorCommand::Rollout(rollout) => rollout::run(rollout, client, scope).await,
        OperatorCommand::Logs(logs) => logs::run(logs, client, scope).await,
        OperatorCommand::Exec(exec) => exec::exec(exec, client, scope).await,
        OperatorCommand::Attach(attach) => exec::attach(attach, client, scope).await,
        OperatorCommand::PortForward(forward) => port_forward::run(forward, client, scope).await,
        OperatorCommand::Cp(cp) => cp::run(cp, client, scope).await,
        OperatorCommand::Cordon(nodes) => cordon::run(nodes, client, true).await,
        OperatorCommand::Uncordon(nodes) => cordon::run(nodes, client, false).await,
        OperatorCommand::Drain(drain) => drain::run(drain, client).await,
    }
}
