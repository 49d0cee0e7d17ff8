//! API priority and fairness: no client keeps the others from being served.
//!
//! Each request belongs to a priority level and a flow (`flow_schemas`). It takes a seat of its level, waits for one,
//! or is refused with a time to try again (`priority_levels`). FlowSchemas and PriorityLevelConfigurations define this;
//! they are ordinary objects, and `defaults` has those of every cluster.
//!
//! A request holds its seat until its response begins, and a long list until it is sent (`held_seat`). Watches, logs
//! and streams continue without one.

pub mod defaults;
mod flow_schemas;
mod held_seat;
pub(crate) mod permits;
mod priority_levels;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash, Hasher},
    sync::{Arc, Mutex},
    time::Duration,
};

use axum::response::Response;
use copepod_access::AccessRequest;
use copepod_api::{Resource, Status, StatusResult, TypedResource, User};
use copepod_base::lock;
use copepod_store::{CollectionSnapshot, View, ViewIdentity};
use http::HeaderName;
use tokio::sync::oneshot;

use crate::requests::compression::LongResponse;
pub use flow_schemas::FlowClassification;
use flow_schemas::FlowControlConfig;
use priority_levels::{ArrivalOutcome, FlowRequest, PriorityLevelLimits, PriorityLevels, QueueTicket};

/// The number of requests that are handled at once, as in Kubernetes (400 reads and 200 writes). A write mostly waits
/// for disks, so this is more than the processors could do.
const SEATS: u32 = 600;

/// How long a request waits for a seat. After that its client can use the connection better.
const WAIT_MAX: Duration = Duration::from_secs(15);

/// When a refused client may try again.
const RETRY_SECONDS: i32 = 1;

/// A list takes one seat for this many objects, up to `WIDTH_MAX` seats.
const OBJECTS_A_SEAT: usize = 500;
const WIDTH_MAX: u32 = 10;

const SCHEMAS: Resource = Resource::known("flowcontrol.apiserver.k8s.io", "flowschemas");
const LEVELS: Resource = Resource::known("flowcontrol.apiserver.k8s.io", "prioritylevelconfigurations");

const SCHEMA_HEADER: HeaderName = HeaderName::from_static("x-kubernetes-pf-flowschema-uid");
const LEVEL_HEADER: HeaderName = HeaderName::from_static("x-kubernetes-pf-prioritylevel-uid");

/// The priority levels of this server, with the requests that run and wait in them.
pub struct FlowControl {
    seats: u32,
    state: Mutex<State>,
}

struct State {
    /// The collections that `plan` was computed from.
    made_of: Option<[CollectionSnapshot; 2]>,
    /// The last view that was found to have them.
    checked: ViewIdentity,
    plan: Arc<FlowControlConfig>,
    levels: PriorityLevels,
    waiting: BTreeMap<QueueTicket, oneshot::Sender<()>>,
    /// By flow schema and priority level.
    refusals: BTreeMap<(Arc<str>, Arc<str>), u64>,
}

/// The seats that a request holds; released when this is dropped.
pub struct Seat {
    fairness: Arc<FlowControl>,
    class: FlowClassification,
    width: u32,
}

impl Default for FlowControl {
    fn default() -> Self {
        FlowControl::with_seats(SEATS)
    }
}

impl FlowControl {
    pub fn with_seats(seats: u32) -> FlowControl {
        let state = State {
            made_of: None,
            checked: ViewIdentity::default(),
            plan: Arc::default(),
            levels: PriorityLevels::default(),
            waiting: BTreeMap::new(),
            refusals: BTreeMap::new(),
        };
        FlowControl { seats, state: Mutex::new(state) }
    }

    /// Waits for a seat; fails if the queue is full or the wait takes too long.
    pub async fn seat(self: &Arc<Self>, view: &View, user: &User, access: &AccessRequest<'_>) -> StatusResult<Seat> {
        let busy = || Status::too_many_requests("too many requests, please try again later", RETRY_SECONDS);
        let class = self.plan(view).classify(user, access).ok_or_else(busy)?;
        let width = width(view, access);
        let caller = FlowRequest { flow: flow(&class), width };
        let (seat, turn) = {
            let mut state = lock(&self.state);
            match state.levels.arrive(&class.names.level, caller) {
                ArrivalOutcome::Runs => return Ok(Seat { fairness: self.clone(), class, width }),
                ArrivalOutcome::Refused => {
                    *state.refusals.entry((class.names.schema.clone(), class.names.level.clone())).or_default() += 1;
                    return Err(busy());
                }
                ArrivalOutcome::Waits(ticket) => {
                    let (sender, turn) = oneshot::channel();
                    state.waiting.insert(ticket, sender);
                    (QueuedRequest { fairness: self.clone(), class: Some(class), width, ticket }, turn)
                }
            }
        };
        match tokio::time::timeout(WAIT_MAX, turn).await {
            Ok(Ok(())) => seat.into_seat().ok_or_else(busy),
            _ => Err(busy()),
        }
    }

    /// For each level, the seats in use and the number of waiting requests.
    pub fn usage(&self) -> Vec<(String, u32, usize)> {
        lock(&self.state).levels.usage().map(|(name, in_use, waiting)| (name.to_string(), in_use, waiting)).collect()
    }

