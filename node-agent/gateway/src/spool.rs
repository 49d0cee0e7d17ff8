//! Holds a body between a slow side and a fast one: a short one in memory, a long one in a file without a name.

mod space;

use std::{
    fs::File,
    io,
    os::unix::fs::FileExt,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use copepod_base::task;
use tokio::task::JoinHandle;

pub use space::{BUFFERED_BYTES_MAX, SpoolLease, SpoolRefusal, SpoolSpace};

/// So much of a body stays in memory, and so much is written or read at once.
const PIECE_BYTES: usize = 256 * 1024;

/// A queue of bytes: the older ones are in the file, the newest in `tail`.
#[derive(Debug)]
pub struct Spool {
    lease: Arc<SpoolLease>,
    file: Option<Arc<File>>,
    n_file_bytes: u64,
    file_bytes_max: u64,
    tail: Vec<u8>,
    /// Where the next read of the file begins.
    position: u64,
    reading: Option<JoinHandle<io::Result<Bytes>>>,
}

impl Spool {
    pub fn new(lease: SpoolLease, file_bytes_max: u64) -> Spool {
        Spool {
            lease: Arc::new(lease),
            file: None,
            n_file_bytes: 0,
            file_bytes_max,
            tail: Vec::new(),
            position: 0,
            reading: None,
        }
    }

    pub fn n_unread(&self) -> u64 {
        self.n_file_bytes - self.position + self.tail.len() as u64
    }

    /// Refuses a declared length that would not fit even if no other body were buffered.
    pub async fn check_length(&self, length: u64) -> Result<(), SpoolRefusal> {
        if length <= PIECE_BYTES as u64 {
            return Ok(());
        }

        let lease = self.lease.clone();
        task::blocking("spool check", move || lease.check_disk(length)).await.map_err(io::Error::other)?
    }

    /// After a failure the spool is as it was.
    pub async fn append(&mut self, data: &[u8]) -> Result<(), SpoolRefusal> {
        if self.tail.len() + data.len() <= PIECE_BYTES && self.lease.take_memory(data.len()) {
            self.tail.extend_from_slice(data);
            return Ok(());
        }
        let offset = self.n_file_bytes;
        let length = offset + (self.tail.len() + data.len()) as u64;
        if length > self.file_bytes_max {
            return Err(SpoolRefusal::TooLarge);
        }
        let piece = [&self.tail, data].concat();
        let lease = self.lease.clone();
        let file = self.file.clone();
        let written = task::blocking("spool write", move || {
            lease.take_disk(length)?;
            let file = file.map_or_else(|| lease.create_file().map(Arc::new), Ok)?;
            file.write_all_at(&piece, offset)?;
            Ok::<_, SpoolRefusal>(file)
        });
        self.file = Some(written.await.map_err(io::Error::other)??);
        self.n_file_bytes = length;
        self.tail = Vec::new();
        self.lease.release_memory();
        Ok(())
    }

    /// The oldest bytes; none if all have been read.
    pub fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Bytes>> {
        let Some(file) = &self.file else {
            self.lease.release_memory();
            return Poll::Ready(Ok(std::mem::take(&mut self.tail).into()));
        };
        let reading = self.reading.get_or_insert_with(|| {
            let file = file.clone();
            let position = self.position;
            let length = (self.n_file_bytes - position).min(PIECE_BYTES as u64) as usize;
            task::blocking("spool read", move || {
                let mut piece = vec![0; length];
                file.read_exact_at(&mut piece, position).map(|()| piece.into())
            })
        });
        let read = ready!(Pin::new(reading).poll(cx));
        self.reading = None;
        let piece = read.map_err(io::Error::other)??;
        self.position += piece.len() as u64;
        if self.position == self.n_file_bytes {
            self.close_file();
            self.lease.release_disk();
        }
        Poll::Ready(Ok(piece))
    }

    /// The kernel frees a file's blocks when it is closed, which takes long for a large one.
    fn close_file(&mut self) {
        self.position = 0;
        self.n_file_bytes = 0;
        if let Some(file) = self.file.take()
            && tokio::runtime::Handle::try_current().is_ok()
        {
            task::blocking("spool removal", move || drop(file));
        }
    }
}

impl Drop for Spool {
    fn drop(&mut self) {
        self.close_file();
    }
}

#[cfg(test)]
mod tests {
    use std::{future::poll_fn, net::Ipv4Addr};

    use super::*;

    #[tokio::test]
    async fn bytes_leave_in_order_through_memory_and_file() {
        let directory = tempfile::tempdir().unwrap();
        let space = Arc::new(SpoolSpace::open(directory.path()).unwrap());
        let mut spool = Spool::new(space.lease("d", Ipv4Addr::LOCALHOST.into()), 600_000);
        let all: Vec<u8> = (0..500_000u32).flat_map(u32::to_be_bytes).collect();
        let mut read = Vec::new();
        let mut n_refusals = 0;
        for piece in all.chunks(70_000) {
            while let Err(error) = spool.append(piece).await {
                assert!(matches!(error, SpoolRefusal::TooLarge), "{error:?}");
                n_refusals += 1;
                read.extend(poll_fn(|cx| spool.poll_read(cx)).await.unwrap());
            }
            assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0, "no file has a name");
        }
        while spool.n_unread() > 0 {
            read.extend(poll_fn(|cx| spool.poll_read(cx)).await.unwrap());
        }
        assert!(read == all && n_refusals > 0, "{} bytes, {n_refusals} refusals", read.len());
    }
}
