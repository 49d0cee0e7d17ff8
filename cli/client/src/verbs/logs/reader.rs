//! Reads the log of one container into its spool, across broken connections and restarts, each line once.

#![allow(clippy::disallowed_methods, reason = "a log is a stream that continues at its cursor, without a time limit")]

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    rc::Rc,
    time::{Duration, Instant},
};

use copepod_api::{Timestamp, time::SignedDuration};
use k8s_openapi::api::core::v1::Pod;
use kube_core::subresource::LogParams;
use regex::bytes::Regex;
use tokio::{
    sync::{Notify, watch},
    time::{sleep, timeout},
};

use super::{
    Logs,
    merge::{LogSource, parse_time, split_time},
};
use crate::{connection::Client, error::CliError};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How long a log may be out of reach before the other logs are printed without it. An election, and the reconnection of
/// the nodes after it, take less.
const PATIENCE: Duration = Duration::from_secs(6);

/// A longer line is printed in pieces.
const LINE_BYTES_MAX: usize = 256 << 10;

/// Reading pauses while this much waits for a slow consumer. A node keeps less of one run.
const SPOOL_BYTES_MAX: u64 = 128 << 20;

/// What the readers of a command share.
pub struct LogSession {
    pub logs: Logs,
    pub client: Client,
    pub namespace: String,
    pub began: Instant,
    /// The last warning about each node. An unreachable one would otherwise get one for each of its containers.
    pub warned: RefCell<BTreeMap<String, String>>,
    /// Wakes the merge.
    pub has_news: Notify,
    /// Containers whose logs are missing or cut short.
    pub n_failed: Cell<usize>,
    /// Containers of deleted pods whose logs the node no longer has.
    pub n_expired: Cell<usize>,
}

/// What a pod's status says of a container that has run.
#[derive(Clone, Copy, Default, PartialEq)]
pub struct ContainerRuns {
    pub n_restarts: u64,
    pub is_running: bool,
}

pub struct ContainerReader {
    pub session: Rc<LogSession>,
    pub pod: String,
    pub uid: String,
    pub node: String,
    pub container: String,
    pub source: Rc<RefCell<LogSource>>,
    /// All that is unread was written after the command began, so `--tail` does not apply.
    pub is_new: bool,
    pub is_gone: bool,
    pub cursor: LogCursor,
}

enum ReadFailure {
    /// The node has no such log.
    Absent(String),
    /// Another try may succeed.
    Passing(String),
    Lasting(String),
}

impl ContainerReader {
    /// `runs` closes when the pod is gone.
    pub async fn run(mut self, runs: watch::Receiver<ContainerRuns>) {
        let session = self.session.clone();
        match self.read_runs(runs).await {
            Err(ReadFailure::Absent(_)) if self.is_gone => session.n_expired.set(session.n_expired.get() + 1),
            Err(ReadFailure::Absent(_)) if session.logs.follow => (),
            Ok(()) => (),
            Err(ReadFailure::Absent(why) | ReadFailure::Passing(why) | ReadFailure::Lasting(why)) => {
                self.warn(&why);
                session.n_failed.set(session.n_failed.get() + 1);
            }
        }
        self.stop_waiting();
    }

    async fn read_runs(&mut self, mut runs: watch::Receiver<ContainerRuns>) -> Result<(), ReadFailure> {
        let session = self.session.clone();
        let (logs, first) = (&session.logs, *runs.borrow_and_update());
        let follows = logs.follow && !logs.previous && !self.is_gone;
        let wants_earlier_run = self.is_new
            || logs.looks_back() && logs.since.is_some() && logs.params().tail_lines.is_none() && !logs.previous;
        let mut has_unread_run = wants_earlier_run && (first.n_restarts > 0 || self.is_gone);
        let (mut seen, mut failing, mut has_warned) = (first, None::<Instant>, false);
        self.warn_of_skipped(if self.is_new { first.n_restarts.saturating_sub(1) } else { 0 });
        loop {
            // What was written before is read to its end first, so that it can be merged in order.
            let follow = follows && !self.source.borrow().is_awaited;
            let (is_last, before) = (runs.has_changed().is_err(), self.cursor.last);
            let mut outcome = if has_unread_run { self.read(true, false, false).await } else { Ok(()) };
            if matches!(outcome, Ok(()) | Err(ReadFailure::Absent(_))) {
                has_unread_run = false;
                outcome = self.read(logs.previous, follow, follows && !follow).await;
            }
            failing = failing.filter(|_| matches!(outcome, Err(ReadFailure::Passing(_))) && self.cursor.last == before);
            match outcome {
                Err(ReadFailure::Passing(why)) => {
                    if failing.get_or_insert_with(Instant::now).elapsed() > PATIENCE {
                        if !follows || is_last {
                            return Err(ReadFailure::Passing(why));
                        }
                        if !std::mem::replace(&mut has_warned, true) {
                            self.warn(&format!("{why}; retrying"));
                        }
                        self.stop_waiting();
                    }
                    sleep(RETRY_INTERVAL).await;
                }
                outcome if !follows || follow && is_last => return outcome,
                Err(ReadFailure::Lasting(why)) => return Err(ReadFailure::Lasting(why)),
                _ if !follow => self.stop_waiting(),
                // The log of a container that runs has ended only if its status is about to say so.
                _ if seen.is_running => drop(timeout(PATIENCE, runs.changed()).await),
                _ => drop(runs.changed().await),
            }
            let now = *runs.borrow_and_update();
            has_unread_run |= now.n_restarts > seen.n_restarts;
            self.warn_of_skipped(now.n_restarts.saturating_sub(seen.n_restarts + 2));
            seen = now;
        }
    }

