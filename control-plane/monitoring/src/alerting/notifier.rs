//! Tells receivers what a ledger owes them. Each receiver has at most one task, so one that hangs delays no other.

use std::{collections::BTreeMap, time::Duration};

use copepod_alerts::{Alert, AlertLedger, AlertReceiver, AlertSilence, ReceiverFormat};
use copepod_api::{Backoff, Timestamp};
use copepod_base::task;
use copepod_replica::Replica;
use copepod_store::View;
use tokio::{task::JoinSet, time::Instant};

use super::delivery::Courier;

const RETRY: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(120));

pub struct Notifier {
    pub ledger: AlertLedger,
    sends_heartbeats: bool,
    receivers: BTreeMap<String, ReceiverState>,
    tasks: JoinSet<DeliveryReport>,
}

#[derive(Default)]
struct ReceiverState {
    settings: AlertReceiver,
    is_busy: bool,
    n_failures: u32,
    retry_at: Option<Instant>,
    repeat_at: Option<Instant>,
}

struct DeliveryReport {
    receiver: String,
    accepted: Vec<Alert>,
    error: Option<String>,
}

impl Notifier {
    pub fn new(ledger: AlertLedger, sends_heartbeats: bool) -> Notifier {
        Notifier { ledger, sends_heartbeats, receivers: BTreeMap::new(), tasks: JoinSet::new() }
    }

    /// Sleeps, and then records what has been delivered meanwhile.
    pub async fn wait(&mut self, pause: Duration) {
        tokio::time::sleep(pause).await;
        while let Some(ended) = self.tasks.try_join_next() {
            let Ok(DeliveryReport { receiver, accepted, error }) = ended else {
                self.receivers.clear();
                continue;
            };
            self.ledger.delivered(&receiver, &accepted, Timestamp::now());
            let state = self.receivers.entry(receiver.clone()).or_default();
            state.is_busy = false;
            state.n_failures = if error.is_some() { state.n_failures + 1 } else { 0 };
            state.retry_at = error.is_some().then(|| Instant::now() + RETRY.delay(state.n_failures));
            match error {
                Some(error) => {
                    tracing::warn!(receiver, error, "failed to notify an alert receiver; retrying");
                    self.ledger.note_failure(receiver, &error);
                }
                None => drop(self.ledger.errors.remove(&receiver)),
            }
        }
    }

    /// Starts the deliveries that are due.
    pub fn send(&mut self, view: &View, replica: &Replica) {
        // The courier would refuse each delivery, and the retries would fill the log.
        if view.is_rehearsal() {
            return;
        }

        let (receivers, now) = (copepod_alerts::receivers(view), Instant::now());
        let silences: Vec<AlertSilence> = copepod_alerts::silences(view, Timestamp::now()).into_values().collect();
        self.ledger.retain_receivers(|name| receivers.contains_key(name));
        self.receivers.retain(|name, _| receivers.contains_key(name));
        for (name, settings) in receivers.into_iter().filter_map(|(name, settings)| Some((name, settings.ok()?))) {
            let state = self.receivers.entry(name.clone()).or_default();
            if state.settings != settings {
                *state =
                    ReceiverState { settings: settings.clone(), is_busy: state.is_busy, ..ReceiverState::default() };
                self.ledger.errors.remove(&name);
            }
            if state.is_busy || state.retry_at.is_some_and(|at| now < at) {
                continue;
            }
            // Programs that wait for repetitions get one at once from a new leader. People do not.
            let is_program = matches!(settings.format, ReceiverFormat::Heartbeat | ReceiverFormat::Alertmanager);
            let is_time = state.repeat_at.map_or(is_program, |at| at <= now);
            let repeats = is_time || is_program && state.n_failures > 0;
            let groups = match settings.format {
                ReceiverFormat::Heartbeat if repeats && self.sends_heartbeats => vec![Vec::new()],
                ReceiverFormat::Heartbeat => Vec::new(),
                _ => self.ledger.due(&name, &silences, repeats),
            };
            let knows_none = !is_program && self.ledger.alerts.iter().all(|alert| !alert.told.contains(&name));
            if repeats || knows_none || state.repeat_at.is_none() {
                state.repeat_at = Some(now + settings.format.repeat_interval().unsigned_abs());
            }
            if !groups.is_empty() {
                state.is_busy = true;
                let delivery = deliver(Courier::new(view, replica), name, settings, groups);
                task::isolated_in(&mut self.tasks, "alert delivery", delivery);
            }
        }
    }
}

async fn deliver(
    courier: Courier,
    receiver: String,
    settings: AlertReceiver,
    groups: Vec<Vec<Alert>>,
) -> DeliveryReport {
    let (mut accepted, mut error) = (Vec::new(), None);
    // A receiver may refuse one message and take the next.
    for group in groups {
        match courier.send(&receiver, &settings, &group).await {
            Ok(()) => accepted.extend(group),
            Err(why) => error = Some(why),
        }
    }
    DeliveryReport { receiver, accepted, error }
}
