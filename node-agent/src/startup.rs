//! Starts a node: joins the cluster, opens the backends, and finds the address of the machine.

use std::{fs, net::IpAddr, os::unix::fs::PermissionsExt, path::Path, sync::Arc, time::Duration};

use copepod_api::ClusterLevel;
use copepod_backends::{
    cri,
    embedded::{added_ranges, images::EmbeddedImageBackend, network::EmbeddedNetworkBackend, runtime},
    hollow,
};
use copepod_base::{DiskFreeThread, addresses, task};
use copepod_binaries::BinaryStore;
use copepod_cluster_client::{NodeIdentity, ServerDialer};
use copepod_host::{AgentBackends, LinuxHost};
use copepod_interfaces::{AgentConnectionState, AgentError};
use copepod_linux::{app_armor, lsm, overcommit, tmpfs};
use copepod_settings::RuntimeChoice;
use tokio::{runtime::Handle, sync::watch};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use crate::{
    assembly::{ServerAccess, run_agent},
    config::AgentConfig,
};

/// The interval for checking whether the machine has an address.
const LOOK_AGAIN: Duration = Duration::from_millis(500);

/// A missing address is logged once a minute.
const SAID_EVERY: u32 = 120;

/// A new route to the servers is noticed within ten seconds.
const DETECT_EVERY: u64 = 20;

/// Clusters that were founded below this level have pods that may depend on running without an AppArmor profile.
const APP_ARMOR_BY_DEFAULT: ClusterLevel = ClusterLevel(3);

/// Runs a node on this machine until `stop`, and reports its state to `connection_state`.
pub async fn run(
    config: AgentConfig,
    connection_state: watch::Sender<AgentConnectionState>,
    stop: CancellationToken,
) -> Result<(), AgentError> {
    // The cluster determines the layout of the network.
    let Some(membership) = join(&config, &connection_state, &stop).await? else { return Ok(()) };
    let mut config = AgentConfig { layout: membership.layout(), ..config };
    config.layout.added = added_ranges::load(&config.data_dir);
    // Nodes of a local cluster run on somebody's own machine, and do not change its settings. Their cgroups are not
    // named like the node.
    if config.cgroup == config.name
        && let Err(error) = overcommit::allow()
    {
        tracing::info!(%error, "failed to enable memory overcommit; large allocations may fail in containers");
    }
    config.tries_machine = config.settings.runtime() == RuntimeChoice::Embedded;
    let app_armor = default_app_armor_profile(&config, membership.was_founded_at(APP_ARMOR_BY_DEFAULT)).await;
    Arc::make_mut(&mut config.settings).default_app_armor_profile = Some(app_armor);
    let host = Arc::new(LinuxHost { data_dir: config.data_dir.clone(), images_dir: config.images_dir.clone() });
    let network = config.network_settings();
    let backends = match &config.settings.runtime() {
        RuntimeChoice::Embedded => AgentBackends {
            runtime: Arc::new(runtime::open(&config.run_dir)?),
            network: Arc::new(EmbeddedNetworkBackend::open(&network, connection_state.subscribe()).await?),
            images: Arc::new(EmbeddedImageBackend::open(
                &config.data_dir,
                &config.memory_dir(),
                &config.images_dir,
                &config.settings.mirrors,
                &config.settings.registries,
            )?),
            host,
        },
        RuntimeChoice::Cri(socket) => cri::backends(socket, &network, host, connection_state.subscribe()).await?,
    };
    // After the runtime, which may first mount a tmpfs at a parent directory.
    if let Err(error) = tmpfs::mount_secrets_dir(&config.memory_dir()) {
        let directory = config.memory_dir();
        tracing::warn!(directory = %directory.display(), %error, "failed to mount a tmpfs for Secrets; they are stored on this directory's file system instead");
    }
    let sessions = DiskFreeThread::start("sessions").map_err(AgentError::io("the thread for sessions"))?;
    run_joined(config, backends, membership, sessions.runtime().clone(), connection_state, stop).await
}

