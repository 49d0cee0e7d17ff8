//! Parses the command line, with the settings of the files as its defaults.

use std::ffi::OsString;

use clap::{ArgMatches, Args, Command, CommandFactory, FromArgMatches, parser::ValueSource};

use super::{ConfigFile, DaemonRole, Setting, files};
use crate::{Cli, error::CliResult, help};

pub struct CommandLine {
    pub cli: Cli,
    pub matches: ArgMatches,
}

/// Parses the command line. For commands about a server or an agent of this machine, the files provide the defaults.
/// Exits for `--help` and for invalid arguments.
pub fn read(arguments: &[OsString]) -> CliResult<CommandLine> {
    let plain = parse(help::grouped(Cli::command()), arguments);
    let Some((role, config)) = configured(&plain.cli) else { return Ok(plain) };
    let mut settings = files::read(config.path())?;
    settings.retain(|setting| setting.role == role);
    if settings.is_empty() {
        return Ok(plain);
    }
    Ok(parse(complete(Cli::command(), role, &settings), arguments))
}

fn parse(command: Command, arguments: &[OsString]) -> CommandLine {
    let matches = command.get_matches_from(arguments);
    match Cli::from_arg_matches(&matches) {
        Ok(cli) => CommandLine { cli, matches },
        Err(error) => error.format(&mut Cli::command()).exit(),
    }
}

/// The daemon that a command is about, and its configuration file.
fn configured(cli: &Cli) -> Option<(DaemonRole, &ConfigFile)> {
    match &cli.command {
        crate::Command::Server(server) => server.config().map(|config| (DaemonRole::Server, config)),
        crate::Command::Restore(restore) => Some((DaemonRole::Server, restore.itself.config())),
        crate::Command::Agent(agent) => Some((DaemonRole::Agent, agent.config())),
        _ => None,
    }
}

/// Makes the settings the defaults of all commands of a role.
fn complete(root: Command, role: DaemonRole, settings: &[Setting]) -> Command {
    let verbs: &[&str] = match role {
        DaemonRole::Server => &["server", "restore"],
        DaemonRole::Agent => &["agent"],
    };
    verbs.iter().fold(root, |root, verb| root.mut_subcommand(verb, |verb| with_defaults(verb, settings)))
}

/// Makes the settings the defaults of a command and its subcommands, where they have the flags.
pub fn with_defaults(mut command: Command, settings: &[Setting]) -> Command {
    for setting in settings {
        let is_meant = |flag: &clap::Arg| flag.get_id().as_str() == setting.id && flag.get_long().is_some();
        if command.get_arguments().any(is_meant) {
            // The defaults have to live as long as the command line, which lives as long as the program.
            let values = setting.values.iter().map(|value| &*value.clone().leak());
            command = command.mut_arg(&setting.id, |flag| flag.default_values(values));
        }
    }
    command.mut_subcommands(|verb| with_defaults(verb, settings))
}

/// The settings of `T` that flags and environment give, as environment variables for a service. The service reads the
/// files itself.
pub fn explicit_settings<T: Args>(matches: &ArgMatches) -> Vec<(String, String)> {
    let command = T::augment_args(Command::new("service"));
    let said = |flag: &clap::Arg| {
        let (id, name) = (flag.get_id().as_str(), flag.get_env()?.to_str()?);
        if matches.value_source(id)? == ValueSource::DefaultValue {
            return None;
        }
        let words: Vec<_> = matches.get_raw(id)?.map(|word| word.to_string_lossy()).collect();
        let between = flag.get_value_delimiter().unwrap_or(' ').to_string();
        Some((name.to_owned(), words.join(&between)))
    };
    command.get_arguments().filter_map(said).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{agent, server};

    fn arguments(line: &str) -> Vec<OsString> {
        line.split(' ').map(OsString::from).collect()
    }

    /// The settings that a command line with this file results in, without those left at their defaults.
    fn told(file: &str, line: &str) -> Vec<(String, String)> {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("config.yaml");
        std::fs::write(&path, file).unwrap();
        let line = read(&arguments(&line.replace("FILE", path.to_str().unwrap()))).unwrap();
        let (_, matches) = line.matches.subcommand().unwrap();
        let words =
            |id: &str| matches.get_raw(id).into_iter().flatten().map(|word| word.to_string_lossy()).collect::<Vec<_>>();
        ["name", "data_dir", "listen", "max_pods", "labels"]
            .into_iter()
            .filter(|id| matches.try_get_raw(id).is_ok_and(|raw| raw.is_some()))
            .map(|id| (id.to_owned(), words(id).join(" ")))
            .collect()
    }

    fn expected(said: &[(&str, &str)]) -> Vec<(String, String)> {
        said.iter().map(|(id, words)| ((*id).to_owned(), (*words).to_owned())).collect()
    }

    #[test]
    fn flags_win_over_files_and_files_over_what_is_usual() {
        let file = "agent:\n  name: filed\n  maxPods: 50\n  nodeLabels: {zone: a, disk: ssd}\nserver: {name: s9}\n";
        assert_eq!(
            told(file, "copepod agent --config FILE --max-pods 60 --data-dir /d"),
            expected(&[("name", "filed"), ("data_dir", "/d"), ("max_pods", "60"), ("labels", "disk=ssd zone=a")])
        );
        assert_eq!(
            told(file, "copepod server --config FILE --name s1"),
            expected(&[("name", "s1"), ("data_dir", server::DATA_DIR), ("listen", "0.0.0.0:6443")])
        );
    }

    #[test]
    fn verbs_look_where_their_server_or_agent_does() {
        let file = "agent: {dataDir: /a}\nserver: {dataDir: /s, name: s7}\n";
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("config.yaml");
        std::fs::write(&path, file).unwrap();
        let line = |words: &str| read(&arguments(&format!("copepod {words} --config {}", path.display()))).unwrap().cli;
        let crate::Command::Agent(agent::AgentArgs { verb: Some(agent::AgentCommand::Status(place)), .. }) =
            line("agent status").command
        else {
            panic!("another verb")
        };
        assert_eq!(place.data_dir.to_str(), Some("/a"));
        let crate::Command::Restore(restore) = line("restore file").command else { panic!("another verb") };
        assert_eq!((restore.itself.data_dir.to_str(), restore.itself.name().unwrap()), (Some("/s"), "s7".to_owned()));
    }

    #[test]
    fn a_service_is_told_what_flags_say_and_no_more() {
        let line = "copepod install both --name m1 --label zone=a --label disk=ssd --eviction-hard memory.available<1Gi --tls-san a,b";
        let matches = parse(Cli::command(), &arguments(line)).matches;
        let (_, matches) = matches.subcommand().unwrap();
        let (_, matches) = matches.subcommand().unwrap();
        assert_eq!(
            explicit_settings::<server::ServerRunArgs>(matches),
            expected(&[("COPEPOD_NAME", "m1"), ("COPEPOD_TLS_SAN", "a,b")])
        );
        assert_eq!(
            explicit_settings::<agent::NodeArgs>(matches),
            expected(&[("COPEPOD_LABELS", "zone=a disk=ssd"), ("COPEPOD_EVICTION_HARD", "memory.available<1Gi")])
        );
    }
}
