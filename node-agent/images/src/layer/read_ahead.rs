//! Reads a stream on one thread and hashes it on another, so that the thread that writes a layer does nothing else.

use std::{
    io::{self, BufRead, Cursor, Read},
    sync::mpsc::{self, Receiver, Sender, SyncSender},
    thread,
};

use copepod_oci::{Digest, digest::Hasher};

/// Each chunk may wake a thread, and is a write of its own.
const CHUNK_BYTES: usize = 256 << 10;

/// Between two threads. Enough to go on while the last one creates a run of small files.
const WAITING_CHUNKS_MAX: usize = 4;

/// An empty chunk is the end.
type Chunk = io::Result<Vec<u8>>;

pub(crate) struct HashedStream {
    current: Cursor<Vec<u8>>,
    is_ended: bool,
    filled: Receiver<Chunk>,
    used: Sender<Vec<u8>>,
}

/// Has `consume` read the stream that `open` returns on another thread. The threads end when `consume` does. The
/// digest is that of the stream only if `consume` has read it to its end.
pub(crate) fn read_ahead<R: Read, T>(
    open: impl FnOnce() -> io::Result<R> + Send,
    consume: impl FnOnce(HashedStream) -> T,
) -> (T, Digest) {
    let (fill, unhashed) = mpsc::sync_channel(WAITING_CHUNKS_MAX);
    let (pass_on, filled) = mpsc::sync_channel(WAITING_CHUNKS_MAX);
    let (used, spare) = mpsc::channel();
    thread::scope(|scope| {
        scope.spawn(move || {
            if let Err(error) = open().and_then(|stream| produce(stream, &fill, &spare)) {
                let _ = fill.send(Err(error));
            }
        });
        let hashing = scope.spawn(move || hash(&unhashed, &pass_on));
        let consumed = consume(HashedStream { current: Cursor::default(), is_ended: false, filled, used });
        (consumed, hashing.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

fn hash(unhashed: &Receiver<Chunk>, pass_on: &SyncSender<Chunk>) -> Digest {
    let mut hasher = Hasher::default();
    for chunk in unhashed {
        if let Ok(bytes) = &chunk {
            hasher.update(bytes);
        }
        if pass_on.send(chunk).is_err() {
            break;
        }
    }
    hasher.digest()
}

fn produce(mut stream: impl Read, fill: &SyncSender<Chunk>, spare: &Receiver<Vec<u8>>) -> io::Result<()> {
    loop {
        let mut chunk = spare.try_recv().unwrap_or_default();
        chunk.resize(CHUNK_BYTES, 0);
        let mut length = 0;
        while length < CHUNK_BYTES {
            match stream.read(&mut chunk[length..])? {
                0 => break,
                more => length += more,
            }
        }
        chunk.truncate(length);
        if fill.send(Ok(chunk)).is_err() || length == 0 {
            return Ok(());
        }
    }
}

impl BufRead for HashedStream {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.current.fill_buf()?.is_empty() && !self.is_ended {
            let chunk = self.filled.recv().map_err(|_| io::Error::other("the stream has failed"))??;
            self.is_ended = chunk.is_empty();
            let _ = self.used.send(std::mem::replace(&mut self.current, Cursor::new(chunk)).into_inner());
        }
        self.current.fill_buf()
    }

    fn consume(&mut self, amount: usize) {
        self.current.consume(amount);
    }
}

impl Read for HashedStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.fill_buf()?;
        self.current.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_all(mut ahead: HashedStream) -> io::Result<Vec<u8>> {
        let mut all = Vec::new();
        ahead.read_to_end(&mut all).map(|_| all)
    }

    #[test]
    fn every_byte_arrives_in_order_and_is_hashed() {
        let content: Vec<u8> = (0..CHUNK_BYTES * (2 * WAITING_CHUNKS_MAX + 5) + 7).map(|at| (at % 251) as u8).collect();
        let (first, second) = content.split_at(100);
        let (read, digest) = read_ahead(|| Ok(first.chain(second)), read_all);
        assert!(read.unwrap() == content);
        assert_eq!(digest, Digest::of(&content));
    }

    #[test]
    fn a_failed_stream_never_looks_ended() {
        let damaged = || Ok(flate2::read::GzDecoder::new(&b"this is not gzip"[..]));
        let twice = |mut ahead: HashedStream| [ahead.read(&mut [0]).is_err(), ahead.read(&mut [0]).is_err()];
        assert_eq!(read_ahead(damaged, twice).0, [true, true]);
        let missing = || Err::<&[u8], _>(io::ErrorKind::NotFound.into());
        assert_eq!(read_ahead(missing, read_all).0.unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn a_reader_that_stops_early_ends_the_threads() {
        assert_eq!(read_ahead(|| Ok(io::repeat(1)), |mut ahead| ahead.read(&mut [0; 5]).unwrap()).0, 5);
    }
}
