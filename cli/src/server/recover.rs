//! `copepod server recover`: starts a new cluster from the data of the last server of an old one.

use clap::Args;
use copepod_client::error::{CliError, CliResult};
use copepod_control_plane::{DamagePolicy, OpenError, RecoveryError, ServerRecoveryError};

use crate::settings::ServerIdentityArgs;

#[derive(Args)]
pub struct RecoverArgs {
    #[command(flatten)]
    pub itself: ServerIdentityArgs,
    /// If the Raft log is damaged, discard everything after its last valid record. Without this flag, the command only
    /// reports what would be lost
    #[arg(long)]
    accept_data_loss: bool,
}

pub fn run(RecoverArgs { itself, accept_data_loss }: RecoverArgs) -> CliResult {
    let founder = itself.founder()?;
    let name = founder.name.clone();
    let damage = if accept_data_loss { DamagePolicy::AcceptLoss } else { DamagePolicy::Refuse };
    let found =
        copepod_control_plane::recover(&itself.data_dir, founder, &itself.encryption_key, damage).map_err(failure)?;
    println!("recovered {} objects at revision {}", found.n_objects, found.found.0);
    if let Some(loss) = found.loss {
        println!("  damaged log:     the recovery {loss}");
    }
    println!("  only server:     {name}, id {}; the cluster continues at revision {}", found.id, found.revision.0);
    println!("  start it:        {}", itself.command(&name));
    println!("                   or, if it is installed, systemctl start copepod-server");
    println!("  other servers:   their data is obsolete; move their data directories away and join them again");
    println!("  access:          a lost write may have withdrawn a credential; repeat each recent");
    println!("                   `copepod revoke`, `user remove` and `keys drop`");
    println!("  applications:    a lost write may have been a release; apply your manifests again");
    println!("  previous data:   {}", itself.data_dir.join("raft.before-recovery").display());
    Ok(())
}

fn failure(error: ServerRecoveryError) -> CliError {
    let failure = CliError::new(format!("recovery: {error}"));
    match error {
        ServerRecoveryError::Recovery(RecoveryError::WouldLose(_)) => failure
            .hint("nothing was changed. Prefer an intact server or a newer backup; otherwise add --accept-data-loss"),
        ServerRecoveryError::Recovery(RecoveryError::Open(error)) if error.is_damage() => failure.hint(
            "recover an intact server instead, or restore a backup into a new data directory with `copepod restore`",
        ),
        ServerRecoveryError::Recovery(RecoveryError::Open(OpenError::Locked { path })) => {
            CliError::new(format!("recovery: the server still runs, and has {} open", path.display()))
                .hint("stop it first; if it is installed, with `systemctl stop copepod-server`")
        }
        _ => failure,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_running_server_is_to_be_stopped_first() {
        let locked = RecoveryError::Open(OpenError::Locked { path: "raft".into() });
        assert!(failure(locked.into()).to_string().contains("stop it first"));
    }
}
