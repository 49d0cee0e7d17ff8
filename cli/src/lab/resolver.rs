//! Lets the members of a lab use the host's name servers.
//!
//! Members read the host's `/etc/resolv.conf`, but have network namespaces of their own. There, 127.0.0.53 of
//! systemd-resolved and 127.0.0.11 of Docker lead nowhere, and a server on the host may refuse their addresses. Another
//! file for the members would take mount namespaces, which would hide the mounts of a node from its next agent.
//!
//! So one process stays in the host's namespace, and has sockets on the loopback of each member. Rules in the member's
//! namespace send queries for each name server to these sockets, and the process repeats the queries from the host. Port
//! 53 of a node stays free for pods.

use std::{
    fs::{self, File},
    io::{self, Read},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    process::{Child, Stdio},
    sync::Arc,
    time::Duration,
};

use copepod_base::task;
use copepod_client::error::{CliError, CliResult, ErrorContext};
use nix::{
    net::if_::if_nametoindex,
    sched::{CloneFlags, setns},
};
use tokio::{
    net::{TcpListener, TcpStream, UdpSocket},
    sync::Semaphore,
    task::JoinSet,
    time::timeout,
};

use super::{Lab, LabMember, Ledger, process};
use crate::os::process::{TrackedProcess, system};

const RESOLV_CONF: &str = "/etc/resolv.conf";
const PORT: u16 = 53;

/// The nftables table in each member's namespace.
const TABLE: &str = "inet host_resolver";

/// How often the process checks whether the name servers have changed, or the lab is gone.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// How long a query or a connection may take. Clients give up earlier.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// The largest message over UDP that resolvers ask for.
const MESSAGE_BYTES_MAX: usize = 4096;

/// The queries and connections that are relayed at the same time. More are dropped, and their clients retry.
static EXCHANGES: Semaphore = Semaphore::const_new(512);

/// A resolver process that may not serve yet.
pub struct StartingResolver(Child);

/// Starts the lab's resolver process, and ends the previous one. The members' namespaces must exist.
pub fn start(lab: &Lab, ledger: &mut Ledger) -> CliResult<StartingResolver> {
    if let Some(previous) = &ledger.resolver {
        previous.kill();
    }

    let mut command = process::detached(process::own_program()?, &lab.log("resolver"))?;
    command.args(["lab", "resolver"]).stdout(Stdio::piped());
    let child = command.spawn().context("cannot start the resolver of the local cluster")?;
    ledger.resolver = TrackedProcess::of(child.id() as i32);
    ledger.write(lab)?;

    Ok(StartingResolver(child))
}

impl StartingResolver {
    /// Waits until the members can resolve names. A cluster that needs no outside name works without that.
    pub fn wait(self, lab: &Lab) {
        let mut answer = [0];
        let has_answered = self.0.stdout.is_some_and(|mut output| output.read_exact(&mut answer).is_ok());
        if !has_answered || answer != *b"y" {
            eprintln!("warning: nodes may not resolve outside names; see {}", lab.log("resolver").display());
        }
    }
}

/// Runs the resolver process, until it is killed or the lab's bridge is gone.
pub async fn run(lab: &Lab) -> CliResult {
    copepod_client::os::allow_many_connections();
    let ledger = Ledger::expected(lab)?;
    let bridge = if_nametoindex(lab.bridge().as_str()).context(lab.bridge())?;

    let mut servers = host_name_servers();
    let (mut _relays, is_complete) = serve(lab, &ledger, &servers)?;
    println!("{}", if is_complete { "y" } else { "n" });

    while if_nametoindex(lab.bridge().as_str()) == Ok(bridge) {
        tokio::time::sleep(RELOAD_INTERVAL).await;
        let current = host_name_servers();
        if current != servers {
            servers = current;
            (_relays, _) = serve(lab, &ledger, &servers)?;
        }
    }

    Ok(())
}

fn host_name_servers() -> Vec<IpAddr> {
    name_servers(&fs::read_to_string(RESOLV_CONF).unwrap_or_default())
}

/// Returns the servers of a `resolv.conf` that can be relayed. An address with a zone cannot, because members do not have
/// the host's interfaces. If the file lists no server, resolvers ask the local machine (resolv.conf(5)).
fn name_servers(resolv_conf: &str) -> Vec<IpAddr> {
    let lines = resolv_conf.lines().filter_map(|line| line.strip_prefix("nameserver"));
    let listed: Vec<&str> = lines.filter_map(|rest| rest.split_whitespace().next()).collect();
    if listed.is_empty() {
        return vec![Ipv4Addr::LOCALHOST.into()];
    }

    listed.into_iter().filter_map(|address| address.parse().ok()).collect()
}

/// Relays the queries of all members until the tasks are dropped. Also returns whether that works for all of them.
fn serve(lab: &Lab, ledger: &Ledger, servers: &[IpAddr]) -> CliResult<(JoinSet<()>, bool)> {
    let host = File::open("/proc/thread-self/ns/net").context("the host's network namespace")?;
    let mut relays = JoinSet::new();
    let mut is_complete = true;

    // The process has one thread, so no task runs while it is in another namespace.
    for member in ledger.members(lab) {
        let has_ipv6 = ledger.ipv6.is_some() && !ledger.behind_nat.contains(&member.name);
        if let Err(failure) = enter_and_intercept(&member, has_ipv6, servers, &mut relays) {
            eprintln!("{}: {}", member.name, failure.message);
            is_complete = false;
        }
        setns(&host, CloneFlags::CLONE_NEWNET).context("cannot return to the host's network namespace")?;
    }

    Ok((relays, is_complete))
}

