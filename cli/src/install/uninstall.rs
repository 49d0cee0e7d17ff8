//! `copepod uninstall`: removes what servers and nodes have created on this machine, however they were started.
//!
//! Each step finds its work on the machine, so an interrupted run can simply be repeated; the records that say where to
//! look are removed last. Local clusters (`copepod up`) have a ledger of their own, and are left alone.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use copepod_api::hazards::{Hazard, HazardKind};
use copepod_client::{
    connection::Client,
    consent::Consent,
    error::{CliError, CliResult, ErrorContext},
    machines::remote_uninstall::Uninstall,
    os::{host_name, paths},
};
use copepod_linux::{cgroup_mount, overcommit};
use nix::mount::{MntFlags, umount2};
use serde_json::Value;

use super::{
    installed_files::InstalledFiles,
    units::{Unit, has_systemd, systemctl},
};
use crate::{
    agent::{AgentRecord, stop_all},
    os::{
        IP_FORWARD, node_cleanup,
        process::{TrackedProcess, system},
    },
    settings::{self, DaemonRole, EnvironmentFile},
};

pub async fn uninstall(asked: Uninstall, consent: &Consent) -> CliResult {
    if !nix::unistd::geteuid().is_root() {
        return Err(CliError::new("uninstalling requires root").hint(crate::os::privileges::sudo_hint()));
    }
    let here = Installation::find()?;
    let data: Vec<&PathBuf> = here.data().into_iter().filter(|directory| directory.exists()).collect();
    if asked.yes {
        consent.imply(&[HazardKind::DeletesData]);
    }
    if !asked.keep_data && !data.is_empty() {
        let effect = format!("delete all server and node data on this machine, including volumes: {}", shown(&data));
        let hazard = Hazard::new(HazardKind::DeletesData, format!("node/{}", here.node), effect);
        consent.obtain(vec![hazard.with_fix("to keep the data, pass --keep-data")], here.place()).await?;
    }
    for unit in Unit::ALL {
        if has_systemd() && unit.is_there() {
            unit.stop()?;
        }
    }
    // Agents first: they would start containers again.
    for (role, directory) in [(DaemonRole::Agent, &here.agent), (DaemonRole::Server, &here.server)] {
        daemons(role, directory, &usual_data_dir(role)?).iter().for_each(TrackedProcess::terminate);
    }
    here.end_node(asked.grace).await?;
    // A server creates this directory even without an agent. It stays if local clusters use it.
    let _ = fs::remove_dir(paths::RUN_DIR);

    let mut stay = Vec::new();
    if !asked.keep_data {
        copepod_node_agent::remove_logs(&here.agent, paths::LOG_DIR.as_ref()).context("container logs in /var/log")?;
        for directory in data {
            let mounted = copepod_node_agent::mounts_below(directory).context("/proc/self/mountinfo")?;
            match mounted.last() {
                Some(mount) if !directory.is_symlink() => {
                    stay.push(format!("{}: a file system is still mounted at {}", directory.display(), mount.display()))
                }
                _ => node_cleanup::remove_directory(directory)?,
            }
            // The parent directory is shared with local clusters of this machine, so it is removed only when empty.
            let _ = directory.parent().map(fs::remove_dir);
        }
    }
    InstalledFiles::read()?.remove(|path| !asked.keep_data || !path.ends_with(".env"))?;
    if has_systemd() {
        systemctl(&["daemon-reload"])?;
    }
    if !stay.is_empty() {
        return Err(CliError::new(format!("failed to remove everything\n  {}", stay.join("\n  ")))
            .hint("unmount it, and run this again"));
    }
    here.tell();
    Ok(())
}

/// The installation found on this machine.
struct Installation {
    server: PathBuf,
    agent: PathBuf,
    images: PathBuf,
    run: PathBuf,
    record: Option<AgentRecord>,
    node: String,
}

