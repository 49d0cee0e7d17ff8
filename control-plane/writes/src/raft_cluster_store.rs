//! `ClusterStore` on Raft: the one way into the store for every write.
//!
//! On the leader one task takes submissions one by one, and decides each on a *speculative* view: the committed state
//! plus everything proposed before it in this term. So a thousand writes wait for one fsync together and still see each
//! other. Namespaces take turns, so the backlog of one does not delay the others.
//!
//! A client is answered when its transaction is committed. If the request is refused or changes nothing, two things
//! come first: the writes that this rests on are committed, and a majority confirms that this server still leads
//! (ReadIndex).
//!
//! When a proposal is lost (leadership moved, the disk is full), everything that was decided on top of it is lost too,
//! and the next decision starts from the committed state again. A write that webhooks must be asked about is put off
//! until they have answered, and is then decided again with their answers. So is one with expensive steps, which
//! run on another thread meanwhile.

use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use copepod_api::{Key, Request, Resource, Revision, Status, Timestamp, WriteResponse, time};
use copepod_apiserver::Webhooks;
use copepod_base::task;
use copepod_registry::{DeferredWork, LineOutcome, PreparedTxn, TransactError, TxnEnv, WebhookAnswers};
use copepod_replica::{LogReserveLeft, ProposeError, RaftRole, Replica};
use copepod_store::{ClusterStore, Cursor, LeaderLocation, LogProgress, LogStall, View, cluster_store::BoxFuture};
use futures::{StreamExt, stream::FuturesUnordered};
use rand::{Rng, SeedableRng, rngs::StdRng};
use tokio::{
    sync::{Notify, Semaphore, SetOnce, mpsc, oneshot},
    time::Instant,
};

use crate::{
    client_pace::ClientPace,
    fair_queue::FairQueue,
    panics::contain_write,
    rationing::{self, FOLLOW_UP_TIME, WriteClass},
};

/// Submissions that take turns to be decided. Each holds a few kilobytes; beyond this, callers wait in the order of
/// their arrival. It is four times what the controllers submit for one namespace.
const SUBMISSIONS_MAX: usize = 16_384;

/// After so long without a pause, the decider lets the other tasks of its thread run.
const TIME_SLICE: Duration = Duration::from_millis(2);

/// Transactions proposed and not yet committed. Bounds what is lost with a lost leadership, and the memory it takes.
const PROPOSALS_MAX: usize = 2048;

/// Proposals of the cluster's own parts that may wait for the next write of a client (`client_pace`).
const HELD_MAX: usize = 16;

/// How long a consistent read may take before the caller is told that no majority answers.
const READ_MAX: Duration = Duration::from_secs(5);

/// How often a write that waits checks whether the Raft thread will ever get to it.
const LEFT_BEHIND_LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// How often a write with expensive steps is tried, if its objects keep changing meanwhile.
const ATTEMPTS_MAX: usize = 5;

type SubmissionResult = Result<Vec<WriteResponse>, (Vec<Request>, Undecided)>;
type Answer = oneshot::Sender<SubmissionResult>;

enum Undecided {
    Error(TransactError),
    Deferred(DeferredWork),
}

struct Submission {
    requests: Vec<Request>,
    /// The webhooks' answers from earlier decisions about these requests.
    answers: WebhookAnswers,
    answer: Answer,
}

impl Submission {
    /// Whether it comes from a part of the cluster, and not from a client.
    fn is_own(&self) -> bool {
        self.requests.first().is_some_and(|request| request.user.is_part_of_cluster())
    }

    /// The namespace of all its requests, if there is one.
    fn namespace(&self) -> Option<Arc<str>> {
        let first = &self.requests.first()?.target.namespace;
        self.requests.iter().all(|request| request.target.namespace == *first).then(|| first.clone())
    }
}

/// The submissions that wait. In a namespace, clients and controllers have a turn each, so that a user can always delete
/// what keeps the controllers busy.
struct SubmissionQueue {
    arrivals: mpsc::Receiver<Submission>,
    waiting: FairQueue<(Option<Arc<str>>, bool), Submission>,
}