    /// One request. With `continues`, a last line without its end is left for the next request.
    async fn read(&mut self, previous: bool, follow: bool, continues: bool) -> Result<(), ReadFailure> {
        let session = self.session.clone();
        let container = Some(self.container.clone());
        let mut params = LogParams { container, previous, follow, timestamps: true, ..session.logs.params() };
        let elapsed = session.began.elapsed().as_secs() as i64;
        params.since_seconds = params.since_seconds.map(|seconds| seconds + elapsed);
        if let Some(time) = self.cursor.resume() {
            (params.tail_lines, params.since_seconds, params.since_time) = (None, None, Some(time));
        } else if self.is_new {
            params.tail_lines = None;
        } else if params.tail_lines == Some(0) && (elapsed > 0 || previous) {
            (params.tail_lines, params.since_seconds) = (None, Some(elapsed.max(1)));
        }
        let api = session.client.api::<Pod>(&*session.namespace);
        let earlier = if session.logs.previous { "false" } else { "true" };
        let query = [("uid", &*self.uid), ("node", &*self.node), ("earlier", earlier)];
        let mut stream = match api.logs(&self.pod, &params, &query).await {
            Ok(Ok(stream)) => stream,
            Ok(Err(status)) if [400, 404].contains(&status.code()) => {
                return Err(ReadFailure::Absent(status.message().to_owned()));
            }
            Ok(Err(status)) if status.code() < 429 => return Err(ReadFailure::Lasting(status.message().to_owned())),
            Ok(Err(status)) => return Err(ReadFailure::Passing(status.message().to_owned())),
            Err(CliError { message, .. }) => return Err(ReadFailure::Passing(message)),
        };
        let (mut unfinished, grep) = (Vec::new(), session.logs.grep.as_ref());
        while let Some(chunk) = stream.chunk().await {
            let lines = self.cursor.take(&mut unfinished, &chunk, grep);
            self.push(&lines).await?;
        }
        if stream.is_broken {
            return Err(ReadFailure::Passing("lost the connection before the end of the log".to_owned()));
        }
        if !unfinished.is_empty() && !continues {
            let line = self.cursor.take(&mut unfinished, b"\n", grep);
            self.push(&line).await?;
        }
        if let Some(n_lines @ 1..) = params.tail_lines {
            self.is_new = true;
            // The tail may have begun among lines of the same time. Those before it are not wanted later either.
            self.cursor.last.iter_mut().filter(|(_, n)| *n as i64 >= n_lines).for_each(|(_, n)| *n = usize::MAX);
        }
        Ok(())
    }

    async fn push(&self, lines: &[u8]) -> Result<(), ReadFailure> {
        while self.source.borrow().spool.file_bytes() > SPOOL_BYTES_MAX {
            sleep(RETRY_INTERVAL).await;
        }
        let pushed = self.source.borrow_mut().spool.push(lines);
        self.session.has_news.notify_one();
        pushed.map_err(|error| ReadFailure::Lasting(format!("failed to write a temporary file in TMPDIR: {error}")))
    }

    fn stop_waiting(&self) {
        self.source.borrow_mut().is_awaited = false;
        self.session.has_news.notify_one();
    }

    /// Only a search reads more than the last two runs of a container.
    fn warn_of_skipped(&self, n_runs: u64) {
        if n_runs > 0 {
            let runs = crate::output::counted(n_runs, "run");
            self.warn(&format!("it restarted too often meanwhile; the logs of {runs} are missing"));
        }
    }

