//! Carries out the leader's orders to reboot the machine.
//!
//! Many agents run on a machine that is not theirs: in local clusters, in tests and in containers. They run as root
//! too, and inherit the environment of whoever started them. So no setting enables reboots. An agent reboots only if
//! systemd, as its parent, confirms that this very process is the installed service.

use std::{os::unix::process::parent_id, process::Output, sync::Arc};

use copepod_api::{
    Status, StatusResult,
    reboots::{BootReport, REFUSED, RebootAbility, RebootOrder, SIMULATION_VARIABLE},
};
use copepod_binaries::BinaryStore;
use copepod_host::machine::{BOOT_ID, first_line};
use tokio::{process::Command, sync::OnceCell};

const SERVICE: &str = "copepod-agent.service";

const INIT_STAT: &str = "/proc/1/stat";

pub struct Rebooter {
    /// Restarts the agent. A hollow node has none.
    binaries: Option<Arc<BinaryStore>>,
    is_simulated: bool,
    boot_id: String,
    /// Set when systemd has accepted the reboot.
    accepted: OnceCell<()>,
}

impl Rebooter {
    pub fn new(binaries: Option<Arc<BinaryStore>>) -> Rebooter {
        // In a local cluster, each start of the agent counts as a boot.
        let is_simulated = std::env::var_os(SIMULATION_VARIABLE).is_some();
        let boot_id =
            if is_simulated { format!("{:032x}", rand::random::<u128>()) } else { boot_id().unwrap_or_default() };
        Rebooter { binaries, is_simulated, boot_id, accepted: OnceCell::new() }
    }

    pub async fn obey(&self, order: RebootOrder) -> StatusResult<BootReport> {
        let ability = self.ability().await?;
        if matches!(order, RebootOrder::Reboot { boot_id } if boot_id == self.boot_id) {
            match &ability {
                RebootAbility::Real => {
                    self.accepted.get_or_try_init(reboot).await?;
                }
                RebootAbility::Simulated => {
                    tracing::info!("restarting the agent to simulate a reboot");
                    self.binaries.iter().for_each(|binaries| binaries.restart());
                }
                RebootAbility::Unable(why) => return Err(Status::new(409, REFUSED, why.clone())),
            }
        }
        Ok(BootReport { boot_id: self.boot_id.clone(), ability })
    }

    async fn ability(&self) -> StatusResult<RebootAbility> {
        if self.binaries.is_none() {
            return Ok(RebootAbility::Unable("it is a simulated node, which has no machine".to_owned()));
        }
        if self.is_simulated {
            return Ok(RebootAbility::Simulated);
        }
        if self.boot_id.is_empty() {
            return Ok(RebootAbility::Unable(format!("its agent cannot read {BOOT_ID} or {INIT_STAT}")));
        }

        if self.accepted.initialized() || is_installed_service().await? {
            return Ok(RebootAbility::Real);
        }
        Ok(RebootAbility::Unable(format!(
            "its agent does not run as the systemd unit {SERVICE}; use `copepod drain`, and reboot the machine yourself"
        )))
    }
}

/// The kernel's boot ID and the start time of the first process. A system container may keep the ID when it reboots.
fn boot_id() -> Option<String> {
    let kernel = Some(first_line(BOOT_ID)).filter(|id| !id.is_empty())?;
    let started = procfs::process::Process::new(1).ok()?.stat().ok()?.starttime;
    Some(format!("{kernel}/{started}"))
}

async fn is_installed_service() -> StatusResult<bool> {
    // A container may reach the systemd of its host, whose process IDs mean nothing in the container.
    if parent_id() != 1 || first_line("/proc/1/comm") != "systemd" {
        return Ok(false);
    }

    let shown = systemctl(&["show", "--property=MainPID", "--value", SERVICE]).await?;
    Ok(shown.stdout.trim_ascii() == std::process::id().to_string().as_bytes())
}

async fn reboot() -> StatusResult<()> {
    tracing::warn!("rebooting the machine, as `copepod reboot` has ordered");
    let output = systemctl(&["--no-ask-password", "reboot"]).await?;

    // The shutdown may end the command before it has its answer.
    if output.status.success() || systemctl(&["is-system-running"]).await?.stdout.trim_ascii() == b"stopping" {
        return Ok(());
    }
    let cause = String::from_utf8_lossy(&output.stderr);
    Err(Status::new(409, REFUSED, format!("`systemctl reboot` failed: {}", cause.trim())))
}

async fn systemctl(arguments: &[&str]) -> StatusResult<Output> {
    let mut command = Command::new("systemctl");
    command.args(arguments).env_remove("NOTIFY_SOCKET");

    // A soft reboot would keep the boot ID, so the order would be carried out again.
    command.env("SYSTEMCTL_SKIP_AUTO_SOFT_REBOOT", "1");
    command.output().await.map_err(|error| Status::internal(format!("cannot run systemctl: {error}")))
}

#[cfg(test)]
mod tests {
    use copepod_binaries::UpgradePolicy;

    use super::*;

    fn binaries(directory: &tempfile::TempDir) -> Arc<BinaryStore> {
        let policy = UpgradePolicy { allows_remote_upgrades: true, keys: Vec::new() };
        BinaryStore::open(directory.path(), policy, Vec::new())
    }

    /// This only asks, so that a broken guard fails the test instead of rebooting the machine that runs it.
    #[tokio::test]
    async fn a_hollow_node_and_an_agent_that_was_started_by_hand_are_unable() {
        let directory = tempfile::tempdir().unwrap();
        for binaries in [None, Some(binaries(&directory))] {
            assert!(matches!(Rebooter::new(binaries).ability().await, Ok(RebootAbility::Unable(_))));
        }
    }

    #[tokio::test]
    async fn an_order_counts_only_in_its_own_boot() {
        let directory = tempfile::tempdir().unwrap();
        let binaries = binaries(&directory);
        let rebooter =
            Rebooter { is_simulated: true, boot_id: "second".to_owned(), ..Rebooter::new(Some(binaries.clone())) };
        assert_eq!(rebooter.ability().await.unwrap(), RebootAbility::Simulated);

        for (boot_id, restarts) in [("first", false), ("", false), ("second", true)] {
            rebooter.obey(RebootOrder::Reboot { boot_id: boot_id.to_owned() }).await.unwrap();
            assert_eq!(binaries.is_restarting(), restarts);
        }
    }
}
