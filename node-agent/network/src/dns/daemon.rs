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
    predecessor::{DnsSockets, FormerAgent},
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
    /// Not read until the server is told to listen.
    inherited: Mutex<Option<DnsSockets>>,
    retired: Notify,
}

impl DnsService {
    /// `resolv_conf` names the machine's own name servers.
    pub fn new(layout: &NetworkLayout, resolv_conf: PathBuf, inherited: Option<DnsSockets>) -> DnsService {
        let server = Arc::new(DnsServer::new(layout, HostNameservers::new(resolv_conf, layout.dns)));
        DnsService { server, running: Mutex::default(), inherited: Mutex::new(inherited), retired: Notify::new() }
    }

    pub fn obey(&self, request: DnsRequest) -> io::Result<DnsStatus> {
        let mut running = lock(&self.running);
        match request {
            DnsRequest::Update(update) => self.server.update(update),
            DnsRequest::Listen(port) if running.is_none() => {
                *running = Some(self.server.listen(port, lock(&self.inherited).take())?);
            }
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

    /// Whether it serves nothing. Version 0.2.0 does not know of this process: after a rollback its agent serves DNS itself
    /// and leads the queries to its own port, and its `uninstall` and `down` remove the address or the run directory.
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

/// `copepod dns SOCKET ADDRESS DOMAIN [PID]`, with the process of an agent whose sockets it takes over. Returns the exit
/// code. Call it before any thread starts.
pub fn main(arguments: &[OsString]) -> u8 {
    let Some((socket, layout, former_agent)) = parse(arguments) else {
        eprintln!("error: `copepod dns` is started by the agent");
        return 2;
    };
    let inherited = former_agent.and_then(|pid| {
        let taken = FormerAgent::open(pid).and_then(|agent| agent.dns_sockets(layout.dns));
        taken
            .inspect_err(|error| tracing::warn!(%error, "cannot take over the agent's DNS sockets; opening new ones"))
            .ok()?
    });
    let serving = run(socket, &layout, inherited);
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

fn parse(arguments: &[OsString]) -> Option<(&Path, NetworkLayout, Option<u32>)> {
    let ([socket, address, domain], rest) = arguments.split_first_chunk::<3>()?;
    let dns = address.to_str()?.parse().ok()?;
    let layout = NetworkLayout { dns, domain: domain.to_str()?.to_owned(), ..NetworkLayout::default() };
    let former_agent = match rest {
        [] => None,
        [pid] => Some(pid.to_str()?.parse().ok()?),
        _ => return None,
    };
    Some((Path::new(socket), layout, former_agent))
}

async fn run(socket: &Path, layout: &NetworkLayout, inherited: Option<DnsSockets>) -> io::Result<()> {
    let listener = UnixListener::bind(socket)?;
    let service = Arc::new(DnsService::new(layout, RESOLV_CONF.into(), inherited));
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
    use crate::dns::{control::DnsUpdate, question};

    #[tokio::test]
    async fn a_query_between_two_agents_waits_in_the_inherited_socket() {
        let layout = NetworkLayout { dns: Ipv4Addr::new(127, 0, 53, 7), ..NetworkLayout::default() };
        let agent = FormerAgent::open(std::process::id()).unwrap();
        assert!(agent.dns_sockets(layout.dns).unwrap().is_none());
        let listener = tokio::net::TcpListener::bind((layout.dns, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let datagrams = UdpSocket::bind(address).await.unwrap();
        let service = DnsService::new(&layout, PathBuf::new(), agent.dns_sockets(layout.dns).unwrap());
        drop((listener, datagrams));

        let client = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        client.connect(address).await.unwrap();
        client.send(&question(&layout.domain)).await.unwrap();
        assert_eq!(service.obey(DnsRequest::Listen(0)).unwrap().port, Some(address.port()));
        service.obey(DnsRequest::Update(DnsUpdate { is_whole: true, ..DnsUpdate::default() })).unwrap();
        tokio::time::timeout(Duration::from_secs(60), client.recv(&mut [0; 512])).await.unwrap().unwrap();

        let successor = DnsService::new(&layout, PathBuf::new(), None);
        assert_eq!(successor.obey(DnsRequest::Listen(address.port())).unwrap().port, Some(address.port()));
    }
}
