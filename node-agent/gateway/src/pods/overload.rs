//! Keeps requests in the gateway while their pod is overloaded.
//!
//! Most servers work through their queue without noticing that a client has left. Once that queue is longer than the clients'
//! patience, nobody is served. A fixed limit per pod would prevent that, but no number suits both a server with two workers
//! and one with thousands of long polls.
//!
//! So there is no limit until a series of requests is abandoned without a response in between. From then on each request costs
//! credit, which the pod earns by responding. The others wait here, where they disappear with their clients. The newest goes
//! first, because its client will stay longest. The limit ends when the pod has credit to spare.
//!
//! Abandoned requests do not always mean overload. A pod that has quickly answered a later request has no queue: it holds the
//! earlier one on purpose, as a long poll. And a series that comes from one client limits only that client.

use std::{
    net::IpAddr,
    pin::pin,
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use copepod_base::lock;
use tokio::{sync::Notify, time::timeout};

use super::{BodyProgress, ClientBody};

/// How many abandoned requests in a row start the limit.
const ABANDONED_MAX: u32 = 16;

/// How often the client must change within a series for the limit to apply to everybody.
const CLIENT_CHANGES_MIN: u32 = 8;

/// A request that is abandoned sooner says nothing about its pod, and a response within this time shows spare capacity.
const SLOW: Duration = Duration::from_secs(1);

/// Credit is counted in requests. Each response pays for more than itself, so that the load rises again.
const FAST_RESPONSE_CREDIT: f64 = 2.0;
const SLOW_RESPONSE_CREDIT: f64 = 1.25;

/// A silent pod still gets one request in this interval, which shows when it has recovered.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The unused credit that ends the limit.
const SPARE_CREDIT: f64 = 32.0;

/// How long a request waits for its turn.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The gate in front of one pod.
#[derive(Debug)]
pub struct OverloadGate {
    load: Mutex<PodLoad>,
    clients: Mutex<AbandoningClients>,
    created: Instant,
    /// When the newest request with a fast response was sent, in milliseconds since `created`.
    fast_request_milliseconds: AtomicU64,
    /// Whether `load` is not `Normal`. Requests to a healthy pod take no lock.
    is_strained: AtomicBool,
    turn: Notify,
}

/// A request that waits for its pod's response. It counts as abandoned if it is dropped.
pub struct PendingResponse<'a> {
    gate: &'a OverloadGate,
    client: IpAddr,
    body: &'a ClientBody,
    since: Instant,
    is_finished: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum PodLoad {
    #[default]
    Normal,
    Silent {
        n_abandoned: u32,
        since: Instant,
    },
    Limited {
        credit: f64,
        at: Instant,
    },
}

/// Who has abandoned the requests of the current series.
#[derive(Debug, Default)]
struct AbandoningClients {
    last: Option<IpAddr>,
    n_changes: u32,
}

impl Default for OverloadGate {
    fn default() -> OverloadGate {
        OverloadGate {
            load: Mutex::default(),
            clients: Mutex::default(),
            created: Instant::now(),
            fast_request_milliseconds: AtomicU64::new(0),
            is_strained: AtomicBool::new(false),
            turn: Notify::new(),
        }
    }
}

impl OverloadGate {
    pub fn is_limiting(&self, client: IpAddr) -> bool {
        if !self.is_strained.load(Ordering::Relaxed) || !matches!(*lock(&self.load), PodLoad::Limited { .. }) {
            return false;
        }

        let clients = lock(&self.clients);
        clients.n_changes >= CLIENT_CHANGES_MIN || clients.last == Some(client)
    }

    /// Waits until a request may be sent. Returns `false` if that takes too long.
    pub async fn wait(&self) -> bool {
        let admitted = async {
            let mut turn = pin!(self.turn.notified());
            while !self.update(PodLoad::admit) {
                if timeout(PROBE_INTERVAL, turn.as_mut()).await.is_ok() {
                    turn.set(self.turn.notified());
                }
            }

            // There may be credit for the next request too.
            self.turn.notify_last();
        };
        timeout(WAIT_TIMEOUT, admitted).await.is_ok()
    }

    pub fn watch<'a>(&'a self, client: IpAddr, body: &'a ClientBody, since: Instant) -> PendingResponse<'a> {
        PendingResponse { gate: self, client, body, since, is_finished: false }
    }

    fn note_response(&self, sent: Instant, now: Instant) {
        // Reading first keeps busy threads from writing to the same cache line for every request.
        let milliseconds = (sent - self.created).as_millis() as u64;
        if milliseconds > self.fast_request_milliseconds.load(Ordering::Relaxed) && now < sent + SLOW {
            self.fast_request_milliseconds.fetch_max(milliseconds, Ordering::Relaxed);
        }

        if self.is_strained.load(Ordering::Relaxed) {
            self.update(|load, _| load.note_response(now - sent));
            self.turn.notify_last();
        }
    }

    fn note_abandoned(&self, client: IpAddr, sent: Instant, now: Instant) {
        if now - sent < SLOW {
            return;
        }

        let fast_request = self.created + Duration::from_millis(self.fast_request_milliseconds.load(Ordering::Relaxed));
        if fast_request >= sent + SLOW {
            self.update(|load, _| *load = PodLoad::Normal);
            self.turn.notify_last();
            return;
        }

        self.update(|load, _| {
            let mut clients = lock(&self.clients);
            if *load == PodLoad::Normal {
                clients.n_changes = 0;
            } else if clients.last != Some(client) {
                clients.n_changes = clients.n_changes.saturating_add(1);
            }
            clients.last = Some(client);
            load.note_abandoned(now - sent, now);
        });
    }

    fn update<T>(&self, change: impl FnOnce(&mut PodLoad, Instant) -> T) -> T {
        let mut load = lock(&self.load);
        let result = change(&mut load, Instant::now());
        self.is_strained.store(*load != PodLoad::Normal, Ordering::Relaxed);
        result
    }
}

impl PendingResponse<'_> {
    /// Records that the pod has responded, or that the connection has failed.
    pub fn finish(mut self) {
        self.is_finished = true;
        self.gate.note_response(self.since, Instant::now());
    }
}

