//! The one way to start a task or a thread, so that none of them dies in silence.
//!
//! Whoever starts one names it, and chooses what its failure means:
//!
//! | form | when it returns | when it panics |
//! |---|---|---|
//! | [`essential`] | the process exits, unless its owner has stopped it | the process exits |
//! | [`essential_until_done`], [`essential_thread`] | its work is done, or its owner is gone | the process exits |
//! | [`isolated`], [`isolated_in`], [`isolated_thread`], [`blocking`] | its work is done | it fails alone |
//!
//! A process that exits is restarted, by systemd or by the agent, and reads its state again. That is the only sound way
//! back for a loop that others wait for. Work on behalf of one request, connection or object fails alone instead, or
//! whoever sends it could stop the process again and again: a loop puts it inside [`contain`] or [`contain_async`].
//! Such panics are logged and kept for [`recent_panics`], which the alerts read.
//!
//! [`exit_on_end`] and [`exit_on_panic`] give the first two meanings to a future that has no task of its own. To start a
//! task on another runtime, enter that runtime first. Scoped threads need nothing from here, as their panics reach the
//! thread that waits for them.
//!
//! Work is boxed before it is spawned, so that tokio's task code is compiled once for each result type and not for each
//! caller.

mod boundary;
mod injection;

use std::{
    io,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
};

use futures::{FutureExt, future::BoxFuture};
use tokio::task::{AbortHandle, JoinHandle, JoinSet};

pub use self::{
    boundary::{CaughtPanic, PANIC_MEMORY, PanicRecord, contain, contain_async, panic_summary, recent_panics},
    injection::{INJECTION_VARIABLE, injection_point},
};

/// `EX_SOFTWARE` of sysexits.h: an internal error.
pub const EXIT_TASK_FAILED: i32 = 70;

/// A task that runs until this is dropped.
#[must_use = "dropping it stops the task; `detach` lets it run on"]
pub struct EssentialTask {
    task: Option<JoinHandle<()>>,
    is_stopped: Arc<AtomicBool>,
}

impl EssentialTask {
    /// Lets the task run for as long as its runtime does.
    pub fn detach(mut self) {
        self.task = None;
    }

    /// Stops the tasks, and waits until they have dropped what they hold. Call it before stopping what they depend on.
    pub async fn stop_all(tasks: Vec<EssentialTask>) {
        let stopping: Vec<_> = tasks.into_iter().filter_map(|mut task| task.abort()).collect();
        for task in stopping {
            let _ = task.await;
        }
    }

    fn abort(&mut self) -> Option<JoinHandle<()>> {
        let task = self.task.take()?;
        // Another thread may be polling the task, which may then still return.
        self.is_stopped.store(true, Ordering::Release);
        task.abort();
        Some(task)
    }
}

impl Drop for EssentialTask {
    fn drop(&mut self) {
        self.abort();
    }
}

/// Starts a loop that never ends by itself. If it returns or panics, the process exits.
pub fn essential(name: &'static str, work: impl Future<Output = ()> + Send + 'static) -> EssentialTask {
    spawn_essential(name, work.boxed())
}

fn spawn_essential(name: &'static str, work: BoxFuture<'static, ()>) -> EssentialTask {
    let is_stopped = Arc::new(AtomicBool::new(false));
    let was_stopped = is_stopped.clone();
    let task = tokio::spawn(exit_on_panic(name, work).map(move |()| {
        if !was_stopped.load(Ordering::Acquire) {
            exit(name, "it ended");
        }
    }));
    EssentialTask { task: Some(task), is_stopped }
}

/// Starts a task that returns when its work is done or its owner is gone. If it panics, the process exits.
pub fn essential_until_done<T: Send + 'static>(
    name: &'static str,
    work: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    tokio::spawn(exit_on_panic(name, work.boxed()))
}

/// Starts a thread that returns when its work is done or its owner is gone. If it panics, the process exits.
pub fn essential_thread<T: Send + 'static>(
    name: &'static str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<thread::JoinHandle<T>> {
    thread::Builder::new().name(name.to_owned()).spawn(move || {
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            injection_point(name, "");
            work()
        }));
        outcome.unwrap_or_else(|payload| exit_after_panic(name, &*payload))
    })
}

/// Runs a loop within the current task. If it returns or panics, the process exits.
pub fn exit_on_end(name: &'static str, work: impl Future<Output = ()>) -> impl Future<Output = ()> {
    exit_on_panic(name, work).map(move |()| exit(name, "it ended"))
}

/// Runs `work` within the current task. If it panics, the process exits at once, and does not wait for its runtime's
/// blocking threads.
pub fn exit_on_panic<T>(name: &'static str, work: impl Future<Output = T>) -> impl Future<Output = T> {
    // Boxed, because these futures are large, and each wrapper would hold a copy.
    let work = AssertUnwindSafe(injection::interruptible(name, Box::pin(work)));
    work.catch_unwind().map(move |outcome| outcome.unwrap_or_else(|payload| exit_after_panic(name, &*payload)))
}

/// Starts a task whose failure is its own, such as a connection. Its handle reports a panic as usual.
pub fn isolated<T: Send + 'static>(
    name: &'static str,
    work: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    tokio::spawn(recorded(name, work.boxed()))
}

