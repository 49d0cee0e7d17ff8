//! The sockets on which the programs of a network namespace listen.

use std::{
    fs::File,
    io::{self, BufRead, BufReader},
    net::IpAddr,
    path::Path,
};

use copepod_interfaces::network::ListeningPorts;
use nix::sched::{CloneFlags, setns};

use crate::{
    netns_thread,
    sock_diag::{ListeningSocket, tcp_listeners},
};

/// The state of a TCP socket that listens, and that of a UDP socket that is not connected.
const TCP_LISTEN: &str = "0A";
const UDP_UNCONNECTED: &str = "07";

/// The first port that the kernel assigns automatically. UDP clients have such ports, and need not be connected.
const FIRST_EPHEMERAL_PORT: u16 = 32768;

/// Returns the ports on which the programs of a pod listen, including those on its loopback interface.
pub async fn pod_listening_ports(netns: &Path) -> io::Result<ListeningPorts> {
    let netns = netns.to_owned();
    let work = move || {
        setns(File::open(netns)?, CloneFlags::CLONE_NEWNET)?;
        let ports = |protocol| listening_sockets(protocol).map(|sockets| sockets.into_iter().map(|socket| socket.port));
        let udp = ports("UDP")?.filter(|port| *port < FIRST_EPHEMERAL_PORT).collect();
        Ok(ListeningPorts { tcp: ports("TCP")?.collect(), udp })
    };
    netns_thread::run("pod listeners", work).await
}

/// Returns the sockets of `TCP` or `UDP` in this thread's network namespace.
pub fn listening_sockets(protocol: &str) -> io::Result<Vec<ListeningSocket>> {
    if protocol == "TCP"
        && let Ok(sockets) = tcp_listeners()
    {
        return Ok(sockets);
    }
    let table = protocol.to_lowercase();
    let mut sockets = read_table(&table, protocol)?;
    sockets.extend(read_table(&format!("{table}6"), protocol)?);
    Ok(sockets)
}

fn read_table(name: &str, protocol: &str) -> io::Result<Vec<ListeningSocket>> {
    let file = match File::open(format!("/proc/thread-self/net/{name}")) {
        // A kernel without IPv6.
        Err(error) if error.kind() == io::ErrorKind::NotFound && name.ends_with('6') => return Ok(Vec::new()),
        opened => opened?,
    };
    let mut sockets = Vec::new();
    for line in BufReader::new(file).lines().skip(1) {
        let line = line?;
        match (protocol, line.split_whitespace().nth(3)) {
            ("TCP", Some(TCP_LISTEN)) | ("UDP", Some(UDP_UNCONNECTED)) => sockets.extend(parse_line(&line)),
            // Listeners come first, and the connections after them may be very many.
            ("TCP", _) => break,
            _ => (),
        }
    }
    Ok(sockets)
}

fn parse_line(line: &str) -> Option<ListeningSocket> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let (address, port) = fields.get(1)?.split_once(':')?;
    // An address is printed as words of 32 bits, each in the byte order of the machine.
    let mut octets = Vec::new();
    for start in (0..address.len()).step_by(8) {
        octets.extend(u32::from_str_radix(address.get(start..start + 8)?, 16).ok()?.to_ne_bytes());
    }
    let address = match <[u8; 4]>::try_from(octets.as_slice()) {
        Ok(ipv4) => IpAddr::from(ipv4),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(octets).ok()?).to_canonical(),
    };
    let port = u16::from_str_radix(port, 16).ok()?;
    Some(ListeningSocket { address, port, uid: fields.get(7)?.parse().ok()?, inode: fields.get(9)?.parse().ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_endian = "little")]
    fn an_ipv4_address_of_an_ipv6_socket_counts_as_ipv4() {
        let line =
            "0: 0000000000000000FFFF0000010200C0:0050 00000000000000000000000000000000:0000 0A 0:0 00:0 0 33 0 77 1";
        assert_eq!(
            parse_line(line),
            Some(ListeningSocket { address: [192, 0, 2, 1].into(), port: 80, uid: 33, inode: 77 })
        );
    }
}