/// Moves the thread into a member's namespace, and directs the member's queries to new relays.
fn enter_and_intercept(member: &LabMember, has_ipv6: bool, servers: &[IpAddr], relays: &mut JoinSet<()>) -> CliResult {
    let namespace = File::open(member.namespace_path()).context(&member.namespace)?;
    setns(&namespace, CloneFlags::CLONE_NEWNET).context(&member.namespace)?;

    let mut rules = String::new();
    for &address in servers {
        let (family, loopback, has_route): (_, IpAddr, _) = match address {
            IpAddr::V4(_) => ("ip", Ipv4Addr::LOCALHOST.into(), !member.is_ipv6_only),
            IpAddr::V6(_) => ("ip6", Ipv6Addr::LOCALHOST.into(), has_ipv6),
        };
        let (udp, tcp) = match open_relays(loopback, SocketAddr::new(address, PORT), relays) {
            Ok(sockets) => sockets,
            // A machine without IPv6 cannot use this server either.
            Err(_) if address.is_ipv6() => continue,
            Err(error) => return Err(error).context("cannot listen on the loopback"),
        };

        // A packet without a route never reaches the rules.
        if !has_route && !address.is_loopback() {
            system("ip", &["route", "replace", "local", &address.to_string(), "dev", "lo"], "")?;
        }
        rules += &format!("{family} daddr {address} udp dport {PORT} dnat {family} to {udp}\n");
        rules += &format!("{family} daddr {address} tcp dport {PORT} dnat {family} to {tcp}\n");
    }

    let chain = format!("chain queries {{\ntype nat hook output priority -110;\n{rules}}}");
    let script = format!("table {TABLE} {{}}\ndelete table {TABLE}\ntable {TABLE} {{\n{chain}\n}}\n");
    system("nft", &["-f", "-"], &script)?;

    if rules.is_empty() {
        return Err(CliError::new(format!(
            "no name server in {RESOLV_CONF} can be used; add one with an IPv4 address"
        )));
    }

    Ok(())
}

/// Starts relays to one name server. Returns their addresses for UDP and for TCP.
fn open_relays(loopback: IpAddr, server: SocketAddr, relays: &mut JoinSet<()>) -> io::Result<(SocketAddr, SocketAddr)> {
    let udp = std::net::UdpSocket::bind((loopback, 0))?;
    let tcp = std::net::TcpListener::bind((loopback, 0))?;
    udp.set_nonblocking(true)?;
    tcp.set_nonblocking(true)?;
    let addresses = (udp.local_addr()?, tcp.local_addr()?);

    task::isolated_in(relays, "DNS relay", relay_queries(Arc::new(UdpSocket::from_std(udp)?), server));
    task::isolated_in(relays, "DNS relay", relay_connections(TcpListener::from_std(tcp)?, server));
    Ok(addresses)
}

async fn relay_queries(socket: Arc<UdpSocket>, server: SocketAddr) {
    let mut buffer = vec![0; MESSAGE_BYTES_MAX];
    loop {
        let Ok((length, client)) = socket.recv_from(&mut buffer).await else { continue };
        let Ok(turn) = EXCHANGES.try_acquire() else { continue };

        let query = buffer[..length].to_vec();
        let socket = socket.clone();
        task::isolated("DNS query", async move {
            let _turn = turn;
            // After an error, the client should try its next server at once, as it would on the host.
            let Ok(response) = timeout(EXCHANGE_TIMEOUT, ask(server, &query)).await else { return };
            if let Some(response) = response.ok().or_else(|| server_failure(query)) {
                let _ = socket.send_to(&response, client).await;
            }
        });
    }
}

async fn ask(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let any: IpAddr = if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(query).await?;

    let mut response = Vec::with_capacity(MESSAGE_BYTES_MAX);
    socket.recv_buf(&mut response).await?;
    Ok(response)
}

/// Turns a query into its response with the code SERVFAIL (RFC 1035, 4.1.1).
fn server_failure(mut message: Vec<u8>) -> Option<Vec<u8>> {
    let [_, _, flags, code, ..] = message.as_mut_slice() else { return None };
    *flags |= 0x80;
    *code = 0x82;

    Some(message)
}

async fn relay_connections(listener: TcpListener, server: SocketAddr) {
    loop {
        let Ok((mut client, _)) = listener.accept().await else {
            tokio::time::sleep(RELOAD_INTERVAL).await;
            continue;
        };
        let Ok(turn) = EXCHANGES.try_acquire() else { continue };

        task::isolated("DNS connection", async move {
            let _turn = turn;
            let relay =
                async { tokio::io::copy_bidirectional(&mut client, &mut TcpStream::connect(server).await?).await };
            let _ = timeout(EXCHANGE_TIMEOUT, relay).await;
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_servers_are_those_that_a_resolver_would_ask() {
        let listed = |text: &str| name_servers(text).iter().map(IpAddr::to_string).collect::<Vec<_>>().join(" ");

        assert_eq!(listed("# nameserver 192.0.2.9\nnameserver 127.0.0.53 # stub\nnameserver\t::1\n"), "127.0.0.53 ::1");
        assert_eq!(listed("search example.org\n"), "127.0.0.1");
        assert_eq!(listed("nameserver fe80::1%eth0\nnameserver 192.0.2.9\n"), "192.0.2.9");
        assert_eq!(listed("nameserver fe80::1%eth0\n"), "");
    }

    #[test]
    fn a_failure_keeps_the_id_and_the_question() {
        assert_eq!(server_failure(vec![7, 9, 0x01, 0x20, 0, 1]), Some(vec![7, 9, 0x81, 0x82, 0, 1]));
        assert_eq!(server_failure(vec![7, 9]), None);
    }
}