/// The same, for a task that ends when `set` is dropped.
pub fn isolated_in<T: Send + 'static>(
    set: &mut JoinSet<T>,
    name: &'static str,
    work: impl Future<Output = T> + Send + 'static,
) -> AbortHandle {
    set.spawn(recorded(name, work.boxed()))
}

/// Starts a short-lived thread whose failure is its own.
pub fn isolated_thread<T: Send + 'static>(
    name: &'static str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<thread::JoinHandle<T>> {
    thread::Builder::new().name(name.to_owned()).spawn(move || contain(name, "", work).unwrap_or_else(pass_on))
}

/// Runs work that blocks or computes on the runtime's pool of threads. Its handle reports a panic as usual.
pub fn blocking<T: Send + 'static>(name: &'static str, work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    spawn_blocking(name, Box::new(work))
}

fn spawn_blocking<T: Send + 'static>(name: &'static str, work: Box<dyn FnOnce() -> T + Send>) -> JoinHandle<T> {
    tokio::task::spawn_blocking(move || contain(name, "", work).unwrap_or_else(pass_on))
}

fn recorded<T>(name: &'static str, work: impl Future<Output = T>) -> impl Future<Output = T> {
    contain_async(name, "", work).map(|outcome| outcome.unwrap_or_else(pass_on))
}

fn pass_on<T>(panic: CaughtPanic) -> T {
    resume_unwind(panic.payload)
}

fn exit_after_panic(name: &str, payload: &(dyn std::any::Any + Send)) -> ! {
    exit(name, &format!("it panicked: {}", boundary::message_of(payload)))
}

/// Ends the process because the task `name` cannot go on.
pub fn exit(name: &str, cause: &str) -> ! {
    const MESSAGE: &str = "an essential task failed; this process exits, so that it is restarted";
    if tracing::enabled!(tracing::Level::ERROR) {
        tracing::error!(task = name, cause, "{MESSAGE}");
    } else {
        let _ = io::Write::write_fmt(&mut io::stderr(), format_args!("{MESSAGE} task={name:?} cause={cause:?}\n"));
    }
    std::process::exit(EXIT_TASK_FAILED)
}

#[cfg(test)]
mod tests {
    use std::{process::Command, time::Duration};

    use tokio::sync::oneshot;

    use super::*;

    const CHILD: &str = "COPEPOD_TASK_TEST_CHILD";

    /// Runs the current test again in a process of its own, in which `start` must end the process.
    async fn assert_exits(start: impl FnOnce(), expected: &str) {
        if std::env::var_os(CHILD).is_some() {
            start();
            return tokio::time::sleep(Duration::from_secs(60)).await;
        }
        let test = thread::current().name().unwrap().to_owned();
        let mut child = Command::new(std::env::current_exe().unwrap());
        let output = child.args(["--exact", &test, "--nocapture"]).env(CHILD, "1").output().unwrap();
        let log = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(EXIT_TASK_FAILED), "{log}");
        assert!(log.contains(expected), "{log}");
    }

    #[tokio::test]
    async fn an_essential_task_that_returns_ends_the_process() {
        assert_exits(|| essential("loop", async {}).detach(), r#"task="loop" cause="it ended""#).await;
    }

    #[tokio::test]
    async fn a_loop_without_a_task_that_returns_ends_the_process() {
        let start = || drop(tokio::spawn(exit_on_end("loop", async {})));
        assert_exits(start, r#"task="loop" cause="it ended""#).await;
    }

    #[tokio::test]
    async fn an_essential_task_that_panics_ends_the_process() {
        let start = || drop(essential_until_done("job", async { panic!("broken") }));
        assert_exits(start, r#"task="job" cause="it panicked: broken""#).await;
    }

    #[tokio::test]
    async fn an_essential_thread_that_panics_ends_the_process() {
        let start = || drop(essential_thread("writer", || panic!("broken")));
        assert_exits(start, r#"task="writer" cause="it panicked: broken""#).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_task_that_returns_while_its_owner_stops_it_is_no_failure() {
        let (began, has_begun) = oneshot::channel();
        let (release, released) = std::sync::mpsc::channel::<()>();
        let (returned, has_returned) = oneshot::channel();
        let mut task = essential("loop", async move {
            began.send(()).unwrap();
            let _ = released.recv();
            returned.send(()).unwrap();
        });
        has_begun.await.unwrap();
        let stopping = task.abort().unwrap();
        drop(release);
        let _ = stopping.await;
        assert_eq!(has_returned.await, Ok(()));
    }

    #[tokio::test]
    async fn isolated_work_reports_its_panic_to_its_handle_and_to_the_alerts() {
        assert!(isolated("a task", async { panic!("broken") }).await.is_err_and(|error| error.is_panic()));
        assert!(blocking("a call", || panic!("broken")).await.is_err_and(|error| error.is_panic()));
        assert!(isolated_thread("a thread", || panic!("broken")).unwrap().join().is_err());
        let recorded: Vec<_> = recent_panics().into_iter().map(|record| record.task).collect();
        assert!(["a task", "a call", "a thread"].iter().all(|name| recorded.contains(name)), "{recorded:?}");
    }
}
