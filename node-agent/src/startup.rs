//! Assembles and runs the agent.

use std::{
    collections::BTreeMap,
    fs,
    net::{IpAddr, ToSocketAddrs},
    os::unix::fs::PermissionsExt,
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

use copepod_api::{Timestamp, quantity::Quantity};
use copepod_devices::DeviceManager;
use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
use serde_json::json;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::{
    agent::NodeAgent,
    backends::interfaces::{AgentBackends, ClusterNetworkState},
    config::{AgentConfig, AgentError, RuntimeChoice},
    control_plane::{
        connection::ServerDialer,
        connection_state::AgentConnectionState,
        event_recorder::EventRecorder,
        node_identity::NodeIdentity,
        session::{self, ControlPlaneSession},
        status_manager::StatusManager,
    },
    csi::{self, NodeCsi},
    host::{eviction_manager, handover, node_conditions::NodeConditions, node_info, node_shutdown},
    images::{node_images, pushed},
    kubelet_api::{self, KubeletApi},
    machine_context::MachineContext,
    pods::{
        admission::NodeAdmission, device_plugins, host_ports::HostPortClaims, local_volumes::LocalVolumes,
        service_account_tokens::ServiceAccountTokens, start_limiter::StartLimiter, static_pods::StaticPods,
    },
    state::{assignments::Assignments, journal::Journal, pod_checkpoint, secret_store::SecretStore},
};

/// The interval for checking whether the machine has an address.
const LOOK_AGAIN: Duration = Duration::from_millis(500);

/// A missing address is logged once a minute.
const SAID_EVERY: u32 = 120;

/// Runs a node with the given backends until `stop`. Its containers run on after that.
pub async fn run_with(config: AgentConfig, backends: AgentBackends, stop: CancellationToken) -> Result<(), AgentError> {
    match join(&config, &stop).await? {
        Some(membership) => {
            let config = AgentConfig { layout: membership.layout(), ..config };
            run_joined(config, backends, membership, watch::Sender::default(), stop).await
        }
        None => Ok(()),
    }
}

/// Joins the cluster, or loads the saved identity; `None` if the agent is stopped before that.
pub(crate) async fn join(
    config: &AgentConfig,
    stop: &CancellationToken,
) -> Result<Option<Arc<NodeIdentity>>, AgentError> {
    restrict_data_dir(&config.data_dir)?;
    tokio::select! {
        () = stop.cancelled() => Ok(None),
        membership = NodeIdentity::establish(config) => Ok(Some(Arc::new(membership?))),
    }
}

pub(crate) async fn run_joined(
    config: AgentConfig,
    backends: AgentBackends,
    membership: Arc<NodeIdentity>,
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
    let renewal = tokio::spawn({
        let (membership, stop) = (membership.clone(), stop.clone());
        async move { membership.keep_renewed(stop).await }
    });
    let authority = membership.authority();
    let done = run_agent(&config, backends, membership, authority, address, connection_state, stop).await;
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

/// The address at which other machines reach this one: the source address of connections to its servers. The machine's
/// network may come up after the agent, so this waits for it.
async fn address(membership: &NodeIdentity) -> IpAddr {
    let mut n_tries = 0_u32;
    loop {
        let servers = membership.servers();
        let found = servers.iter().find_map(|server| {
            let server = server.to_socket_addrs().ok()?.next()?;
            node_info::address_towards(&server.to_string()).ok()
        });
        if let Some(address) = found {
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

/// Runs the agent, independent of how servers are reached.
pub(crate) async fn run_agent(
    config: &AgentConfig,
    backends: AgentBackends,
    dial: Arc<dyn ServerDialer>,
    authority: String,
    address: IpAddr,
    connection_state: watch::Sender<AgentConnectionState>,
    stop: CancellationToken,
) -> Result<(), AgentError> {
    let (machine, capacity) = open_machine(config, backends, dial.clone(), authority, address)?;
    let listener = match config.api_port {
        Some(port) => kubelet_api::KubeletListener::open(address, port).await,
        None => None,
    };
    let version = machine.backends.runtime.version();
    let mut node = node_info::node_object(config, address, [&capacity, &machine.allocatable], &version);
    if config.api_port.is_some() {
        let port = listener.as_ref().map_or(0, kubelet_api::KubeletListener::port);
        node["status"]["daemonEndpoints"] = json!({"kubeletEndpoint": {"Port": port}});
    }
    let agent = NodeAgent::start(Arc::new(machine)).await?;
    crate::streaming::volume_backup::recover(&agent);
    // Before the first session, which stops all pods that are not assigned.
    let mut static_pods = StaticPods::new(config.static_pods.clone());
    static_pods.run(&agent);
    connection_state.send_replace(AgentConnectionState::Disconnected("no connection attempted yet".to_owned()));
    let session = ControlPlaneSession { agent: agent.clone(), dial, node, connection_state };
    // Unlike `select!`, this polls only the loop that was woken. The first that ends, ends all.
    let mut loops = FuturesUnordered::from_iter([
        session::run_sessions(session).boxed(),
        agent.keep_data_path().boxed(),
        agent.keep_network().boxed(),
        agent.keep_tokens().boxed(),
        agent.keep_written().boxed(),
        agent.keep_left_out().boxed(),
        eviction_manager::run_eviction_manager(&agent, config).boxed(),
        static_pods.keep(&agent).boxed(),
        node_images::report_images(&agent.machine).boxed(),
        pushed::keep(&agent.machine).boxed(),
        csi::serve(&agent).boxed(),
        kubelet_api::serve(listener, agent.clone()).boxed(),
        device_plugins::serve(&agent.machine, config.device_plugins.as_deref()).boxed(),
        // The final statuses of pods that end with their machine must still reach the control plane.
        async {
            stop.cancelled().await;
            handover::leave_addresses(&agent).await;
            node_shutdown::terminate_pods(&agent, config.shutdown).await;
        }
        .boxed(),
    ]);
    loops.next().await;
    drop(loops);
    agent.write();
    // Workers are aborted here, and continue when the agent runs again.
    agent.stop();
    Ok(())
}

/// A limit that the operator has set is enforced or refused. The default applies where it can.
fn pod_pids_limit(config: &AgentConfig) -> Result<Option<u64>, AgentError> {
    let limit = config.resources.effective_pod_pids_limit();
    if limit.is_none() || copepod_runtime::cgroup::pods::can_limit_pids() {
        return Ok(limit);
    }
    let missing = "this machine has no pids cgroup controller";
    if config.resources.pod_pids_limit.is_some() {
        return Err(AgentError::Settings(format!("podPidsLimit is set, but {missing}; enable it, or set -1")));
    }
    tracing::warn!("{missing}; pods run without a process limit");
    Ok(None)
}

/// Reads the agent's files, and assembles what its parts share. Returns the machine's capacity as well.
fn open_machine(
    config: &AgentConfig,
    backends: AgentBackends,
    dial: Arc<dyn ServerDialer>,
    authority: String,
    address: IpAddr,
) -> Result<(MachineContext, BTreeMap<String, Quantity>), AgentError> {
    let opened = Journal::open(&config.data_dir.join("journal")).and_then(|journal| {
        pod_checkpoint::migrate_legacy_files(&config.data_dir.join("pods"), &journal)?;
        Ok(Arc::new(journal))
    });
    let journal = opened.map_err(AgentError::io("the journal"))?;
    let secrets = SecretStore::new(config.memory_dir().join("secrets"));
    let opened = Assignments::open(&config.data_dir.join("assignments"), &config.name, journal.clone(), secrets);
    let (assignments, slices, peers) = opened.map_err(AgentError::io("the node's stored assignments"))?;
    let capacity = node_info::capacity(&config.data_dir, config.resources.max_pods);
    let allocatable = config.resources.check().and_then(|()| config.resources.allocatable(&capacity));
    let allocatable = allocatable.map_err(AgentError::Settings)?;
    let devices = Arc::new(DeviceManager::new(Box::new(device_plugins::DeviceCheckpoint(journal.clone()))));
    let machine = MachineContext {
        name: config.name.clone(),
        domain: config.layout.domain.clone(),
        cgroup: config.cgroup.clone(),
        data_dir: config.data_dir.clone(),
        log_root: config.log_root.clone(),
        memory_dir: config.memory_dir(),
        backends,
        host_ips: vec![address.to_string()],
        admission: NodeAdmission::new(&config.name, &allocatable),
        allocatable,
        authority,
        journal,
        assignments: Mutex::new(assignments),
        cluster: Mutex::new(ClusterNetworkState { slices, peers, ..ClusterNetworkState::default() }),
        reports: StatusManager::default(),
        events: EventRecorder::new(&config.name),
        conditions: NodeConditions::new(Timestamp::now()),
        tokens: ServiceAccountTokens::default(),
        storage: Arc::new(LocalVolumes::new(&config.data_dir)),
        csi: NodeCsi::new(config),
        pushed: pushed::NodePushedImages::new(config),
        host_ports: HostPortClaims::default(),
        sysctls: config.allowed_sysctls.clone(),
        pod_pids_limit: pod_pids_limit(config)?,
        gate: match config.runtime {
            RuntimeChoice::Embedded => StartLimiter::of_this_machine(),
            RuntimeChoice::Cri(_) => StartLimiter::wide(),
        },
        kubelet: KubeletApi::new(dial, config, capacity.clone()),
        devices,
    };
    Ok((machine, capacity))
}
