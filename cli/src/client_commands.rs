//! The commands that are the same on Linux, macOS and Windows.

use clap::Subcommand;
use copepod_client::{
    connection::{Global, connect},
    error::CliResult,
    verbs::{
        self,
        admin::{audit, ca, encryption, keys, letsencrypt, log_level, revoke, token, user},
        login, reboot, upgrade,
    },
};

use crate::completion;

/// Says which build this file is, also to those who cannot run it.
#[used]
#[cfg_attr(target_os = "linux", unsafe(link_section = ".copepod_build"))]
pub static STAMP: [u8; copepod_binaries::STAMP_BYTES] = copepod_binaries::stamp(env!("BUILD_COMMIT"));

#[derive(Subcommand)]
#[allow(clippy::large_enum_variant, reason = "a process has one")]
pub enum ClientCommand {
    /// Upgrade all servers and nodes while pods keep running
    ///
    /// Checks the new binary on the machines, backs up the cluster state, and restarts the servers and then the agents.
    /// If a machine does not become healthy with the new binary, it is rolled back automatically and the upgrade stops.
    Upgrade(upgrade::UpgradeArgs),
    /// Drain and reboot machines one at a time
    ///
    /// Prints a plan and asks for confirmation. The cluster then drains, reboots and uncordons each node, and waits for
    /// its workloads. If a machine does not come back online, no further machines are rebooted.
    Reboot(reboot::RebootArgs),
    /// Show the versions of the client, the servers and the nodes
    #[command(after_help = "Examples:\n  copepod version\n  copepod version --client")]
    Version {
        /// Show only the client's version, without contacting a cluster
        #[arg(long)]
        client: bool,
    },
    /// Manage ServiceAccount token signing keys
    #[command(subcommand, after_help = "Examples:\n  copepod keys list\n  copepod keys rotate")]
    Keys(keys::KeysCommand),
    /// Search the audit log
    Audit(audit::AuditArgs),
    /// Show or rotate the keys used for encryption at rest
    #[command(subcommand, after_help = "Examples:\n  copepod encryption status\n  copepod encryption rotate")]
    Encryption(encryption::EncryptionCommand),
    /// Show or rotate the cluster's certificate authority (CA)
    #[command(subcommand, after_help = "Examples:\n  copepod ca status\n  copepod ca rotate")]
    Ca(ca::CaCommand),
    /// Enable or disable TLS certificates from Let's Encrypt
    #[command(
        subcommand,
        after_help = "Examples:\n  copepod letsencrypt on admin@example.org\n  copepod letsencrypt status"
    )]
    Letsencrypt(letsencrypt::LetsEncryptCommand),
    /// Create join tokens for nodes and servers
    #[command(subcommand, after_help = "Examples:\n  copepod token create")]
    Token(token::TokenCommand),
    /// Log in with an invitation and update your kubeconfig
    Login(login::LoginArgs),
    /// Add, list and remove users
    #[command(
        subcommand,
        after_help = "Examples:\n  copepod user add developer --role edit -n shop\n  copepod user list"
    )]
    User(user::UserCommand),
    /// Revoke a certificate, a user or all admin kubeconfigs
    Revoke(revoke::RevokeArgs),
    /// Temporarily raise the log level of a server or agent
    LogLevel(log_level::LogLevelArgs),
    /// Print a shell completion script
    #[command(after_help = "Examples:
  source <(copepod completion bash)
  copepod completion fish > ~/.config/fish/completions/copepod.fish")]
    Completion(completion::Completion),
    #[command(hide = true)]
    Complete(completion::Complete),
    /// Convert Compose files to manifests, or Ingresses to Gateway API
    #[command(after_help = "Examples:
  copepod convert -f compose.yaml
  copepod convert --gateway-api -f ingress.yaml")]
    Convert(verbs::convert::ConvertArgs),
    #[command(flatten)]
    Verb(verbs::OperatorCommand),
}

/// `root` gives all commands of this system.
pub async fn run(command: ClientCommand, global: &Global, root: fn() -> clap::Command) -> CliResult {
    match command {
        ClientCommand::Upgrade(args) => upgrade::run(args, global).await,
        ClientCommand::Reboot(args) => reboot::run(&connect(global).await?, args).await,
        ClientCommand::Version { client } => {
            upgrade::version(&copepod_binaries::build_of(&STAMP), client, global).await
        }
        ClientCommand::Keys(keys) => keys::run(&connect(global).await?, keys).await,
        ClientCommand::Audit(args) => audit::run(&connect(global).await?, args, global.namespace.as_deref()).await,
        ClientCommand::Encryption(command) => encryption::run(&connect(global).await?, command).await,
        ClientCommand::Ca(command) => ca::run(command, global).await,
        ClientCommand::Letsencrypt(command) => letsencrypt::run(&connect(global).await?, command).await,
        ClientCommand::Token(token) => token::run(&connect(global).await?, token).await,
        ClientCommand::Login(args) => login::run(args, global).await,
        ClientCommand::User(user) => user::run(&connect(global).await?, user, global.namespace.as_deref()).await,
        ClientCommand::Revoke(args) => revoke::run(&connect(global).await?, args).await,
        ClientCommand::LogLevel(args) => log_level::run(&connect(global).await?, args).await,
        ClientCommand::Completion(asked) => {
            completion::run(&asked);
            Ok(())
        }
        ClientCommand::Complete(asked) => {
            completion::complete(asked, root(), global.server_directory).await;
            Ok(())
        }
        ClientCommand::Convert(asked) => verbs::convert::run(asked).await,
        ClientCommand::Verb(verb) => verbs::run(verb, &connect(global).await?, global.namespace.as_deref()).await,
    }
}
