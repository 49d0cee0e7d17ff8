//! The gateway of a node: HTTP, TLS, TCP and UDP from the node's ports to the pods behind Ingresses and Gateways.
//!
//! It is a process of its own. The agent starts it and tells it what to serve (`control.rs`), and it serves on while the agent
//! restarts. It runs as nobody, and knows no API.
//!
//! A connection comes by `ports.rs` and `connections.rs`, its requests go through `requests.rs`, ask `table.rs` what becomes of them,
//! and reach a pod by `pods.rs`.
//!
//! Not here: HTTP/3.

mod access_log;
mod auth_files;
mod batched_stream;
mod client_headers;
mod client_limit;
mod client_patience;
mod connection_facts;
mod connections;
mod control;
mod datagrams;
mod demand;
mod difference;
mod escapes;
mod header_changes;
mod header_names;
mod holding;
mod metrics;
pub mod parsers;
mod pods;
mod port_sockets;
mod ports;
mod privileges;
mod proxy;
mod rate_limits;
mod refusal;
mod requests;
mod spool;
mod streams;
mod table;
mod tls;
mod workers;

use std::{
    ffi::OsString,
    os::unix::net::{UnixListener, UnixStream},
    path::Path,
    sync::Arc,
};

use access_log::LogFiles;
pub use control::GatewayLink;
use copepod_daemons::succession;
use proxy::Proxy;
use spool::SpoolSpace;
use workers::Workers;

/// `copepod gateway SOCKET [LOG [SPOOL]]`: serves what is said at the socket, until it is told to end. Must be called before any thread
/// starts, since each thread has rights of its own.
pub fn main(arguments: &[OsString]) -> i32 {
    let (socket, log, spool) = match arguments {
        [socket] => (socket, None, None),
        [socket, log] => (socket, Some(Path::new(log)), None),
        [socket, log, spool] => (socket, Some(Path::new(log)), Some(Path::new(spool))),
        _ => {
            eprintln!("error: `copepod gateway` is started by agents, with the path of its socket");
            return 2;
        }
    };
    match serve(Path::new(socket), log, spool) {
        Ok(()) => 0,
        Err(error) => {
            tracing::error!(%error, "the gateway cannot start");
            1
        }
    }
}

fn serve(socket: &Path, log: Option<&Path>, spool: Option<&Path>) -> std::io::Result<()> {
    let former = UnixStream::connect(succession::former_socket(socket)).ok();
    let control = control::bind(socket)?;
    // Without a log requests are served all the same.
    let log = log.and_then(|path| match LogFiles::open(path) {
        Ok(log) => Some(log),
        Err(error) => {
            tracing::warn!(%error, path = %path.display(), "failed to open the access log");
            None
        }
    });
    let spool_space = spool.and_then(|path| match SpoolSpace::open(path) {
        Ok(space) => Some(space),
        Err(error) => {
            tracing::warn!(%error, path = %path.display(), "failed to open the spool; long bodies cannot be buffered");
            None
        }
    });
    privileges::drop_all_but_ports()?;
    let proxy = Proxy::new(log, spool_space.unwrap_or_default())?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(copepod_base::task::exit_on_panic("gateway", run(control, proxy, former)))
}

/// Serves until the control socket says that it is over. `former` leads to the gateway that this one replaces.
async fn run(control: UnixListener, proxy: Proxy, former: Option<UnixStream>) -> std::io::Result<()> {
    let proxy = Arc::new(proxy);
    let mut ports = ports::Ports::new(proxy.clone(), Workers::start()?);
    let former = former.and_then(|former| GatewayLink::of(former).ok());
    let obeyed = tokio::select! {
        obeyed = control::obey(control, &proxy, &mut ports, former) => obeyed,
        () = proxy.close_idle_connections() => Ok(()),
    };
    ports.drain().await;
    obeyed
}

#[cfg(test)]
mod tests;