/// Loads the default AppArmor profile where it may be needed. Returns whether containers get it unless they name another.
async fn default_app_armor_profile(config: &AgentConfig, is_new_cluster: bool) -> bool {
    let setting = config.settings.default_app_armor_profile;
    // Nodes of a local cluster leave the kernel of somebody's own machine alone, and a CRI runtime has its own profile.
    let is_local = config.cgroup != config.name;
    if config.settings.runtime_socket.is_some() || is_local && setting != Some(true) {
        return false;
    }
    let is_wanted = setting.unwrap_or(is_new_cluster);
    let loading = task::blocking("AppArmor profile", move || {
        match app_armor::replace_outdated() {
            Ok(true) => tracing::info!("replaced the AppArmor profile of an earlier version"),
            Ok(false) => (),
            Err(error) => tracing::warn!(%error, "cannot update the default AppArmor profile; the loaded one stays"),
        }

        // Pods that ask for RuntimeDefault keep the profile that they have had.
        let has_default = lsm::app_armor_profiles().is_ok_and(|loaded| lsm::default_profile(&loaded).is_ok());
        if has_default && !is_wanted { Ok(true) } else { app_armor::load() }
    });
    match loading.await.map_err(std::io::Error::other).and_then(|loaded| loaded) {
        Ok(has_app_armor) => has_app_armor && is_wanted,
        Err(error) => {
            tracing::warn!(%error, "failed to load the default AppArmor profile; `copepod check` names the fix");
            // If the operator has asked for it, containers must not start without it.
            setting == Some(true)
        }
    }
}

/// Removes everything that nodes have configured in this machine's network. Call it when their pods have ended.
pub async fn tear_down_network() -> Result<(), AgentError> {
    let torn = copepod_network::NodeNetwork::tear_down().await;
    torn.map_err(|error| AgentError::Room { room: "network", reason: error.to_string() })
}

/// Runs a node with the given backends until `stop`. Its containers run on after that. Its sessions run on
/// `sessions`, which the thousands of nodes of one process can share.
pub async fn run_with(
    config: AgentConfig,
    backends: AgentBackends,
    sessions: Handle,
    stop: CancellationToken,
) -> Result<(), AgentError> {
    let connection_state = watch::Sender::default();
    match join(&config, &connection_state, &stop).await? {
        Some(membership) => {
            let config = AgentConfig { layout: membership.layout(), ..config };
            run_joined(config, backends, membership, sessions, connection_state, stop).await
        }
        None => Ok(()),
    }
}

/// Runs a node without containers until `stop`. It needs no privileges, and changes nothing outside its directories.
pub async fn run_simulated(config: AgentConfig, stop: CancellationToken) -> Result<(), AgentError> {
    let config = AgentConfig { is_simulated: true, device_plugins: None, kubelet_dir: None, api_port: None, ..config };
    let sessions = DiskFreeThread::start("sessions").map_err(AgentError::io("the thread for sessions"))?;

    run_with(config, hollow::simulated_backends(), sessions.runtime().clone(), stop).await
}

/// Joins the cluster, or loads the saved identity; `None` if the agent is stopped before that.
async fn join(
    config: &AgentConfig,
    state: &watch::Sender<AgentConnectionState>,
    stop: &CancellationToken,
) -> Result<Option<Arc<NodeIdentity>>, AgentError> {
    restrict_data_dir(&config.data_dir)?;
    let settings = config.join_settings();
    tokio::select! {
        () = stop.cancelled() => Ok(None),
        membership = NodeIdentity::establish_and_report(&settings, state) => Ok(Some(Arc::new(membership?))),
    }
}

async fn run_joined(
    config: AgentConfig,
    backends: AgentBackends,
    membership: Arc<NodeIdentity>,
    session_runtime: Handle,
    connection_state: watch::Sender<AgentConnectionState>,
    stop: CancellationToken,
) -> Result<(), AgentError> {
    let address = match config.address {
        Some(address) => address,
        None => tokio::select! {
            address = address(&membership) => address,
            () = stop.cancelled() => return Ok(()),
        },
    };
    if config.address.is_some() && !addresses::is_own(address) {
        tracing::warn!(%address, "--address is not an address of this machine; unless NAT forwards it here, remove it");
    }
    let mut tasks = Vec::new();
    if let Some(binaries) = config.binaries.clone().filter(|_| config.address.is_none()) {
        let following = follow_address(address, membership.clone(), binaries);
        tasks.push(AbortOnDropHandle::new(task::essential_until_done("address watch", following)));
    }
    let mut addresses = vec![address];
    if config.layout.is_dual_stack() && address.is_ipv4() {
        let layout = config.layout.clone();
        let detect = move || addresses::outbound_ipv6().filter(|found| !layout.has(*found));
        addresses.extend(detect());
        if let Some(binaries) = config.binaries.clone() {
            let following = follow_ipv6_address(addresses.get(1).copied(), detect, binaries);
            tasks.push(AbortOnDropHandle::new(task::essential_until_done("address watch", following)));
        }
    }
    let config = AgentConfig { address: Some(address), ..config };
    let renewal = task::essential_until_done("certificate renewal", {
        let (membership, stop) = (membership.clone(), stop.clone());
        async move { membership.keep_renewed(stop).await }
    });
    let servers = ServerAccess { authority: membership.authority(), dial: membership, runtime: session_runtime };
    let done = run_agent(&config, backends, servers, &addresses, connection_state, stop).await;
    renewal.abort();
    done
}