impl SubmissionQueue {
    async fn next(&mut self) -> Option<Submission> {
        self.take_arrivals();
        if self.waiting.len() == 0 {
            let submission = self.arrivals.recv().await?;
            self.push(submission);
            // Requests that have reached this thread are read first, and then share an fsync with this one.
            tokio::task::yield_now().await;
            self.take_arrivals();
        }
        self.waiting.pop()
    }

    /// The next submission if it is there already, and so small that the proposals before it can wait for its decision.
    fn next_if_small(&mut self) -> Option<Submission> {
        self.take_arrivals();
        self.waiting.peek().filter(|next| next.requests.len() == 1)?;
        self.waiting.pop()
    }

    fn take_arrivals(&mut self) {
        while self.waiting.len() < SUBMISSIONS_MAX
            && let Ok(submission) = self.arrivals.try_recv()
        {
            self.push(submission);
        }
    }

    fn push(&mut self, submission: Submission) {
        self.waiting.push((submission.namespace(), submission.is_own()), submission);
    }
}

/// Runs with the number of a term before its first write is decided, and may propose transactions itself. While it
/// fails, so does every write, and the next write runs it again.
pub type TermPreparation = Arc<dyn Fn(u64) -> BoxFuture<'static, Result<(), Status>> + Send + Sync>;

/// The store as the parts of one server use it.
pub struct RaftClusterStore {
    replica: Replica,
    submissions: mpsc::Sender<Submission>,
    webhooks: Webhooks,
    /// Threads for deferred work: half of the cores, so that the others keep serving.
    workers: Arc<Semaphore>,
}

impl RaftClusterStore {
    /// Creates the store, and starts the task that decides.
    pub fn open(replica: Replica, webhooks: Webhooks) -> Arc<RaftClusterStore> {
        RaftClusterStore::open_prepared(replica, webhooks, None)
    }

    /// Like `open`, with work that must precede the writes of each term.
    pub fn open_prepared(
        replica: Replica,
        webhooks: Webhooks,
        prepare: Option<TermPreparation>,
    ) -> Arc<RaftClusterStore> {
        let (submissions, queue) = mpsc::channel(SUBMISSIONS_MAX / 4);
        task::essential_until_done("write queue", Decider::new(replica.clone(), prepare).run(queue));
        let n_workers = std::thread::available_parallelism().map_or(1, |cores| cores.get().div_ceil(2));
        Arc::new(RaftClusterStore { replica, submissions, webhooks, workers: Arc::new(Semaphore::new(n_workers)) })
    }

    /// Decides, and runs the steps that the decider defers.
    async fn decide_and_work(
        &self,
        mut requests: Vec<Request>,
        mut answers: WebhookAnswers,
    ) -> Result<Vec<WriteResponse>, (Vec<Request>, TransactError)> {
        let failed = |status| (Vec::new(), TransactError::Refused(status));
        for attempt in 1..=ATTEMPTS_MAX {
            let (mut again, work) = match self.decide(requests, answers).await {
                Ok(replies) => return Ok(replies),
                Err((again, Undecided::Error(error))) => return Err((again, error)),
                Err((_, Undecided::Deferred(_))) if attempt == ATTEMPTS_MAX => break,
                Err((again, Undecided::Deferred(work))) => (again, work),
            };
            // The thread holds the permit, as it goes on when the client has left.
            let permit = self.workers.clone().acquire_owned().await;
            let worked = task::blocking("deferred validation", move || {
                let mut dice = rand::rng();
                let mut env = TxnEnv { now: Timestamp::now(), dice: &mut || dice.next_u64() };
                let answers = contain_write(&mut again, |requests| work.run(requests, &mut env));
                drop(permit);
                answers.map(|answers| (again, answers))
            });
            let worked = worked.await.unwrap_or_else(|error| Err(Status::internal(error)));
            (requests, answers) = worked.map_err(failed)?;
        }
        let why =
            "the object was modified during every attempt to validate this large write; try again, or split the write";
        Err(failed(Status::new(409, "Conflict", why)))
    }

