//! Places long pieces of a response or stream in memory so that the processor copies them quickly.
//!
//! TLS copies what it encrypts, 16 KiB at a time, to a few bytes after the beginning of a page. A large allocation
//! begins at the beginning of a page as well. glibc 2.36 copies with `rep movsb`, which takes twenty times as long on
//! AMD's Zen 3 if the target is a few bytes further into its page than the source (measured;
//! <https://lunnova.dev/articles/ryzen-slow-short-rep-mov/> describes the slowness in general). So pieces begin a
//! little after the beginning of their page.

use std::io;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncReadExt};

/// The length of a cache line, so that all other copies stay as fast.
const LEAD: usize = 64;

/// glibc copies shorter pieces in another way.
const LONG: usize = 2048;

/// The same bytes, placed for fast copying.
pub fn offset_from_page_start(piece: Vec<u8>) -> Bytes {
    match piece.len() < LONG {
        true => piece.into(),
        false => write_piece(piece.len(), |out| out.extend_from_slice(&piece)),
    }
}

/// Joins the parts of a message, placed like those of `offset_from_page_start`.
pub fn concat(parts: &[&[u8]]) -> Bytes {
    let n_bytes = parts.iter().map(|part| part.len()).sum();
    write_piece(n_bytes, |out| parts.iter().for_each(|part| out.extend_from_slice(part)))
}

/// Returns the bytes that `append` adds to a buffer, placed like those of `offset_from_page_start` but without a copy.
pub fn write_piece(capacity: usize, append: impl FnOnce(&mut Vec<u8>)) -> Bytes {
    let mut buffer = Vec::with_capacity(LEAD + capacity);
    buffer.extend_from_slice(&[0; LEAD]);
    append(&mut buffer);
    Bytes::from(buffer).slice(LEAD..)
}

/// Reads once, into a piece that is placed like those of `offset_from_page_start`. It is empty at the end of the input.
pub async fn read_piece(from: &mut (impl AsyncRead + Unpin), n_bytes_max: usize) -> io::Result<Bytes> {
    let mut buffer = Vec::with_capacity(LEAD + n_bytes_max);
    buffer.extend_from_slice(&[0; LEAD]);
    from.take(n_bytes_max as u64).read_buf(&mut buffer).await?;
    Ok(Bytes::from(buffer).slice(LEAD..))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_stay_what_they_are_and_begin_later() {
        for length in [0, 1, LONG - 1, LONG, 4096, 128 * 1024, 1 << 20] {
            let piece: Vec<u8> = (0..length).map(|number| number as u8).collect();
            assert_eq!(write_piece(0, |out| out.extend_from_slice(&piece)), piece);
            assert_eq!(concat(&[&piece[..length / 3], &piece[length / 3..]]), piece);
            assert_eq!(offset_from_page_start(piece.clone()), piece);
        }
    }

    #[tokio::test]
    async fn a_stream_is_read_in_limited_pieces() {
        let mut stream = b"abcde".as_slice();
        for expected in ["abc", "de", ""] {
            assert_eq!(read_piece(&mut stream, 3).await.unwrap(), expected);
        }
    }
}
