//! The header of the PROXY protocol, versions 1 and 2: <https://www.haproxy.org/download/3.0/doc/proxy-protocol.txt>.

use std::{
    io,
    net::{IpAddr, SocketAddr},
};

use tokio::{io::AsyncReadExt, net::TcpStream};

const SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";
const LINE_BYTES_MAX: usize = 107;

/// Reads the header and nothing after it. Returns the client's address and the port that it has dialled; `None` if the proxy
/// speaks for itself, as in a health check.
pub async fn read(stream: &mut TcpStream) -> io::Result<Option<SocketAddr>> {
    let invalid = || io::Error::other("a trusted proxy sent no valid header of the PROXY protocol");
    // No header is shorter.
    let mut header = vec![0; SIGNATURE.len()];
    stream.read_exact(&mut header).await?;
    if header == SIGNATURE {
        let mut fixed = [0; 4];
        stream.read_exact(&mut fixed).await?;
        let mut rest = vec![0; u16::from_be_bytes([fixed[2], fixed[3]]).into()];
        stream.read_exact(&mut rest).await?;
        return match (fixed[0], fixed[1]) {
            (0x21, 0x11) => addresses::<4>(&rest).map(Some).ok_or_else(invalid),
            (0x21, 0x21) => addresses::<16>(&rest).map(Some).ok_or_else(invalid),
            (0x20 | 0x21, _) => Ok(None),
            _ => Err(invalid()),
        };
    }
    while !header.ends_with(b"\n") {
        let mut room = vec![0; LINE_BYTES_MAX - header.len()];
        let n_seen = if header.starts_with(b"PROXY ") && !room.is_empty() { stream.peek(&mut room).await? } else { 0 };
        let n_bytes = room[..n_seen].iter().position(|byte| *byte == b'\n').map_or(n_seen, |end| end + 1);
        if n_bytes == 0 {
            return Err(invalid());
        }
        stream.read_exact(&mut room[..n_bytes]).await?;
        header.extend_from_slice(&room[..n_bytes]);
    }
    match String::from_utf8_lossy(&header).trim_end().split(' ').collect::<Vec<_>>()[..] {
        ["PROXY", "UNKNOWN", ..] => Ok(None),
        ["PROXY", "TCP4" | "TCP6", client, _, _, port] => {
            client.parse::<IpAddr>().ok().zip(port.parse().ok()).map(|it| Some(it.into())).ok_or_else(invalid)
        }
        _ => Err(invalid()),
    }
}

/// Two addresses of `N` bytes and two ports: the source's, then the destination's.
fn addresses<const N: usize>(bytes: &[u8]) -> Option<SocketAddr>
where
    IpAddr: From<[u8; N]>,
{
    let port = bytes.get(2 * N + 2..)?.first_chunk()?;
    Some(SocketAddr::new(IpAddr::from(*bytes.first_chunk::<N>()?), u16::from_be_bytes(*port)))
}
