//! Lets gRPC clients in Go call the node's sockets.
//!
//! They send the path of the socket as a request's `:authority`, and h2 refuses a request whose authority is no host. So
//! the value is replaced before h2 reads it. Nothing here looks at it.

use std::{io, ops::Range};

use copepod_base::task;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream},
    net::UnixStream,
};

const BUFFER_BYTES: usize = 16 << 10;

/// Of HTTP/2 (RFC 9113).
const PREFACE_BYTES: u64 = 24;
const HEADERS: u8 = 1;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;

/// The place of `:authority` in HPACK's static table (RFC 7541).
const AUTHORITY: usize = 1;

/// A host of one letter, with its length. It is never longer than what it replaces, so the server's table of headers
/// keeps every entry that the client's has.
const HOST: [u8; 2] = [1, b'k'];

/// The connection as a server can read it.
pub(crate) fn replaced(client: UnixStream) -> DuplexStream {
    let (near, far) = tokio::io::duplex(BUFFER_BYTES);
    task::isolated("device plugin connection", async move {
        let (from_client, mut to_client) = client.into_split();
        let (mut from_server, to_server) = tokio::io::split(near);
        tokio::select! {
            _ = copy_frames(from_client, to_server) => (),
            _ = tokio::io::copy(&mut from_server, &mut to_client) => (),
        }
    });
    far
}

async fn copy_frames(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
    tokio::io::copy(&mut (&mut from).take(PREFACE_BYTES), &mut to).await?;
    loop {
        let mut head = [0; 9];
        from.read_exact(&mut head).await?;
        let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
        from.read_exact(&mut payload).await?;
        let (kind, flags) = (head[3], head[4]);
        let block = usize::from(flags & PADDED != 0) + if flags & PRIORITY != 0 { 5 } else { 0 };
        if let Some(value) = (kind == HEADERS).then(|| find_authority(&payload, block)).flatten() {
            payload.splice(value, HOST);
            head[..3].copy_from_slice(&(payload.len() as u32).to_be_bytes()[1..]);
        }
        to.write_all(&head).await?;
        to.write_all(&payload).await?;
    }
}

/// Where a block of headers that begins at `at` spells out an authority, with its length.
fn find_authority(bytes: &[u8], mut at: usize) -> Option<Range<usize>> {
    loop {
        let (prefix_bits, has_value) = match *bytes.get(at)? {
            0x80.. => (7, false),
            0x40.. => (6, true),
            0x20.. => (5, false),
            _ => (4, true),
        };
        let name = integer(bytes, &mut at, prefix_bits)?;
        if has_value {
            if name == 0 {
                string(bytes, &mut at)?;
            }
            let value = string(bytes, &mut at)?;
            if name == AUTHORITY {
                return (value.len() >= HOST.len()).then_some(value);
            }
        }
    }
}

fn string(bytes: &[u8], at: &mut usize) -> Option<Range<usize>> {
    let start = *at;
    let length = integer(bytes, at, 7)?;
    *at += length;
    (*at <= bytes.len()).then_some(start..*at)
}

fn integer(bytes: &[u8], at: &mut usize, prefix_bits: u8) -> Option<usize> {
    let mut next = || bytes.get(*at).map(|byte| usize::from(*byte)).inspect(|_| *at += 1);
    let full = (1 << prefix_bits) - 1;
    let mut value = next()? & full;
    if value < full {
        return Some(value);
    }
    for shift in [0, 7, 14, 21] {
        let byte = next()?;
        value += (byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags, 0, 0, 0, 1], payload].concat()
    }

    #[tokio::test]
    async fn only_the_authority_of_requests_is_replaced() {
        // POST and http from the table, a path of 130 bytes, the authority, and a header with a name of its own.
        let block = |authority: &[u8]| {
            [b"\x83\x86\x44\x7f\x03", &[b'/'; 130][..], b"\x41", authority, b"\x40\x02te\x01x"].concat()
        };
        let connection = |authority: &[u8]| {
            let padded = [&[1, 0, 0, 0, 0, 0][..], &block(authority), &[0]].concat();
            let frames = [
                frame(HEADERS, 0, &block(authority)),
                frame(0, 0, b"\x41\x03/a/"),
                frame(HEADERS, PADDED | PRIORITY, &padded),
                frame(HEADERS, 0, b"\x83\x86\xbf"),
                frame(HEADERS, 0, b"\x41\x09cut off"),
            ];
            [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(), frames.concat()].concat()
        };
        let mut read = Vec::new();
        let end = copy_frames(&connection(b"\x0d/kubelet.sock")[..], &mut read).await.unwrap_err();
        assert_eq!((read, end.kind()), (connection(&HOST), io::ErrorKind::UnexpectedEof));
    }
}
