//! The work queue of the controllers: which keys have to be reconciled, and when.
//!
//! A controller learns that it should look at a key, never what happened. Each key is reconciled by one call at a time:
//! while its plan is being committed, events only mark the key, and it is reconciled again afterwards. A server that
//! stops leading drops the queue.
//!
//! `now` is the time since the controllers were started, by a monotonic clock. If the time of day was an hour ahead and
//! is corrected, a pause of milliseconds must not become one of an hour.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use copepod_api::{Backoff, Key, Plan, RefusalCause, Request, Status, Timestamp};
use copepod_store::WatchEvent;

use crate::workloads::replica_failure::{RetryScope, retry_scope};

/// After a refused plan. A conflict is usually gone in the very next view.
const RETRY: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_secs(10));

/// The same for plans that were refused for good. Events that may allow them wake their keys (`retry_scope`). So the
/// timer serves only reasons that no event shows, such as what a webhook goes by. A hundred thousand refused sets then
/// cost a few hundred tries a second.
const FINAL_RETRY: Backoff = Backoff::new(RETRY.first, Duration::from_secs(300));

/// After a panic, which is a bug that only a changed object avoids. Such a change wakes the key anyway.
pub const PANIC_RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(300));

/// How many keys are reconciled before the next events are read, so that a burst of keys does not hide what changes
/// meanwhile.
const KEYS_A_ROUND: usize = 128;

/// A call of `reconcile` that took this long delays others, and what it looks at has grown with the cluster. After it,
/// all keys with such long calls rest for `REST` times its duration, and its own key for `OWN_REST` times. So all of
/// them together get a third of the time, each gets a sixth, and what changes meanwhile is handled by one call.
const LONG: Duration = Duration::from_millis(1);
const REST: u32 = 2;
const OWN_REST: u32 = 5;

/// Long calls cause rests only after they have exceeded a sixth of the time by this much. While containers start on the
/// same machine, a call often seems long because its thread was preempted, and a rest would only delay the rollout.
const LONG_BURST: Duration = Duration::from_millis(50);

/// A plan that only updates the status of its own object waits until so many times as long has passed as the last such
/// plan took to commit. Where a write takes a millisecond, nobody notices. Where thousands are under way, each of them
/// changes the counts of a set, and each count that is written delays all others. The wait is never longer than
/// `STATUS_REST_MAX`.
const STATUS_REST: u32 = 3;
const STATUS_REST_MAX: Duration = Duration::from_millis(250);

/// A controller, by its index among all, and one of its keys.
pub type ReconcileItem = (usize, Key);

/// How many plans for a key were refused in a row, and whether the last one was refused for good.
#[derive(Clone, Copy, Default)]
struct Refusals {
    n: u32,
    is_final: bool,
}

#[derive(Default)]
pub struct ReconcileQueue {
    /// Keys to reconcile that have no plan under way.
    free: BTreeSet<ReconcileItem>,
    /// The same for keys whose last call took long, with the end of their rest: the one that has waited longest comes
    /// first.
    free_long: BTreeSet<(Duration, ReconcileItem)>,
    /// Keys whose plan is being committed. If the plan only updates the status: since when.
    processing: BTreeMap<ReconcileItem, Option<Duration>>,
    /// Keys to reconcile again when their plan is done.
    requeue_when_done: BTreeSet<ReconcileItem>,
    timers: Timers,
    refusals: BTreeMap<ReconcileItem, Refusals>,
    /// Until when the status of a key is not written again.
    stated: Timers,
    /// Keys whose last call took long, with the end of their rest.
    long: BTreeMap<ReconcileItem, Duration>,
    /// Until when no key in `long` is reconciled.
    rest_until: Duration,
    /// When the recent long calls will amount to no more than a sixth of the time.
    burst_repaid_at: Duration,
}

impl ReconcileQueue {
    /// Adds keys of the controller with this index.
    pub fn enqueue(&mut self, place: usize, keys: Vec<Key>) {
        for key in keys {
            self.put((place, key));
        }
    }

    /// Handles an event that may allow what was refused. Keys whose plan was refused for good are reconciled again, and
    /// so are those whose plan may be refused at this moment.
    pub fn hear(&mut self, event: &WatchEvent) {
        let is_refused = self.refusals.values().any(|refusals| refusals.is_final);
        if !is_refused && self.processing.is_empty() {
            return;
        }
        let is_there = match retry_scope(event) {
            RetryScope::Nowhere => return,
            RetryScope::In(namespace) => Some(namespace),
            RetryScope::Everywhere => None,
        };
        let concerns =
            |work: &&ReconcileItem| is_there.as_ref().is_none_or(|namespace| work.1.namespace() == &**namespace);
        let refused = self.refusals.iter().filter(|(_, refusals)| refusals.is_final).map(|(work, _)| work);
        let works: Vec<ReconcileItem> = refused.chain(self.processing.keys()).filter(concerns).cloned().collect();
        for work in works {
            self.refusals.remove(&work);
            self.put(work);
        }
    }

