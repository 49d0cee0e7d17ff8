//! `/etc/copepod/config.yaml`: the settings of servers and agents, in one file.
//!
//! ```yaml
//! server:
//!   clusterCIDR: 10.42.0.0/16
//! agent:
//!   maxPods: 200
//!   nodeLabels: {zone: a}
//! ```
//! Every flag of `copepod server` and `copepod agent` can be set there, under a name derived from the flag
//! (`setting_names`). The files of the directory `config.yaml.d` are read after it in the order of their names, and
//! later ones win (`files`). The merged settings become the defaults of the command line (`with_defaults`). So flags and
//! environment win over them, and all values are parsed by the same rules.

mod acme;
mod agent;
mod audit;
mod environment_file;
pub mod files;
mod server;
pub mod setting_names;
mod upgrades;
mod values;

use std::{
    net::IpAddr,
    path::{Path, PathBuf},
};

use clap::{ArgMatches, Args, Command, ValueEnum, parser::ValueSource};

pub use agent::{AgentDirs, AgentRunArgs, joined_cidrs};
pub use copepod_settings::{NodeSettings, mirror};
pub use environment_file::EnvironmentFile;
pub use files::{Setting, as_environment};
pub use server::{ServerIdentityArgs, ServerRunArgs};
pub use setting_names::reference;
pub use upgrades::launch_selected_binary;

pub const FILE: &str = "/etc/copepod/config.yaml";

/// The daemon that a setting is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum DaemonRole {
    Server,
    Agent,
}

impl DaemonRole {
    pub const ALL: [DaemonRole; 2] = [DaemonRole::Server, DaemonRole::Agent];

    pub fn name(self) -> &'static str {
        match self {
            DaemonRole::Server => "server",
            DaemonRole::Agent => "agent",
        }
    }

    /// The clap command of this role, with all its flags.
    pub fn command(self) -> Command {
        match self {
            DaemonRole::Server => ServerRunArgs::augment_args(Command::new("server")),
            DaemonRole::Agent => AgentRunArgs::augment_args(Command::new("agent")),
        }
    }
}

#[derive(Args)]
pub struct ConfigFile {
    /// Configuration file for the server and agent. YAML files in the directory FILE.d override it
    #[arg(long, env = "COPEPOD_CONFIG", value_name = "FILE", default_value = FILE)]
    config: PathBuf,
}

impl ConfigFile {
    pub fn path(&self) -> &Path {
        &self.config
    }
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

/// The flags of the last subcommand of a command line.
pub fn innermost(matches: &ArgMatches) -> &ArgMatches {
    matches.subcommand().map_or(matches, |(_, below)| innermost(below))
}

// The flags of a machine that is both a server and a node.
#[derive(Args)]
pub struct BothRunArgs {
    #[command(flatten)]
    pub server: ServerRunArgs,
    /// IP address that other nodes use to reach this node. A new server also advertises this address, unless
    /// --advertise is set
    #[arg(long, env = "COPEPOD_ADDRESS")]
    address: Option<IpAddr>,
    #[command(flatten)]
    pub node: NodeSettings,
}

impl BothRunArgs {
    /// The agent's `explicit_settings`: those of a node, and those that it shares with the server.
    pub fn of_agent(matches: &ArgMatches) -> Vec<(String, String)> {
        let shared =
            ["COPEPOD_ADDRESS", "COPEPOD_NAME", "COPEPOD_CONFIG", "COPEPOD_REMOTE_UPGRADES", "COPEPOD_UPGRADE_KEY"];
        let of_both = explicit_settings::<BothRunArgs>(matches).into_iter();
        let mut settings = explicit_settings::<NodeSettings>(matches);
        settings.extend(of_both.filter(|(name, _)| shared.contains(&name.as_str())));
        settings
    }
}
