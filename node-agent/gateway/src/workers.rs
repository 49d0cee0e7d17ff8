//! Threads that serve connections, each with a runtime and connections to pods of its own.
//!
//! A connection stays with its thread: nothing is handed from one processor to another while a request goes through, and no lock is
//! waited for. That is worth a fifth of the processor's time, and a thread with busier clients than others is the price.

use std::{
    cell::Cell,
    future::Future,
    io,
    num::NonZero,
    sync::{
        Arc, LazyLock,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
};

use copepod_base::task;
use tokio::{
    runtime::{Builder, Handle},
    sync::oneshot,
};

/// More have no use for a node's gateway, and each costs pods some connections.
const WORKERS_MAX: usize = 64;

/// So many connections are served before their writes are sent. The data of more do not stay in the processor's cache.
const EVENTS_AT_ONCE: usize = 64;

/// A busy thread asks the kernel what is ready after so many tasks. With tokio's 61, new work keeps cutting into a batch of writes.
const TASKS_BETWEEN_POLLS: u32 = 1024;

/// One for each processor that the gateway may use.
static COUNT: LazyLock<usize> =
    LazyLock::new(|| thread::available_parallelism().map_or(1, NonZero::get).min(WORKERS_MAX));

thread_local! {
    static PLACE: Cell<usize> = const { Cell::new(0) };
}

pub fn count() -> usize {
    *COUNT
}

/// The number of this thread, below `count()`. Those that serve nobody are the first.
pub fn place() -> usize {
    PLACE.get()
}

pub struct Workers(Vec<Worker>);

struct Worker {
    runtime: Handle,
    n_connections: Arc<AtomicUsize>,
    /// The thread ends when this is dropped.
    _stop: oneshot::Sender<()>,
}

impl Workers {
    pub fn start() -> io::Result<Workers> {
        (0..count()).map(Worker::start).collect::<io::Result<_>>().map(Workers)
    }

    /// Has the thread with the fewest connections serve another one.
    pub fn serve<F: Future<Output = ()> + Send + 'static>(&self, connection: F) {
        let n_connections = |worker: &&Worker| worker.n_connections.load(Ordering::Relaxed);
        let Some(worker) = self.0.iter().min_by_key(n_connections) else { return };
        let counted = Counted::new(&worker.n_connections);
        let _entered = worker.runtime.enter();
        task::isolated("gateway connection", async move {
            connection.await;
            drop(counted);
        });
    }
}

impl Worker {
    fn start(place: usize) -> io::Result<Worker> {
        let runtime = Builder::new_current_thread()
            .max_io_events_per_tick(EVENTS_AT_ONCE)
            .event_interval(TASKS_BETWEEN_POLLS)
            .enable_all()
            .build()?;
        let (stop, stopped) = oneshot::channel();
        let worker = Worker { runtime: runtime.handle().clone(), n_connections: Arc::default(), _stop: stop };
        task::essential_thread("gateway-worker", move || {
            PLACE.set(place);
            let _ = runtime.block_on(stopped);
        })?;
        Ok(worker)
    }
}

struct Counted(Arc<AtomicUsize>);

impl Counted {
    fn new(count: &Arc<AtomicUsize>) -> Counted {
        count.fetch_add(1, Ordering::Relaxed);
        Counted(count.clone())
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}
