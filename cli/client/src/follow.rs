//! The one way in which a command waits for the cluster.
//!
//! The cluster continues its work while a server restarts, so a command must not fail because of that. A [`Wait`]
//! tries one server after the other, and gives up only after a minute without any. It watches objects instead of
//! polling them where it can. The caller keeps the loop, and decides in it:
//!
//! ```text
//! let mut wait = Wait::new(client, "job/migrate").timeout(timeout);
//! let mut job = Watched::object(client.api::<Job>(namespace), "migrate");
//! loop {
//!     wait.next([&mut job]).await?;
//!     if is_complete(job.get()?) { return Ok(()); }
//!     if wait.is_late() { return Err(...); }
//!     wait.report("the migration is running");
//! }
//! ```

#![allow(clippy::disallowed_methods, reason = "this is where commands sleep")]

use std::{
    collections::{BTreeMap, VecDeque},
    task::{Context, Poll},
    time::Duration,
};

use copepod_api::{Status, json::text_at};
use futures::{StreamExt, future::poll_fn, stream::BoxStream};
use kube_core::params::ListParams;
use serde_json::Value;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use crate::{
    connection::{Api, Client},
    error::{CliError, CliResult, FailureCause},
    output::plain,
};

/// How long a request or a watch may be silent before it is made again. A server that has lost power closes no
/// connection.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a request may take although the time of its wait is over.
const LAST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// How often a request is sent at least, because one slow failure can use up all of the patience.
const ATTEMPTS_MIN: usize = 4;

/// How long a command keeps trying to reach a server. An election takes seconds, and a restart less than a minute.
pub const OUTAGE_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL_MAX: Duration = Duration::from_millis(500);

/// Polling begins with the shorter interval, because most waits are short.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(100);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(200);
const SLOW_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How often the caller decides again while nothing changes. This sends no request.
const TICK_INTERVAL: Duration = Duration::from_millis(250);

/// A changed message is printed at most this often.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// One wait of a command.
pub struct Wait {
    outages: OutagePolicy,
    hint: Option<String>,
    /// The first one is in use, and moves to the end when it fails.
    servers: VecDeque<Client>,
    began: Instant,
    timeout: Option<Duration>,
    has_polled: bool,
    progress: ProgressLine,
}

enum OutagePolicy {
    /// The user is warned. The subject is what the command waits for.
    Unexpected { subject: String },
    /// See [`Wait::retrying`].
    Expected { patience: Duration },
}

/// Why [`Wait::next`] has returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wakeup {
    /// Objects were read or have changed.
    Change,
    /// Only time has passed.
    Tick,
}

impl Wait {
    pub fn new(client: &Client, subject: impl Into<String>) -> Wait {
        Wait::with_policy(client, OutagePolicy::Unexpected { subject: subject.into() })
    }

    /// Returns a wait for a command that expects failures, for example because it restarts the servers. It prints no
    /// warning, does not limit the time of a response, and returns the last error once failures outlast `patience`.
    pub fn retrying(client: &Client, patience: Duration) -> Wait {
        Wait::with_policy(client, OutagePolicy::Expected { patience })
    }

    /// Sets the time after which the wait [is late](Wait::is_late). An outage is not tolerated beyond it.
    pub fn timeout(self, timeout: impl Into<Option<Duration>>) -> Wait {
        Wait { timeout: timeout.into(), ..self }
    }

    /// Sets the hint of the error for an outage that lasts too long.
    pub fn hint(self, hint: impl Into<String>) -> Wait {
        Wait { hint: Some(hint.into()), ..self }
    }

    pub fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    pub fn is_late(&self) -> bool {
        self.timeout.is_some_and(|timeout| self.elapsed() > timeout)
    }

    /// Returns the client for the server in use.
    pub fn server(&self) -> &Client {
        &self.servers[0]
    }

    /// See [`ProgressLine::report`].
    pub fn report(&mut self, message: &str) {
        self.progress.report(message);
    }

