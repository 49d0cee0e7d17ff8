//! Encrypts a stream of any length in pieces.
//!
//! A stream is a random id, and pieces. A piece is its length, whose highest bit marks the last one, and its sealed
//! bytes. The seal covers the id, the piece's number and that mark. So no piece can be changed, moved or left out, and
//! the stream cannot be cut short, without the reader noticing.

use std::io::{self, Read, Write};

use crate::{PieceCipher, cipher::damaged};

const PIECE_BYTES: usize = 256 * 1024;
const ID_BYTES: usize = 16;
const LAST: u32 = 1 << 31;

fn place(id: &[u8; ID_BYTES], number: u64, is_last: bool) -> Vec<u8> {
    [&id[..], &number.to_le_bytes()[..], &[u8::from(is_last)][..]].concat()
}

pub struct EncryptingWriter<W> {
    out: W,
    cipher: PieceCipher,
    id: [u8; ID_BYTES],
    n_pieces: u64,
    /// `None` once the stream has ended.
    piece: Option<Vec<u8>>,
}

impl<W: Write> EncryptingWriter<W> {
    pub fn new(mut out: W, cipher: PieceCipher) -> io::Result<EncryptingWriter<W>> {
        let id: [u8; ID_BYTES] = rand::random();
        out.write_all(&id)?;
        Ok(EncryptingWriter { out, cipher, id, n_pieces: 0, piece: Some(Vec::new()) })
    }

    /// Ends the stream, which is unreadable without this. Further calls change nothing.
    pub fn finish(&mut self) -> io::Result<&mut W> {
        if let Some(piece) = self.piece.take() {
            self.write_piece(piece, true)?;
        }
        Ok(&mut self.out)
    }

    pub fn into_inner(self) -> W {
        self.out
    }

    fn write_piece(&mut self, piece: Vec<u8>, is_last: bool) -> io::Result<()> {
        let sealed = self.cipher.seal(&place(&self.id, self.n_pieces, is_last), piece)?;
        self.n_pieces += 1;
        self.out.write_all(&(sealed.len() as u32 | if is_last { LAST } else { 0 }).to_le_bytes())?;
        self.out.write_all(&sealed)
    }
}

impl<W: Write> Write for EncryptingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let piece = self.piece.as_mut().ok_or_else(|| io::Error::other("the encrypted stream has ended"))?;
        let length = bytes.len().min(PIECE_BYTES - piece.len());
        piece.extend_from_slice(&bytes[..length]);
        if piece.len() == PIECE_BYTES {
            let full = std::mem::take(piece);
            self.write_piece(full, false)?;
        }
        Ok(length)
    }

    /// An unfinished piece stays behind until `finish`.
    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// Damage, a wrong key and an early end are errors of the kind `InvalidData`.
pub struct DecryptingReader<R> {
    source: R,
    cipher: PieceCipher,
    id: [u8; ID_BYTES],
    n_pieces: u64,
    piece: io::Cursor<Vec<u8>>,
    has_ended: bool,
}

impl<R: Read> DecryptingReader<R> {
    pub fn new(source: R, cipher: PieceCipher) -> DecryptingReader<R> {
        let piece = io::Cursor::default();
        DecryptingReader { source, cipher, id: [0; ID_BYTES], n_pieces: 0, piece, has_ended: false }
    }

    fn read_piece(&mut self) -> io::Result<()> {
        if self.n_pieces == 0 {
            self.source.read_exact(&mut self.id)?;
        }
        let mut word = [0; 4];
        self.source.read_exact(&mut word)?;
        let word = u32::from_le_bytes(word);
        let (length, is_last) = ((word & !LAST) as usize, word & LAST != 0);
        if length > 2 * PIECE_BYTES {
            return Err(damaged());
        }
        let mut sealed = vec![0; length];
        self.source.read_exact(&mut sealed)?;
        self.piece = io::Cursor::new(self.cipher.open(&place(&self.id, self.n_pieces, is_last), &sealed)?);
        (self.n_pieces, self.has_ended) = (self.n_pieces + 1, is_last);
        Ok(())
    }
}

impl<R: Read> Read for DecryptingReader<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.piece.position() == self.piece.get_ref().len() as u64 && !self.has_ended {
            self.read_piece().map_err(|error| match error.kind() {
                io::ErrorKind::UnexpectedEof => io::Error::new(io::ErrorKind::InvalidData, "damaged: it is truncated"),
                _ => error,
            })?;
        }
        self.piece.read(into)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(plain: &[u8]) -> Vec<u8> {
        let mut writer = EncryptingWriter::new(Vec::new(), PieceCipher::from_secret(b"right")).unwrap();
        writer.write_all(plain).unwrap();
        writer.finish().unwrap().clone()
    }

    fn read(bytes: &[u8], secret: &[u8]) -> Result<Vec<u8>, io::ErrorKind> {
        let mut plain = Vec::new();
        let read = DecryptingReader::new(bytes, PieceCipher::from_secret(secret)).read_to_end(&mut plain);
        read.map(|_| plain).map_err(|error| error.kind())
    }

    #[test]
    fn a_stream_is_read_whole_or_refused() {
        for length in [0, 1, PIECE_BYTES, 2 * PIECE_BYTES + 1] {
            assert_eq!(read(&written(&vec![7; length]), b"right"), Ok(vec![7; length]));
        }
        let refused = Err(io::ErrorKind::InvalidData);
        let bytes = written(b"marker");
        assert_eq!(read(&bytes, b"wrong"), refused);
        for place in 0..bytes.len() {
            let mut rotten = bytes.clone();
            rotten[place] ^= 0x80;
            assert_eq!((read(&bytes[..place], b"right"), read(&rotten, b"right")), (refused.clone(), refused.clone()));
        }
        let long = written(&vec![7; PIECE_BYTES]);
        assert_eq!(read(&long[..long.len() - 44], b"right"), refused, "cut between two pieces");
    }
}
