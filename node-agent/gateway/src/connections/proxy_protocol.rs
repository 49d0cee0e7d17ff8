//! The header of the PROXY protocol, versions 1 and 2: <https://www.haproxy.org/download/3.0/doc/proxy-protocol.txt>.

use std::{
    io,
    net::{IpAddr, SocketAddr},
};

use tokio::{io::AsyncReadExt, net::TcpStream};

const SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";
const LINE_BYTES_MAX: usize = 107;

/// Enough for most headers with their extensions.
const PEEK_BYTES: usize = 512;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProxyHeader {
    pub length: usize,
    /// The client's address and the port that it has dialled; `None` if the proxy speaks for itself, as in a health check.
    pub client: Option<SocketAddr>,
}

/// Reads the header and nothing after it, and returns its client.
pub async fn read(stream: &mut TcpStream) -> io::Result<Option<SocketAddr>> {
    let mut bytes = Vec::new();
    loop {
        let n_read = bytes.len();
        bytes.resize(n_read + PEEK_BYTES, 0);
        let n_seen = stream.peek(&mut bytes[n_read..]).await?;
        if n_seen == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        bytes.truncate(n_read + n_seen);

        let header = parse(&bytes)?;
        let end = header.map_or(bytes.len(), |header| header.length);
        stream.read_exact(&mut bytes[n_read..end]).await?;
        if let Some(header) = header {
            return Ok(header.client);
        }
    }
}

/// Parses the first bytes of a connection. Returns `None` if the header is incomplete.
pub fn parse(bytes: &[u8]) -> io::Result<Option<ProxyHeader>> {
    if let Some(rest) = bytes.strip_prefix(SIGNATURE) {
        parse_binary(rest)
    } else if bytes.starts_with(b"PROXY ") {
        parse_line(bytes)
    } else if SIGNATURE.starts_with(bytes) || b"PROXY ".starts_with(bytes) {
        Ok(None)
    } else {
        Err(invalid())
    }
}

/// Parses what follows the signature of version 2.
fn parse_binary(bytes: &[u8]) -> io::Result<Option<ProxyHeader>> {
    let Some((fixed, rest)) = bytes.split_first_chunk::<4>() else { return Ok(None) };
    let Some(rest) = rest.get(..usize::from(u16::from_be_bytes([fixed[2], fixed[3]]))) else { return Ok(None) };
    let client = match (fixed[0], fixed[1]) {
        (0x21, 0x11) => Some(addresses::<4>(rest).ok_or_else(invalid)?),
        (0x21, 0x21) => Some(addresses::<16>(rest).ok_or_else(invalid)?),
        (0x20 | 0x21, _) => None,
        _ => return Err(invalid()),
    };
    Ok(Some(ProxyHeader { length: SIGNATURE.len() + fixed.len() + rest.len(), client }))
}

fn parse_line(bytes: &[u8]) -> io::Result<Option<ProxyHeader>> {
    let Some(end) = bytes.iter().take(LINE_BYTES_MAX).position(|byte| *byte == b'\n') else {
        return if bytes.len() < LINE_BYTES_MAX { Ok(None) } else { Err(invalid()) };
    };
    let client = match String::from_utf8_lossy(&bytes[..end]).trim_end().split(' ').collect::<Vec<_>>()[..] {
        ["PROXY", "UNKNOWN", ..] => None,
        ["PROXY", "TCP4" | "TCP6", client, _, _, port] => {
            Some(SocketAddr::new(client.parse().map_err(|_| invalid())?, port.parse().map_err(|_| invalid())?))
        }
        _ => return Err(invalid()),
    };
    Ok(Some(ProxyHeader { length: end + 1, client }))
}

fn invalid() -> io::Error {
    io::Error::other("a trusted proxy sent no valid header of the PROXY protocol")
}

/// Two addresses of `N` bytes and two ports: the source's, then the destination's.
fn addresses<const N: usize>(bytes: &[u8]) -> Option<SocketAddr>
where
    IpAddr: From<[u8; N]>,
{
    let port = bytes.get(2 * N + 2..)?.first_chunk()?;
    Some(SocketAddr::new(IpAddr::from(*bytes.first_chunk::<N>()?), u16::from_be_bytes(*port)))
}
