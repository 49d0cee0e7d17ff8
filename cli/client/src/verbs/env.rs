//! `copepod env`: the variables of a Compose project that the cluster keeps.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use clap::{Args, Subcommand};
use copepod_api::CollectMap;
use copepod_project::{compose::variables::edit::VariableEdit, identity::ProjectUse, plan::variables::list_variables};

use crate::{
    cluster::targets::label_at,
    connection::Client,
    deploy::{
        self,
        changes::{ChangeMode, ChangeOutcome, change_variables},
        gather,
        releases::{
            follow::ReleaseFollower,
            rollout::{DEFAULT_TIMEOUT, Rollout},
            turns,
        },
        send::{forecast::downtime_lines, print_warnings, result_lines},
    },
    error::{CliError, CliResult, ErrorContext},
    flags::duration,
    manifests::{self, sources},
    os::limited_input,
    output::say,
    width::print_table,
};

#[derive(Subcommand)]
pub enum EnvCommand {
    /// Set variables and redeploy the project with its current images
    #[command(
        after_help = "Examples:\n  copepod env set DEBUG=0 WORKERS=4\n  copepod env set --from-file .env\n  copepod env set --for web.env PAYMENT_KEY"
    )]
    Set(EnvSetArgs),
    /// Unset variables and redeploy the project with its current images
    #[command(after_help = "Examples:\n  copepod env unset DEBUG")]
    Unset(EnvUnsetArgs),
    /// List the variables and the services that get them
    #[command(after_help = "Examples:\n  copepod env list")]
    List(EnvListArgs),
}

#[derive(Args)]
pub struct EnvListArgs {
    #[command(flatten)]
    project: EnvProjectArgs,
    /// Print only the names
    #[arg(long, short)]
    quiet: bool,
}

#[derive(Args)]
pub struct EnvProjectArgs {
    /// Compose project name [default: the project in the current directory, or the only project in the namespace]
    #[arg(long, value_name = "NAME")]
    project_name: Option<String>,
}

#[derive(Args)]
pub struct EnvChangeArgs {
    #[command(flatten)]
    project: EnvProjectArgs,
    /// Change the variables only in these env files of the project's services; can be repeated
    #[arg(long = "for", value_name = "ENV_FILE", value_delimiter = ',')]
    targets: Vec<PathBuf>,
    /// Print the plan without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Do not wait for the release to finish
    #[arg(long)]
    no_wait: bool,
    /// Maximum time to wait [default: 10m, or longer for slow Compose health checks]
    #[arg(long, value_name = "TIME", value_parser = duration)]
    timeout: Option<Duration>,
}

#[derive(Args)]
pub struct EnvSetArgs {
    /// Variables to set, as NAME=VALUE. NAME alone uses the value from your local environment
    #[arg(required_unless_present = "from_file")]
    variables: Vec<String>,
    /// Read variables from an env file, or - for standard input; can be repeated
    #[arg(long, value_name = "FILE")]
    from_file: Vec<PathBuf>,
    #[command(flatten)]
    change: EnvChangeArgs,
}

#[derive(Args)]
pub struct EnvUnsetArgs {
    /// Names of the variables to remove
    #[arg(required = true)]
    names: Vec<String>,
    #[command(flatten)]
    change: EnvChangeArgs,
}

pub async fn run(command: EnvCommand, client: &Client, namespace: &str) -> CliResult {
    let client = &client.keeping_connections();
    match command {
        EnvCommand::Set(set) => change(client, namespace, &set.change, &read(&set)?).await,
        EnvCommand::Unset(unset) => {
            let variables = unset.names.into_iter().map(|name| (name, None)).collect_map();
            let edit = VariableEdit { variables, targets: unset.change.targets.clone(), ..VariableEdit::default() };
            change(client, namespace, &unset.change, &edit).await
        }
        EnvCommand::List(args) => list(client, namespace, &args).await,
    }
}

async fn list(client: &Client, namespace: &str, args: &EnvListArgs) -> CliResult {
    let project =
        deploy::project(client, namespace, args.project.project_name.as_deref(), ProjectUse::Existing).await?;
    let variables = gather::decide(client, |facts| list_variables(namespace, &project, facts)).await?;
    if variables.is_empty() {
        eprintln!("project {project} has no variables in namespace {namespace}");
        return Ok(());
    }
    if args.quiet {
        variables.keys().for_each(|name| say!("{name}"));
        return Ok(());
    }

    let mut rows = vec![["NAME".to_owned(), "SERVICES".to_owned()]];
    for (name, services) in variables {
        let services = match services {
            None => "<unknown>".to_owned(),
            Some(services) if services.is_empty() => "<none>".to_owned(),
            Some(services) => services.join(","),
        };
        rows.push([name, services]);
    }
    print_table(&rows);
    Ok(())
}

