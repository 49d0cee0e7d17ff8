//! The verbs of `copepod config` that list, select and edit contexts. Their output, flags and exit statuses are kubectl's.

use clap::{Args, Subcommand};
use copepod_api::json;
use serde_json::json;

use crate::{
    connection::{
        Global, KubeconfigDocuments, KubeconfigFiles, KubeconfigList::Contexts, listed_kubeconfigs,
        warn_if_not_preferred,
    },
    error::{CliError, CliResult},
    output::{plain, printable},
};

/// The minimum width of a column in kubectl's tables, and the space between columns.
const COLUMN_WIDTH_MIN: usize = 6;
const COLUMN_GAP: usize = 3;

// Arguments are checked here and not by clap, which would exit with 2 where kubectl exits with 1.
#[derive(Subcommand)]
pub enum ContextCommand {
    /// List the contexts in the kubeconfig
    #[command(after_help = "Examples:\n  copepod config get-contexts\n  copepod config get-contexts -o name")]
    GetContexts(GetContextsArgs),
    /// Print the name of the current context
    #[command(after_help = "Examples:\n  copepod config current-context")]
    CurrentContext,
    /// Set the current context
    #[command(visible_alias = "use", after_help = "Examples:\n  copepod config use-context admin@prod")]
    UseContext {
        /// Name of the context
        name: Vec<String>,
    },
    /// Create a context, or change its cluster, user or namespace
    #[command(after_help = "Examples:
  copepod config set-context --current --namespace shop
  copepod config set-context shop --cluster admin@prod --user admin@prod -n shop")]
    SetContext(SetContextArgs),
}

#[derive(Args)]
pub struct GetContextsArgs {
    /// Contexts to list [default: all]
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    /// Do not print column headers
    #[arg(long)]
    no_headers: bool,
    /// Output format (only `name` is supported)
    #[arg(long, short, value_name = "FORMAT")]
    output: Option<String>,
}

#[derive(Args)]
pub struct SetContextArgs {
    /// Name of the context
    name: Vec<String>,
    /// Modify the current context
    #[arg(long)]
    current: bool,
    /// Name of a cluster entry in the kubeconfig
    #[arg(long, value_name = "NAME")]
    cluster: Option<String>,
    /// Name of a user entry in the kubeconfig
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
}

pub fn run(command: ContextCommand, global: &Global) -> CliResult {
    let files = KubeconfigFiles::of_user(global.kubeconfig.as_deref(), listed_kubeconfigs())?;

    match command {
        ContextCommand::GetContexts(args) => get_contexts(&files.read()?, &args)?,
        ContextCommand::CurrentContext => {
            let config = files.read()?;
            let name = config.current_context().ok_or_else(|| CliError::new("current-context is not set"))?;
            println!("{}", plain(name));
        }
        ContextCommand::UseContext { name } => {
            let [name] = name.as_slice() else { return Err(unexpected(&name)) };
            files.update(|config| use_context(config, name))?;
            println!("Switched to context {name:?}.");
        }
        ContextCommand::SetContext(args) => {
            let message = files.update(|config| set_context(config, &args, global.namespace.as_deref()))?;
            println!("{message}");
        }
    }

    warn_if_not_preferred(global, &files.primary());
    Ok(())
}

fn unexpected(names: &[String]) -> CliError {
    CliError::new(format!("Unexpected args: [{}]", names.join(" "))).hint("pass the name of one context")
}

fn get_contexts(config: &KubeconfigDocuments, args: &GetContextsArgs) -> CliResult {
    let only_names = match args.output.as_deref() {
        None | Some("") => false,
        Some("name") => true,
        Some(format) => {
            return Err(CliError::new(format!("--output {format} is not available")).hint("the only format is `name`"));
        }
    };

    let contexts = config.entries(Contexts);
    let (mut names, missing): (Vec<&str>, Vec<&str>) =
        args.names.iter().map(String::as_str).partition(|name| contexts.contains_key(name));
    if args.names.is_empty() {
        names.extend(contexts.keys());
    }
    names.sort_unstable();

    if only_names {
        names.iter().for_each(|name| println!("{}", plain(name)));
    } else {
        print!("{}", table(config, &names, !args.no_headers));
    }

    if missing.is_empty() {
        return Ok(());
    }
    let lines: Vec<String> = missing.iter().map(|name| format!("context {name} not found")).collect();
    Err(CliError::new(lines.join("\n")))
}