    /// Returns when the objects were read for the first time, when one has changed, or after a tick.
    pub async fn next<const N: usize>(&mut self, mut watched: [&mut Watched<'_>; N]) -> CliResult<Wakeup> {
        self.next_of(&mut watched).await
    }

    /// Like [`Wait::next`], for any number of objects and lists.
    pub async fn next_of(&mut self, watched: &mut [&mut Watched<'_>]) -> CliResult<Wakeup> {
        let interval = self.poll_interval();
        let next_read = watched.iter().map(|source| source.next_read(interval));
        let deadline = next_read.fold(Instant::now() + TICK_INTERVAL, Instant::min);

        let change = poll_fn(|context| {
            let n_changed = watched.iter_mut().map(|source| source.receive(context)).filter(Poll::is_ready).count();
            if n_changed > 0 { Poll::Ready(()) } else { Poll::Pending }
        });
        let mut wakeup = if timeout_at(deadline, change).await.is_ok() { Wakeup::Change } else { Wakeup::Tick };

        for source in watched.iter_mut().filter(|source| source.next_read(interval) <= Instant::now()) {
            wakeup = Wakeup::Change;
            self.read(source).await?;
        }
        Ok(wakeup)
    }

    /// Reads objects now. Two watches are not in step, so this is for a decision that needs the newest state of both.
    pub async fn read(&mut self, watched: &mut Watched<'_>) -> CliResult {
        self.request(async |server| watched.read(server).await).await
    }

    /// Sends requests whose results cannot be watched. Each call but the first begins with a pause.
    pub async fn poll<T>(&mut self, send: impl AsyncFnMut(&Client) -> CliResult<T>) -> CliResult<T> {
        self.poll_every(self.poll_interval(), send).await
    }

    /// Like [`Wait::poll`], for requests that cost the server more, or are repeated for minutes.
    pub async fn poll_slowly<T>(&mut self, send: impl AsyncFnMut(&Client) -> CliResult<T>) -> CliResult<T> {
        self.poll_every(SLOW_POLL_INTERVAL, send).await
    }

    /// Returns once the wait has lasted for this long.
    pub async fn until_elapsed(&self, duration: Duration) {
        sleep_until(self.began + duration).await;
    }

    /// Sends requests that are safe to repeat, and tries one server after the other while they are unavailable.
    pub async fn request<T>(&mut self, mut send: impl AsyncFnMut(&Client) -> CliResult<T>) -> CliResult<T> {
        let mut first_failure: Option<Instant> = None;
        let mut n_attempts = 0;
        loop {
            n_attempts += 1;
            let (response_timeout, patience) = match self.outages {
                OutagePolicy::Expected { patience } => (Duration::MAX, patience),
                // Later attempts get more time, so that a server that is only slow can respond.
                OutagePolicy::Unexpected { .. } => {
                    let silence = SILENCE_TIMEOUT + first_failure.map_or(Duration::ZERO, |at| at.elapsed());
                    let time_left = self.timeout.map_or(Duration::MAX, |it| it.saturating_sub(self.elapsed()));
                    (silence.min(time_left.max(LAST_RESPONSE_TIMEOUT)), OUTAGE_TIMEOUT)
                }
            };
            let mut error = match timeout(response_timeout, send(&self.servers[0])).await {
                Ok(Err(error)) if error.is_unavailable() => error,
                Ok(outcome) => return outcome,
                Err(_) => CliError::new("the server does not answer").caused_by(FailureCause::Unavailable),
            };

            let is_first = first_failure.is_none();
            let outage = first_failure.get_or_insert_with(Instant::now).elapsed();
            if outage >= patience && n_attempts >= ATTEMPTS_MIN || self.is_late() {
                if let OutagePolicy::Unexpected { subject } = &self.outages {
                    error.message = format!("lost track of {subject}: {}", error.message);
                }
                return Err(CliError { hint: self.hint.clone().or(error.hint), ..error });
            }
            if is_first && let OutagePolicy::Unexpected { subject } = &self.outages {
                eprintln!("warning: {subject}: {}; retrying", plain(&error.message));
            }

            self.servers.rotate_left(1);
            sleep(outage.clamp(POLL_INTERVAL_MIN, RETRY_INTERVAL_MAX)).await;
        }
    }

    fn with_policy(client: &Client, outages: OutagePolicy) -> Wait {
        // Failover alone would stay with a server that accepts connections but has lost its leader.
        let mut servers = VecDeque::from([client.clone()]);
        servers.extend(client.fallbacks());

        let progress = ProgressLine::default();
        Wait { outages, hint: None, servers, began: Instant::now(), timeout: None, has_polled: false, progress }
    }

    async fn poll_every<T>(
        &mut self,
        interval: Duration,
        send: impl AsyncFnMut(&Client) -> CliResult<T>,
    ) -> CliResult<T> {
        if std::mem::replace(&mut self.has_polled, true) {
            sleep(interval).await;
        }
        self.request(send).await
    }

    fn poll_interval(&self) -> Duration {
        (self.elapsed() / 50).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX)
    }
}

/// One object or a list, which [`Wait::next`] keeps up to date. As in any list, an object may be missing its `kind`.
pub struct Watched<'a> {
    api: Api<'a>,
    selectors: ListParams,
    /// The name, if this is one object.
    name: Option<String>,
    /// The objects by namespace and name.
    objects: BTreeMap<(String, String), Value>,
    changes: Option<BoxStream<'static, CliResult<(Value, bool)>>>,
    /// When the server last sent the objects or a change.
    updated: Option<Instant>,
    /// Whether the objects are polled, because the user may not list or watch them.
    is_polled: bool,
}