    async fn decide(&self, requests: Vec<Request>, answers: WebhookAnswers) -> SubmissionResult {
        let stopping = || refused(Status::unavailable("this server is shutting down"));
        let (answer, decided) = oneshot::channel();
        let submission = Submission { requests, answers, answer };
        let decided = async {
            self.submissions.send(submission).await.map_err(|_| stopping())?;
            decided.await.map_err(|_| stopping())?
        };
        tokio::select! {
            biased;
            decided = decided => decided,
            () = self.until_left_behind() => {
                let why = format!("{}; the write may or may not have been applied", left_behind().message());
                Err(refused(Status::timeout(why)))
            }
        }
    }

    async fn until_left_behind(&self) {
        loop {
            tokio::time::sleep(LEFT_BEHIND_LOOK_INTERVAL).await;
            if self.replica.is_left_behind() {
                return;
            }
        }
    }
}

impl ClusterStore for RaftClusterStore {
    fn view(&self) -> View {
        self.replica.view()
    }

    fn linearizable_view(&self) -> BoxFuture<'_, Result<View, Status>> {
        if self.replica.can_read_locally() {
            return Box::pin(async { Ok(self.view()) });
        }
        Box::pin(async {
            // Raft stands still on a full disk, so only the sole member of a cluster can answer.
            if let Some(why) = self.full_disk() {
                return Err(Status::disk_full(why));
            }
            match tokio::time::timeout(READ_MAX, self.replica.linearizable_view()).await {
                Ok(Ok(view)) => Ok(view),
                Ok(Err(error)) => Err(Status::unavailable(error.to_string())),
                Err(_) if self.replica.is_left_behind() => Err(left_behind()),
                Err(_) => Err(no_majority()),
            }
        })
    }

    fn wait_for_revision(&self, revision: Revision) -> BoxFuture<'_, Result<View, Status>> {
        Box::pin(async move {
            match tokio::time::timeout(READ_MAX, self.replica.wait_for_revision(revision)).await {
                Ok(Ok(view)) => Ok(view),
                Ok(Err(error)) => Err(Status::unavailable(error.to_string())),
                Err(_) => Err(Status::timeout(format!("Too large resource version: {revision}"))),
            }
        })
    }

    fn submit(&self, requests: Vec<Request>) -> BoxFuture<'_, Result<Vec<WriteResponse>, Status>> {
        Box::pin(async move {
            // The decider takes the requests, and returns them if webhooks must be asked first.
            let requests = Mutex::new(requests);
            let held = || requests.lock().unwrap_or_else(PoisonError::into_inner);
            let decide = async |answers| {
                let taken = std::mem::take(&mut *held());
                self.decide_and_work(taken, answers).await.map_err(|(again, open)| {
                    *held() = again;
                    open
                })
            };
            self.webhooks.decide_with_webhooks(|| self.replica.view(), decide).await
        })
    }

    fn watch(&self, resource: Option<Resource>, from: Revision) -> Box<dyn Cursor> {
        Box::new(self.replica.watch(resource, from))
    }

    fn watch_keys(&self, filter: fn(&Key) -> bool, from: Revision) -> Box<dyn Cursor> {
        self.replica.watch_keys(filter, from)
    }

    fn time_of(&self, revision: Revision) -> Option<Timestamp> {
        self.replica.time_of(revision)
    }

    fn leader(&self) -> LeaderLocation {
        if self.replica.leading_term().is_some() {
            return LeaderLocation::Here;
        }
        let role = self.replica.role().borrow().clone();
        match role {
            RaftRole { leading: true, .. } => LeaderLocation::Here,
            RaftRole { leader: Some(member), .. } => LeaderLocation::At(member.address),
            RaftRole { leader: None, .. } => LeaderLocation::Unknown,
        }
    }

    fn progress(&self) -> LogProgress {
        self.replica.progress()
    }

    fn full_disk(&self) -> Option<String> {
        self.replica.full_disk()
    }
}

/// Turns submissions into proposals, in order.
struct Decider {
    replica: Replica,
    prepare: Option<TermPreparation>,
    /// A term, and the state after all proposals in it. `None` if the next decision must start from the committed
    /// state.
    speculative: Option<(u64, View)>,
    /// Whether the last proposal that `speculative` contains was committed, once that is known.
    last: Option<Arc<SetOnce<bool>>>,
    /// Bounded by `PROPOSALS_MAX`.
    commits: mpsc::UnboundedSender<PendingCommit>,
    in_flight: Arc<InFlight>,
    pace: ClientPace,
    dice: StdRng,
    /// When this term began, or a client last began a repair on a full disk.
    repair_began: Instant,
}

