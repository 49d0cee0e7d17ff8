//! The connection between the node of a volume and whoever saves or restores it, for threads that may block.

use std::{
    io::{self, BufReader, BufWriter, Read, Write},
    pin::Pin,
    sync::{
        Arc, Mutex, Weak,
        mpsc::{self, RecvTimeoutError},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use copepod_base::lock;
use futures::{Sink, SinkExt, Stream, StreamExt};
use tokio::runtime::Handle;

use crate::{ArchiveRecord, RecordReader, RecordWriter, RoomClaim, room::ClaimedRoom};

/// The size of a message in a tunnel. Each wakes threads in three processes; servers of all releases take up to 1 MiB.
const MESSAGE_BYTES: usize = 256 << 10;

/// A message begins this far into its buffer, so that it is copied quickly (`transport/src/page_offset.rs`).
const MESSAGE_OFFSET: usize = 64;

/// How long the other side may be silent. It may be writing gigabytes to its disk, or removing millions of files.
/// A backup also retries its store for 15 minutes, after up to two minutes without an answer.
const SILENCE_MAX: Duration = Duration::from_secs(20 * 60);

/// How long records wait for more. A file that has not changed makes only a few bytes.
const FLUSH_INTERVAL: Duration = Duration::from_secs(1);

/// How often a side that works without sending anything says that it is still there.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);

/// How often a receiver that waits for data reads the free space of its disk.
const ROOM_INTERVAL: Duration = Duration::from_millis(100);

/// The room of the copy that a link feeds, for as long as that copy is being written.
type FedCopy = Arc<Mutex<Weak<ClaimedRoom>>>;

pub struct VolumeLink {
    pub reader: RecordReader<BufReader<Box<dyn Read + Send>>>,
    writer: RecordWriter<Box<dyn Write + Send>>,
    flushed: Instant,
    fed: FedCopy,
}

impl VolumeLink {
    pub fn new(from: impl Read + Send + 'static, to: impl Write + Send + 'static) -> VolumeLink {
        VolumeLink::with_buffered_writer(Box::new(from), Box::new(BufWriter::with_capacity(MESSAGE_BYTES, to)))
    }

    fn with_buffered_writer(from: Box<dyn Read + Send>, to: Box<dyn Write + Send>) -> VolumeLink {
        VolumeLink {
            reader: RecordReader::new(BufReader::new(from), 0),
            writer: RecordWriter::new(to),
            flushed: Instant::now(),
            fed: FedCopy::default(),
        }
    }

    /// A link over messages, which `runtime` carries. It must be used and dropped outside of that runtime's tasks.
    pub fn over_messages(
        runtime: Handle,
        from: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
        to: impl Sink<Bytes, Error = io::Error> + Send + 'static,
    ) -> VolumeLink {
        let fed = FedCopy::default();
        let reader =
            MessageReader { runtime: runtime.clone(), messages: Box::pin(from), rest: Bytes::new(), fed: fed.clone() };
        let writer = MessageWriter { runtime, messages: Box::pin(to), unsent: Vec::new(), has_failed: false };
        VolumeLink { fed, ..VolumeLink::with_buffered_writer(Box::new(reader), Box::new(writer)) }
    }

    /// Makes a read that waits for a silent sender fail when this copy has to free its files.
    pub(crate) fn give_way_for(&self, room: &RoomClaim) {
        *lock(&self.fed) = Arc::downgrade(&room.0);
    }

    /// Returns the number of bytes that the record takes.
    pub fn queue(&mut self, record: &ArchiveRecord) -> io::Result<usize> {
        let n_bytes = self.writer.write(record)?;
        if self.flushed.elapsed() > FLUSH_INTERVAL {
            self.flush()?;
        }
        Ok(n_bytes)
    }

    /// Sends a record that the other side waits for.
    pub fn send(&mut self, record: &ArchiveRecord) -> io::Result<()> {
        self.writer.write(record)?;
        self.flush()
    }

    pub fn send_document(&mut self, document: &impl serde::Serialize) -> io::Result<()> {
        self.writer.write_document(document)?;
        self.flush()
    }

    /// Sends a `Checkpoint` if nothing has been sent for a while.
    pub(crate) fn keep_alive(&mut self) -> io::Result<()> {
        if self.flushed.elapsed() > KEEPALIVE_INTERVAL { self.send(&ArchiveRecord::Checkpoint) } else { Ok(()) }
    }

    /// Sends a `Checkpoint` now and then while `work` runs on another thread.
    pub fn keep_alive_during<T: Send>(&mut self, work: impl FnOnce() -> T + Send) -> T {
        let (running, ended) = mpsc::channel::<()>();
        std::thread::scope(|scope| {
            let worker = scope.spawn(move || {
                let _running = running;
                work()
            });
            while ended.recv_timeout(KEEPALIVE_INTERVAL) == Err(RecvTimeoutError::Timeout)
                && self.send(&ArchiveRecord::Checkpoint).is_ok()
            {}
            worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    fn flush(&mut self) -> io::Result<()> {
        self.flushed = Instant::now();
        self.writer.get_mut().flush()
    }
}

fn in_time<T>(runtime: &Handle, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let silent = || format!("the peer has not responded for {} minutes", SILENCE_MAX.as_secs() / 60);
    let done = runtime.block_on(async { tokio::time::timeout(SILENCE_MAX, work).await });
    done.unwrap_or_else(|_| Err(io::Error::new(io::ErrorKind::TimedOut, silent())))
}

struct MessageReader {
    runtime: Handle,
    messages: Pin<Box<dyn Stream<Item = io::Result<Bytes>> + Send>>,
    rest: Bytes,
    fed: FedCopy,
}

impl MessageReader {
    async fn next_message(&mut self) -> io::Result<Bytes> {
        let broken = || Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the connection broke"));
        let fed = lock(&self.fed).upgrade();
        let Some(room) = fed else { return self.messages.next().await.unwrap_or_else(broken) };

        loop {
            match tokio::time::timeout(ROOM_INTERVAL, self.messages.next()).await {
                Ok(message) => return message.unwrap_or_else(broken),
                Err(_) => room.check_held()?,
            }
        }
    }
}

impl Read for MessageReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.rest.is_empty() {
            self.rest = in_time(&self.runtime.clone(), self.next_message())?;
        }
        let length = self.rest.len().min(into.len());
        into[..length].copy_from_slice(&self.rest.split_to(length));
        Ok(length)
    }
}

/// Fills each message before it sends it, unless it is flushed.
struct MessageWriter {
    runtime: Handle,
    messages: Pin<Box<dyn Sink<Bytes, Error = io::Error> + Send>>,
    unsent: Vec<u8>,
    /// A sink may panic if it is used after an error.
    has_failed: bool,
}

impl Write for MessageWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.unsent.is_empty() {
            self.unsent.reserve_exact(MESSAGE_OFFSET + MESSAGE_BYTES);
            self.unsent.resize(MESSAGE_OFFSET, 0);
        }

        let room = MESSAGE_OFFSET + MESSAGE_BYTES - self.unsent.len();
        let length = bytes.len().min(room);
        self.unsent.extend_from_slice(&bytes[..length]);

        if length == room {
            self.flush()?;
        }
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        let mut message = std::mem::take(&mut self.unsent);
        if self.has_failed {
            return Err(io::Error::new(io::ErrorKind::BrokenPipe, "the connection broke"));
        }
        if message.len() <= MESSAGE_OFFSET {
            return Ok(());
        }

        message.shrink_to_fit();
        let sent = in_time(&self.runtime, self.messages.send(Bytes::from(message).slice(MESSAGE_OFFSET..)));
        self.has_failed = sent.is_err();
        sent
    }
}

impl Drop for MessageWriter {
    fn drop(&mut self) {
        // A caller that needs the outcome has flushed already.
        let _ = self.flush();
    }
}

#[cfg(test)]
mod tests {
    use futures::{channel::mpsc::unbounded, stream};

    use super::*;

    #[test]
    fn all_messages_but_the_last_are_full() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let (sender, receiver) = unbounded::<Bytes>();
        let mut link =
            VolumeLink::over_messages(runtime.handle().clone(), stream::empty(), sender.sink_map_err(io::Error::other));

        let records = [10, 2 * MESSAGE_BYTES, 20].map(|length| ArchiveRecord::Piece(vec![7; length]));
        for record in &records {
            link.writer.write(record).unwrap();
        }
        drop(link);

        let messages: Vec<Bytes> = runtime.block_on(receiver.collect());
        assert_eq!(messages.len(), 3);
        assert!(messages[..2].iter().all(|message| message.len() == MESSAGE_BYTES));

        let mut reader = RecordReader::new(io::Cursor::new(messages.concat()), 0);
        for record in &records {
            assert_eq!(reader.read().unwrap(), *record);
        }
    }
}
