//! One run of a task: what it can observe, and what it can ask for.
//!
//! A procedure that awaits its orders has its position on a stack, which is lost with the leader. A task instead runs
//! from the top whenever something has changed, and declares the orders that it needs. An order that is new is started,
//! one that has ended returns its answer, and one that the task no longer mentions is stopped and forgotten. So a task
//! needs no code for cancellation, and a new leader, which has no answers, simply asks again.

use std::{collections::BTreeMap, mem, time::Duration};

use copepod_api::{Object, Plan, Request, Resource, Status, Timestamp, volume_operations::OperationSource};
use copepod_controllers::{ControllerEvent, record_repeated_event};
use copepod_store::View;

use crate::{
    actions::{VolumeAction, WorkId},
    errors::{Halt, TaskResult},
    orders::{AnswerContent, OrderAnswer, OrderFailure, VolumeOrder},
    requests::mover,
};

/// How long a node may take to connect again, after its agent has restarted or the leader has changed.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// What the leader remembers of a task. Losing it only repeats orders and restarts timers.
#[derive(Default)]
pub struct TaskMemory {
    pub orders: Vec<GivenOrder>,
    /// When each label of `has_lasted` was first mentioned.
    timers: BTreeMap<String, Duration>,
    pub refusal: Option<Status>,
    /// Until this uptime, nodes may still be busy with the previous leader's orders for this task.
    pub takes_over_until: Duration,
    pub wake_at: Option<Duration>,
    pub watched: Vec<Resource>,
    /// The transaction in flight contains an Event.
    has_submitted_event: bool,
    /// Such a transaction was refused for a reason that may last.
    was_event_refused: bool,
}

impl TaskMemory {
    pub fn end_transaction(&mut self, result: Result<(), Status>) {
        let had_event = std::mem::take(&mut self.has_submitted_event);
        let is_lasting = result.as_ref().is_err_and(|refusal| !matches!(refusal.code(), 409 | 429 | 503 | 504));
        self.was_event_refused |= had_event && is_lasting;
        self.refusal = result.err();
    }
}

pub struct GivenOrder {
    pub id: WorkId,
    pub result: Option<Result<OrderAnswer, OrderFailure>>,
    pub progress: String,
    pub is_filled: bool,
    label: String,
    pub order: VolumeOrder,
    is_finishing: bool,
    is_wanted: bool,
    /// When the task first saw the present result, and the first failure.
    answered_at: Option<Duration>,
    failing_since: Option<Duration>,
}

pub struct Turn<'a> {
    pub view: &'a View,
    pub now: Timestamp,
    /// The leader's monotonic clock.
    pub uptime: Duration,
    memory: &'a mut TaskMemory,
    ids: &'a mut WorkId,
    timers: BTreeMap<String, Duration>,
    output: TurnOutput,
    is_patient: bool,
}

#[derive(Default)]
pub struct TurnOutput {
    pub actions: Vec<VolumeAction>,
    pub requests: Vec<Request>,
    pub events: Plan,
}

