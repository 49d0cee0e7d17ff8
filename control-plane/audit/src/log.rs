//! Queues events, and writes them on a thread of its own. No request waits for the disk.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use copepod_api::{MetricsPage, Timestamp, time::rfc3339};
use copepod_base::{Durability, create_directories, lock, replace_file, task};

use crate::{
    AuditEvent, AuditPolicy, AuditSettings,
    files::{self, AuditFiles},
};

/// How often the queue is written. A killed server loses the events of this last moment.
const FLUSH_INTERVAL: Duration = Duration::from_millis(100);

/// Events that may wait for a disk that hangs or is full: about 20,000 without bodies.
const QUEUE_BYTES_MAX: usize = 16 << 20;

/// What clients without credentials may add per minute, so that they cannot quickly push other events out.
const ANONYMOUS_BYTES_MAX: usize = 256 << 10;
const MINUTE: Duration = Duration::from_secs(60);

/// How long lost events count as a problem.
const PROBLEM_KEPT: Duration = Duration::from_secs(15 * 60);

/// Exists while a server writes, so the next start knows whether the queue was written at the end.
const RUNNING: &str = "running";

/// Exists if a server ran without its log since the last event.
const TURNED_OFF: &str = "turned-off";

pub struct AuditLog {
    pub policy: AuditPolicy,
    pub(crate) directory: PathBuf,
    files: Mutex<AuditFiles>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    queue: Vec<u8>,
    /// Lost events that no gap event counts yet, by cause.
    lost: BTreeMap<&'static str, u64>,
    last_gap: Option<(Instant, String)>,
    /// The start of the current minute, and the bytes of anonymous events in it.
    anonymous: Option<(Instant, usize)>,
    n_events: u64,
    n_lost: u64,
    disk_error: Option<String>,
    webhook_error: Option<String>,
}

impl State {
    fn gap(&mut self, why: String) {
        tracing::warn!("the audit log has a gap: {why}");
        self.queue.extend(AuditEvent::gap(&why).line());
        self.last_gap = Some((Instant::now(), why));
    }
}

/// ` after TIME`, with the time of the last write. Empty if there was none.
fn after_last(directory: &Path) -> String {
    let newest = files::numbers(directory).unwrap_or_default().pop();
    let written = newest.and_then(|number| fs::metadata(files::path(directory, number)).ok()?.modified().ok());
    let written = written.and_then(|at| Timestamp::try_from(at).ok());
    written.map(|at| format!(" after {}", rfc3339(at))).unwrap_or_default()
}

impl AuditLog {
    /// For a server that starts without its log. If it has had one, that gets a gap event when it is turned on again.
    pub fn mark_turned_off(directory: &Path) {
        if directory.exists() {
            let _ = replace_file(&directory.join(TURNED_OFF), b"", Durability::PowerCuts);
        }
    }

    pub fn open(directory: &Path, settings: &AuditSettings) -> io::Result<Arc<AuditLog>> {
        create_directories(directory, 0o700)?;
        let mut state = State::default();
        let has_crashed = directory.join(RUNNING).exists();
        if has_crashed {
            let why = format!("the server did not shut down cleanly; events{} may be missing", after_last(directory));
            state.queue = AuditEvent::gap(&why).line();
        }
        if fs::remove_file(directory.join(TURNED_OFF)).is_ok() {
            let why = format!("the audit log was turned off; events{} are missing", after_last(directory));
            state.queue.extend(AuditEvent::gap(&why).line());
        }
        if !has_crashed && let Err(error) = replace_file(&directory.join(RUNNING), b"", Durability::PowerCuts) {
            // A full disk must not keep the server from starting.
            state.disk_error = Some(error.to_string());
        }
        let log = Arc::new(AuditLog {
            policy: settings.policy.clone(),
            directory: directory.to_owned(),
            files: Mutex::new(AuditFiles::new(directory.to_owned(), settings.bytes)),
            state: Mutex::new(state),
        });
        let weak = Arc::downgrade(&log);
        task::essential_thread("audit", move || {
            while let Some(log) = weak.upgrade() {
                log.flush(false);
                drop(log);
                std::thread::sleep(FLUSH_INTERVAL);
            }
        })?;
        Ok(log)
    }