    fn put(&mut self, work: ReconcileItem) {
        if self.processing.contains_key(&work) {
            self.requeue_when_done.insert(work);
        } else if let Some(rested) = self.long.get(&work) {
            self.free_long.insert((*rested, work));
        } else {
            self.free.insert(work);
        }
    }

    /// Removes a key from those to reconcile. True if it was one of them.
    fn unmark(&mut self, work: &ReconcileItem) -> bool {
        let long = self.long.get(work).is_some_and(|rested| self.free_long.remove(&(*rested, work.clone())));
        self.free.remove(work) || self.requeue_when_done.remove(work) || long
    }

    /// The keys to reconcile now: marked or due, with no plan under way.
    pub fn take(&mut self, now: Duration) -> Vec<ReconcileItem> {
        while let Some(work) = self.timers.ring(now) {
            self.put(work);
        }
        while self.stated.ring(now).is_some() {}
        // Of the keys with long calls, one at a time.
        let is_due = self.long_due().is_some_and(|due| due <= now);
        let long = if is_due { self.free_long.pop_first() } else { None };
        let mut taken: Vec<ReconcileItem> = long.map(|(_, work)| work).into_iter().collect();
        taken.extend(std::iter::from_fn(|| self.free.pop_first()).take(KEYS_A_ROUND - taken.len()));
        taken
    }

    /// Records the plan for a key, which was made at the time of day `clock`. True if the plan is to be committed now:
    /// then the key is under way until `done` is called.
    pub fn record_plan(&mut self, work: &ReconcileItem, plan: &Plan, clock: Timestamp, now: Duration) -> bool {
        let wait = |at: Timestamp| Duration::try_from(at.duration_since(clock)).unwrap_or(Duration::ZERO);
        let again = plan.requeue_at.map(|at| now + wait(at));
        self.timers.set(work, again);
        if plan.requests.is_empty() {
            self.refusals.remove(work);
            return false;
        }
        let is_status = plan.requests.iter().all(|request| is_status_of(request, &work.1));
        if is_status && let Some(rested) = self.stated.at(work) {
            self.timers.set(work, Some(again.map_or(rested, |again| again.min(rested))));
            return false;
        }
        if self.unmark(work) {
            self.requeue_when_done.insert(work.clone());
        }
        self.processing.insert(work.clone(), is_status.then_some(now));
        true
    }

    /// Records that the call of `reconcile` has panicked. The key is reconciled again with backoff.
    pub fn record_panic(&mut self, work: &ReconcileItem, now: Duration) {
        let refusals = self.refusals.entry(work.clone()).or_default();
        *refusals = Refusals { n: refusals.n + 1, is_final: false };
        self.timers.set(work, Some(now + PANIC_RETRY.delay(refusals.n)));
    }

    /// Records how long the call of `reconcile` took that has just ended.
    pub fn record_duration(&mut self, work: &ReconcileItem, took: Duration, now: Duration) {
        let is_marked = self.unmark(work);
        if took < LONG || self.charge_burst(took, now) {
            self.long.remove(work);
        } else {
            self.long.insert(work.clone(), now + took * OWN_REST);
            self.rest_until = now + took * REST;
        }
        if is_marked {
            self.put(work.clone());
        }
    }

    /// Counts a long call against `LONG_BURST`, and returns whether it fits.
    fn charge_burst(&mut self, took: Duration, now: Duration) -> bool {
        let allowed = LONG_BURST * (OWN_REST + 1);
        let debt = self.burst_repaid_at.saturating_sub(now) + took * (OWN_REST + 1);

        // The debt is limited, so that bursts are allowed again soon after a busy period.
        self.burst_repaid_at = now + debt.min(2 * allowed);
        debt <= allowed
    }

