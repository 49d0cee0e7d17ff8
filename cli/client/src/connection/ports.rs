//! Tries whether a TCP port of a machine can be reached from here.

use std::{fmt, io, net::SocketAddr, time::Duration};

use tokio::{net::TcpStream, time::timeout};

/// Enough for one lost packet, which TCP repeats after a second. Only a port that does not answer takes this long.
pub const DIAL_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PortAnswer {
    Accepted,
    /// The machine has answered, but nothing listens. Some firewalls answer like this too.
    Refused,
    /// The packets were dropped, or rejected on their way.
    Blocked(String),
}

impl PortAnswer {
    /// Connects, and closes the connection without sending anything.
    pub async fn of(address: SocketAddr) -> PortAnswer {
        match timeout(DIAL_TIMEOUT, TcpStream::connect(address)).await {
            Ok(Ok(_)) => PortAnswer::Accepted,
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => PortAnswer::Refused,
            Ok(Err(error)) => PortAnswer::Blocked(error.kind().to_string()),
            Err(_) => PortAnswer::Blocked(format!("no response within {} s", DIAL_TIMEOUT.as_secs())),
        }
    }

    pub fn is_blocked(&self) -> bool {
        matches!(self, PortAnswer::Blocked(_))
    }
}

impl fmt::Display for PortAnswer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            PortAnswer::Accepted => "connection accepted",
            PortAnswer::Refused => "connection refused",
            PortAnswer::Blocked(why) => why,
        })
    }
}

/// Says how to open a port. `command` is that for the machine's own firewall, if it has one.
pub fn firewall_advice(machine: &str, command: Option<&str>) -> String {
    match command {
        Some(command) => format!("on {machine}, run `{command}` as root, and check its provider's firewall"),
        None => format!("check the provider's firewall or security group of {machine}"),
    }
}
