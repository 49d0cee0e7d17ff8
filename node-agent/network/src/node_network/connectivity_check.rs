//! Tests with two temporary pods what pods of this node can reach.

use std::{
    fs::File,
    io,
    net::{Ipv4Addr, SocketAddr},
    os::fd::AsRawFd,
    time::Duration,
};

use nix::sched::{CloneFlags, setns, unshare};
use tokio::net::UdpSocket;

use crate::{NodeNetwork, PodLink, PodNetworkSettings, dns, error::NetworkError, netns_thread};

const NAMES: [&str; 2] = ["trial-of-the-network-1", "trial-of-the-network-2"];

/// How often a packet is sent, and how long to wait for it.
const TRIES: usize = 3;
const ANSWER_MAX: Duration = Duration::from_millis(500);

const DNS: u16 = 53;

/// Returns what the pods cannot reach, in words for a message.
pub async fn run(network: &NodeNetwork) -> Result<Vec<&'static str>, NetworkError> {
    let missing = check(network).await;
    for name in NAMES {
        network.detach(name).await?;
    }
    missing
}

async fn check(network: &NodeNetwork) -> Result<Vec<&'static str>, NetworkError> {
    let [(one, _), (other, address)] = [pod(network, NAMES[0]).await?, pod(network, NAMES[1]).await?];
    let port = other.local_addr().map_err(failed)?.port();
    let names = SocketAddr::from((network.layout.dns, DNS));
    let question = dns::question(&network.layout.domain);
    let mut missing = Vec::new();
    if !arrives(&one, b"?", (address, port).into(), &other).await {
        missing.push("each other");
    }
    if !arrives(&one, &question, names, &one).await {
        missing.push("DNS and Services on this node");
    }
    Ok(missing)
}

/// Whether a packet arrives at the second socket after `what` was sent from the first.
async fn arrives(from: &UdpSocket, what: &[u8], to: SocketAddr, at: &UdpSocket) -> bool {
    let mut packet = [0; 512];
    for _ in 0..TRIES {
        // A firewall may reject a packet, which the next call reports.
        let _ = from.send_to(what, to).await;
        if let Ok(Ok(_)) = tokio::time::timeout(ANSWER_MAX, at.recv_from(&mut packet)).await {
            return true;
        }
    }
    false
}

/// A socket in a new network namespace that is attached as a pod. The namespace is removed with the socket.
async fn pod(network: &NodeNetwork, name: &str) -> Result<(UdpSocket, Ipv4Addr), NetworkError> {
    let made = netns_thread::run("network check", || {
        unshare(CloneFlags::CLONE_NEWNET)?;
        File::open("/proc/thread-self/ns/net")
    });
    let namespace = made.await.map_err(failed)?;
    let link = PodLink { uid: name.to_owned(), settings: PodNetworkSettings::default() };
    let path = format!("/proc/self/fd/{}", namespace.as_raw_fd());
    let address = network.attach(&link, path.as_ref()).await?;
    let bound = netns_thread::run("network check", move || {
        setns(&namespace, CloneFlags::CLONE_NEWNET)?;
        let socket = std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        socket.set_nonblocking(true).map(|()| socket)
    });
    Ok((UdpSocket::from_std(bound.await.map_err(failed)?).map_err(failed)?, address))
}

fn failed(error: io::Error) -> NetworkError {
    NetworkError::io("running the pod connectivity check", error)
}