/// A transaction that was decided on `base`.
struct Proposal {
    term: u64,
    at: Timestamp,
    base: View,
    transaction: PreparedTxn,
    answer: Answer,
    /// Tells the decisions that rest on it whether it was committed.
    last: Arc<SetOnce<bool>>,
}

/// A proposal that Raft has.
struct PendingCommit {
    committed: oneshot::Receiver<Result<Revision, ProposeError>>,
    /// The revision that `replies` assume.
    expected: Revision,
    log_bytes: u64,
    replies: Vec<WriteResponse>,
    answer: Answer,
    last: Arc<SetOnce<bool>>,
}

/// Proposals that are not committed yet, and whether one was lost since the last fresh start.
#[derive(Default)]
struct InFlight {
    count: AtomicUsize,
    /// What they will take in the log, including those that are decided and not proposed yet.
    log_bytes: AtomicU64,
    lost: std::sync::atomic::AtomicBool,
    changed: Notify,
}

impl Decider {
    fn new(replica: Replica, prepare: Option<TermPreparation>) -> Decider {
        let dice = StdRng::from_rng(&mut rand::rng());
        let in_flight = Arc::new(InFlight::default());
        let (commits, proposed) = mpsc::unbounded_channel();
        task::essential_until_done("write commit", answer_commits(proposed, in_flight.clone()));
        Decider {
            replica,
            prepare,
            speculative: None,
            last: None,
            commits,
            in_flight,
            pace: ClientPace::default(),
            dice,
            repair_began: Instant::now(),
        }
    }

    async fn run(mut self, arrivals: mpsc::Receiver<Submission>) {
        let mut queue = SubmissionQueue { arrivals, waiting: FairQueue::new() };
        let mut busy = Duration::ZERO;
        while let Some(submission) = queue.next().await {
            if let Err(status) = self.refresh_speculative().await {
                let _ = submission.answer.send(Err(refused(status)));
                continue;
            }
            let mut held = Vec::new();
            let mut has_client = false;
            let mut next = Some(submission);
            while let Some(submission) = next.take() {
                let now = Instant::now();
                let is_own = submission.is_own();
                held.extend(self.decide(submission));
                busy += now.elapsed();
                if !is_own {
                    has_client = true;
                    self.pace.record_write(now);
                } else if !has_client
                    && (1..HELD_MAX).contains(&held.len())
                    && let Some(end) = self.pace.expects_until(now)
                {
                    next = tokio::time::timeout_at(end, queue.next()).await.ok().flatten();
                }
                if next.is_none() && busy < TIME_SLICE {
                    next = queue.next_if_small();
                }
            }
            held.into_iter().for_each(|proposal| self.propose(proposal));
            if self.in_flight.count.load(Ordering::Acquire) >= PROPOSALS_MAX {
                self.in_flight.wait_below(PROPOSALS_MAX / 2).await;
            }
            if busy >= TIME_SLICE {
                busy = Duration::ZERO;
                tokio::task::yield_now().await;
            }
        }
    }

    /// Makes `speculative` the state to decide on, or returns why there is none.
    async fn refresh_speculative(&mut self) -> Result<(), Status> {
        let Some(term) = self.replica.leading_term() else {
            self.speculative = None;
            let leader = self.replica.role().borrow().leader.clone();
            return Err(match leader {
                Some(leader) => Status::unavailable(format!("the leader is {}", leader.name)),
                None => self
                    .replica
                    .full_disk()
                    .map_or_else(|| Status::unavailable("the cluster has no leader; try again"), Status::disk_full),
            });
        };
        let lost = self.in_flight.lost.load(Ordering::Acquire);
        if !lost && self.speculative.as_ref().is_some_and(|(known, _)| *known == term) {
            return Ok(());
        }
        // Proposals that were decided on a lost one may still be in flight. They must be over before the committed
        // state is taken.
        self.in_flight.wait_below(1).await;
        self.in_flight.lost.store(false, Ordering::Release);
        if self.speculative.as_ref().is_none_or(|(known, _)| *known != term) {
            if let Some(prepare) = &self.prepare {
                prepare(term).await?;
            }
            self.repair_began = Instant::now();
        }
        let view = self.replica.view();
        self.speculative = Some((term, view));
        self.last = None;
        Ok(())
    }

