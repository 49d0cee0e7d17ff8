//! `copepod config check` and `copepod config show`. The verbs for contexts are in `copepod_client`.

use std::path::Path;

use clap::{ArgMatches, Args, FromArgMatches, Subcommand, parser::ValueSource};
use copepod_client::{
    connection::Global,
    error::{CliError, CliResult},
    verbs::contexts::{self, ContextCommand},
};

use crate::settings::{
    self, AgentRunArgs, ConfigFile, DaemonRole, EnvironmentFile, ServerRunArgs, Setting, files, setting_names,
    with_defaults,
};

#[derive(Subcommand)]
pub enum ConfigCommand {
    #[command(flatten)]
    Context(ContextCommand),
    /// Validate the configuration files
    #[command(after_help = "Examples:\n  copepod config check\n  copepod config check --config new.yaml")]
    Check(ConfigFile),
    /// Show the effective settings and the source of each
    #[command(after_help = "Examples:\n  copepod config show\n  copepod config show agent")]
    Show(Show),
    /// Print the reference of all settings as Markdown
    #[command(hide = true)]
    Reference,
}

#[derive(Args)]
pub struct Show {
    /// Show only the server's or the agent's settings
    role: Option<DaemonRole>,
    #[command(flatten)]
    config: ConfigFile,
}

pub fn run(asked: ConfigCommand, global: &Global) -> CliResult {
    match asked {
        ConfigCommand::Context(command) => contexts::run(command, global),
        ConfigCommand::Check(config) => check(config.path()),
        ConfigCommand::Show(Show { role, config }) => show(config.path(), role),
        ConfigCommand::Reference => {
            print!("{}", settings::reference());
            Ok(())
        }
    }
}

fn check(path: &Path) -> CliResult {
    let settings = files::read(path)?;
    for role in DaemonRole::ALL {
        let told = told(role, &settings, path)?;
        let wrong = match role {
            DaemonRole::Server => {
                ServerRunArgs::from_arg_matches(&told.matches).map(|run| run.check().and_then(|()| run.can_join()))
            }
            DaemonRole::Agent => AgentRunArgs::from_arg_matches(&told.matches).map(|run| run.check()),
        };
        let wrong = wrong.map_err(|error| CliError::new(error.to_string()))?;
        wrong.map_err(|why| CliError::new(format!("invalid {} configuration: {why}", role.name())))?;
    }
    let files = files::files(path)?;
    match files.is_empty() {
        true => println!("{} does not exist; the defaults apply", path.display()),
        false => {
            let names: Vec<String> = files.iter().map(|file| file.display().to_string()).collect();
            let what = if settings.len() == 1 { "setting is" } else { "settings are" };
            println!("{} {what} valid: {}", settings.len(), names.join(", "));
        }
    }
    Ok(())
}

fn show(path: &Path, role: Option<DaemonRole>) -> CliResult {
    let settings = files::read(path)?;
    let mut lines = vec![["SETTING", "VALUE", "FROM"].map(str::to_owned)];
    for role in DaemonRole::ALL.into_iter().filter(|own| role.is_none_or(|role| role == *own)) {
        let EffectiveSettings { matches, settings } = told(role, &settings, path)?;
        for flag in role.command().get_arguments() {
            let Some(key) = setting_names::key(flag) else { continue };
            let id = flag.get_id().as_str();
            let words: Vec<_> = matches.get_raw(id).into_iter().flatten().map(|word| word.to_string_lossy()).collect();
            let from = match matches.value_source(id) {
                Some(ValueSource::DefaultValue) => place(&settings, id).unwrap_or("default"),
                Some(_) => "environment",
                None => "default",
            };
            let value = match words.join(" ") {
                value if value.is_empty() => "-".to_owned(),
                _ if flag.is_hide_env_values_set() => "(hidden)".to_owned(),
                value => value,
            };
            lines.push([format!("{}.{key}", role.name()), value, from.to_owned()]);
        }
    }
    let width = |column: usize| lines.iter().map(|line| line[column].chars().count()).max().unwrap_or_default();
    let (first, second) = (width(0), width(1).min(VALUE_WIDTH_MAX));
    for [key, value, from] in &lines {
        println!("{key:<first$}  {value:<second$}  {from}");
    }
    Ok(())
}

/// Longer values do not widen the column; they shift only their own line.
const VALUE_WIDTH_MAX: usize = 40;

fn place<'a>(settings: &'a [Setting], id: &str) -> Option<&'a str> {
    // The last value wins, as with the flag.
    settings.iter().rev().find(|setting| setting.id == id).map(|setting| setting.place.as_str())
}

struct EffectiveSettings {
    matches: ArgMatches,
    settings: Vec<Setting>,
}

/// The settings in effect for a service: from the files, from its environment file, which wins over them, and from the
/// environment of this command.
fn told(role: DaemonRole, settings: &[Setting], path: &Path) -> CliResult<EffectiveSettings> {
    let mut settings: Vec<Setting> = settings.iter().filter(|setting| setting.role == role).cloned().collect();
    let service = EnvironmentFile::beside(role)?;
    let command = role.command();
    // The environment file applies only to the service that reads the default configuration file.
    for flag in command.get_arguments().filter(|_| path == Path::new(settings::FILE)) {
        let name = flag.get_env().and_then(|name| name.to_str()).unwrap_or_default();
        if let Some(value) = service.own(name) {
            let (id, place) = (flag.get_id().to_string(), service.path().to_owned());
            settings.push(Setting { role, id, values: vec![value.to_owned()], place });
        }
    }
    let read = with_defaults(command, &settings).try_get_matches_from([role.name()]);
    let matches = read.map_err(|error| CliError::new(error.to_string().trim_start_matches("error: ").to_owned()))?;
    Ok(EffectiveSettings { matches, settings })
}
