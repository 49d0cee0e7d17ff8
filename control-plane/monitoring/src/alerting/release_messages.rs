//! Sends the messages of the `ReleaseFeed`, while this server leads.
//!
//! A receiver has one message in flight, and gets the next only after the feed is stored. A new leader therefore repeats
//! at most one message for each receiver.

use std::{collections::BTreeMap, time::Duration};

use copepod_alerts::{AlertReceiver, DueNotice, ReleaseFeed};
use copepod_api::{Backoff, Revision, Timestamp};
use copepod_base::task;
use copepod_notifications::NotificationFailure;
use copepod_replica::Replica;
use copepod_store::{ClusterStore, View};
use tokio::{task::JoinSet, time::Instant};

use super::{delivery::Courier, records};

/// The first delay is short, because chats answer a burst of messages with 429.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// How long to wait after the feed could not be updated or stored.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(5);

/// The task rests so many times as long as an observation took, but not long enough for releases to be pruned unseen.
const REST_FACTOR: u32 = 20;
const REST_MAX: Duration = Duration::from_secs(1);

pub(super) async fn run(store: &dyn ClusterStore, replica: &Replica) {
    let mut sender = ReleaseSender { feed: ReleaseFeed::load(&store.view()), ..ReleaseSender::default() };
    loop {
        let view = store.view();
        let began = Instant::now();
        let Ok(receivers) = task::contain("release messages", "", || sender.feed.observe(&view, Timestamp::now()))
        else {
            sender.feed = ReleaseFeed::load(&view);
            tokio::time::sleep(PAUSE_AFTER_FAILURE).await;
            continue;
        };
        let rest = REST_MAX.min(began.elapsed() * REST_FACTOR);

        if let Err(status) = records::write(store, ReleaseFeed::CONFIG_MAP, sender.feed.to_data()).await {
            tracing::warn!(%status, "failed to store the messages about releases, so none is sent; retrying");
            tokio::time::sleep(PAUSE_AFTER_FAILURE).await;
            continue;
        }

        let retry_at = sender.send(&view, replica, receivers);
        let revision = view.revision();
        drop(view);
        tokio::time::sleep(rest).await;
        sender.wait(store, revision, retry_at).await;
    }
}

#[derive(Default)]
struct ReleaseSender {
    feed: ReleaseFeed,
    receivers: BTreeMap<String, SendingState>,
    tasks: JoinSet<SentNotice>,
}

#[derive(Default)]
struct SendingState {
    /// The settings with which the last message was sent.
    settings: AlertReceiver,
    is_busy: bool,
    n_failures: u32,
    retry_at: Option<Instant>,
}

struct SentNotice {
    receiver: String,
    due: DueNotice,
    outcome: Result<(), NotificationFailure>,
}

impl ReleaseSender {
    /// Starts the deliveries that are due, and returns the time of the next retry.
    fn send(&mut self, view: &View, replica: &Replica, receivers: BTreeMap<String, AlertReceiver>) -> Option<Instant> {
        // The courier would refuse each delivery.
        if view.is_rehearsal() {
            return None;
        }

        self.receivers.retain(|id, state| state.is_busy || receivers.contains_key(id));
        let mut retries = Vec::new();
        for (receiver, settings) in receivers {
            let state = self.receivers.entry(receiver.clone()).or_default();
            let Some(due) = self.feed.next(&receiver).filter(|_| !state.is_busy) else { continue };
            if state.settings != settings {
                *state = SendingState { settings: settings.clone(), ..SendingState::default() };
            }
            if let Some(at) = state.retry_at.filter(|at| Instant::now() < *at) {
                retries.push(at);
                continue;
            }

            state.is_busy = true;
            let courier = Courier::new(view, replica);
            task::isolated_in(&mut self.tasks, "release message", async move {
                let message = due.notice.render(&receiver, &settings, due.n_missed);
                let outcome = courier.send_message(&receiver, &settings, message).await;
                SentNotice { receiver, due, outcome }
            });
        }
        retries.into_iter().min()
    }

    /// Waits until a delivery has ended, a retry is due, or the feed may have changed since a revision.
    async fn wait(&mut self, store: &dyn ClusterStore, revision: Revision, retry_at: Option<Instant>) {
        let mut cursor = store.watch_keys(ReleaseFeed::depends_on, revision);
        let change = async {
            while let Ok(events) = cursor.next().await {
                if events.iter().any(|event| ReleaseFeed::depends_on(&event.object.key)) {
                    return;
                }
            }
        };

        let mut ended = tokio::select! {
            Some(ended) = self.tasks.join_next() => Some(ended),
            () = tokio::time::sleep_until(retry_at.unwrap_or_else(Instant::now)), if retry_at.is_some() => None,
            () = change => None,
        };
        while let Some(joined) = ended.take().or_else(|| self.tasks.try_join_next()) {
            match joined {
                Ok(sent) => self.record(sent),
                // It is not known whose delivery has panicked, so all of them start again.
                Err(_) => {
                    self.tasks = JoinSet::new();
                    self.receivers.clear();
                    tokio::time::sleep(PAUSE_AFTER_FAILURE).await;
                }
            }
        }
    }

    fn record(&mut self, SentNotice { receiver, due, outcome }: SentNotice) {
        let state = self.receivers.entry(receiver.clone()).or_default();
        state.is_busy = false;

        match outcome {
            Err(NotificationFailure { reason, remaining: None }) => {
                tracing::warn!(receiver, reason, "failed to send a message about a release; retrying");
                state.n_failures += 1;
                state.retry_at = Some(Instant::now() + RETRY.delay(state.n_failures));
                self.feed.note_failure(receiver, &reason);
            }
            // One closed mailbox must not delay the messages for the other recipients.
            accepted => {
                if let Err(NotificationFailure { reason, .. }) = accepted {
                    tracing::warn!(receiver, reason, "some recipients did not accept a message about a release");
                }
                state.n_failures = 0;
                state.retry_at = None;
                self.feed.delivered(&receiver, &due);
            }
        }
    }
}