    /// Answers a submission, or returns what has to be proposed for it. Later decisions rest on that.
    fn decide(&mut self, Submission { mut requests, answers, answer }: Submission) -> Option<Proposal> {
        let (term, base) = self.speculative.clone()?;
        let at = time::of_next_transaction(base.at(), Timestamp::now());
        let dice = &mut self.dice;
        let mut env = TxnEnv { now: at, dice: &mut || dice.next_u64() };
        // A view never changes, so a panic leaves `speculative` as it was.
        let outcome = contain_write(&mut requests, |requests| {
            copepod_registry::transact_in_line(&base, requests, &mut env, answers)
        });
        match outcome.unwrap_or_else(|status| LineOutcome::Done(Err(TransactError::Refused(status)))) {
            LineOutcome::Done(Ok(transaction)) if !transaction.txn.ops.is_empty() => {
                let log_bytes = rationing::log_bytes(&transaction.txn);
                if let Err(status) = self.check_reserve(&base, &requests, log_bytes) {
                    let _ = answer.send(Err(refused(status)));
                    return None;
                }

                self.in_flight.log_bytes.fetch_add(log_bytes, Ordering::AcqRel);
                let last = Arc::new(SetOnce::new());
                self.speculative = Some((term, transaction.view.clone()));
                self.last = Some(last.clone());
                return Some(Proposal { term, at, base, transaction, answer, last });
            }
            LineOutcome::Done(Ok(PreparedTxn { replies, .. })) => self.confirm(term, Ok(replies), answer),
            LineOutcome::Done(Err(TransactError::Refused(status))) => self.confirm(term, Err(status), answer),
            LineOutcome::Done(Err(open)) => drop(answer.send(Err((requests, Undecided::Error(open))))),
            LineOutcome::Deferred(work) => drop(answer.send(Err((requests, Undecided::Deferred(work))))),
        }
        None
    }

    /// Checks that a transaction may use the log's reserve, if the disk is full.
    fn check_reserve(&mut self, base: &View, requests: &[Request], log_bytes: u64) -> Result<(), Status> {
        let Some(reserve) = self.replica.reserve_left() else { return Ok(()) };
        let bytes = reserve.bytes.saturating_sub(self.in_flight.log_bytes.load(Ordering::Acquire));
        let class = WriteClass::of(base, requests, self.repair_began.elapsed() < FOLLOW_UP_TIME);
        class.check(log_bytes, LogReserveLeft { bytes, ..reserve })?;

        if rationing::begins_repair(base, requests) {
            self.repair_began = Instant::now();
        }
        Ok(())
    }

    fn propose(&self, Proposal { term, at, base, transaction, answer, last }: Proposal) {
        let expected = transaction.view.revision();
        let log_bytes = rationing::log_bytes(&transaction.txn);
        let committed = self.replica.propose(term, transaction.txn, at, &base, (transaction.view, transaction.events));
        self.in_flight.count.fetch_add(1, Ordering::AcqRel);
        let _ = self.commits.send(PendingCommit {
            committed,
            expected,
            log_bytes,
            replies: transaction.replies,
            answer,
            last,
        });
    }
}

/// Answers proposals as Raft settles them. With one task for all, the Raft thread wakes one task for each fsync.
async fn answer_commits(mut proposed: mpsc::UnboundedReceiver<PendingCommit>, in_flight: Arc<InFlight>) {
    let mut pending = FuturesUnordered::new();
    loop {
        tokio::select! {
            biased;
            Some(commit) = proposed.recv() => pending.push(commit.settle(&in_flight)),
            Some(()) = pending.next() => (),
            else => return,
        }
    }
}