/// Formats contexts exactly as kubectl does, which unlike `output::table` has a minimum width and keeps trailing spaces.
fn table(config: &KubeconfigDocuments, names: &[&str], has_header: bool) -> String {
    let contexts = config.entries(Contexts);
    let mut rows = Vec::new();
    if has_header {
        rows.push(["CURRENT", "NAME", "CLUSTER", "AUTHINFO", "NAMESPACE"].map(str::to_owned));
    }
    for name in names {
        let mark = if config.current_context() == Some(name) { "*" } else { " " };
        let [cluster, user, namespace] = ["cluster", "user", "namespace"].map(|it| printable(&contexts[name][it]));
        rows.push([mark.to_owned(), plain(name), cluster, user, namespace]);
    }

    let widths = [0, 1, 2, 3].map(|column| {
        rows.iter().map(|row| row[column].chars().count() + COLUMN_GAP).fold(COLUMN_WIDTH_MIN, usize::max)
    });
    let mut text = String::new();
    for [cells @ .., last] in &rows {
        text.extend(cells.iter().zip(widths).map(|(cell, width)| format!("{cell:<width$}")));
        text.extend([last.as_str(), "\n"]);
    }
    text
}

fn use_context(config: &mut KubeconfigDocuments, name: &str) -> CliResult {
    if name.is_empty() {
        return Err(CliError::new("empty context names are not allowed"));
    }
    if config.get(Contexts, name).is_none() {
        return Err(CliError::new(format!("no context exists with the name: {name:?}"))
            .hint("`copepod config get-contexts` lists them"));
    }

    config.set_current_context(name);
    Ok(())
}

/// Returns the message that reports the change.
fn set_context(config: &mut KubeconfigDocuments, args: &SetContextArgs, namespace: Option<&str>) -> CliResult<String> {
    let name = match (args.name.as_slice(), args.current) {
        ([], true) => config.current_context().ok_or_else(|| CliError::new("no current context is set"))?.to_owned(),
        ([_], true) => return Err(CliError::new("you cannot specify both a context name and --current")),
        ([name], false) if !name.is_empty() => name.clone(),
        ([] | [_], false) => return Err(CliError::new("you must specify a non-empty context name or --current")),
        (names, _) => return Err(unexpected(names)),
    };

    let existing = config.get(Contexts, &name);
    let outcome = if existing.is_some() { "modified" } else { "created" };
    let mut context = existing.filter(|it| it.is_object()).cloned().unwrap_or(json!({"cluster": "", "user": ""}));

    if let Some(cluster) = &args.cluster {
        json::set(&mut context, "cluster", cluster.as_str());
    }
    if let Some(user) = &args.user {
        json::set(&mut context, "user", user.as_str());
    }
    match namespace {
        Some("") => json::remove(&mut context, "namespace"),
        Some(namespace) => json::set(&mut context, "namespace", namespace),
        None => (),
    }

    config.put(Contexts, &name, context);
    Ok(format!("Context {name:?} {outcome}."))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIG: &str = "
current-context: b
contexts:
- {name: b, context: {cluster: c1, user: u1, namespace: ns, future: kept}}
- {name: a, context: {cluster: cluster-long-name, user: u1}}";

    /// The expected texts are the output of kubectl 1.34.
    #[test]
    fn contexts_are_listed_as_by_kubectl() {
        let config = KubeconfigDocuments::of_texts(&[CONFIG]);

        assert_eq!(
            Vec::from_iter(table(&config, &["a", "b"], true).lines()),
            [
                "CURRENT   NAME   CLUSTER             AUTHINFO   NAMESPACE",
                "          a      cluster-long-name   u1         ",
                "*         b      c1                  u1         ns",
            ]
        );
        assert_eq!(
            Vec::from_iter(table(&config, &["a", "b"], false).lines()),
            ["      a     cluster-long-name   u1    ", "*     b     c1                  u1    ns"]
        );
    }

    #[test]
    fn only_the_given_fields_of_a_context_change() {
        let mut config = KubeconfigDocuments::of_texts(&[CONFIG]);
        let args = SetContextArgs { name: Vec::new(), current: true, cluster: None, user: Some("u2".to_owned()) };

        assert_eq!(set_context(&mut config, &args, Some("")).unwrap(), "Context \"b\" modified.");
        assert_eq!(config.get(Contexts, "b"), Some(&json!({"cluster": "c1", "user": "u2", "future": "kept"})));
    }
}
