//! Connections to ports of a pod for remote clients.
//!
//! For `port-forward`, they are opened inside the pod's network namespace, to its loopback. So they reach programs that
//! only listen there, and no policy for the pod's address applies. All others (proxies, webhooks, aggregated API
//! servers) use the pod's address, and reach what everybody can reach.

use std::{
    fs::File,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use copepod_api::Status;
use copepod_base::task;
use copepod_proto::nodes::{PortForwardRequest, TunnelData};
use nix::sched::{CloneFlags, setns};
use tokio::net::{TcpSocket, TcpStream};
use tonic::Streaming;

use super::PodStreams;
use crate::frames::{TunnelSender, carry, failed};

/// How long connecting to a pod may take.
const CONNECT_MAX: Duration = Duration::from_secs(5);

impl PodStreams {
    /// Serves one connection. An error is returned before anything is sent.
    pub async fn forward(
        &self,
        request: &PortForwardRequest,
        up: &TunnelSender,
        down: &mut Streaming<TunnelData>,
    ) -> Result<(), Status> {
        self.require_containers()?;
        let port = u16::try_from(request.port).map_err(|_| Status::bad_request("invalid port"))?;
        let place = self.place(request)?;
        let shown = match &place {
            ForwardTarget::Inside(_) => format!("localhost:{port} inside the pod"),
            ForwardTarget::At(ip) => SocketAddr::from((*ip, port)).to_string(),
        };
        let stream = match tokio::time::timeout(CONNECT_MAX, dial(place, port)).await {
            Ok(Ok(stream)) => stream,
            Ok(Err(error)) => return Err(failed(format!("failed to connect to {shown}: {error}"))),
            Err(_) => return Err(failed(format!("{shown} is not responding"))),
        };
        let (from, to) = stream.into_split();
        carry(from, to, up, down, &format!("port {port} inside the pod")).await
    }

    /// The target of a request. Without a pod, it is the machine itself.
    fn place(&self, request: &PortForwardRequest) -> Result<ForwardTarget, Status> {
        let at = |ips: &[String]| {
            let ip = ips.first().and_then(|ip| ip.parse().ok());
            ip.map(ForwardTarget::At).ok_or_else(|| failed(format!("pod {:?} has no IP address yet", request.pod)))
        };
        if request.pod.is_empty() {
            return at(&self.node.host_ips);
        }
        let handle = self.find(&request.namespace, &request.pod, &request.uid)?;
        let view = handle.view.borrow();
        let sandbox =
            view.sandbox.as_ref().ok_or_else(|| failed(format!("pod {:?} is not running yet", request.pod)))?;
        match self.runtime.network_namespace(sandbox) {
            Some(namespace) if !request.at_address => Ok(ForwardTarget::Inside(namespace)),
            _ => at(&view.ips),
        }
    }
}

/// The target of a connection.
enum ForwardTarget {
    /// The loopback of this network namespace.
    Inside(PathBuf),
    /// An address that this machine can reach.
    At(IpAddr),
}

async fn dial(place: ForwardTarget, port: u16) -> io::Result<TcpStream> {
    let namespace = match place {
        ForwardTarget::Inside(namespace) => namespace,
        ForwardTarget::At(ip) => return TcpStream::connect((ip, port)).await,
    };
    let first = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    match socket_in(&namespace, first).await?.connect(first).await {
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            let second = SocketAddr::from((Ipv6Addr::LOCALHOST, port));
            let other = socket_in(&namespace, second).await?.connect(second).await;
            // The first error says more, because few pods listen with the other address family.
            other.map_err(|_| error)
        }
        other => other,
    }
}

/// Creates a socket in a network namespace, to which it then belongs. This takes a thread that enters the namespace,
/// and then ends.
async fn socket_in(namespace: &Path, address: SocketAddr) -> io::Result<TcpSocket> {
    let namespace = File::open(namespace)?;
    let (sender, made) = tokio::sync::oneshot::channel();
    task::isolated_thread("in-pod", move || {
        let make = || -> io::Result<TcpSocket> {
            setns(&namespace, CloneFlags::CLONE_NEWNET)?;
            if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }
        };
        let _ = sender.send(make());
    })?;
    made.await.map_err(io::Error::other)?
}