/// Creates the data directory, and makes it inaccessible to other users. It contains files of pods that everybody may
/// read and write, because a container can run as any user. Containers access them through their mounts.
fn restrict_data_dir(data_dir: &Path) -> Result<(), AgentError> {
    copepod_base::create_directories(data_dir, 0o755)
        .and_then(|()| fs::set_permissions(data_dir, fs::Permissions::from_mode(0o700)))
        .map_err(AgentError::io(format!("the data directory {}", data_dir.display())))
}

/// The address at which other machines reach this one: the source address of connections to its servers. The default
/// route may lead out of an address that all machines have, as in VirtualBox.
async fn detect_address(membership: &NodeIdentity) -> Option<IpAddr> {
    if let Some(address) = addresses::outbound().filter(|_| !membership.has_address_towards_servers()) {
        return Some(address);
    }
    let mut loopback = None;
    for server in membership.servers() {
        let found = tokio::net::lookup_host(server.as_str()).await.into_iter().flatten();
        // The pod network needs an IPv4 address.
        match found.filter_map(addresses::source_towards).min_by_key(IpAddr::is_ipv6) {
            Some(address) if address.is_ipv4() && !address.is_loopback() => return Some(address),
            other => loopback = loopback.or(other),
        }
    }
    addresses::outbound().or(loopback)
}

/// The machine's network may come up after the agent, so this waits for it.
async fn address(membership: &NodeIdentity) -> IpAddr {
    let mut n_tries = 0_u32;
    loop {
        if let Some(address) = detect_address(membership).await {
            return address;
        }
        if n_tries.is_multiple_of(SAID_EVERY) {
            tracing::warn!(
                "failed to detect this machine's IP address because there is no route to a server; retrying (set \
                 --address to skip detection)"
            );
        }
        n_tries += 1;
        tokio::time::sleep(LOOK_AGAIN).await;
    }
}

/// Restarts the agent when the machine has another address. Pods keep running, and the next session tells the cluster.
async fn follow_address(address: IpAddr, membership: Arc<NodeIdentity>, binaries: Arc<BinaryStore>) {
    for n_looks in 1_u64.. {
        tokio::time::sleep(LOOK_AGAIN).await;
        // Detection may query DNS, so it is rare while the address is there.
        let is_due = n_looks.is_multiple_of(DETECT_EVERY) && membership.has_address_towards_servers();
        if !is_due && !address.is_loopback() && addresses::is_own(address) {
            continue;
        }
        if let Some(new) = detect_address(&membership).await.filter(|new| *new != address && !new.is_loopback()) {
            tracing::warn!(from = %address, to = %new, "this machine has a new address; restarting the agent with it");
            return binaries.restart();
        }
    }
}

/// Restarts the agent when the machine gets an IPv6 address, or another one in the place of the one that it reports.
async fn follow_ipv6_address(
    reported: Option<IpAddr>,
    detect: impl Fn() -> Option<IpAddr>,
    binaries: Arc<BinaryStore>,
) {
    loop {
        tokio::time::sleep(LOOK_AGAIN * DETECT_EVERY as u32).await;
        if let Some(new) = detect().filter(|_| !reported.is_some_and(addresses::is_own)) {
            tracing::warn!(to = %new, "this machine has a new IPv6 address; restarting the agent with it");
            return binaries.restart();
        }
    }
}
