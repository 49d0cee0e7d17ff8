//! The verbs of `copepod server` that list and change the members of the control plane.

pub mod list;
pub mod members;

use clap::Subcommand;

use crate::{connection::Client, error::CliResult};

#[derive(Subcommand)]
pub enum MemberCommand {
    /// List servers with their roles, replication lag and quorum status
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
}

pub async fn run(client: &Client, command: MemberCommand) -> CliResult {
    match command {
        MemberCommand::List => list::run(client).await,
        MemberCommand::Remove { name } => {
            members::remove(client, &name, "it shuts down if it is running, and you can delete its data directory")
                .await
        }
        MemberCommand::Transfer { name } => members::transfer(client, &name).await,
    }
}
