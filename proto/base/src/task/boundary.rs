//! Boundaries that a panic does not cross, and the record of the panics that they have stopped.
//!
//! A panic's message may quote data that its reader is not allowed to see. So it goes only to the log, and errors, events
//! and alerts name the work and its subject.

use std::{
    any::Any,
    fmt::{self, Display},
    panic::{AssertUnwindSafe, catch_unwind},
    pin::Pin,
    sync::Mutex,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use super::injection_point;
use crate::lock;

/// How long a panic counts as recent. It is twice the longest backoff, so an alert stays while the retries fail.
pub const PANIC_MEMORY: Duration = Duration::from_secs(600);

/// More than anybody reads in an alert. The oldest record makes room.
const RECORDS_MAX: usize = 32;

/// How many panics a summary names.
const NAMED_MAX: usize = 5;

/// The oldest first. Like the log, it belongs to the process.
static RECORDS: Mutex<Vec<PanicRecord>> = Mutex::new(Vec::new());

/// The panics of one kind of work on one subject.
#[derive(Clone, Debug)]
pub struct PanicRecord {
    pub task: &'static str,
    /// The object or request that was worked on; empty if there is none.
    pub subject: String,
    pub count: u64,
    pub last: Instant,
}

impl Display for PanicRecord {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.subject.as_str() {
            "" => out.write_str(self.task),
            subject => write!(out, "{} ({subject})", self.task),
        }
    }
}

/// A panic that a boundary has stopped, logged and recorded.
#[derive(Debug)]
pub struct CaughtPanic {
    pub payload: Box<dyn Any + Send>,
}

/// Runs `work` on `subject`, and stops a panic in it. The caller must discard what `work` may have left half changed.
pub fn contain<T>(name: &'static str, subject: impl Display, work: impl FnOnce() -> T) -> Result<T, CaughtPanic> {
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        injection_point(name, &subject);
        work()
    }));
    outcome.map_err(|payload| caught(name, subject.to_string(), payload))
}

/// The same for a future.
pub fn contain_async<T>(
    name: &'static str,
    subject: impl Display,
    work: impl Future<Output = T>,
) -> impl Future<Output = Result<T, CaughtPanic>> {
    Contained { name, subject, has_begun: false, work }
}

pin_project_lite::pin_project! {
    /// An `async fn` would take twice the size of `work`, for each request and connection.
    struct Contained<S, F> {
        name: &'static str,
        subject: S,
        has_begun: bool,
        #[pin]
        work: F,
    }
}

impl<S: Display, F: Future> Future for Contained<S, F> {
    type Output = Result<F::Output, CaughtPanic>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        let polled = catch_unwind(AssertUnwindSafe(|| {
            if !std::mem::replace(this.has_begun, true) {
                injection_point(this.name, &*this.subject);
            }
            this.work.poll(context)
        }));
        match polled {
            Ok(poll) => poll.map(Ok),
            Err(payload) => Poll::Ready(Err(caught(this.name, this.subject.to_string(), payload))),
        }
    }
}

/// The panics that were stopped in this process within `PANIC_MEMORY`, the newest first.
pub fn recent_panics() -> Vec<PanicRecord> {
    lock(&RECORDS).iter().rev().filter(|record| record.last.elapsed() < PANIC_MEMORY).cloned().collect()
}

/// The recent panics in one line, which changes only when one is added or forgotten; `None` if there are none.
pub fn panic_summary() -> Option<String> {
    let recent = recent_panics();
    let mut named: Vec<String> = recent.iter().take(NAMED_MAX).map(PanicRecord::to_string).collect();
    named.sort();
    let more = if recent.len() > NAMED_MAX { ", and more" } else { "" };
    let minutes = PANIC_MEMORY.as_secs() / 60;
    (!named.is_empty()).then(|| format!("in the last {minutes} minutes, a panic failed: {}{more}", named.join(", ")))
}

#[cold]
fn caught(task: &'static str, subject: String, payload: Box<dyn Any + Send>) -> CaughtPanic {
    tracing::error!(task, subject, panic = message_of(&*payload), "a panic failed this work; all other work goes on");
    record(&mut lock(&RECORDS), task, subject, Instant::now());
    CaughtPanic { payload }
}

fn record(records: &mut Vec<PanicRecord>, task: &'static str, subject: String, now: Instant) {
    records.retain(|record| now.duration_since(record.last) < PANIC_MEMORY);
    let known = records.iter().position(|record| record.task == task && record.subject == subject);
    let count = known.map_or(0, |place| records.remove(place).count) + 1;
    if records.len() == RECORDS_MAX {
        records.remove(0);
    }
    records.push(PanicRecord { task, subject, count, last: now });
}

pub(super) fn message_of(payload: &(dyn Any + Send)) -> &str {
    let text = payload.downcast_ref::<&str>().copied().or_else(|| payload.downcast_ref::<String>().map(String::as_str));
    text.unwrap_or("see the lines above")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_are_counted_bounded_and_forgotten() {
        let mut records = Vec::new();
        let now = Instant::now();
        for subject in (0..100).chain([99, 99]) {
            record(&mut records, "controller", subject.to_string(), now);
        }
        assert_eq!(records.len(), RECORDS_MAX);
        let newest = records.last().unwrap();
        assert_eq!((newest.to_string().as_str(), newest.count), ("controller (99)", 3));

        record(&mut records, "controller", "99".to_owned(), now + PANIC_MEMORY);
        assert_eq!(records.iter().map(|record| record.count).collect::<Vec<_>>(), [1]);
    }

    #[tokio::test]
    async fn a_panic_after_a_wait_is_stopped() {
        let work = async {
            tokio::task::yield_now().await;
            panic!("broken")
        };
        let caught: Result<(), _> = contain_async("request", "GET /a", work).await;
        assert_eq!(message_of(&*caught.unwrap_err().payload), "broken");
        assert!(recent_panics().iter().any(|record| record.to_string() == "request (GET /a)"));
    }
}