impl Installation {
    fn find() -> CliResult<Installation> {
        let (server, agent) =
            (EnvironmentFile::of(DaemonRole::Server, &[])?, EnvironmentFile::of(DaemonRole::Agent, &[])?);
        let place = |settings: &EnvironmentFile, name: &str, usual: &'static str| {
            PathBuf::from(settings.get(name).unwrap_or(usual))
        };
        let run = place(&agent, "COPEPOD_RUN_DIR", paths::RUN_DIR);
        let record = AgentRecord::read(&run)?;
        let told = |path: fn(&AgentRecord) -> &PathBuf| record.as_ref().map(|record| path(record).clone());
        Ok(Installation {
            server: place(&server, "COPEPOD_DATA_DIR", paths::SERVER_DIR),
            agent: told(|record| &record.data_dir)
                .unwrap_or_else(|| place(&agent, "COPEPOD_DATA_DIR", paths::AGENT_DIR)),
            images: told(|record| &record.images_dir)
                .unwrap_or_else(|| place(&agent, "COPEPOD_IMAGES_DIR", paths::IMAGES_DIR)),
            node: match agent.get("COPEPOD_NAME") {
                Some(name) => name.to_owned(),
                None => host_name()?,
            },
            run,
            record,
        })
    }

    fn data(&self) -> [&PathBuf; 3] {
        [&self.server, &self.agent, &self.images]
    }

    fn sandboxes(&self) -> PathBuf {
        self.run.join("sandboxes")
    }

    /// The tmpfs with the Secrets of pods.
    fn memory(&self) -> PathBuf {
        self.run.join("memory")
    }

    /// The cgroups of the node's pods, below `copepod/`. The agent's record may be missing, so its sandboxes are read too.
    fn cgroups(&self) -> BTreeSet<String> {
        let sandboxes = fs::read_dir(self.sandboxes()).into_iter().flatten().flatten();
        let of_sandbox = |directory: PathBuf| {
            let spec: Value = serde_json::from_slice(&fs::read(directory.join("sandbox.json")).ok()?).ok()?;
            let parent = spec["cgroup_parent"].as_str()?.trim_start_matches('/').strip_prefix("copepod/")?.to_owned();
            parent.split('/').next().map(str::to_owned)
        };
        let mut found: BTreeSet<String> = sandboxes.filter_map(|entry| of_sandbox(entry.path())).collect();
        found.extend(self.record.as_ref().map(|record| record.cgroup.clone()));
        found
    }

    /// Stops the pods, and removes what the agent has created except its data.
    async fn end_node(&self, grace: Duration) -> CliResult {
        if self.record.is_none() && !self.agent.exists() && !self.sandboxes().exists() {
            return Ok(());
        }
        // Containers of a CRI runtime that is gone cannot be stopped; everything else still has to be removed.
        if let Err(failure) = stop_all(&self.run, grace).await {
            eprintln!("warning: failed to stop some containers gracefully: {}", failure.message);
        }
        let cgroups = self.cgroups();
        for cgroup in &cgroups {
            node_cleanup::end_containers(&self.run, cgroup)?;
        }
        let mounts = ["containers", "pods", "mountpoints"].map(|name| self.agent.join(name));
        for directory in [self.memory(), self.sandboxes()].into_iter().chain(mounts.into_iter().rev()) {
            copepod_node_agent::unmount_below(&directory).context(directory.display())?;
        }
        for cgroup in &cgroups {
            node_cleanup::remove_cgroups(cgroup)?;
            node_cleanup::remove_unused_root_cgroup();
        }
        if let Some(record) = &self.record {
            record.close_links()?;
        }
        copepod_node_agent::tear_down_network().await.context("the node's network configuration")?;
        if let Some(record) = &self.record {
            // Another program with a bridge here may rely on IP forwarding by now.
            let bridges = system("ip", &["-o", "link", "show", "type", "bridge"], "");
            let has_bridges = bridges.map_or(true, |said| !said.is_empty());
            if let Some(before) = record.ip_forward_before.as_ref().filter(|_| !has_bridges) {
                fs::write(IP_FORWARD, before).context(IP_FORWARD)?;
            }
            if let Some(before) = record.quick_moves_before {
                cgroup_mount::set_favordynmods(before).context("the cgroup mount option favordynmods")?;
            }
            if let Some(before) = &record.overcommit_before {
                overcommit::restore(before).context("vm.overcommit_memory")?;
            }
        }
        let kubelet = copepod_node_agent::KUBELET_DIRECTORY;
        copepod_node_agent::KubeletDirectory::at(kubelet.into()).tear_down().context(kubelet)?;
        // Device plugins may have files of their own there.
        let plugins = Path::new(paths::DEVICE_PLUGINS);
        let _ = fs::remove_dir(plugins.with_file_name("pod-resources"));
        let _ = fs::remove_dir(plugins);
        // The agent may have made it a mount of its own, to share the mounts below it.
        if fs::read_dir(kubelet).is_ok_and(|mut entries| entries.next().is_none()) {
            let _ = umount2(kubelet, MntFlags::empty());
        }
        let _ = fs::remove_dir(kubelet);
        // What containers have written outside their volumes ends with them.
        for directory in [self.sandboxes(), self.memory(), self.agent.join("containers")] {
            node_cleanup::remove_directory(&directory)?;
        }
        // Their processes were killed with the containers.
        copepod_node_agent::remove_control_sockets(&self.run);
        AgentRecord::remove(&self.run)?;
        // The agent may have mounted a tmpfs here. If local clusters use it, it is busy and stays.
        if fs::read_dir(&self.run).is_ok_and(|mut entries| entries.next().is_none()) {
            let _ = umount2(&self.run, MntFlags::empty());
        }
        let _ = fs::remove_dir(&self.run);
        Ok(())
    }

    /// Only a server has a kubeconfig with which to ask for the cluster's name.
    async fn place(&self) -> String {
        match Client::of(&self.server.join("admin.kubeconfig")) {
            Ok(client) => format!("cluster {}", client.cluster().await),
            Err(_) => format!("node {}", self.node),
        }
    }

    fn tell(&self) {
        println!("Copepod is uninstalled from this machine");
        let kept: Vec<&PathBuf> = self.data().into_iter().filter(|directory| directory.exists()).collect();
        if !kept.is_empty() {
            println!("  kept:        {}", shown(&kept));
        }
        if Unit::ALL.iter().any(|unit| unit.is_packaged()) {
            println!("  the binary:  belongs to the copepod package; remove it with your package manager");
        }
        println!(
            "  the cluster: still lists this machine if it has other members; on one of them, run whichever applies:"
        );
        println!("               copepod delete node {0}; copepod server remove {0}", self.node);
    }
}

