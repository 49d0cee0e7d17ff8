//! Tells receivers what a ledger owes them. Each receiver has at most one task, so one that hangs delays no other.
//!
//! The ledger counts a mail as delivered once one recipient has it. The notifier retries it for the other recipients
//! only, so a closed mailbox causes neither duplicates nor delays.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use copepod_alerts::{Alert, AlertLedger, AlertReceiver, AlertSilence, ReceiverFormat, namespace_of};
use copepod_api::{Backoff, Timestamp};
use copepod_base::task;
use copepod_notifications::NotificationFailure;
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
    /// Whether the last delivery had a message that no recipient accepted.
    is_unreachable: bool,
    /// Whether the last delivery was the periodic repetition.
    was_repetition: bool,
    partial_mails: Vec<PartialMail>,
}

/// A mail that some of its recipients have yet to accept.
#[derive(Clone)]
struct PartialMail {
    to: String,
    alerts: Vec<Alert>,
}

#[derive(Default)]
struct DeliveryReport {
    receiver: String,
    settings: AlertReceiver,
    accepted: Vec<Alert>,
    is_unreachable: bool,
    partial_mails: Vec<PartialMail>,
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
            match ended {
                Ok(report) => self.record(report),
                Err(_) => self.receivers.clear(),
            }
        }
    }

    fn record(&mut self, report: DeliveryReport) {
        let DeliveryReport { receiver, settings, accepted, is_unreachable, partial_mails, error } = report;
        self.ledger.delivered(&receiver, &accepted, Timestamp::now());
        let state = self.receivers.entry(receiver.clone()).or_default();
        state.is_busy = false;
        // The receiver was replaced during the delivery.
        if state.settings != settings {
            return;
        }

        state.is_unreachable = is_unreachable;
        state.partial_mails = partial_mails;
        state.n_failures = if error.is_some() { state.n_failures + 1 } else { 0 };
        state.retry_at = error.is_some().then(|| Instant::now() + RETRY.delay(state.n_failures));
        // The ledger does not know that a repetition is still owed.
        if state.was_repetition && is_unreachable && accepted.is_empty() {
            state.repeat_at = state.retry_at;
        }

        match error {
            Some(error) => {
                tracing::warn!(receiver, error, "failed to notify an alert receiver; retrying");
                self.ledger.note_failure(receiver, &error);
            }
            None => drop(self.ledger.errors.remove(&receiver)),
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
        let is_unreachable = |id: &str| self.receivers.get(id).is_some_and(|state| state.is_unreachable);
        let heartbeats =
            receivers.iter().filter(|(_, it)| it.as_ref().is_ok_and(|it| it.format == ReceiverFormat::Heartbeat));
        let stopped: BTreeSet<String> = heartbeats
            .map(|(id, _)| id.clone())
            .filter(|id| copepod_alerts::alerts_reach_nobody(&receivers, namespace_of(id), &is_unreachable))
            .collect();

        for (name, settings) in receivers.into_iter().filter_map(|(name, settings)| Some((name, settings.ok()?))) {
            let state = self.receivers.entry(name.clone()).or_default();
            if state.settings != settings {
                *state =
                    ReceiverState { settings: settings.clone(), is_busy: state.is_busy, ..ReceiverState::default() };
                self.ledger.errors.remove(&name);
            }
            let is_backing_off = state.retry_at.is_some_and(|at| now < at);
            if state.is_busy || is_backing_off && state.is_unreachable || stopped.contains(&name) {
                continue;
            }
            // Programs that wait for repetitions get one at once from a new leader. People do not.
            let is_program = matches!(settings.format, ReceiverFormat::Heartbeat | ReceiverFormat::Alertmanager);
            let is_time = state.repeat_at.map_or(is_program, |at| at <= now);
            let repeats = is_time || is_program && state.n_failures > 0;
            let mut groups = match settings.format {
                ReceiverFormat::Heartbeat if repeats && self.sends_heartbeats => vec![Vec::new()],
                ReceiverFormat::Heartbeat => Vec::new(),
                _ => self.ledger.due(&name, &silences, repeats),
            };
            let knows_none = !is_program && self.ledger.alerts.iter().all(|alert| !alert.told.contains(&name));
            if repeats || knows_none || state.repeat_at.is_none() {
                state.repeat_at = Some(now + settings.format.repeat_interval().unsigned_abs());
            }

            // Without a message to retry, the failure would never end, and the heartbeat would stay stopped.
            if self.sends_heartbeats && state.is_unreachable && groups.is_empty() && state.partial_mails.is_empty() {
                let Some(probe) = copepod_alerts::recovery_probe(&self.ledger, &name, Timestamp::now()) else {
                    *state = ReceiverState { settings, repeat_at: state.repeat_at, ..ReceiverState::default() };
                    self.ledger.errors.remove(&name);
                    continue;
                };
                groups.push(vec![probe]);
            }

            if !groups.is_empty() || !state.partial_mails.is_empty() && !is_backing_off {
                state.is_busy = true;
                state.was_repetition = repeats;
                let delivery =
                    deliver(Courier::new(view, replica), name, settings, groups, state.partial_mails.clone());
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
    mut retries: Vec<PartialMail>,
) -> DeliveryReport {
    let mut report = DeliveryReport::default();
    // A receiver may refuse one message and take the next.
    for group in groups {
        // A message replaces the previous one of the same name.
        retries.retain(|mail| mail.alerts.first().map(|it| &it.name) != group.first().map(|it| &it.name));
        if let Err(NotificationFailure { reason, remaining }) = courier.send(&receiver, &settings, &group).await {
            report.error = Some(reason);
            let Some(to) = remaining else {
                report.is_unreachable = true;
                continue;
            };
            report.partial_mails.push(PartialMail { to, alerts: group.clone() });
        }
        report.accepted.extend(group);
    }

    for PartialMail { to, alerts } in retries {
        let others = AlertReceiver { to, ..settings.clone() };
        if let Err(NotificationFailure { reason, remaining }) = courier.send(&receiver, &others, &alerts).await {
            report.error.get_or_insert(reason);
            report.partial_mails.push(PartialMail { to: remaining.unwrap_or(others.to), alerts });
        }
    }
    DeliveryReport { receiver, settings, ..report }
}
