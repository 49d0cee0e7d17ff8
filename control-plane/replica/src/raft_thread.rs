//! The thread that runs a `RaftNode`: it has the queue of inputs, the clock and the random numbers.

use std::{
    any::Any,
    fs,
    io::Read,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use bytes::Bytes;
use copepod_api::request::txn::TxnOrigin;
use copepod_base::task;
use copepod_store::{View, WatchEvent};
use tokio::sync::oneshot;

use crate::{
    OpenError, RaftMember, Transport, TxnObserver,
    cursor::PublishedState,
    disk::ReplicaDisk,
    interface::ReplicaConfig,
    log::LogError,
    raft_node::{RaftEffects, RaftInput, RaftNode, RaftObservers, ReadyOutcome, SnapshotWork, TICK},
};

/// How many inputs are taken before `process_ready`, so that a flood of proposals becomes one write and not one each.
const INPUTS_A_ROUND: usize = 1024;

/// The only member of a cluster sends no heartbeats and holds no elections. While it is idle, it takes so many ticks at once.
const SOLE_MEMBER_TICKS: u32 = 5;

/// The pause before a write is tried again on a full disk.
const DISK_RETRY: Duration = Duration::from_millis(500);

/// One line a minute: the log may be on the same disk.
const RETRIES_PER_LOG_LINE: u32 = 120;

/// Opens a `RaftNode` on a thread of its own. Returns where to send its inputs, and what it publishes.
pub fn start<D: ReplicaDisk>(
    config: ReplicaConfig,
    disk: D,
    transport: Arc<dyn Transport>,
    observer: Option<Arc<dyn TxnObserver>>,
    lock: Option<fs::File>,
) -> Result<(mpsc::Sender<RaftInput>, RaftObservers), OpenError> {
    let failed = |error| OpenError::Io { path: PathBuf::from("thread"), error };
    let (inputs, queue) = mpsc::channel();
    let (started, opened) = mpsc::sync_channel(1);
    let effects = ThreadEffects { transport, observer, inputs: inputs.clone(), writing: None };
    task::essential_thread("raft", move || {
        match RaftNode::open(config, disk, Box::new(effects), Box::new(rand::random::<u64>)) {
            Ok((machine, shown)) => {
                let sole_member_guard = SoleMemberGuard(shown.published.clone());
                let _ = started.send(Ok(shown));
                let stopped = run(machine, &queue, &sole_member_guard.0);
                drop(sole_member_guard);
                drop(queue);
                drop(lock);
                if let Some(waiting) = stopped {
                    let _ = waiting.send(());
                }
            }
            Err(error) => {
                drop(lock);
                let _ = started.send(Err(error));
            }
        }
    })
    .map_err(failed)?;
    let shown = opened.recv().map_err(|_| failed(std::io::Error::other("the Raft thread exited during startup")))??;
    Ok((inputs, shown))
}

/// Allows local reads only while the node runs. It is dropped before the lock on the directory, however the thread
/// ends, because the next process that opens the log may write to it.
struct SoleMemberGuard(Arc<PublishedState>);

impl Drop for SoleMemberGuard {
    fn drop(&mut self) {
        self.0.set_sole(false);
    }
}

/// Runs the node until `RaftInput::Stop`. Returns the sender to be answered once the log and the lock are released.
fn run<D: ReplicaDisk>(
    mut machine: RaftNode<D>,
    queue: &mpsc::Receiver<RaftInput>,
    published: &PublishedState,
) -> Option<oneshot::Sender<()>> {
    let mut ticked = Instant::now();
    let mut n_retries = 0_u32;
    loop {
        task::injection_point("raft", "");
        match machine.process_ready() {
            Ok(ReadyOutcome::Done) => n_retries = 0,
            Ok(ReadyOutcome::DiskFull) => {
                if n_retries.is_multiple_of(RETRIES_PER_LOG_LINE) {
                    tracing::error!(
                        "the disk is full; no data is lost, and this server resumes when there is free space"
                    );
                }
                n_retries += 1;
                std::thread::sleep(DISK_RETRY);
            }
            Err(error) => exit_on_log_error(&error),
        }
        let ticks_max = if published.is_sole() { SOLE_MEMBER_TICKS } else { 1 };
        let first = queue.recv_timeout((TICK * ticks_max).saturating_sub(ticked.elapsed()));
        machine.begin_round(published.pulse.now());
        match first {
            Ok(RaftInput::Stop { answer }) => return Some(answer),
            Ok(input) => machine.take(input),
            Err(mpsc::RecvTimeoutError::Timeout) => (),
            Err(mpsc::RecvTimeoutError::Disconnected) => return None,
        }
        for _ in 0..INPUTS_A_ROUND {
            match queue.try_recv() {
                Ok(RaftInput::Stop { answer }) => return Some(answer),
                Ok(input) => machine.take(input),
                Err(_) => break,
            }
        }
        let elapsed = ticked.elapsed();
        if elapsed >= TICK {
            ticked = Instant::now();
            (1..=ticks_max).take_while(|n_ticks| elapsed >= TICK * *n_ticks).for_each(|_| machine.tick());
        }
    }
}

/// After a failed fdatasync the content of the disk is unknown, except to a new process that reads it again.
fn exit_on_log_error(error: &LogError) -> ! {
    tracing::error!(%error, "failed to write or apply the Raft log; this server exits");
    std::process::exit(1)
}

/// Carries out a node's `RaftEffects`, with threads and the transport.
struct ThreadEffects {
    transport: Arc<dyn Transport>,
    observer: Option<Arc<dyn TxnObserver>>,
    inputs: mpsc::Sender<RaftInput>,
    writing: Option<SnapshotThread>,
}

impl RaftEffects for ThreadEffects {
    fn send(&mut self, to: &RaftMember, messages: Vec<Bytes>) {
        self.transport.send(to, messages);
    }

    fn send_snapshot(&mut self, to: &RaftMember, message: Bytes, data: Box<dyn Read + Send>) {
        let (id, inputs) = (to.id, self.inputs.clone());
        let done = move |sent| {
            let _ = inputs.send(RaftInput::snapshot_sent(id, sent));
        };
        self.transport.send_snapshot(to, message, data, Box::new(done));
    }

    fn write_snapshot(&mut self, work: SnapshotWork) {
        let is_stopping = Arc::new(AtomicBool::new(false));
        let (stop, inputs, observer) = (is_stopping.clone(), self.inputs.clone(), self.observer.clone());
        let thread = task::essential_thread("snapshot", move || {
            let outcome = match observer.map_or(Ok(()), |observer| observer.before_snapshot()) {
                Ok(()) => work.carry_out(&stop),
                Err(error) => RaftInput::Written { written: Err(error) },
            };
            let _ = inputs.send(outcome);
        });
        match thread {
            Ok(thread) => self.writing = Some(SnapshotThread { is_stopping, thread: Some(thread) }),
            Err(error) => drop(self.inputs.send(RaftInput::Written { written: Err(error) })),
        }
    }

    fn applied(&mut self, before: &View, after: &View, origin: Option<TxnOrigin>, events: &[WatchEvent]) {
        if let Some(observer) = &self.observer {
            observer.applied(before, after, origin, events);
        }
    }

    fn drop_in_background(&mut self, what: Box<dyn Any + Send>) {
        // Without a thread it is dropped here.
        let _ = task::isolated_thread("state release", move || drop(what));
    }
}

/// The thread that writes a snapshot. Dropping this waits for its end, so that the next process has the directory to
/// itself.
struct SnapshotThread {
    is_stopping: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Drop for SnapshotThread {
    fn drop(&mut self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