    /// For each level, its share of the seats; 0 if it has no limit.
    pub fn nominal_seats(&self) -> Vec<(Arc<str>, u32)> {
        let seats = |limits| match limits {
            PriorityLevelLimits::Limited { seats, .. } => seats,
            PriorityLevelLimits::Exempt => 0,
        };
        lock(&self.state).plan.limits().into_iter().map(|(name, limits)| (name, seats(limits))).collect()
    }

    /// The number of refused requests, by flow schema and priority level.
    pub fn refusals(&self) -> BTreeMap<(Arc<str>, Arc<str>), u64> {
        lock(&self.state).refusals.clone()
    }

    /// The configuration of a view, recomputed when one of its objects has changed.
    fn plan(&self, view: &View) -> Arc<FlowControlConfig> {
        let mut state = lock(&self.state);
        if state.checked.is_of(view) {
            return state.plan.clone();
        }
        let made_of = [view.snapshot(&SCHEMAS), view.snapshot(&LEVELS)];
        let is_same =
            state.made_of.as_ref().is_some_and(|known| known[0].ptr_eq(&made_of[0]) && known[1].ptr_eq(&made_of[1]));
        if !is_same {
            let plan = FlowControlConfig::new(with_defaults(&made_of[0]), &with_defaults(&made_of[1]), self.seats);
            let going_on = state.levels.configure(plan.limits());
            state.plan = Arc::new(plan);
            state.made_of = Some(made_of);
            state.wake(going_on);
        }
        state.checked = view.identity();
        state.plan.clone()
    }
}

impl State {
    fn wake(&mut self, tickets: Vec<QueueTicket>) {
        for ticket in tickets {
            if let Some(turn) = self.waiting.remove(&ticket) {
                // A request that has stopped waiting releases its seat when it is dropped.
                let _ = turn.send(());
            }
        }
    }
}

/// The objects of a collection and the mandatory defaults that it lacks; all defaults if the collection is empty.
fn with_defaults<T: TypedResource>(snapshot: &CollectionSnapshot) -> Vec<T> {
    let mut all: Vec<T> = snapshot.objects().filter_map(|object| T::from_json(&object.bytes()).ok()).collect();
    let is_new = all.is_empty();
    for default in defaults::all().into_iter().filter(|default| default["kind"] == T::KIND) {
        let name = default["metadata"]["name"].as_str().unwrap_or_default().to_owned();
        let is_there = all.iter().any(|own| own.metadata().name.as_deref() == Some(&name));
        if !is_there && (is_new || defaults::MANDATORY.contains(&&*name)) {
            all.extend(T::from_json(default.to_string().as_bytes()));
        }
    }
    all
}

fn width(view: &View, access: &AccessRequest<'_>) -> u32 {
    match access {
        AccessRequest::Object(access) if access.verb == "list" && access.name.is_empty() => {
            let objects = view.count(&Resource::new(access.group, access.resource));
            u32::try_from(objects.div_ceil(OBJECTS_A_SEAT)).unwrap_or(WIDTH_MAX).clamp(1, WIDTH_MAX)
        }
        _ => 1,
    }
}

fn flow(class: &FlowClassification) -> u64 {
    let mut hasher = DefaultHasher::new();
    (&class.names.schema, &class.distinguisher).hash(&mut hasher);
    hasher.finish()
}

impl FlowClassification {
    /// Reports the flow schema and priority level of the request to the client, whatever the outcome.
    pub fn add_headers(&self, response: &mut Response) {
        for (header, uid) in [(SCHEMA_HEADER, &self.names.schema_uid), (LEVEL_HEADER, &self.names.level_uid)] {
            if let Some(uid) = uid {
                response.headers_mut().insert(header, uid.clone());
            }
        }
    }
}

impl Seat {
    /// The flow schema and priority level of the request.
    pub fn class(&self) -> FlowClassification {
        self.class.clone()
    }

    /// Releases the seat now, or after the response is sent if that is long.
    pub fn release_after(self, response: Response) -> Response {
        match response.extensions().get::<LongResponse>().is_some() {
            true => held_seat::hold_until_sent(self, response),
            false => response,
        }
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        let mut state = lock(&self.fairness.state);
        let going_on = state.levels.leave(&self.class.names.level, self.width);
        state.wake(going_on);
    }
}

/// A request in a queue. When dropped, it leaves the queue, or releases a seat that it was given and has not noticed.
struct QueuedRequest {
    fairness: Arc<FlowControl>,
    /// Moved into the seat.
    class: Option<FlowClassification>,
    width: u32,
    ticket: QueueTicket,
}

impl QueuedRequest {
    fn into_seat(mut self) -> Option<Seat> {
        let class = self.class.take()?;
        Some(Seat { fairness: self.fairness.clone(), class, width: self.width })
    }
}

impl Drop for QueuedRequest {
    fn drop(&mut self) {
        let Some(class) = self.class.take() else { return };
        let mut state = lock(&self.fairness.state);
        state.waiting.remove(&self.ticket);
        if !state.levels.give_up(&class.names.level, self.ticket) {
            let going_on = state.levels.leave(&class.names.level, self.width);
            state.wake(going_on);
        }
    }
}
