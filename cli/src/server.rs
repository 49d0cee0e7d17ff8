//! `copepod server`: runs a server, and lists and changes the members of the control plane.
//!
//! Without a verb it runs a server on this machine. The verbs send requests to a cluster, except `recover`, whose
//! cluster cannot answer.

mod acme;
mod list;
mod members;
mod recover;
mod run;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use copepod_control_plane::Founder;

use crate::{config::ConfigFile, error::CliResult, os::host};

pub use run::{ServerRunArgs, run};

pub const DATA_DIR: &str = "/var/lib/copepod/server";

/// Default port of servers.
const PORT: u16 = 6443;

#[derive(Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct ServerArgs {
    #[command(subcommand)]
    pub verb: Option<ServerCommand>,
    #[command(flatten)]
    pub run: ServerRunArgs,
}

#[derive(Subcommand)]
pub enum ServerCommand {
    /// List the servers with their role and replication lag, and show quorum status
    #[command(after_help = "Examples:\n  copepod server list")]
    List,
    /// Remove a server from the cluster
    #[command(after_help = "Examples:\n  copepod server remove s3")]
    Remove {
        /// Name of the server, as shown by `copepod server list`
        name: String,
    },
    /// Transfer leadership to a server
    #[command(after_help = "Examples:\n  copepod server transfer s2")]
    Transfer {
        /// Name of the server, as shown by `copepod server list`
        name: String,
    },
    /// Recover from permanent quorum loss by making this server the only member
    #[command(after_help = "Examples:\n  systemctl stop copepod-server\n  copepod server recover")]
    Recover(ServerIdentityArgs),
}

impl ServerArgs {
    /// The configuration file, for the verbs that need one.
    pub fn config(&self) -> Option<&ConfigFile> {
        match &self.verb {
            None => Some(self.run.itself.config()),
            Some(ServerCommand::Recover(itself)) => Some(itself.config()),
            Some(_) => None,
        }
    }
}

pub async fn verb(verb: ServerCommand, global: &crate::Global) -> CliResult {
    match verb {
        ServerCommand::List => list::run(&crate::connect(global).await?).await,
        ServerCommand::Remove { name } => members::remove(&crate::connect(global).await?, &name).await,
        ServerCommand::Transfer { name } => members::transfer(&crate::connect(global).await?, &name).await,
        ServerCommand::Recover(itself) => recover::run(itself),
    }
}

/// Which server it is, and where it keeps what is its own.
#[derive(Args)]
pub struct ServerIdentityArgs {
    #[command(flatten)]
    config: ConfigFile,
    /// Directory for the Raft log, snapshots and keys
    #[arg(long, env = "COPEPOD_DATA_DIR", default_value = DATA_DIR)]
    pub data_dir: PathBuf,
    /// Unique name of this server [default: the hostname]
    #[arg(long, env = "COPEPOD_NAME")]
    name: Option<String>,
    /// HOST:PORT that nodes and other servers use to reach this server [default: the source IP address of the default
    /// route, and the listen port]
    #[arg(long, env = "COPEPOD_ADVERTISE")]
    advertise: Option<String>,
}

impl ServerIdentityArgs {
    pub fn config(&self) -> &ConfigFile {
        &self.config
    }

    pub fn name(&self) -> CliResult<String> {
        self.name.clone().map_or_else(host::host_name, Ok)
    }

    /// The only member of a recovered or restored cluster. It has to be started with the same name and address.
    pub fn founder(&self) -> CliResult<Founder> {
        let address = self.advertise.clone().map_or_else(|| host::own_address(PORT), Ok)?;
        Ok(Founder { name: self.name()?, address })
    }

    /// The command that starts this server from now on.
    pub fn command(&self, founder: &str) -> String {
        let data_dir = match self.data_dir.as_os_str() == DATA_DIR {
            true => String::new(),
            false => format!(" --data-dir {}", self.data_dir.display()),
        };
        let advertise = self.advertise.as_ref().map(|address| format!(" --advertise {address}")).unwrap_or_default();
        format!("copepod server --name {founder}{advertise}{data_dir}")
    }
}