/// No error quotes an argument: it may be a part of a password that the shell has split.
fn read(set: &EnvSetArgs) -> CliResult<VariableEdit> {
    let of_shell = |name: &str| std::env::var(name).ok();
    let mut all = BTreeMap::new();
    let mut files = Vec::new();
    for path in &set.from_file {
        let name = path.display().to_string();
        let bytes = match name.as_str() {
            "-" => limited_input::read(std::io::stdin(), limited_input::TEXT_BYTES_MAX).context("standard input")?,
            _ => limited_input::read_file(path, limited_input::TEXT_BYTES_MAX).context(&name)?,
        };
        let read = copepod_compose::read_env_file(&name, &sources::text(&name, bytes)?.text, &of_shell);
        let (variables, unset) = read.map_err(|error| CliError::new(error.to_string()))?;
        // The value would be stored without that part.
        if let Some(unset) = unset.first() {
            return Err(CliError::new(unset.to_string()).hint("nothing was changed"));
        }

        // A pipe has no name by which a service could refer to it, and `--for` takes the place of a file's name.
        if set.change.targets.is_empty() && name != "-" && path.is_file() && !path.starts_with("/dev") {
            files.push((std::path::absolute(path).context(&name)?, variables));
        } else {
            all.extend(variables);
        }
    }
    for (place, argument) in set.variables.iter().enumerate() {
        let stated = argument.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned()));
        all.extend([stated.or_else(|| Some((argument.clone(), of_shell(argument)?))).ok_or_else(|| {
            CliError::new(format!("argument {} is neither NAME=VALUE nor a variable of this shell", place + 1))
                .hint("nothing was changed; quote a value with spaces: NAME='a b'")
        })?]);
    }

    let variables = all.into_iter().map(|(name, value)| (name, Some(value))).collect_map();
    let edit = VariableEdit { files, variables, targets: set.change.targets.clone() };
    if edit.entries().next().is_none() {
        return Err(CliError::new("the input contains no variables"));
    }
    for (name, value) in edit.entries() {
        copepod_compose::check_variable_size(name, value.unwrap_or_default())
            .map_err(|why| CliError::new(why).hint("nothing was changed"))?;
    }
    Ok(edit)
}

async fn change(client: &Client, namespace: &str, args: &EnvChangeArgs, edit: &VariableEdit) -> CliResult {
    let sets_any = edit.entries().any(|(_, value)| value.is_some());
    let usage = if sets_any { ProjectUse::SetVariables } else { ProjectUse::Existing };
    let project = deploy::project(client, namespace, args.project.project_name.as_deref(), usage).await?;
    let mode = if args.dry_run { ChangeMode::DryRun } else { ChangeMode::Commit };
    client.consent().preview_if(args.dry_run);
    let checkout = manifests::working_directory();
    let turn_timeout = args.timeout.unwrap_or(DEFAULT_TIMEOUT);
    let attempt = async || {
        if !args.dry_run && !args.no_wait {
            turns::await_previous(client, namespace, &project, turn_timeout).await?;
        }
        change_variables(client, namespace, &project, edit, &checkout, mode).await
    };
    let outcome = turns::retrying(client, namespace, turn_timeout, attempt).await?;
    follow(client, namespace, args, &outcome).await?;

    if !outcome.unreached.is_empty() {
        return Err(CliError::new(format!("the change does not reach {}", outcome.unreached.join(", ")))
            .hint("the warnings above say what to do for each service"));
    }
    Ok(())
}

/// Prints the result of a change, and waits for its release.
async fn follow(client: &Client, namespace: &str, args: &EnvChangeArgs, outcome: &ChangeOutcome) -> CliResult {
    let results = &outcome.response.results;
    outcome.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
    outcome.variables.iter().for_each(|line| eprintln!("{line}"));
    print_warnings(results, &[]);
    if args.dry_run {
        result_lines(results, &[]).iter().for_each(|line| say!("{line}"));
        downtime_lines(&outcome.downtime).for_each(|line| say!("{line}"));
        return Ok(());
    }

    let mut release = ReleaseFollower::of(client, namespace, &outcome.response);
    for result in results {
        let (label, change) = (label_at(&result.place, &[]), result.change);
        match &mut release {
            Some(_) if !result.is_change() => (),
            Some(_) if result.deferred && args.no_wait => say!("{label} will be {change} after the migration"),
            Some(release) if result.deferred => release.deferred.push(format!("{label} {change}")),
            _ => say!("{label} {change}"),
        }
    }
    let Some(release) = release else { return Ok(()) };
    release.announce(!args.no_wait).await;
    if args.no_wait {
        return Ok(());
    }
    Rollout::until_live(client, release, args.timeout).await
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches;

    use super::*;

    #[test]
    fn an_oversized_variable_is_refused() {
        for (length, is_accepted) in [(131_069, true), (131_070, false)] {
            let variable = format!("A={}", "x".repeat(length));
            let command = EnvSetArgs::augment_args(clap::Command::new("set"));
            let matches = command.try_get_matches_from(["set", variable.as_str()]).unwrap();
            assert_eq!(read(&EnvSetArgs::from_arg_matches(&matches).unwrap()).is_ok(), is_accepted);
        }
    }
}