impl PendingCommit {
    async fn settle(self, in_flight: &InFlight) {
        let outcome = match self.committed.await {
            Ok(Ok(revision)) if revision == self.expected => Ok(self.replies),
            // It was applied to another state than it was decided on, so the revisions in the replies are wrong.
            Ok(Ok(revision)) => Err(Status::unavailable(format!(
                "the write was committed at revision {revision}, but its response was lost; read the object again"
            ))),
            Ok(Err(error @ ProposeError::DiskFull(_))) => Err(Status::disk_full(error.to_string())),
            Ok(Err(error)) => Err(Status::unavailable(error.to_string())),
            Err(_) => {
                Err(Status::unavailable("this server is shutting down; the write may or may not have been applied"))
            }
        };
        if outcome.is_err() {
            in_flight.lost.store(true, Ordering::Release);
        }
        let _ = self.last.set(outcome.is_ok());
        in_flight.log_bytes.fetch_sub(self.log_bytes, Ordering::AcqRel);
        in_flight.count.fetch_sub(1, Ordering::AcqRel);
        in_flight.changed.notify_one();
        let _ = self.answer.send(outcome.map_err(refused));
    }
}

impl Decider {
    /// Answers a request that changes nothing or is refused, once it is certain that it was decided on the newest
    /// state.
    fn confirm(&self, term: u64, decided: Result<Vec<WriteResponse>, Status>, answer: Answer) {
        let (replica, last) = (self.replica.clone(), self.last.clone());
        task::isolated("write confirmation", async move {
            let checked = tokio::time::timeout(READ_MAX, check_still_current(&replica, term, last)).await;
            let outcome = checked.unwrap_or_else(|_| Err(no_majority())).and(decided);
            let _ = answer.send(outcome.map_err(refused));
        });
    }
}

/// A final answer: the requests are not returned, because nobody decides about them again.
fn refused(status: Status) -> (Vec<Request>, Undecided) {
    (Vec::new(), Undecided::Error(TransactError::Refused(status)))
}

/// Checks that a decision still holds: this server still leads in `term`, and the proposal that the decision rests on
/// is committed.
async fn check_still_current(replica: &Replica, term: u64, last: Option<Arc<SetOnce<bool>>>) -> Result<(), Status> {
    replica.linearizable_view().await.map_err(|error| Status::unavailable(error.to_string()))?;
    if replica.leading_term() != Some(term) {
        return Err(Status::unavailable("the leader changed; try again"));
    }
    let Some(last) = last else { return Ok(()) };
    match last.wait().await {
        true => Ok(()),
        false => Err(Status::unavailable("an earlier write that this one depends on was lost; try again")),
    }
}

impl InFlight {
    async fn wait_below(&self, limit: usize) {
        while self.count.load(Ordering::Acquire) >= limit {
            self.changed.notified().await;
        }
    }
}

fn left_behind() -> Status {
    Status::unavailable(format!("this server is not ready: {}", LogStall::Stuck))
}

fn no_majority() -> Status {
    Status::timeout("quorum is lost: writes and consistent reads fail until a majority of the servers is reachable")
}

#[cfg(test)]
mod tests {
    use copepod_api::{
        RequestAction, User,
        k8s_openapi::api::core::v1::{ConfigMap, Namespace},
    };
    use copepod_replica::{LocalReplicas, RaftMember, ReplicaConfig};
    use serde_json::{Value, json};

    use super::*;

    fn start(local: &Arc<LocalReplicas>, id: u64, dir: &std::path::Path, contacts: Vec<RaftMember>) -> Replica {
        let (name, address) = (format!("s{id}"), format!("s{id}:1"));
        let data_dir = dir.join(&name);
        std::fs::create_dir(&data_dir).unwrap();
        let start = if id == 1 { copepod_replica::ReplicaStart::Found } else { copepod_replica::ReplicaStart::Join };
        let config = ReplicaConfig { id, data_dir, name, address, start, contacts };
        let replica = Replica::open(config, local.transport(id)).unwrap();
        local.add(id, replica.clone());
        replica
    }

    type Waiting = oneshot::Receiver<SubmissionResult>;

    async fn create<T: copepod_api::TypedResource>(
        store: &mpsc::Sender<Submission>,
        namespace: &str,
        object: Value,
    ) -> Waiting {
        let name = object["metadata"]["name"].as_str().unwrap().to_owned();
        let request = Request::of::<T>(&User::system("test"), namespace, &name, "", RequestAction::Create { object });
        let (answer, decided) = oneshot::channel();
        let requests = vec![request];
        store.send(Submission { requests, answers: WebhookAnswers::default(), answer }).await.unwrap();
        decided
    }