impl<'a> Turn<'a> {
    pub fn begin(
        view: &'a View,
        now: Timestamp,
        uptime: Duration,
        memory: &'a mut TaskMemory,
        ids: &'a mut WorkId,
    ) -> Turn<'a> {
        memory.wake_at = None;
        memory.watched.clear();
        memory.orders.iter_mut().for_each(|given| given.is_wanted = false);
        Turn {
            view,
            now,
            uptime,
            memory,
            ids,
            timers: BTreeMap::new(),
            output: TurnOutput::default(),
            is_patient: true,
        }
    }

    /// Stops and forgets what the task has not mentioned.
    pub fn end(mut self) -> TurnOutput {
        let unwanted = self.memory.orders.extract_if(.., |given| !given.is_wanted);
        self.output.actions.extend(unwanted.filter_map(GivenOrder::stop));
        self.memory.timers = self.timers;
        self.memory.refusal = None;
        self.output
    }

    /// Returns the answer to an order, or `None` while it runs. The same order with another label is given anew.
    pub fn ask<T: AnswerContent>(&mut self, label: &str, order: VolumeOrder) -> Option<Result<T, OrderFailure>> {
        let index = self.give(label, order);
        self.memory.orders[index].answer()
    }

    /// Like `ask`, but repeats the order for a while if its node cannot be reached.
    pub fn ask_patiently<T: AnswerContent>(
        &mut self,
        label: &str,
        order: VolumeOrder,
    ) -> Option<Result<T, OrderFailure>> {
        let index = self.give(label, order);
        let given = &mut self.memory.orders[index];
        if self.is_patient && given.deserves_retry(self.memory.takes_over_until) {
            self.restart_after(index, RETRY_INTERVAL);
            return None;
        }
        given.answer()
    }

    /// Like `ask_patiently`, for a task that cannot continue without the answer.
    pub fn require<T: AnswerContent>(&mut self, label: &str, order: VolumeOrder) -> TaskResult<T> {
        Ok(self.ask_patiently(label, order).ok_or(Halt::Waiting)??)
    }

    /// Reports failures at once, because a person is waiting for the answer.
    pub fn disable_retries(&mut self) {
        self.is_patient = false;
    }

    /// Gives an order again once its answer has reached this age.
    pub fn repeat_after(&mut self, label: &str, order: &VolumeOrder, age: Duration) {
        if let Some(index) = self.position(label, order) {
            self.restart_after(index, age);
        }
    }

    /// Keeps all orders, answers and timers, whether or not this turn mentions them.
    pub fn keep_orders(&mut self) {
        self.memory.orders.iter_mut().for_each(|given| given.is_wanted = true);
        self.timers.extend(self.memory.timers.clone());
    }

    /// Returns the state of an order that this leader has given, and starts nothing.
    pub fn given(&self, label: &str, order: &VolumeOrder) -> Option<&GivenOrder> {
        self.position(label, order).map(|index| &self.memory.orders[index])
    }

    /// Returns the order that this leader has given with a label.
    pub fn order_labelled(&self, label: &str) -> Option<VolumeOrder> {
        self.memory.orders.iter().find(|given| given.label == label).map(|given| given.order.clone())
    }

    /// Lets a transfer complete if it is filled.
    pub fn finish(&mut self, label: &str, order: &VolumeOrder) {
        let Some(index) = self.position(label, order) else { return };
        let given = &mut self.memory.orders[index];
        if given.is_filled && given.result.is_none() && !mem::replace(&mut given.is_finishing, true) {
            self.output.actions.push(VolumeAction::Finish(given.id));
        }
    }

    /// Returns the latest progress of the running orders that this turn has mentioned.
    pub fn progress(&self) -> String {
        let running = self.memory.orders.iter().filter(|given| given.is_wanted && given.result.is_none());
        let texts = running.map(|given| given.progress.as_str()).filter(|text| !text.is_empty());
        Vec::from_iter(texts).join("; ")
    }

    /// Returns whether consecutive turns have mentioned a label for this long. If not, the task is woken then.
    pub fn has_lasted(&mut self, label: &str, duration: Duration) -> bool {
        let since = self.memory.timers.get(label).copied().unwrap_or(self.uptime);
        self.timers.insert(label.to_owned(), since);
        self.has_reached(since.saturating_add(duration))
    }

    pub fn wake_after(&mut self, delay: Duration) {
        let at = self.uptime.saturating_add(delay);
        self.memory.wake_at = Some(self.memory.wake_at.map_or(at, |known| known.min(at)));
    }

    /// Wakes the task when this resource changes. Volumes, claims, nodes and operations always wake it.
    pub fn watch(&mut self, resource: Resource) {
        self.memory.watched.push(resource);
    }

    /// Adds requests to the turn's transaction. The task runs again when that has a result, and not before.
    pub fn submit(&mut self, requests: impl IntoIterator<Item = Request>) {
        self.output.requests.extend(requests);
    }

    /// Returns why the transaction of the previous turn has failed.
    pub fn refusal(&self) -> Option<&Status> {
        self.memory.refusal.as_ref()
    }

    /// Records an Event, unless the turn's transaction fails.
    pub fn record(&mut self, object: &Object, kind: &str, reason: &str, message: String) {
        let event = ControllerEvent { kind, reason, message };
        record_repeated_event(&mut self.output.events, self.view, &mover(), object, event, self.now);
    }

    /// Records a failed adoption in the turn's own transaction. `copepod undo` reports success if it finds neither the
    /// claim's adoption mark nor this Event, so the Event must not appear later than the mark disappears.
    pub fn record_failed_adoption(&mut self, claim: &Object, why: &str) {
        let message = format!("failed to adopt a copy: {why}");
        let event = ControllerEvent { kind: "Warning", reason: "FailedAdoption", message };

        // An Event that is rejected, for example by a quota, must not keep the claim's pods waiting.
        let mut own = Plan::default();
        let plan = if self.memory.was_event_refused { &mut self.output.events } else { &mut own };
        record_repeated_event(plan, self.view, &mover(), claim, event, self.now);
        self.memory.has_submitted_event = !own.requests.is_empty();
        self.submit(own.requests);
    }

    fn position(&self, label: &str, order: &VolumeOrder) -> Option<usize> {
        self.memory.orders.iter().position(|given| given.label == label && given.order == *order)
    }

    fn give(&mut self, label: &str, order: VolumeOrder) -> usize {
        let Some(index) = self.position(label, &order) else {
            let given = self.start(label.to_owned(), order);
            self.memory.orders.push(given);
            return self.memory.orders.len() - 1;
        };

        let given = &mut self.memory.orders[index];
        given.is_wanted = true;
        if given.result.is_some() {
            given.answered_at.get_or_insert(self.uptime);
        }
        index
    }

    fn start(&mut self, label: String, order: VolumeOrder) -> GivenOrder {
        let id = self.ids.advance();
        self.output.actions.push(VolumeAction::Start { id, order: Box::new(order.clone()) });
        GivenOrder {
            id,
            result: None,
            progress: String::new(),
            is_filled: false,
            label,
            order,
            is_finishing: false,
            is_wanted: true,
            answered_at: None,
            failing_since: None,
        }
    }

    fn restart_after(&mut self, index: usize, age: Duration) {
        let Some(answered_at) = self.memory.orders[index].answered_at else { return };
        if self.has_reached(answered_at.saturating_add(age)) {
            let GivenOrder { label, order, failing_since, .. } = self.memory.orders.remove(index);
            let given = GivenOrder { failing_since, ..self.start(label, order) };
            self.memory.orders.push(given);
        }
    }

    fn has_reached(&mut self, deadline: Duration) -> bool {
        if self.uptime < deadline {
            self.wake_after(deadline - self.uptime);
        }
        self.uptime >= deadline
    }
}