    fn warn(&self, why: &str) {
        let ContainerReader { pod, container, node, .. } = self;
        let last = self.session.warned.borrow_mut().insert(node.clone(), why.to_owned());
        if last.as_deref() != Some(why) || !why.contains(&format!("node {node}")) {
            eprintln!("warning: pod {pod}, container {container}, on node {node}: {}", crate::output::plain(why));
        }
    }
}

/// How far a log has been read. A time is not enough: a node gives all lines of one write the same.
#[derive(Default)]
pub struct LogCursor {
    /// The time of the last line, and how many lines have it.
    last: Option<(Timestamp, usize)>,
    /// While lines come again: how many of those with the last time are still to come.
    repeated: Option<usize>,
}

impl LogCursor {
    /// From when to read again. Requests have whole seconds.
    fn resume(&mut self) -> Option<Timestamp> {
        let (time, n_lines) = self.last?;
        self.repeated = Some(n_lines);
        time.checked_sub(SignedDuration::from_secs(1)).ok()
    }

    /// The lines that `chunk` completes, as far as they are new and match.
    fn take(&mut self, unfinished: &mut Vec<u8>, chunk: &[u8], grep: Option<&Regex>) -> Vec<u8> {
        let mut out = Vec::new();
        let mut emit = |line: &[u8]| {
            let (time, text) = split_time(line);
            if self.advance(parse_time(time).unwrap_or_default()) && grep.is_none_or(|it| it.is_match(text)) {
                out.extend_from_slice(line);
                out.push(b'\n');
            }
        };
        for piece in chunk.split_inclusive(|byte| *byte == b'\n') {
            unfinished.extend_from_slice(piece.strip_suffix(b"\n").unwrap_or(piece));
            while unfinished.len() > LINE_BYTES_MAX {
                emit(&unfinished[..LINE_BYTES_MAX]);
                let time_bytes = (split_time(unfinished).0.len() + 1).min(64);
                unfinished.drain(time_bytes..LINE_BYTES_MAX);
            }
            if piece.ends_with(b"\n") {
                emit(unfinished);
                unfinished.clear();
            }
        }
        out
    }

    /// Whether the next line, which has this time, is new.
    fn advance(&mut self, time: Timestamp) -> bool {
        match (self.last, &mut self.repeated) {
            (Some((last, _)), Some(_)) if time < last => return false,
            (Some((last, _)), Some(n_left @ 1..)) if time == last => {
                *n_left -= 1;
                return false;
            }
            (Some((last, n_lines)), _) if time == last => self.last = Some((time, n_lines + 1)),
            _ => self.last = Some((time, 1)),
        }
        self.repeated = None;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_line_is_lost_or_doubled_wherever_the_connection_breaks() {
        let lines = [("01", "a"), ("02", "b"), ("02", "b"), ("02", ""), ("02.5", "c"), ("03", "d")];
        let log: String = lines.iter().map(|(at, text)| format!("2030-01-01T00:00:{at}Z {text}\n")).collect();
        for (first, second) in
            (0..log.len()).flat_map(|first| (0..log.len()).step_by(7).map(move |second| (first, second)))
        {
            let (mut cursor, mut out) = (LogCursor::default(), Vec::new());
            for end in [first, second, log.len()] {
                cursor.resume();
                out.extend(cursor.take(&mut Vec::new(), &log.as_bytes()[..end], None));
            }
            assert_eq!(String::from_utf8(out).unwrap(), log, "after {first} and {second} bytes");
        }
    }

    #[test]
    fn a_pattern_sees_only_the_text_and_an_endless_line_comes_in_pieces() {
        let (mut cursor, mut unfinished) = (LogCursor::default(), Vec::new());
        let log = b"2030-01-01T00:00:01Z ok\n2030-01-01T00:00:01Z 2 failed\n";
        assert_eq!(cursor.take(&mut unfinished, log, Regex::new("^2.*d$").ok().as_ref()), &log[24..]);
        let mut out = cursor.take(&mut unfinished, b"2030-01-01T00:00:02Z ", None);
        for _ in 0..10 {
            out.extend(cursor.take(&mut unfinished, &vec![b'x'; 100_000], None));
            assert!(unfinished.len() <= LINE_BYTES_MAX);
        }
        out.extend(cursor.take(&mut unfinished, b"\n", None));
        let pieces: Vec<_> = out.split_inclusive(|byte| *byte == b'\n').map(split_time).collect();
        assert!(pieces.iter().all(|(time, _)| *time == b"2030-01-01T00:00:02Z"));
        assert_eq!(pieces.iter().map(|(_, text)| text.len() - 1).sum::<usize>(), 1_000_000);
    }
}
