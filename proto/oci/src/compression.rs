//! Decompresses layers and archives, and compresses the pieces in which a push sends them.

use std::io::{self, BufRead, Read, Write};

/// Plain tar, gzip or zstd, detected by the first bytes: media types are often wrong about it.
pub fn decompress<'a, R: Read + 'a>(mut reader: R) -> io::Result<Box<dyn Read + 'a>> {
    let mut magic = [0; 4];
    let mut n = 0;
    while n < magic.len() {
        match reader.read(&mut magic[n..]) {
            Ok(0) => break,
            Ok(more) => n += more,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => (),
            Err(error) => return Err(error),
        }
    }
    let whole = io::Cursor::new(magic).take(n as u64).chain(reader);
    Ok(match &magic[..n] {
        [0x1f, 0x8b, ..] => Box::new(flate2::read::MultiGzDecoder::new(whole)),
        // The second is a skippable frame, which may come first.
        [0x28, 0xb5, 0x2f, 0xfd] | [0x50..=0x5f, 0x2a, 0x4d, 0x18] => Box::new(zstd::Decoder::new(whole)?),
        _ => Box::new(whole),
    })
}

/// Compresses a layer at the fastest regular level, because a deploy waits for it.
pub fn compress_layer(mut archive: impl BufRead, blob: impl Write) -> io::Result<()> {
    let mut encoder = zstd::Encoder::new(blob, 1)?;
    io::copy(&mut archive, &mut encoder)?;
    encoder.finish().map(drop)
}

/// Compresses about as well as gzip, several times as fast. Data that is already compressed costs almost no time.
pub fn compress_piece(piece: &[u8]) -> io::Result<Vec<u8>> {
    zstd::bulk::compress(piece, zstd::DEFAULT_COMPRESSION_LEVEL)
}

/// Fails if the piece has more than `limit` bytes.
pub fn decompress_piece(compressed: &[u8], limit: usize) -> io::Result<Vec<u8>> {
    zstd::bulk::decompress(compressed, limit)
}
