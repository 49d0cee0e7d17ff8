//! The WireGuard mesh between nodes: `copepod mesh`, a process that outlives the agent.
//!
//! The agent decides which nodes are peers, and creates the interface (`copepod_network::wireguard`). This process
//! configures the peers, finds a path to each (`path`), and carries their datagrams through a server if there is no
//! direct one (`relay`). Where the kernel has no WireGuard, it also encrypts the packets (`userspace`).

mod control;
mod device;
mod echo;
mod node_key;
mod offload;
mod path;
mod peers;
mod relay;
mod userspace;

use std::{ffi::OsString, io, path::Path, time::Duration};

use caps::Capability;
use copepod_base::task;
use tokio::{net::UnixListener, sync::mpsc, time::MissedTickBehavior};

pub use self::{
    control::{MeshConfig, MeshNodeConfig, MeshPath, MeshPeer, MeshPeerReport, MeshReport, MeshRequest},
    node_key::{describe_node, public_key},
};
use self::{peers::Mesh, relay::Relays};

/// How long the process waits for its first configuration.
const CONFIG_MAX: Duration = Duration::from_secs(30);

/// Datagrams that wait on their way between WireGuard and the relay.
const QUEUE: usize = 256;

/// `copepod mesh SOCKET`. Returns the exit code.
pub fn main(arguments: &[OsString]) -> u8 {
    let [socket] = arguments else {
        eprintln!("error: `copepod mesh` is started by the agent");
        return 2;
    };
    let dropped = copepod_daemons::keep_capabilities(&[Capability::CAP_NET_ADMIN, Capability::CAP_NET_RAW]);
    let runtime = dropped.and_then(|()| tokio::runtime::Builder::new_current_thread().enable_all().build());
    match runtime.and_then(|runtime| runtime.block_on(task::exit_on_panic("mesh", run(Path::new(socket))))) {
        Ok(()) => 0,
        Err(error) => {
            tracing::error!(%error, "the WireGuard process failed");
            1
        }
    }
}

async fn run(socket: &Path) -> io::Result<()> {
    let (requests, mut asked) = mpsc::channel(1);
    task::essential("mesh control", control::serve(UnixListener::bind(socket)?, requests)).detach();
    let (outgoing, mut from_wireguard) = mpsc::channel(QUEUE);
    let (incoming, mut from_relay) = mpsc::channel(QUEUE);
    let relays = Relays::default();
    let mut mesh = loop {
        let Some((request, reply)) = tokio::time::timeout(CONFIG_MAX, asked.recv()).await? else { return Ok(()) };
        let MeshRequest::Configure(config) = request else {
            let _ = reply.send(Ok(MeshReport::default()));
            continue;
        };
        match Mesh::open(config.node.clone(), relays.clone(), outgoing.clone()) {
            Ok(mut mesh) => {
                task::essential(
                    "mesh relays",
                    relays.keep(config.node.name.clone(), config.node.data_dir.clone(), incoming),
                )
                .detach();
                mesh.answer(MeshRequest::Configure(config), reply);
                break mesh;
            }
            Err(error) => drop(reply.send(Err(error.to_string()))),
        }
    };
    let (echoes, mut from_network) = mpsc::channel(QUEUE);
    echo::listen(&echoes);
    let mut ticks = tokio::time::interval(path::TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            Some((peer, datagram)) = from_wireguard.recv() => mesh.send(&peer, datagram),
            Some((server, datagram)) = from_relay.recv() => mesh.receive(server, datagram).await,
            Some((echo, from)) = from_network.recv() => mesh.receive_echo(echo, from),
            Some((request, reply)) = asked.recv() => mesh.answer(request, reply),
            _ = ticks.tick() => mesh.tick()?,
        }
    }
}