impl Drop for PendingResponse<'_> {
    fn drop(&mut self) {
        if !self.is_finished && !matches!(self.body.progress(), BodyProgress::AwaitsClient) {
            self.gate.note_abandoned(self.client, self.since, Instant::now());
        }
    }
}

impl PodLoad {
    fn admit(&mut self, now: Instant) -> bool {
        let PodLoad::Limited { credit, at } = *self else { return true };
        let credit = credit + (now - at).div_duration_f64(PROBE_INTERVAL);
        if credit < 1.0 {
            return false;
        }

        *self =
            if credit >= SPARE_CREDIT { PodLoad::Normal } else { PodLoad::Limited { credit: credit - 1.0, at: now } };
        true
    }

    fn note_response(&mut self, waited: Duration) {
        match self {
            PodLoad::Limited { credit, .. } if *credit >= SPARE_CREDIT => *self = PodLoad::Normal,
            PodLoad::Limited { credit, .. } if waited < SLOW => *credit += FAST_RESPONSE_CREDIT,
            PodLoad::Limited { credit, .. } => *credit += SLOW_RESPONSE_CREDIT,
            _ => *self = PodLoad::Normal,
        }
    }

    fn note_abandoned(&mut self, waited: Duration, now: Instant) {
        if waited < SLOW {
            return;
        }

        *self = match *self {
            PodLoad::Normal => PodLoad::Silent { n_abandoned: 1, since: now },
            // The series must last a while, because one client can abandon many requests at once.
            PodLoad::Silent { n_abandoned, since } if n_abandoned + 1 >= ABANDONED_MAX && now - since >= SLOW => {
                PodLoad::Limited { credit: 0.0, at: now }
            }
            PodLoad::Silent { n_abandoned, since } => PodLoad::Silent { n_abandoned: n_abandoned + 1, since },
            limited @ PodLoad::Limited { .. } => limited,
        };
    }
}

#[cfg(test)]
mod tests {
    use std::{
        collections::VecDeque,
        task::{Context, Waker},
    };

    use super::*;
    use crate::pods::IncomingBody;

