//! Finds out at which address SSH has reached a machine.
//!
//! Only this side knows the address that it dialled, and only the machine knows its interfaces and settings. So the
//! result goes to the machine's installer in an environment variable, and the installer decides.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use copepod_api::{cluster_network::check_usable, validation::names};
use serde::{Deserialize, Serialize};
use tokio::{net::lookup_host, time::timeout};

use super::shell::{self, RootShell};

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// The IPv4 address that leads to a machine, and the host as SSH dialled it. Both are `None` if SSH used a port forward.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReachedAddress {
    pub address: Option<Ipv4Addr>,
    pub name: Option<String>,
}

impl ReachedAddress {
    /// The environment variable in which the machine's installer gets this as JSON.
    pub const VARIABLE: &str = "COPEPOD_REACHED_BY_SSH";
}

/// Both ends' view of an SSH connection.
pub struct SshRoute {
    /// The host that ssh dials, after its configuration has replaced an alias.
    pub host: Option<String>,
    port: Option<u16>,
    has_proxy: bool,
    /// The addresses of `host`.
    dialled: BTreeSet<IpAddr>,
    /// The machine's end of the connection.
    accepted_at: Option<SocketAddr>,
}

impl SshRoute {
    pub async fn of(shell: &RootShell, options: &[String]) -> SshRoute {
        let configuration = shell::configuration(&shell.destination, options).await.unwrap_or_default();
        let mut route = SshRoute::parse(&configuration, &shell.connection);

        // A jump host resolves the name itself, and may get another address than this machine would.
        if !route.has_proxy
            && let Some(host) = route.host.clone()
            && let Ok(Ok(found)) = timeout(LOOKUP_TIMEOUT, lookup_host((host, 0_u16))).await
        {
            route.dialled.extend(found.map(|socket| socket.ip()));
        }

        route
    }

    /// Whether other ports of `host` can be expected to lead from here to the machine.
    pub fn is_direct(&self) -> bool {
        !self.has_proxy && !self.is_port_forward()
    }

    pub fn reached(&self) -> ReachedAddress {
        let accepted_at = self.accepted_at.and_then(|socket| usable_ipv4(socket.ip()));
        if self.is_port_forward() {
            return ReachedAddress::default();
        }

        let dialled: Vec<Ipv4Addr> = self.dialled.iter().copied().filter_map(usable_ipv4).collect();
        let address = match dialled[..] {
            [only] => Some(only),
            _ => accepted_at,
        };
        let name =
            self.host.clone().filter(|host| host.parse::<IpAddr>().is_ok() || names::dns_subdomain(host).is_ok());

        ReachedAddress { address, name }
    }

    /// Reads the output of `ssh -G`, and the machine's `SSH_CONNECTION`.
    fn parse(configuration: &str, connection: &str) -> SshRoute {
        let host = setting(configuration, "hostname");
        let accepted_at = match connection.split_whitespace().collect::<Vec<_>>()[..] {
            [_, _, address, port] => address.parse::<IpAddr>().ok().zip(port.parse::<u16>().ok()),
            _ => None,
        };

        SshRoute {
            host: host.map(str::to_owned),
            port: setting(configuration, "port").and_then(|port| port.parse().ok()),
            has_proxy: ["proxyjump", "proxycommand"].iter().any(|key| setting(configuration, key).is_some()),
            dialled: host.and_then(|host| host.parse::<IpAddr>().ok()).into_iter().collect(),
            accepted_at: accepted_at.map(|(address, port)| SocketAddr::new(address.to_canonical(), port)),
        }
    }

    /// Whether the dialled address is that of a tunnel or a router. 1:1 NAT never changes the port.
    fn is_port_forward(&self) -> bool {
        if self.dialled.iter().any(IpAddr::is_loopback) || self.host.as_deref() == Some("localhost") {
            return true;
        }

        self.accepted_at.is_some_and(|socket| {
            !self.dialled.contains(&socket.ip()) && (socket.ip().is_loopback() || Some(socket.port()) != self.port)
        })
    }
}

fn setting<'a>(configuration: &'a str, key: &str) -> Option<&'a str> {
    configuration.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' ')).filter(|value| *value != "none")
}

fn usable_ipv4(address: IpAddr) -> Option<Ipv4Addr> {
    match address {
        IpAddr::V4(ipv4) if check_usable(address.into()).is_ok() => Some(ipv4),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_counts_unless_only_one_of_its_ports_leads_to_the_machine() {
        for (configuration, accepted_at, expected, is_direct) in [
            ("hostname 192.168.77.21\nport 22", "192.168.77.21 22", Some("192.168.77.21"), true),
            ("hostname 203.0.113.10\nport 2222", "172.31.0.10 2222", Some("203.0.113.10"), true),
            ("hostname 203.0.113.10\nport 22", "", Some("203.0.113.10"), true),
            ("hostname 2001:db8::1\nport 22", "2001:db8::1 22", None, true),
            ("hostname 127.0.0.1\nport 22", "10.0.2.15 22", None, false),
            ("hostname 203.0.113.10\nport 2201", "192.168.1.5 22", None, false),
            ("hostname 203.0.113.10\nport 22", "127.0.0.1 22", None, false),
            ("hostname inner\nport 22\nproxyjump bastion", "10.9.0.2 22", Some("10.9.0.2"), false),
        ] {
            let route = SshRoute::parse(configuration, &format!("198.51.100.1 50000 {accepted_at}"));
            let address = route.reached().address.map(|address| address.to_string());

            assert_eq!((address.as_deref(), route.is_direct()), (expected, is_direct), "{configuration}");
        }
    }
}