impl GivenOrder {
    pub fn stop(self) -> Option<VolumeAction> {
        self.result.is_none().then_some(VolumeAction::Stop(self.id))
    }

    fn answer<T: AnswerContent>(&self) -> Option<Result<T, OrderFailure>> {
        Some(match self.result.as_ref()? {
            Ok(answer) => {
                T::of(answer).ok_or_else(|| OrderFailure::Refused("the answer does not fit the order".to_owned()))
            }
            Err(failure) => Err(failure.clone()),
        })
    }

    /// Returns whether to repeat a failed order. A transfer that broke is too costly to repeat without its task knowing.
    fn deserves_retry(&mut self, takes_over_until: Duration) -> bool {
        let (Some(Err(failure)), Some(failed_at)) = (&self.result, self.answered_at) else { return false };
        let is_recent = failed_at < *self.failing_since.get_or_insert(failed_at) + RECONNECT_TIMEOUT;
        let is_transfer = match &self.order {
            VolumeOrder::Restore(order) if order.check => false,
            VolumeOrder::Restore(order) if order.source == OperationSource::Client => return false,
            VolumeOrder::Restore(_) | VolumeOrder::Mirror { .. } | VolumeOrder::Round { .. } => true,
            _ => false,
        };

        match failure {
            _ if self.is_filled => false,
            _ if failed_at < takes_over_until && self.order.changes().is_some() => true,
            OrderFailure::Unreachable(_) => is_recent,
            OrderFailure::Interrupted(_) => is_recent && !is_transfer,
            OrderFailure::Refused(_) => false,
        }
    }
}