    /// Simulates two minutes of a pod that handles ten requests a second and gets thirty. Clients wait five seconds. Returns how
    /// many are served in the second minute, and the length of the pod's queue at the end.
    fn simulate(has_gate: bool) -> (usize, usize) {
        let patience = Duration::from_secs(5);
        let start = Instant::now();
        let mut load = PodLoad::Normal;
        let mut waiting = Vec::new();
        let mut at_pod = VecDeque::new();
        let mut n_served = 0;

        for step in 0..1200 {
            let now = start + Duration::from_millis(100 * step);
            waiting.extend([now + patience; 3]);
            waiting.retain(|leaves| *leaves > now);
            while let Some(leaves) = waiting.pop_if(|_| !has_gate || load.admit(now)) {
                at_pod.push_back((now, leaves));
            }

            for (sent, _) in at_pod.iter().filter(|(_, leaves)| *leaves == now) {
                load.note_abandoned(now - *sent, now);
            }
            if let Some((sent, _)) = at_pod.pop_front().filter(|(_, leaves)| *leaves > now) {
                load.note_response(now - sent);
                n_served += usize::from(step >= 600);
            }
        }
        (n_served, at_pod.len())
    }

    #[test]
    fn an_overloaded_pod_keeps_serving_and_builds_no_backlog() {
        assert_eq!(simulate(false), (0, 2400));

        let (n_served, backlog) = simulate(true);
        assert!(n_served > 300 && backlog < 100, "{n_served} served, {backlog} queued");
    }

    #[test]
    fn abandoned_long_polls_do_not_limit_a_pod_that_responds() {
        let start = Instant::now();
        let mut load = PodLoad::Normal;
        for second in 0..10 {
            let now = start + Duration::from_secs(second);
            for _ in 0..100 {
                load.note_abandoned(Duration::from_secs(20), now);
                assert!(load.admit(now));
            }
            load.note_response(Duration::ZERO);
        }
    }

    fn client(number: u8) -> IpAddr {
        [192, 0, 2, number].into()
    }

    /// Lets these many clients abandon 20 requests in turn, which were all sent when the gate was created.
    fn abandon(gate: &OverloadGate, n_clients: u8) {
        for index in 0..20_u8 {
            let now = gate.created + Duration::from_secs(10 + u64::from(index));
            gate.note_abandoned(client(index % n_clients), gate.created, now);
        }
    }

    #[test]
    fn one_client_limits_only_itself() {
        for (n_clients, limits_others) in [(1, false), (5, true)] {
            let gate = OverloadGate::default();
            abandon(&gate, n_clients);
            assert!(gate.is_limiting(client(0)));
            assert_eq!(gate.is_limiting(client(99)), limits_others);
        }
    }

    #[test]
    fn requests_that_a_later_one_has_overtaken_are_long_polls() {
        let gate = OverloadGate::default();
        let later = gate.created + Duration::from_secs(2);
        gate.note_response(later, later);

        abandon(&gate, 5);
        assert!(!gate.is_limiting(client(0)));
    }

    #[test]
    fn the_limit_ends_with_the_load() {
        let at = Instant::now();
        let mut load = PodLoad::Limited { credit: 0.0, at };
        assert!(!load.admit(at));
        assert!(load.admit(at + Duration::from_secs(40)));
        assert_eq!(load, PodLoad::Normal);
    }

    #[tokio::test]
    async fn a_response_admits_the_newest_requests_whose_clients_still_wait() {
        let gate = OverloadGate::default();
        // No credit accrues before this time.
        gate.update(|load, now| *load = PodLoad::Limited { credit: 0.0, at: now + Duration::from_hours(1) });
        let mut cx = Context::from_waker(Waker::noop());
        let mut requests: Vec<_> = (0..3).map(|_| Box::pin(gate.wait())).collect();
        assert!(requests.iter_mut().all(|request| request.as_mut().poll(&mut cx).is_pending()));

        requests.truncate(2);
        gate.watch(client(1), &ClientBody::new(IncomingBody::default(), 0, false), Instant::now()).finish();
        assert!(requests[0].as_mut().poll(&mut cx).is_pending());
        assert!(requests[1].as_mut().poll(&mut cx).is_ready());
    }
}