    /// Records what became of a plan, with the reason if it was refused. Returns how many plans for the key were
    /// refused in a row.
    pub fn done(&mut self, work: ReconcileItem, outcome: Result<(), &Status>, now: Duration) -> u32 {
        if let Some(since) = self.processing.remove(&work).flatten() {
            self.stated.set(&work, Some(now + ((now - since) * STATUS_REST).min(STATUS_REST_MAX)));
        }
        if self.requeue_when_done.remove(&work) {
            self.put(work.clone());
        }
        let Err(why) = outcome else {
            self.refusals.remove(&work);
            return 0;
        };
        let refusals = self.refusals.entry(work.clone()).or_default();
        *refusals = Refusals { n: refusals.n + 1, is_final: is_final(why) };
        let again = now + if refusals.is_final { FINAL_RETRY } else { RETRY }.delay(refusals.n);
        let at = self.timers.at(&work).map_or(again, |at| at.min(again));
        self.timers.set(&work, Some(at));
        refusals.n
    }

    /// How many plans for a key were refused in a row.
    pub fn n_refusals(&self, work: &ReconcileItem) -> u32 {
        self.refusals.get(work).map_or(0, |refusals| refusals.n)
    }

    /// When the next key with long calls is due.
    fn long_due(&self) -> Option<Duration> {
        self.free_long.first().map(|(rested, _)| self.rest_until.max(*rested))
    }

    /// How long nothing is due unless an event arrives; `None` if nothing ever is.
    pub fn pause(&self, now: Duration) -> Option<Duration> {
        let free = (!self.free.is_empty()).then_some(now);
        let next = [free, self.long_due(), self.timers.next()].into_iter().flatten().min()?;
        Some(next.saturating_sub(now))
    }
}

/// When keys have to be reconciled again; one time for each key.
#[derive(Default)]
struct Timers {
    by_work: BTreeMap<ReconcileItem, Duration>,
    in_order: BTreeSet<(Duration, ReconcileItem)>,
}

impl Timers {
    fn set(&mut self, work: &ReconcileItem, at: Option<Duration>) {
        let before = match at {
            Some(at) => self.by_work.insert(work.clone(), at),
            None => self.by_work.remove(work),
        };
        if let Some(before) = before {
            self.in_order.remove(&(before, work.clone()));
        }
        self.in_order.extend(at.map(|at| (at, work.clone())));
    }

    fn at(&self, work: &ReconcileItem) -> Option<Duration> {
        self.by_work.get(work).copied()
    }

    fn next(&self) -> Option<Duration> {
        self.in_order.first().map(|(at, _)| *at)
    }

    /// Removes and returns the first key that is due.
    fn ring(&mut self, now: Duration) -> Option<ReconcileItem> {
        self.next().filter(|at| *at <= now)?;
        let (_, work) = self.in_order.pop_first()?;
        self.by_work.remove(&work);
        Some(work)
    }
}

fn is_status_of(request: &Request, key: &Key) -> bool {
    &*request.target.subresource == "status" && request.target.key() == *key
}

/// Whether a refusal is final: the registry refuses the same requests on every newer view until somebody changes
/// something. A quota is used up, or a policy or a limit forbids them.
pub fn is_final(status: &Status) -> bool {
    matches!(status.code(), 403 | 413 | 422)
}

/// Whether people must hear of a refusal that follows so many others: it is final, or it keeps coming and is not the
/// result of a stale view or a busy server. A webhook may deny with any code, and a disruption budget answers 429.
pub fn is_lasting(status: &Status, n_before: u32) -> bool {
    let is_of_webhook = status.refusal_cause() == Some(RefusalCause::WebhookDenied);
    let passes = matches!(status.code(), 404 | 409 | 429 | 503 | 504) && !is_of_webhook;
    is_final(status) || budget_refusal(status).is_some() || n_before >= 2 && !passes
}

/// The explanation of a disruption budget that has refused an eviction.
pub(crate) fn budget_refusal(status: &Status) -> Option<&str> {
    let mut causes = status.details()?.causes.iter().flatten();
    causes.find(|cause| cause.reason.as_deref() == Some("DisruptionBudget"))?.message.as_deref()
}

#[cfg(test)]
mod tests {
    use copepod_api::{Request, User, k8s_openapi::api::core::v1::Pod, resource::PODS};
    use serde_json::json;

    use super::*;
    use crate::fixture::ControllerFixture;

    fn work(name: &str) -> ReconcileItem {
        (0, Key::new(PODS, "d", name))
    }

    fn plan() -> Plan {
        let request = Request::merge::<Pod>(&User::system("test"), "d", "a", json!({}));
        Plan { requests: vec![request], ..Plan::default() }
    }

    fn changed() -> Status {
        Status::changed_meanwhile(&PODS, "a")
    }

    const START: Duration = Duration::from_secs(7);
    const CLOCK: Timestamp = Timestamp::UNIX_EPOCH;

