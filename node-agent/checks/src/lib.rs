//! Examines a machine by trying what servers and nodes will do on it.
//!
//! `copepod check` and `copepod install` run all checks (`examine`). An agent runs those that decide whether a pod can
//! start (`try_pod`). A cause is found by trying the parts one by one, never by reading the message of an error.

mod cgroups;
mod check;
mod cidrs;
mod clock;
mod container;
mod disks;
mod distribution;
mod firewalls;
mod kernel;
mod ports;
mod program;
mod root_file_system;
mod scratch;
mod security_modules;
mod servers;
mod threads;
mod trial;

use std::{net::SocketAddr, path::PathBuf, sync::Arc};

use copepod_interfaces::NetworkLayout;
use copepod_network::trial::NetworkFeature;
use copepod_settings::NodeSettings;

pub use check::{CheckOutcome, MachineCheck};
pub use cidrs::overlap;
pub use servers::ServersToReach;
pub use trial::{TrialPlace, try_pod};

use crate::{distribution::Distribution, security_modules::TrialProfile, threads::in_thread};

/// What a machine is, or is meant to become.
#[derive(Clone, Debug, Default)]
pub struct MachineRoles {
    pub server: Option<ServerRole>,
    pub node: Option<NodeRole>,
    pub cidrs: Option<ClusterCidrs>,
    pub servers: Option<ServersToReach>,
}

#[derive(Clone, Debug)]
pub struct ServerRole {
    pub data_dir: PathBuf,
    pub listen: SocketAddr,
}

#[derive(Clone, Debug)]
pub struct NodeRole {
    pub data_dir: PathBuf,
    pub run_dir: PathBuf,
    pub images_dir: PathBuf,
    pub api_port: u16,
    pub settings: Arc<NodeSettings>,
}

#[derive(Clone, Debug)]
pub struct ClusterCidrs {
    pub layout: NetworkLayout,
    pub origin: CidrOrigin,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CidrOrigin {
    /// This machine is about to create the cluster, so they can still be chosen.
    NewCluster,
    /// Those of the cluster that the node has joined.
    Joined,
    /// The defaults: a node learns the real ones only when it joins.
    Assumed,
}

const NETWORK_FEATURES: [NetworkFeature; 3] =
    [NetworkFeature::Nftables, NetworkFeature::Vxlan, NetworkFeature::Wireguard];

/// Runs all checks that apply to the roles. It must not be cancelled, or it leaves its trial behind.
pub async fn examine(roles: &MachineRoles) -> Vec<MachineCheck> {
    let pods = async {
        match &roles.node {
            Some(node) => {
                let profile = TrialProfile::prepare(&node.settings, Distribution::of_this_machine());
                examine_node(node, "check", &NETWORK_FEATURES, &profile).await
            }
            None => Vec::new(),
        }
    };
    let owned = roles.clone();
    let local = in_thread(move || {
        let distribution = Distribution::of_this_machine();
        let mut checks = disks::check(&owned);
        checks.extend(ports::check(&owned));
        checks.extend(firewalls::check(&owned, distribution));
        checks.extend(owned.node.iter().filter_map(|node| security_modules::check_selinux(&node.settings)));
        checks
    });
    // The CNI plugins of a CRI runtime have routes to pods, which cannot be told from those of the machine.
    let has_cni = roles.node.as_ref().is_some_and(|node| node.settings.runtime_socket.is_some());
    let cidrs = async {
        match roles.cidrs.as_ref().filter(|_| !has_cni) {
            Some(cidrs) => Some(cidrs::check(cidrs).await),
            None => None,
        }
    };
    let (pods, local, cidrs, servers) = tokio::join!(pods, local, cidrs, servers::check(roles.servers.as_ref()));
    let local = local.unwrap_or_else(|error| {
        vec![MachineCheck::failed("machine", error.to_string(), "check the machine's memory and its process limits")]
    });
    let clock = clock::check(servers.clock_offset, Distribution::of_this_machine());
    pods.into_iter().chain(local).chain(cidrs).chain(servers.check).chain([clock]).collect()
}

/// Runs the checks that apply to the nodes of a local cluster. They have network namespaces of their own on one bridge,
/// so the machine's ports, routes and tunnels do not matter. It must not be cancelled either.
pub async fn examine_for_local_cluster(node: NodeRole) -> Vec<MachineCheck> {
    let mut checks = examine_node(&node, "up", &[NetworkFeature::Nftables], &TrialProfile::Unconfined).await;
    checks.extend(disks::check(&MachineRoles { node: Some(node), ..MachineRoles::default() }));

    // The usual fixes are flags of an agent.
    for check in checks.iter_mut().filter(|check| check.outcome != CheckOutcome::Passed) {
        match check.name {
            disks::NAME => check.fix = "mount a writable ext4, XFS or btrfs file system at /var/lib/copepod".into(),
            disks::SPACE => check.fix = "free disk space, or mount a larger disk at /var/lib/copepod".into(),
            _ => (),
        }
    }

    checks
}

/// Checks that a node can run pods and set up their network. `command` becomes part of the names of the trial's
/// directories and cgroup.
async fn examine_node(
    node: &NodeRole,
    command: &str,
    features: &[NetworkFeature],
    profile: &TrialProfile,
) -> Vec<MachineCheck> {
    let distribution = Distribution::of_this_machine();
    let id = format!("copepod-{command}-{:08x}", rand::random::<u32>());
    let pods = async {
        if let Some(socket) = &node.settings.runtime_socket {
            return vec![container::check_cri(socket).await];
        }
        // A cgroup root of its own, so that nothing of a node's is created or removed.
        let place = TrialPlace::new(&id, id.clone(), [&node.data_dir, &node.images_dir, &node.run_dir]);
        let mut checks = vec![cgroups::check_controllers(distribution)];
        match try_pod(&place.with_app_armor(profile.for_container())).await {
            Ok(warning) => {
                let found = "ran a container with overlayfs, cgroups, namespaces and seccomp";
                checks.push(MachineCheck::passed(container::NAME, found));
                checks.extend(warning.or_else(|| profile.passed()));
            }
            Err(failure) => {
                checks.retain(|check| check.name != failure.name);
                checks.push(failure);
            }
        }
        checks
    };
    let state_dir = scratch::path_near(&node.run_dir, &format!("{id}-network"));
    let (pods, network) = tokio::join!(pods, kernel::check_network(features, state_dir, distribution));
    // Without namespaces nothing of the network can be tried, which says nothing new.
    let has_namespaces = pods.iter().all(|check| check.name != kernel::NAMESPACES && check.name != kernel::PRIVILEGES);
    pods.into_iter().chain(network.into_iter().filter(|_| has_namespaces)).collect()
}