impl<'a> Watched<'a> {
    pub fn object(api: Api<'a>, name: &str) -> Watched<'a> {
        let selectors = ListParams::default().fields(&format!("metadata.name={name}"));
        Watched { name: Some(name.to_owned()), ..Watched::list(api, selectors) }
    }

    pub fn list(api: Api<'a>, selectors: ListParams) -> Watched<'a> {
        Watched { api, selectors, name: None, objects: BTreeMap::new(), changes: None, updated: None, is_polled: false }
    }

    /// Returns the objects, ordered by namespace and name.
    pub fn objects(&self) -> impl Iterator<Item = &Value> {
        self.objects.values()
    }

    /// Returns the object, or the first of a list, if it exists.
    pub fn find(&self) -> Option<&Value> {
        self.objects().next()
    }

    /// Returns the object, or fails as a request for it would.
    pub fn get(&self) -> CliResult<&Value> {
        self.find().ok_or_else(|| {
            let plural = self.api.collection().rsplit('/').next().unwrap_or_default();
            let name = self.name.as_deref().unwrap_or_default();
            Status::new(404, "NotFound", format!("{plural} \"{name}\" not found")).into()
        })
    }

    fn next_read(&self, poll_interval: Duration) -> Instant {
        let interval = if self.changes.is_some() { SILENCE_TIMEOUT } else { poll_interval };
        self.updated.map_or_else(Instant::now, |updated| updated + interval)
    }

    /// Reads the objects, and prepares their watch. It is opened only if the caller continues to wait.
    async fn read(&mut self, server: &Client) -> CliResult {
        let api = self.api.at(server);
        self.changes = None;

        let objects = loop {
            if let Some(name) = self.name.as_ref().filter(|_| self.is_polled) {
                break match api.get(name).await? {
                    Err(status) if status.code() == 404 => Vec::new(),
                    object => vec![object?],
                };
            }

            // One object is listed too, because its own version may be too old for a watch to begin at.
            match api.list_with_version(self.selectors.clone()).await {
                Ok((objects, version)) => {
                    self.changes = (!self.is_polled).then(|| changes(&api, &self.selectors, &version));
                    break objects;
                }
                Err(error) if self.name.is_some() && !error.is_unavailable() => self.is_polled = true,
                Err(error) => return Err(error),
            }
        };

        self.objects = objects.into_iter().map(|object| (key(&object), object)).collect();
        self.updated = Some(Instant::now());
        Ok(())
    }

    /// Applies the changes that have arrived. The caller sees every state of one object, but only the newest of a list.
    fn receive(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let mut outcome = Poll::Pending;
        while let Some(changes) = &mut self.changes
            && let Poll::Ready(Some(change)) = changes.poll_next_unpin(context)
        {
            outcome = Poll::Ready(());
            match change {
                Ok((object, true)) => drop(self.objects.insert(key(&object), object)),
                Ok((object, false)) => drop(self.objects.remove(&key(&object))),
                Err(error) => {
                    tracing::debug!(%error, "the watch has ended");
                    self.is_polled = error.is_forbidden();
                    self.changes = None;
                    break;
                }
            }

            self.updated = Some(Instant::now());
            if self.name.is_some() {
                break;
            }
        }
        outcome
    }
}

/// Says on standard error what a command is waiting for.
pub struct ProgressLine {
    printed: String,
    printed_at: Instant,
}

impl Default for ProgressLine {
    fn default() -> ProgressLine {
        ProgressLine { printed: String::new(), printed_at: Instant::now() }
    }
}

impl ProgressLine {
    /// Prints a message if it has changed, but not within 2 s of the previous one or of the beginning.
    pub fn report(&mut self, message: &str) {
        if self.is_due(message, Instant::now()) {
            self.print(message);
        }
    }

    /// Prints a message now.
    pub fn print(&mut self, message: &str) {
        eprintln!("{}", plain(message));
        self.skip(message);
    }

    /// Treats a message as printed.
    pub fn skip(&mut self, message: &str) {
        *self = ProgressLine { printed: message.to_owned(), printed_at: Instant::now() };
    }

    fn is_due(&self, message: &str, now: Instant) -> bool {
        !message.is_empty() && message != self.printed && now.duration_since(self.printed_at) >= REPORT_INTERVAL
    }
}

/// Returns a watch as a stream, which keeps opening its connection across ticks.
fn changes(api: &Api<'static>, selectors: &ListParams, version: &str) -> BoxStream<'static, CliResult<(Value, bool)>> {
    let watch = api.watch(selectors, version);
    futures::stream::unfold(watch, |mut watch| async move { Some((watch.next().await, watch)) }).boxed()
}

fn key(object: &Value) -> (String, String) {
    (text_at(object, "metadata.namespace").to_owned(), text_at(object, "metadata.name").to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_changed_message_is_printed_and_not_too_often() {
        let mut line = ProgressLine::default();
        line.skip("0 of 1 replicas available");
        let later = line.printed_at + REPORT_INTERVAL;

        assert!(!line.is_due("0 of 1 replicas available", later));
        assert!(!line.is_due("", later));
        assert!(!line.is_due("pod web-1 is terminating", line.printed_at));
        assert!(line.is_due("pod web-1 is terminating", later));
    }
}
