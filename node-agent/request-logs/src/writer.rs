//! Collects the lines of each site in memory, and appends them to its files in a thread of its own.
//!
//! No request waits for the disk. A line that finds no room in memory or on the disk is counted, and the count becomes a
//! line of its own as soon as that can be written.

use std::{
    collections::BTreeMap,
    io::{self, Write},
    os::unix::fs::FileExt,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, AtomicUsize, Ordering},
        mpsc::{self, Receiver, Sender},
    },
    thread,
    time::{Duration, SystemTime},
};

use copepod_api::time::SignedDuration;
use copepod_base::{disk::DiskPolicy, lock, task};
use nix::fcntl::OFlag;

use crate::{
    directory::RequestLogDirectory,
    names::{LogFileName, LogFileRole, SiteName},
    retention::{self, FILE_BYTES_MIN},
    time::{self, LineClock},
};

/// Starts the text of a line that counts the lines that are missing before it.
pub(crate) const DROPPED: &str = "dropped=";

/// Lines are removed a file at a time, so a file covers at most this much.
const FILE_BYTES_MAX: u64 = 2 << 20;
const FILE_AGE_MAX: SignedDuration = SignedDuration::from_hours(24);

/// The limits are enforced after this many bytes, so that they also apply while the agent is down.
const ENFORCEMENT_BYTES: u64 = 8 << 20;

/// How much may wait for the disk. Beyond it, each site still has a little room that no other can take.
const PENDING_BYTES_MAX: usize = 32 << 20;
pub(crate) const SITE_PENDING_BYTES_MIN: usize = 16 << 10;

/// The pause after a round of writes, in which lines accumulate. It grows with the number of sites in the round.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_PER_SITE: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// The request logs of one gateway.
#[derive(Debug)]
pub struct RequestLogWriter {
    sites: Mutex<BTreeMap<SiteName, Arc<SiteLog>>>,
    orders: Sender<WriteOrder>,
    shared: Arc<WriterState>,
}

/// The request log of one route.
#[derive(Debug)]
pub struct SiteLog {
    name: SiteName,
    pending: Mutex<PendingLines>,
    /// The file that is being written, and its length.
    file: Mutex<Option<(LogFileName, u64)>>,
    orders: Sender<WriteOrder>,
    shared: Arc<WriterState>,
}

#[derive(Debug)]
struct WriterState {
    n_pending_bytes: AtomicUsize,
    n_dropped: Arc<AtomicU64>,
    policy: Mutex<DiskPolicy>,
}

#[derive(Debug, Default)]
struct PendingLines {
    text: Vec<u8>,
    n_dropped: u64,
    /// Whether the thread will come to this site without another order.
    is_ordered: bool,
    clock: LineClock,
}

enum WriteOrder {
    Write(Arc<SiteLog>),
    /// Dropped when all earlier orders have been tried.
    Confirm(Sender<()>),
}

impl RequestLogWriter {
    /// `n_dropped` counts the dropped lines of all sites.
    pub fn start(directory: RequestLogDirectory, n_dropped: Arc<AtomicU64>) -> io::Result<RequestLogWriter> {
        let (orders, receiver) = mpsc::channel();
        let shared =
            Arc::new(WriterState { n_pending_bytes: AtomicUsize::new(0), n_dropped, policy: Mutex::default() });
        let state = shared.clone();
        task::essential_thread("request-log", move || write_rounds(&directory, &state, &receiver))?;
        Ok(RequestLogWriter { sites: Mutex::default(), orders, shared })
    }

    /// Returns the log of a route. `owner` is the UID of its namespace.
    pub fn site(&self, owner: &str, route: &str) -> Arc<SiteLog> {
        let name = SiteName::new(owner, route);
        let mut sites = lock(&self.sites);
        if let Some(site) = sites.get(&name) {
            return site.clone();
        }

        sites.retain(|_, site| Arc::strong_count(site) > 1);
        let site = Arc::new(SiteLog {
            name: name.clone(),
            pending: Mutex::default(),
            file: Mutex::default(),
            orders: self.orders.clone(),
            shared: self.shared.clone(),
        });
        sites.insert(name, site.clone());
        site
    }

    pub fn set_disk_policy(&self, policy: DiskPolicy) {
        *lock(&self.shared.policy) = policy;
    }

    /// Blocks until the lines so far have been written or dropped, for at most `timeout`.
    pub fn flush(&self, timeout: Duration) {
        let (confirmation, confirmed) = mpsc::channel();
        let _ = self.orders.send(WriteOrder::Confirm(confirmation));
        let _ = confirmed.recv_timeout(timeout);
    }
}

impl SiteLog {
    /// Adds a line. `write_text` appends what follows the time, which must contain no line feed.
    pub fn append(self: &Arc<SiteLog>, write_text: impl FnOnce(&mut Vec<u8>)) {
        let mut pending = lock(&self.pending);
        let before = pending.text.len();
        if before >= SITE_PENDING_BYTES_MIN && self.shared.n_pending_bytes.load(Ordering::Relaxed) >= PENDING_BYTES_MAX
        {
            pending.n_dropped += 1;
            self.shared.n_dropped.fetch_add(1, Ordering::Relaxed);
            return;
        }

        pending.push(write_text);
        self.shared.n_pending_bytes.fetch_add(pending.text.len() - before, Ordering::Relaxed);
        if !std::mem::replace(&mut pending.is_ordered, true) {
            let _ = self.orders.send(WriteOrder::Write(self.clone()));
        }
    }