fn shown(directories: &[&PathBuf]) -> String {
    directories.iter().map(|directory| directory.display().to_string()).collect::<Vec<_>>().join(", ")
}

/// The data directory of a daemon that only the default configuration file configures.
fn usual_data_dir(role: DaemonRole) -> CliResult<PathBuf> {
    let said = settings::as_environment(Path::new(settings::FILE), role)?.remove("COPEPOD_DATA_DIR");
    let usual = if role == DaemonRole::Agent { paths::AGENT_DIR } else { paths::SERVER_DIR };
    Ok(said.map_or_else(|| usual.into(), PathBuf::from))
}

/// Servers or agents that use a data directory, including those started by hand.
fn daemons(role: DaemonRole, data_dir: &Path, usual: &Path) -> Vec<TrackedProcess> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    let uses = |pid: &i32| {
        let read = |file: &str| {
            let bytes = fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default();
            String::from_utf8_lossy(&bytes).split('\0').map(str::to_owned).collect::<Vec<_>>()
        };
        data_dir_of(role, &read("cmdline"), &read("environ"), usual).is_some_and(|own| own == data_dir)
            && node_cleanup::is_the_same_to(*pid, data_dir)
    };
    pids.filter(uses).filter_map(TrackedProcess::of).collect()
}

/// The data directory of a process, if it is a server or an agent.
fn data_dir_of(role: DaemonRole, arguments: &[String], environment: &[String], usual: &Path) -> Option<PathBuf> {
    let (program, rest) = arguments.split_first()?;
    let is_daemon = Path::new(program).file_name()? == "copepod"
        && rest.first().is_some_and(|first| first == role.name())
        && rest.get(1).is_none_or(|next| next.is_empty() || next.starts_with('-'));
    if !is_daemon {
        return None;
    }
    let apart = rest.iter().position(|argument| argument == "--data-dir").and_then(|place| rest.get(place + 1));
    let joined = rest.iter().find_map(|argument| argument.strip_prefix("--data-dir="));
    let said = environment.iter().find_map(|variable| variable.strip_prefix("COPEPOD_DATA_DIR="));
    Some(apart.map(String::as_str).or(joined).or(said).map_or_else(|| usual.to_owned(), PathBuf::from))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn daemons_are_known_by_what_they_do_and_where() {
        let own = |line: &str, environment: &str| {
            let words = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
            data_dir_of(DaemonRole::Agent, &words(line), &words(environment), Path::new(paths::AGENT_DIR))
                .map(|path| path.display().to_string())
        };
        let usual = Some(paths::AGENT_DIR.to_owned());
        assert_eq!(own("/usr/bin/copepod agent --server s1:6443", ""), usual);
        assert_eq!(own("copepod agent", "A=b COPEPOD_DATA_DIR=/d"), Some("/d".to_owned()));
        assert_eq!(own("copepod agent --name n --data-dir /e", "COPEPOD_DATA_DIR=/d"), Some("/e".to_owned()));
        assert_eq!(own("copepod agent --data-dir=/f", ""), Some("/f".to_owned()));
        for other in ["copepod agent status", "copepod server --name s1", "copepod shim agent", "vim agent", "copepod"]
        {
            assert_eq!(own(other, ""), None, "{other}");
        }
    }
}