    async fn config_map(store: &mpsc::Sender<Submission>, name: &str) -> Waiting {
        let object =
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "namespace": "default"}});
        create::<ConfigMap>(store, "default", object).await
    }

    async fn code(decided: Waiting) -> u16 {
        match decided.await.unwrap() {
            Ok(_) => 200,
            Err((_, Undecided::Error(TransactError::Refused(status)))) => status.code(),
            Err(_) => panic!("nothing is to be waited for"),
        }
    }

    #[tokio::test]
    async fn what_waits_for_a_client_is_committed_whether_or_not_it_comes() {
        let dir = tempfile::tempdir().unwrap();
        let one = start(&Arc::default(), 1, dir.path(), Vec::new());
        one.role().wait_for(|role| role.leading).await.unwrap();
        let (store, queue) = mpsc::channel(8);
        let users = ["a", "a", "system:controller:b", "system:controller:b", "a", "a", "system:controller:b"];
        let mut decided = Vec::new();
        for (user, name) in users.into_iter().zip(["a", "b", "c", "c", "c", "d", "e"]) {
            let object = json!({"metadata": {"name": name}});
            let request = Request::of::<Namespace>(&User::system(user), "", name, "", RequestAction::Create { object });
            let (answer, waiting) = oneshot::channel();
            store
                .send(Submission { requests: vec![request], answers: WebhookAnswers::default(), answer })
                .await
                .unwrap();
            decided.push(code(waiting));
        }
        tokio::spawn(Decider::new(one.clone(), None).run(queue));
        assert_eq!(futures::future::join_all(decided).await, [200, 200, 200, 409, 409, 200, 200]);
        one.shutdown().await;
    }

    #[tokio::test]
    async fn a_write_does_not_wait_for_the_backlog_of_another_namespace() {
        let (store, arrivals) = mpsc::channel(200);
        for namespace in ["busy"; 100].into_iter().chain(["quiet"]) {
            drop(create::<ConfigMap>(&store, namespace, json!({"metadata": {"name": "a"}})).await);
        }
        let mut queue = SubmissionQueue { arrivals, waiting: FairQueue::new() };
        for expected in ["busy", "quiet", "busy"] {
            assert_eq!(queue.next().await.unwrap().namespace().as_deref(), Some(expected));
        }
    }

    #[tokio::test]
    async fn a_refusal_is_told_only_while_what_it_rests_on_stands() {
        let dir = tempfile::tempdir().unwrap();
        let local = Arc::new(LocalReplicas::default());
        let one = start(&local, 1, dir.path(), Vec::new());
        one.role().wait_for(|role| role.leading).await.unwrap();
        let (store, queue) = mpsc::channel(8);
        tokio::spawn(Decider::new(one.clone(), None).run(queue));
        let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "default"}});
        assert_eq!(code(create::<Namespace>(&store, "", namespace).await).await, 200);
        assert_eq!(code(config_map(&store, "a").await).await, 200);

        one.add_member("s2", "s2:1").await.unwrap();
        let two = start(&local, 2, dir.path(), one.members());
        let voting = |members: &Arc<Vec<RaftMember>>| members.iter().filter(|member| !member.learner).count() == 2;
        one.membership().wait_for(voting).await.unwrap();
        // A write and what is refused because of it, at once; and what was there before.
        let decided = [config_map(&store, "b").await, config_map(&store, "b").await, config_map(&store, "a").await];
        let [b, again, a] = decided;
        assert_eq!([code(b).await, code(again).await, code(a).await], [200, 409, 409]);

        local.cut(2);
        let decided = [config_map(&store, "a").await, config_map(&store, "c").await, config_map(&store, "c").await];
        one.role().wait_for(|role| !role.leading).await.unwrap();
        local.heal(2);
        for (decided, what) in decided.into_iter().zip(["a is there", "c, which is lost", "c, which may be"]) {
            assert_eq!(code(decided).await, 503, "{what}: nobody has said that this server still leads");
        }
        for replica in [one, two] {
            replica.shutdown().await;
        }
    }
}