    #[test]
    fn a_refusal_that_keeps_coming_is_reported_whatever_its_code() {
        let denied = |code| Status::new(code, "", "no").caused_by(RefusalCause::WebhookDenied);
        for status in [denied(400), denied(409), denied(429), Status::internal("failed calling webhook")] {
            assert!(!is_lasting(&status, 0) && is_lasting(&status, 2), "{status}");
        }
        assert!(is_lasting(&denied(403), 0) && !is_lasting(&changed(), 100));
    }

    #[test]
    fn a_key_under_way_waits_for_its_plan() {
        let mut agenda = ReconcileQueue::default();
        agenda.enqueue(0, vec![work("a").1]);
        assert_eq!(agenda.take(START), [work("a")]);
        assert!(agenda.record_plan(&work("a"), &plan(), CLOCK, START));
        agenda.enqueue(0, vec![work("a").1, work("b").1]);
        assert_eq!(agenda.take(START), [work("b")]);
        assert_eq!(agenda.pause(START), None);
        agenda.done(work("a"), Ok(()), START);
        assert_eq!(agenda.pause(START), Some(Duration::ZERO));
        assert_eq!(agenda.take(START), [work("a")]);
    }

    #[test]
    fn a_plan_says_by_the_time_of_day_when_to_look_again() {
        let mut agenda = ReconcileQueue::default();
        for (ahead, expected) in [(30, 30), (-30, 0)] {
            let requeue_at = Some(CLOCK + copepod_api::time::SignedDuration::from_secs(ahead));
            assert!(!agenda.record_plan(&work("a"), &Plan { requeue_at, ..Plan::default() }, CLOCK, START));
            assert_eq!(agenda.pause(START), Some(Duration::from_secs(expected)));
        }
    }

    #[test]
    fn long_calls_cause_rests_only_after_a_burst() {
        let mut agenda = ReconcileQueue::default();

        // The allowance returns, however much it was exceeded.
        for now in [START, START + Duration::from_secs(1)] {
            let mut rests = Vec::new();
            for _ in 0..100 {
                agenda.record_duration(&work("a"), Duration::from_millis(20), now);
                agenda.enqueue(0, vec![work("a").1]);
                rests.push(agenda.pause(now).unwrap().as_millis());
            }
            assert_eq!(rests[..2], [0, 0]);
            assert_eq!(rests[2..], [100; 98]);
        }
    }

    #[test]
    fn looks_that_take_long_share_a_part_of_the_time_and_hold_up_nothing_else() {
        let mut agenda = ReconcileQueue::default();
        let all = || ["a", "b", "c"].map(|name| work(name).1).to_vec();
        agenda.enqueue(0, all());
        assert_eq!(agenda.take(START), ["a", "b", "c"].map(work));
        let (mut now, mut looks) = (START, Vec::new());
        assert!(agenda.charge_burst(LONG_BURST, now));
        for name in ["a", "b"] {
            agenda.record_duration(&work(name), Duration::from_millis(10), now);
        }
        agenda.record_duration(&work("c"), Duration::from_micros(10), now);
        // Each rests for fifty milliseconds, and all for twenty.
        for rest in [50, 20, 20, 20] {
            agenda.enqueue(0, all());
            assert_eq!(agenda.take(now), [work("c")], "what is short does not wait");
            assert_eq!(agenda.pause(now), Some(Duration::from_millis(rest)));
            now += Duration::from_millis(rest);
            let taken = agenda.take(now);
            assert_eq!(taken.len(), 1);
            now += Duration::from_millis(10);
            agenda.record_duration(&taken[0], Duration::from_millis(10), now);
            looks.extend(taken);
        }
        assert_eq!(looks, ["a", "b", "a", "b"].map(work), "in turn");
        agenda.enqueue(0, all());
        agenda.record_duration(&work("a"), Duration::ZERO, now);
        assert_eq!(agenda.take(now), ["a", "c"].map(work), "it is small again");
    }

