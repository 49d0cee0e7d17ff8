//! The agent's record in its run directory: its connection to the cluster, and the kernel settings of the machine
//! before any agent changed them. The file does not survive a reboot, and neither does what it describes.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use copepod_api::Timestamp;
use copepod_client::{
    error::{CliError, CliResult, ErrorContext},
    os::write_private,
};
use copepod_linux::{cgroup_mount, overcommit, tmpfs};
use copepod_node_agent::{AgentConfig, AgentConnectionState, NetworkVerdict};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::os::{IP_FORWARD, process::TrackedProcess, sd_notify};

const FILE: &str = "agent.json";
const VERSION: u32 = 1;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentRecord {
    /// Format version of this file.
    version: u32,
    /// Name of the node.
    pub name: String,
    /// Cgroup of the containers, below `copepod/`.
    pub cgroup: String,
    pub data_dir: PathBuf,
    pub images_dir: PathBuf,
    /// Socket of the CRI runtime that holds the containers; `None` for the embedded runtime.
    pub runtime_socket: Option<PathBuf>,
    pub process: TrackedProcess,
    /// The state of the connection, as a sentence.
    pub standing: String,
    /// Whether the agent is connected to a server.
    pub is_led: bool,
    pub since: Timestamp,
    #[serde(default)]
    pub network: NetworkVerdict,
    /// `net.ipv4.ip_forward` before the first agent since boot.
    pub ip_forward_before: Option<String>,
    /// Whether cgroup2 was mounted with `favordynmods` before the first agent since boot.
    pub quick_moves_before: Option<bool>,
    /// `vm.overcommit_memory` before the first agent since boot.
    #[serde(default)]
    pub overcommit_before: Option<String>,
    /// Links whose `route_localnet` was off before the first agent since boot.
    pub closed_links_before: Vec<String>,
}

const LINKS: &str = "/proc/sys/net/ipv4/conf";

fn route_localnet(link: &str) -> PathBuf {
    Path::new(LINKS).join(link).join("route_localnet")
}

fn closed_links() -> Vec<String> {
    let entries = fs::read_dir(LINKS).into_iter().flatten().flatten();
    let links = entries.filter_map(|entry| entry.file_name().into_string().ok());
    links.filter(|link| fs::read_to_string(route_localnet(link)).is_ok_and(|text| text.trim() == "0")).collect()
}

impl AgentRecord {
    pub fn read(run_dir: &Path) -> CliResult<Option<AgentRecord>> {
        let path = run_dir.join(FILE);
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.context(path.display())?,
        };
        let record: AgentRecord = serde_json::from_slice(&bytes).context(path.display())?;
        if record.version != VERSION {
            return Err(CliError::new(format!("{} was written by another version of copepod", path.display()))
                .hint("use the same copepod binary as the agent"));
        }
        Ok(Some(record))
    }

    fn write(&self, run_dir: &Path) -> CliResult {
        write_private(&run_dir.join(FILE), &serde_json::to_vec_pretty(self).context("the agent's status file")?)
    }

    /// Writes the record before the agent changes anything on the machine.
    pub fn begin(config: &AgentConfig) -> CliResult<AgentRecord> {
        // The run directory has to be on a tmpfs before a file is written to it.
        if let Err(error) = tmpfs::mount_run_dir(&config.run_dir) {
            tracing::info!(%error, "failed to mount a tmpfs at the run directory; runtime state stays on disk");
        }
        let former = AgentRecord::read(&config.run_dir).ok().flatten();
        let overcommit_before =
            former.as_ref().map_or_else(overcommit::mode, |former| former.overcommit_before.clone());
        let (ip_forward_before, quick_moves_before, closed_links_before) = match former {
            Some(former) => (former.ip_forward_before, former.quick_moves_before, former.closed_links_before),
            None => {
                let ip_forward = fs::read_to_string(IP_FORWARD).ok().map(|text| text.trim().to_owned());
                (ip_forward, cgroup_mount::has_favordynmods(), closed_links())
            }
        };
        let record = AgentRecord {
            version: VERSION,
            name: config.name.clone(),
            cgroup: config.cgroup.clone(),
            data_dir: config.data_dir.clone(),
            images_dir: config.images_dir.clone(),
            runtime_socket: config.settings.runtime_socket.clone(),
            process: TrackedProcess::current(),
            standing: AgentConnectionState::default().told(&config.name),
            is_led: false,
            since: Timestamp::now(),
            network: NetworkVerdict::Pending,
            ip_forward_before,
            quick_moves_before,
            overcommit_before,
            closed_links_before,
        };
        record.write(&config.run_dir)?;
        Ok(record)
    }

    /// Records each change of the connection state and of the network, and reports the state to systemd, until the agent
    /// ends.
    pub async fn follow(
        mut self,
        run_dir: PathBuf,
        mut told: watch::Receiver<AgentConnectionState>,
        mut network: watch::Receiver<NetworkVerdict>,
    ) {
        sd_notify::notify(&format!("STATUS={}", self.standing));
        loop {
            tokio::select! {
                changed = told.changed() => {
                    if changed.is_err() {
                        return;
                    }
                }
                Ok(()) = network.changed() => {
                    self.network = network.borrow_and_update().clone();
                    self.write_or_warn(&run_dir);
                    continue;
                }
            }

            let standing = told.borrow_and_update().clone();
            (self.standing, self.since) = (standing.told(&self.name), Timestamp::now());
            self.is_led = matches!(standing, AgentConnectionState::Connected { .. });
            self.write_or_warn(&run_dir);
            let is_starting = matches!(standing, AgentConnectionState::Starting | AgentConnectionState::Joining(_));
            let ready = if is_starting { "" } else { "READY=1\n" };
            sd_notify::notify(&format!("{ready}STATUS={}", self.standing));
        }
    }

    fn write_or_warn(&self, run_dir: &Path) {
        if let Err(failure) = self.write(run_dir) {
            tracing::warn!("{}", failure.message);
        }
    }

    /// Switches `route_localnet` off again on the links where agents switched it on. The agents' nftables rules, which
    /// kept others out of the loopback, are about to be removed.
    pub fn close_links(&self) -> CliResult {
        let open = |link: &&String| fs::read_to_string(route_localnet(link)).is_ok_and(|text| text.trim() != "0");
        for link in self.closed_links_before.iter().filter(open) {
            fs::write(route_localnet(link), "0").context(route_localnet(link).display())?;
        }
        Ok(())
    }

    pub fn remove(run_dir: &Path) -> CliResult {
        match fs::remove_file(run_dir.join(FILE)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error).context(run_dir.join(FILE).display()),
            _ => Ok(()),
        }
    }
}
