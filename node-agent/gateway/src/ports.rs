//! The ports of the gateway, which open and close as the table of routes says.

use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use copepod_base::task;
use copepod_daemons::succession;
use socket2::{SockRef, Type};
use tokio::{
    net::TcpListener,
    sync::{mpsc, watch},
};
use tokio_util::task::AbortOnDropHandle;

use crate::{
    client_limit::ClientLimit, client_patience, connections, datagrams::DatagramPorts, port_sockets, proxy::Proxy,
    workers::Workers,
};

/// Somebody else may have the port, and end.
const BIND_AGAIN: Duration = Duration::from_secs(5);
const SAID_AGAIN: Duration = Duration::from_secs(600);

/// How long requests may go on when nothing is left to serve.
const DRAIN_MAX: Duration = Duration::from_secs(60);

/// How long connections may go on after another gateway has taken over. WebSockets and database sessions last for hours;
/// the limit keeps a replaced binary from serving for ever.
const REPLACED_MAX: Duration = Duration::from_secs(24 * 3600);

const BACKLOG: i32 = 4096;

pub struct Ports {
    proxy: Arc<Proxy>,
    workers: Arc<Workers>,
    limit: ClientLimit,
    /// By number, what tells a port to close.
    open: BTreeMap<u16, watch::Sender<bool>>,
    datagrams: DatagramPorts,
    tasks: Vec<AbortOnDropHandle<()>>,
}

impl Ports {
    pub fn new(proxy: Arc<Proxy>, workers: Workers) -> Ports {
        let (limit, open, tasks) = (ClientLimit::default(), BTreeMap::new(), Vec::new());
        Ports { proxy, workers: Arc::new(workers), limit, open, datagrams: DatagramPorts::default(), tasks }
    }

    /// Opens and closes what the table says. Those that are free are open when it returns.
    pub fn follow_table(&mut self) {
        self.datagrams.follow_table(&self.proxy);
        let wanted = self.proxy.table().port_numbers();
        self.open.retain(|port, close| {
            let is_wanted = wanted.contains(port);
            if !is_wanted {
                close.send_replace(true);
            }
            is_wanted
        });
        for port in wanted {
            if self.open.contains_key(&port) {
                continue;
            }
            let close = watch::Sender::new(false);
            for address in port_sockets::any_addresses(port) {
                let (listener, serving) = (bind(address).ok(), (self.proxy.clone(), self.workers.clone()));
                let listening = listen(address, listener, serving, self.limit.clone(), close.subscribe());
                self.tasks.push(AbortOnDropHandle::new(task::essential_until_done("gateway listener", listening)));
            }
            self.open.insert(port, close);
        }
        self.tasks.retain(|task| !task.is_finished());
    }

    /// Runs a task that `drain` waits for.
    pub fn before_exit(&mut self, work: impl Future<Output = ()> + Send + 'static) {
        self.tasks.push(AbortOnDropHandle::new(task::isolated("gateway handover", work)));
    }

    /// Serves the connections that there are, and takes no others.
    pub async fn drain(self) {
        let is_replaced = !self.proxy.table().is_empty();
        if is_replaced {
            tokio::time::sleep(succession::SETTLE_TIME).await;
        }
        drop(self.datagrams);
        for close in self.open.values() {
            close.send_replace(true);
        }
        let ended = async {
            for running in self.tasks {
                let _ = running.await;
            }
        };
        let _ = tokio::time::timeout(if is_replaced { REPLACED_MAX } else { DRAIN_MAX }, ended).await;
    }
}

/// Serves a port until it is to be closed and all requests are answered.
async fn listen(
    address: SocketAddr,
    listener: Option<TcpListener>,
    (proxy, workers): (Arc<Proxy>, Arc<Workers>),
    limit: ClientLimit,
    mut close: watch::Receiver<bool>,
) {
    let port = address.port();
    let listener = match listener {
        Some(listener) => listener,
        None => tokio::select! {
            listener = bind_when_free(address) => listener,
            () = closed(&mut close) => return,
        },
    };
    if let Err(error) = client_patience::limit_silence(&SockRef::from(&listener), proxy.client_pause_max) {
        tracing::warn!(%error, port, "failed to set a port's timeouts; clients that stop reading are not ended");
    }
    // Each connection holds a sender, so the receiver hears when there is none left.
    let (alive, mut ended) = mpsc::channel::<()>(1);
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = closed(&mut close) => break,
        };
        let (stream, client) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                // Out of file descriptors, mostly: some are free again soon.
                tracing::warn!(%error, port, "failed to accept a connection");
                tokio::time::sleep(Duration::from_millis(50)).await;
                continue;
            }
        };
        // One too many is closed without a word, which costs the least.
        let Some(seat) = limit.take(client.ip(), || proxy.table().is_proxy(client.ip())) else { continue };
        let Ok(stream) = stream.into_std() else { continue };
        let held = (seat, alive.clone());
        workers.serve(connections::serve(stream, client, port, proxy.clone(), held, close.clone()));
    }
    drop((listener, alive));
    ended.recv().await;
}

async fn closed(close: &mut watch::Receiver<bool>) {
    // Whoever could say so is gone: that is the same.
    let _ = close.wait_for(|close| *close).await;
}

async fn bind_when_free(address: SocketAddr) -> TcpListener {
    let mut said: Option<Instant> = None;
    loop {
        match bind(address) {
            Ok(listener) => return listener,
            Err(error) if said.is_none_or(|said| said.elapsed() > SAID_AGAIN) => {
                tracing::warn!(%error, %address, "failed to bind a port; retrying until it is free");
                said = Some(Instant::now());
            }
            Err(_) => (),
        }
        tokio::time::sleep(BIND_AGAIN).await;
    }
}

fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = port_sockets::bind(address, Type::STREAM)?;
    socket.listen(BACKLOG)?;
    succession::prefer_successor(&socket);
    TcpListener::from_std(socket.into())
}
