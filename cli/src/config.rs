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
//! later ones win (`files`). The merged settings become the defaults of the command line (`command_line`). So flags and
//! environment win over them, and all values are parsed by the same rules.

mod command_line;
mod files;
mod setting_names;
mod show;
mod values;

use std::path::{Path, PathBuf};

use clap::{Args, Command, Subcommand, ValueEnum};

use crate::{agent, error::CliResult, server};

pub use command_line::{CommandLine, explicit_settings, read};
pub use files::{Setting, as_environment};
pub use setting_names::reference;

pub const FILE: &str = "/etc/copepod/config.yaml";

/// Who is told something.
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
            DaemonRole::Server => server::ServerRunArgs::augment_args(Command::new("server")),
            DaemonRole::Agent => agent::AgentRunArgs::augment_args(Command::new("agent")),
        }
    }
}

#[derive(Args)]
pub struct ConfigFile {
    /// Configuration file for the server and agent; files in the directory FILE.d are also read
    #[arg(long, env = "COPEPOD_CONFIG", value_name = "FILE", default_value = FILE)]
    config: PathBuf,
}

impl ConfigFile {
    pub fn path(&self) -> &Path {
        &self.config
    }
}

#[derive(Subcommand)]
pub enum ConfigCommand {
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

pub fn run(asked: ConfigCommand) -> CliResult {
    match asked {
        ConfigCommand::Check(config) => show::check(config.path()),
        ConfigCommand::Show(Show { role, config }) => show::show(config.path(), role),
        ConfigCommand::Reference => {
            print!("{}", reference());
            Ok(())
        }
    }
}