    /// Writes the pending lines, and returns how much that counts towards the limits. After an error, the caller must
    /// try again, so that the count of dropped lines is written.
    fn write_pending(&self, directory: &RequestLogDirectory) -> io::Result<u64> {
        let mut pending = lock(&self.pending);
        let n_bytes = pending.text.len();
        let n_dropped = std::mem::take(&mut pending.n_dropped);
        if n_dropped > 0 {
            pending.push(|text| drop(write!(text, "{DROPPED}{n_dropped}")));
        }
        let text = std::mem::take(&mut pending.text);
        pending.is_ordered = false;
        drop(pending);

        let outcome = self.write(directory, &text);
        self.shared.n_pending_bytes.fetch_sub(n_bytes, Ordering::Relaxed);
        if outcome.is_err() {
            let n_lines = memchr::memchr_iter(b'\n', &text[..n_bytes]).count() as u64;
            self.shared.n_dropped.fetch_add(n_lines, Ordering::Relaxed);
            lock(&self.pending).n_dropped += n_dropped + n_lines;
        }
        outcome
    }

    fn write(&self, directory: &RequestLogDirectory, text: &[u8]) -> io::Result<u64> {
        let Some(start) = time::split(text).and_then(|(time, _)| time::parse(time)) else { return Ok(0) };
        let mut current = lock(&self.file);
        current.take_if(|(name, length)| {
            *length >= FILE_BYTES_MAX || start < name.time || start.duration_since(name.time) > FILE_AGE_MAX
        });

        // Files do not stay open, because there may be thousands, and a removed one must free its space.
        let existing = match &*current {
            Some((name, length)) => {
                directory.open_existing(name, OFlag::O_WRONLY)?.map(|file| (file, name.clone(), *length))
            }
            None => None,
        };
        let (file, name, length) = match existing {
            Some(existing) => existing,
            None => {
                let name = LogFileName { site: self.name.clone(), role: LogFileRole::Lines, time: start };
                (directory.create_file(&name)?, name, 0)
            }
        };

        let (_, length) = current.insert((name, length));
        if let Err(error) = file.write_all_at(text, *length) {
            // All of these lines count as dropped.
            let _ = file.set_len(*length);
            return Err(error);
        }
        let n_counted = if *length == 0 { FILE_BYTES_MIN } else { 0 } + text.len() as u64;
        *length += text.len() as u64;
        Ok(n_counted)
    }
}

impl PendingLines {
    fn push(&mut self, write_text: impl FnOnce(&mut Vec<u8>)) {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        self.text.extend_from_slice(self.clock.next(now));
        self.text.push(b' ');
        write_text(&mut self.text);
        self.text.push(b'\n');
    }
}

/// Writes until the writer and all its sites are gone.
fn write_rounds(directory: &RequestLogDirectory, state: &WriterState, orders: &Receiver<WriteOrder>) {
    let mut failed: BTreeMap<SiteName, Arc<SiteLog>> = BTreeMap::new();
    let mut n_unchecked = 0;
    loop {
        let was_failing = !failed.is_empty();
        let mut round: Vec<WriteOrder> = std::mem::take(&mut failed).into_values().map(WriteOrder::Write).collect();
        if !was_failing {
            let Ok(first) = orders.recv() else { return };
            round.push(first);
        }
        round.extend(orders.try_iter());

        let pause = (PAUSE_PER_SITE * round.len() as u32).clamp(PAUSE_MIN, PAUSE_MAX);
        for order in round {
            match order {
                WriteOrder::Confirm(confirmation) => drop(confirmation),
                WriteOrder::Write(site) => match site.write_pending(directory) {
                    Ok(n_bytes) => n_unchecked += n_bytes,
                    Err(error) => {
                        if !was_failing && failed.is_empty() {
                            tracing::warn!(%error, "failed to write a request log; its lines are dropped");
                        }
                        failed.insert(site.name.clone(), site);
                    }
                },
            }
        }

        if n_unchecked >= ENFORCEMENT_BYTES {
            n_unchecked = 0;
            let policy = *lock(&state.policy);
            if let Err(error) = retention::enforce_limits(directory, policy, None) {
                tracing::warn!(%error, "failed to remove old request logs");
            }
        }
        thread::sleep(if failed.is_empty() { pause } else { PAUSE_MAX });
    }
}

#[cfg(test)]
impl SiteLog {
    /// Keeps the thread from writing any site during `work`, as a slow disk does once memory is full.
    pub(crate) fn stall(self: &Arc<SiteLog>, work: impl FnOnce()) {
        let _file = lock(&self.file);
        self.append(|_| ());
        self.shared.n_pending_bytes.fetch_add(PENDING_BYTES_MAX, Ordering::Relaxed);
        work();
        self.shared.n_pending_bytes.fetch_sub(PENDING_BYTES_MAX, Ordering::Relaxed);
    }
}