    pub fn record(&self, event: &AuditEvent) {
        let (line, mut state) = (event.line(), lock(&self.state));
        let mut cause = (state.queue.len() > QUEUE_BYTES_MAX).then_some("the disk is full or too slow");
        if ["", "system:anonymous"].contains(&&*event.user.username) {
            let minute = state.anonymous.filter(|(since, _)| since.elapsed() < MINUTE);
            let (since, n_bytes) = minute.unwrap_or((Instant::now(), 0));
            state.anonymous = Some((since, n_bytes + line.len()));
            cause = cause.or((n_bytes > ANONYMOUS_BYTES_MAX).then_some("too many requests without valid credentials"));
        }
        state.n_events += 1;
        match cause {
            None => state.queue.extend_from_slice(&line),
            Some(cause) => {
                *state.lost.entry(cause).or_default() += 1;
                state.n_lost += 1;
            }
        }
    }

    /// Writes the queue. Lost events are summed up once a minute, unless `is_urgent`. Blocks.
    pub(crate) fn flush(&self, is_urgent: bool) {
        let mut files = lock(&self.files);
        let mut state = lock(&self.state);
        let is_due = is_urgent || state.last_gap.as_ref().is_none_or(|(at, _)| at.elapsed() > MINUTE);
        if is_due && state.disk_error.is_none() {
            for (cause, count) in std::mem::take(&mut state.lost) {
                state.gap(format!("{count} events were dropped: {cause}"));
            }
        }
        // The next interval will probably bring as much.
        let next = Vec::with_capacity(state.queue.len().min(QUEUE_BYTES_MAX / 8));
        let mut lines = std::mem::replace(&mut state.queue, next);
        drop(state);
        if lines.is_empty() {
            return;
        }
        let error = files.append(&lines).err().map(|error| error.to_string());
        let mut state = lock(&self.state);
        if let Some(error) = &error {
            if state.disk_error.is_none() {
                tracing::warn!(error, "failed to write the audit log; events wait in memory");
            }
            lines.append(&mut state.queue);
            state.queue = lines;
        }
        state.disk_error = error;
    }

    /// Writes everything durably, when the server has stopped taking requests. Blocks.
    pub fn close(&self) {
        self.flush(true);
        let is_synced = lock(&self.files).sync().is_ok();
        if is_synced && lock(&self.state).disk_error.is_none() {
            let _ = fs::remove_file(self.directory.join(RUNNING));
        }
    }

    pub(crate) fn note_gap(&self, why: String) {
        let mut state = lock(&self.state);
        state.n_lost += 1;
        state.gap(why);
    }

    pub(crate) fn note_delivery(&self, error: Option<String>) {
        let mut state = lock(&self.state);
        if let (Some(error), None) = (&error, &state.webhook_error) {
            tracing::warn!(error, "failed to send audit events to the webhook; will retry");
        }
        state.webhook_error = error;
    }

    /// What an operator should look into, if anything.
    pub fn problem(&self) -> Option<String> {
        let state = lock(&self.state);
        let gap = state.last_gap.as_ref().filter(|(at, _)| at.elapsed() < PROBLEM_KEPT);
        (state.disk_error.as_ref().map(|error| format!("the audit log cannot be written: {error}")))
            .or_else(|| state.webhook_error.as_ref().map(|error| format!("the audit webhook fails: {error}")))
            .or_else(|| gap.map(|(_, why)| format!("the audit log has a gap: {why}")))
    }

    pub fn write_metrics(&self, page: &mut MetricsPage) {
        let state = lock(&self.state);
        page.single("apiserver_audit_event_total", "counter", "Audit events generated.", state.n_events);
        page.single("apiserver_audit_error_total", "counter", "Audit events that were lost.", state.n_lost);
        let is_failing = u8::from(state.webhook_error.is_some());
        page.single("copepod_audit_webhook_failing", "gauge", "Whether the last delivery failed.", is_failing);
    }
}