    #[test]
    fn how_an_object_is_is_written_less_often_where_writes_take_long() {
        let mut agenda = ReconcileQueue::default();
        let mut status = plan();
        status.requests[0].target.subresource = "status".into();
        let ms = Duration::from_millis;
        assert!(agenda.record_plan(&work("a"), &status, CLOCK, START));
        agenda.done(work("a"), Ok(()), START + ms(40));
        agenda.enqueue(0, vec![work("a").1]);
        assert_eq!(agenda.take(START + ms(50)), [work("a")], "it is looked at");
        assert!(!agenda.record_plan(&work("a"), &status, CLOCK, START + ms(50)));
        assert!(agenda.record_plan(&work("b"), &status, CLOCK, START + ms(50)));
        assert_eq!(agenda.pause(START + ms(50)), Some(ms(110)));

        // Plans with more than a status do not wait, nor do those for the status of another object.
        let mut more = status.clone();
        more.requests.extend(plan().requests);
        let mut of_another = status.clone();
        of_another.requests[0].target.name = "b".into();
        for plan in [more, of_another] {
            assert!(agenda.record_plan(&work("a"), &plan, CLOCK, START + ms(60)));
            agenda.done(work("a"), Ok(()), START + ms(60));
        }
        assert_eq!(agenda.take(START + ms(160)), [], "those plans have seen what it was about");
        assert!(agenda.record_plan(&work("a"), &status, CLOCK, START + ms(160)));

        agenda.done(work("a"), Ok(()), START + ms(1_160));
        assert!(!agenda.record_plan(&work("a"), &status, CLOCK, START + ms(1_400)));
        assert_eq!(agenda.pause(START + ms(1_400)), Some(ms(10)), "it never waits longer than that");
    }

    #[test]
    fn a_timer_is_set_anew_and_taken_back() {
        let mut agenda = ReconcileQueue::default();
        let again = |seconds| Plan {
            requeue_at: Some(CLOCK + copepod_api::time::SignedDuration::from_secs(seconds)),
            ..Plan::default()
        };
        for seconds in [9, 3, 5] {
            agenda.record_plan(&work("a"), &again(seconds), CLOCK, START);
        }
        agenda.record_plan(&work("b"), &again(4), CLOCK, START);
        assert_eq!(agenda.pause(START), Some(Duration::from_secs(4)));
        agenda.record_plan(&work("b"), &Plan::nothing(), CLOCK, START);
        assert!(agenda.take(START + Duration::from_secs(4)).is_empty());
        assert_eq!(agenda.take(START + Duration::from_secs(5)), [work("a")]);
        assert_eq!(agenda.pause(START), None);
    }

    #[test]
    fn a_refused_plan_is_made_again_after_a_pause_that_grows() {
        let mut agenda = ReconcileQueue::default();
        let pauses: Vec<u128> = (0..14)
            .map(|_| {
                agenda.record_plan(&work("a"), &plan(), CLOCK, START);
                agenda.done(work("a"), Err(&changed()), START);
                assert!(agenda.take(START).is_empty());
                agenda.pause(START).unwrap().as_millis()
            })
            .collect();
        assert_eq!(pauses[..4], [5, 10, 20, 40]);
        assert_eq!(pauses[13], 10_000);
        assert_eq!(agenda.take(START + RETRY.max), [work("a")]);
        assert!(!agenda.record_plan(&work("a"), &Plan::nothing(), CLOCK, START));
        agenda.record_plan(&work("a"), &plan(), CLOCK, START);
        assert_eq!(agenda.done(work("a"), Err(&changed()), START), 1, "what found nothing to do counts anew");
    }

    #[test]
    fn what_is_refused_for_good_waits_long_and_not_when_it_may_be_allowed() {
        let mut world = ControllerFixture::read("configmap c");
        world.create("", "resourcequotas", "ResourceQuota", "d", "q", json!({"spec": {"hard": {"pods": "1"}}}));
        let full = Status::forbidden(&PODS, "a", "exceeded quota: q");
        let mut agenda = ReconcileQueue::default();
        let refuse = |agenda: &mut ReconcileQueue| {
            agenda.record_plan(&work("a"), &plan(), CLOCK, START);
            agenda.done(work("a"), Err(&full), START)
        };
        for _ in 0..30 {
            refuse(&mut agenda);
        }
        assert_eq!(agenda.pause(START), Some(FINAL_RETRY.max));
        let mut hear = |agenda: &mut ReconcileQueue, key: &str, change: fn(&mut serde_json::Value)| {
            world.edited(key, change).iter().for_each(|event| agenda.hear(event));
        };
        hear(&mut agenda, "configmaps default/c", |map| map["data"] = json!({"a": "b"}));
        assert_eq!(agenda.take(START), []);
        hear(&mut agenda, "resourcequotas d/q", |quota| quota["spec"]["hard"]["pods"] = json!("2"));
        assert_eq!(agenda.take(START), [work("a")]);
        assert_eq!(refuse(&mut agenda), 1, "it counts anew");

        // The quota may be raised while a plan is being refused for it.
        agenda.record_plan(&work("a"), &plan(), CLOCK, START);
        hear(&mut agenda, "resourcequotas d/q", |quota| quota["spec"]["hard"]["pods"] = json!("3"));
        agenda.done(work("a"), Err(&full), START);
        assert_eq!(agenda.take(START), [work("a")]);
    }
}
