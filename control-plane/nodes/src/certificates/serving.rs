//! Certificates for the API that each node serves itself.
//!
//! They are signed by the authority that also signs the servers' certificates. So a node that had one for the address
//! of a server could pass for that server. A node gets one for the address that it connects from, unless that is a
//! server's: behind a load balancer on a server's machine, every node connects from there.

use std::net::{IpAddr, SocketAddr};

use tonic::Status;

/// The address that a call comes from. Whoever accepts connections adds it to the extensions of their requests.
#[derive(Clone, Copy, Debug)]
pub struct CallerAddress(pub IpAddr);

/// The address for a node's certificate, or why the node may not have the one that it asks for. `servers` are the names
/// and addresses under which clients look for servers.
pub fn address(requested: &str, origin: Option<IpAddr>, servers: &[String]) -> Result<IpAddr, Status> {
    let address: IpAddr = requested
        .parse()
        .map_err(|_| Status::invalid_argument(format!("invalid serving_address {requested:?}: not an IP address")))?;
    if address.is_loopback() || address.is_unspecified() {
        return Err(Status::permission_denied(format!("{address} is not specific to one machine")));
    }
    if origin != Some(address) {
        let origin = origin.map_or_else(|| "an unknown address".to_owned(), |origin| origin.to_string());
        return Err(Status::permission_denied(format!(
            "the node requests a serving certificate for {address} but connects from {origin}"
        )));
    }
    let is_meant = |server: &String| match server.parse::<SocketAddr>() {
        Ok(socket) => socket.ip() == address,
        Err(_) => server.parse() == Ok(address),
    };
    if servers.iter().any(is_meant) {
        return Err(Status::permission_denied(format!(
            "{address} belongs to a server; a node cannot get a certificate for it"
        )));
    }
    Ok(address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_serves_where_it_speaks_from_and_never_as_a_server() {
        let servers = ["10.0.0.1:6443", "s2.example.org:6443", "10.0.0.5"].map(str::to_owned);
        let may = |asked: &str, origin: &str| {
            let given = address(asked, origin.parse().ok(), &servers);
            given.map(|address| address.to_string()).map_err(|status| status.message().to_owned())
        };
        assert_eq!(may("10.0.0.9", "10.0.0.9").unwrap(), "10.0.0.9");
        for (asked, origin, why) in [
            ("10.0.0.8", "10.0.0.9", "connects from 10.0.0.9"),
            ("10.0.0.8", "", "an unknown address"),
            ("10.0.0.1", "10.0.0.1", "belongs to a server"),
            ("10.0.0.5", "10.0.0.5", "belongs to a server"),
            ("127.0.0.1", "127.0.0.1", "not specific"),
            ("0.0.0.0", "0.0.0.0", "not specific"),
            ("kubernetes", "10.0.0.9", "not an IP address"),
        ] {
            let refused = may(asked, origin).unwrap_err();
            assert!(refused.contains(why), "{asked} from {origin}: {refused}");
        }
    }
}
