//! Lets a server that was removed from its cluster join it again. IDs are never reused, so it joins as a new member.

use copepod_api::shell_word;
use serde_json::Value;

use super::{
    machine::{self, RemoteMachine},
    shell::RootShell,
};
use crate::{
    error::{CliResult, ErrorContext},
    os::paths::SERVER_DIR,
};

/// The entries of a data directory that belong to one member. The directory itself may be a mount point, and may have
/// the binaries of upgrades and the user's files, so it stays. The files that identify the member move last.
const MEMBER_FILES: &str = "raft raft.set-aside raft.before-recovery history audit backup-cache before-upgrade.backup \
    last-quorum keys server.json admin.kubeconfig";

/// What a machine's server is to the cluster that it is asked to join.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerMembership {
    Only,
    OneOfSeveral,
    Removed,
}

impl ServerMembership {
    /// Returns `None` if the machine has no server, or if its membership cannot be determined.
    pub async fn read(shell: &mut RootShell, machine: &RemoteMachine, member_ids: &[u64]) -> CliResult<Option<Self>> {
        if machine.admin.is_none() {
            return Ok(None);
        }

        let program = machine.program.as_deref();
        let path = machine::data_directory(shell, program, "server", SERVER_DIR).await? + "/server.json";
        let Some(text) = machine::read(shell, &path).await? else { return Ok(None) };
        let identity = serde_json::from_str::<Value>(&text).context(&path)?;
        let membership = identity["id"].as_u64().and_then(|id| Self::of(id, member_ids));

        // The list may be outdated, or come from a restored copy of the cluster. A working server keeps its state.
        if membership == Some(Self::Removed) && machine::is_serving(shell, program).await? {
            return Ok(None);
        }
        Ok(membership)
    }

    fn of(id: u64, member_ids: &[u64]) -> Option<Self> {
        match member_ids {
            [] => None,
            _ if !member_ids.contains(&id) => Some(Self::Removed),
            [_] => Some(Self::Only),
            _ => Some(Self::OneOfSeveral),
        }
    }
}

/// Stops the removed server, moves its state into a new subdirectory, and returns the path of that.
pub async fn set_state_aside(shell: &mut RootShell, program: &str) -> CliResult<String> {
    let directory = machine::data_directory(shell, Some(program), "server", SERVER_DIR).await?;
    shell.output("if systemctl cat copepod-server >/dev/null 2>&1; then systemctl stop copepod-server; fi").await?;

    let name = shell.output(&move_command(&directory)).await?;
    Ok(format!("{directory}/{name}"))
}

fn move_command(directory: &str) -> String {
    format!(
        "(cd {} && aside=$(mktemp -d removed.XXXXXX) && for name in {MEMBER_FILES}; do \
         [ ! -e $name ] || mv $name $aside/ || exit; done && echo $aside)",
        shell_word(directory)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_is_a_member_only_if_its_id_is_listed() {
        assert_eq!(ServerMembership::of(2, &[2]), Some(ServerMembership::Only));
        assert_eq!(ServerMembership::of(2, &[2, 3]), Some(ServerMembership::OneOfSeveral));
        assert_eq!(ServerMembership::of(2, &[3]), Some(ServerMembership::Removed));
        assert_eq!(ServerMembership::of(2, &[]), None);
    }

    #[cfg(unix)]
    #[test]
    fn the_state_is_kept_and_other_files_stay_in_place() {
        let parent = tempfile::tempdir().unwrap();
        let directory = parent.path().join("a server");
        for name in ["raft", "backups"] {
            std::fs::create_dir_all(directory.join(name)).unwrap();
        }

        let command = move_command(directory.to_str().unwrap());
        let output = std::process::Command::new("sh").arg("-c").arg(command).output().unwrap();

        assert!(directory.join(String::from_utf8_lossy(&output.stdout).trim()).join("raft").exists());
        assert!(!directory.join("raft").exists());
        assert!(directory.join("backups").exists());
    }
}
