//! `copepod dns`: the process that serves DNS, also while the agent restarts or is away.
//!
//! It keeps its state in memory, and no capability. A successor listens at the same port before this one ends
//! (`copepod_daemons::succession`).

use std::{
    ffi::OsString,
    io,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};

use copepod_base::{lock, task};
use copepod_daemons::ControlLink;
use tokio::{
    net::{UdpSocket, UnixListener},
    sync::Notify,
    task::JoinSet,
};

use super::{
    control::{DnsRequest, DnsStatus},
    nameservers::HostNameservers,
    resolv_conf::RESOLV_CONF,
    server::{DnsServer, RunningDnsServer},
};
use crate::NetworkLayout;

/// Time for the queries that a retiring process has: as long as their clients wait.
const RETIRE_TIME: Duration = Duration::from_secs(5);

/// While no agent is connected, the process looks this often whether it is still needed.
const LOOK_INTERVAL: Duration = Duration::from_secs(10);
const ANSWER_MAX: Duration = Duration::from_secs(1);

const DNS_PORT: u16 = 53;

/// A server that does what an agent says.
pub struct DnsService {
    server: Arc<DnsServer>,
    running: Mutex<Option<RunningDnsServer>>,
    retired: Notify,
}

impl DnsService {
    /// `resolv_conf` names the machine's own name servers.
    pub fn new(layout: &NetworkLayout, resolv_conf: PathBuf) -> DnsService {
        let server = Arc::new(DnsServer::new(layout, HostNameservers::new(resolv_conf, layout.dns)));
        DnsService { server, running: Mutex::default(), retired: Notify::new() }
    }

    pub fn obey(&self, request: DnsRequest) -> io::Result<DnsStatus> {
        let mut running = lock(&self.running);
        match request {
            DnsRequest::Update(update) => self.server.update(update),
            DnsRequest::Listen(port) if running.is_none() => *running = Some(self.server.listen(port)?),
            DnsRequest::Retire => self.retired.notify_one(),
            DnsRequest::Describe | DnsRequest::Listen(_) => {}
        }
        let layout = &self.server.layout;
        Ok(DnsStatus {
            address: layout.dns,
            domain: layout.domain.clone(),
            port: running.as_ref().map(|it| it.port),
            dead_nameservers: self.server.dead_nameservers(),
        })
    }

    /// Whether it serves nothing: the node was removed, or another process answers the queries. That happens if an
    /// agent starts a successor, and fails before it has retired this process.
    async fn is_unused(&self, socket: &Path) -> bool {
        let has_directory = socket.parent().is_none_or(|directory| directory.try_exists().unwrap_or(true));
        let bound = UdpSocket::bind((self.server.layout.dns, 0)).await;
        let has_address = !bound.is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable);
        if !has_directory || !has_address || lock(&self.running).is_none() {
            return true;
        }
        let before = self.server.n_datagrams();
        let exchange = async {
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
            socket.connect((self.server.layout.dns, DNS_PORT)).await?;
            socket.send(&super::question(&self.server.layout.domain)).await?;
            socket.recv(&mut [0; 512]).await
        };
        let is_answered = matches!(tokio::time::timeout(ANSWER_MAX, exchange).await, Ok(Ok(_)));
        is_answered && self.server.n_datagrams() == before
    }
}

/// `copepod dns SOCKET ADDRESS DOMAIN`. Returns the exit code. Call it before any thread starts.
pub fn main(arguments: &[OsString]) -> u8 {
    let Some((socket, layout)) = parse(arguments) else {
        eprintln!("error: `copepod dns` is started by the agent");
        return 2;
    };
    let serving = run(socket, &layout);
    let dropped = copepod_daemons::keep_capabilities(&[]);
    let runtime = dropped.and_then(|()| tokio::runtime::Builder::new_current_thread().enable_all().build());
    match runtime.and_then(|runtime| runtime.block_on(task::exit_on_panic("DNS control", serving))) {
        Ok(()) => 0,
        Err(error) => {
            tracing::error!(%error, "the DNS process failed");
            1
        }
    }
}

fn parse(arguments: &[OsString]) -> Option<(&Path, NetworkLayout)> {
    let [socket, address, domain] = arguments else { return None };
    let dns = address.to_str()?.parse().ok()?;
    let layout = NetworkLayout { dns, domain: domain.to_str()?.to_owned(), ..NetworkLayout::default() };
    Some((Path::new(socket), layout))
}

async fn run(socket: &Path, layout: &NetworkLayout) -> io::Result<()> {
    let listener = UnixListener::bind(socket)?;
    let service = Arc::new(DnsService::new(layout, RESOLV_CONF.into()));
    let mut agents = JoinSet::new();
    loop {
        tokio::select! {
            link = ControlLink::accept(&listener) => {
                task::isolated_in(&mut agents, "DNS control connection", hear(link, service.clone()));
            }
            Some(_) = agents.join_next() => {}
            () = service.retired.notified() => break,
            () = tokio::time::sleep(LOOK_INTERVAL), if agents.is_empty() => if service.is_unused(socket).await { break },
        }
    }
    drop(listener);
    tokio::time::sleep(RETIRE_TIME).await;
    Ok(())
}

async fn hear(mut link: ControlLink, service: Arc<DnsService>) -> io::Result<()> {
    loop {
        let request = link.read().await?;
        link.write(&service.obey(request).map_err(|error| error.to_string())).await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_successor_listens_at_the_port_of_the_running_server() {
        let layout = NetworkLayout { dns: Ipv4Addr::new(127, 0, 53, 7), ..NetworkLayout::default() };
        let running = DnsService::new(&layout, PathBuf::new());
        let port = running.obey(DnsRequest::Listen(0)).unwrap().port.unwrap();

        let successor = DnsService::new(&layout, PathBuf::new());
        assert_eq!(successor.obey(DnsRequest::Listen(port)).unwrap().port, Some(port));
    }
}
