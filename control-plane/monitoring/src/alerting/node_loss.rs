//! Keeps the rehearsal of each node's failure up to date, and answers questions about it.
//!
//! The result is only in the leader's memory, so rehearsing writes nothing. The quorum, the copies of volumes and the
//! published addresses change while placement does not, so they are added whenever the result is read.

mod risks;
mod summary;
mod timing;

use std::{
    collections::BTreeSet,
    sync::Mutex,
    time::{Duration, Instant},
};

use copepod_alerts::Symptom;
use copepod_api::{Key, NodeReadiness, Request, Status, StatusResult, Timestamp, resource::NODES};
use copepod_base::{lock, task};
use copepod_forecast::{
    LossRehearsal, OutageChecker, RehearsedMemory, affects_placement, changes_placement, nodes_of_workload,
    rebalancing::Rebalancer, worsened_losses,
};
use copepod_problems::{Finding, LossReport, NodeLoss};
use copepod_replica::Replica;
use copepod_scheduler::MeasuredMemory;
use copepod_store::{ClusterStore, View};

use self::timing::RehearsalTiming;
use super::servers;

/// How long one rehearsal of all nodes may take. The nodes that it has not reached by then have no result.
const REHEARSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// How long `plan --lose` and `why` may rehearse.
const PLAN_TIMEOUT: Duration = Duration::from_secs(20);
const WHY_TIMEOUT: Duration = Duration::from_millis(500);

/// How often the measured memory is compared with that of the last rehearsal.
const MEMORY_INTERVAL: Duration = Duration::from_secs(15);

/// Knows what the failure of each node would lead to.
pub struct LossWatch {
    replica: Replica,
    measured_memory: Box<dyn Fn() -> MeasuredMemory + Send + Sync>,
    /// Whether the leader separates replicas that share a node.
    rebalances: Box<dyn Fn(&View) -> bool + Send + Sync>,
    latest: Mutex<LossReport>,
    /// The workloads whose replicas share a node in that report, and which rebalancing is about to separate.
    separating: Mutex<BTreeSet<Key>>,
}

/// Clears the report when the leadership ends.
struct ReportGuard<'a>(&'a Mutex<LossReport>);

impl LossWatch {
    pub fn new(
        replica: Replica,
        measured_memory: Box<dyn Fn() -> MeasuredMemory + Send + Sync>,
        rebalances: Box<dyn Fn(&View) -> bool + Send + Sync>,
    ) -> LossWatch {
        LossWatch { replica, measured_memory, rebalances, latest: Mutex::default(), separating: Mutex::default() }
    }

    /// Rehearses whenever placement has changed and settled, while this server leads.
    pub(super) async fn run(&self, store: &dyn ClusterStore) {
        let _guard = ReportGuard(&self.latest);
        let mut cursor = store.watch_keys(affects_placement, store.view().revision());
        let mut memory = RehearsedMemory::default();
        let mut memory_checks = tokio::time::interval(MEMORY_INTERVAL);
        let mut timing = RehearsalTiming::new(Instant::now());

        loop {
            let due = timing.due();
            let has_changed = tokio::select! {
                events = cursor.next() => match events {
                    Ok(events) => events.iter().any(changes_placement),
                    Err(_) => {
                        cursor = store.watch_keys(affects_placement, store.view().revision());
                        true
                    }
                },
                _ = memory_checks.tick() => !timing.has_changes() && memory.has_drifted(&(self.measured_memory)()),
                () = tokio::time::sleep_until(due.unwrap_or_else(Instant::now).into()), if due.is_some() => {
                    let began = Instant::now();
                    let view = store.view();
                    cursor = store.watch_keys(affects_placement, view.revision());
                    memory = self.rehearse_all(view).await;
                    timing.note_rehearsal(began, Instant::now(), began.elapsed() >= REHEARSAL_TIMEOUT);
                    false
                }
            };

            if has_changed {
                timing.note_change(Instant::now());
                lock(&self.latest).is_current = false;
            }
        }
    }

    /// The last rehearsal, as far as the user may read it. It is empty on a follower.
    pub(super) fn report(&self, view: &View, may_read: &dyn Fn(&Key) -> bool) -> LossReport {
        let report = lock(&self.latest).clone();
        LossReport { nodes: self.for_reader(view, report.nodes, may_read), ..report }
    }

    /// Summarizes the last rehearsal for `status`. Returns `None` before the first one.
    pub(super) fn summary(&self) -> Option<String> {
        let view = self.replica.view();
        let ready = view.objects(&NODES, None).filter(|node| node.node_facts().health == NodeReadiness::Ready);
        let n_ready = ready.count();

        summary::of(&self.report(&view, &|_| true), n_ready, view.count(&NODES))
    }

    /// Rehearses the failure of one node now. This blocks.
    pub(super) fn rehearse(
        &self,
        view: &View,
        node: &str,
        may_read: &dyn Fn(&Key) -> bool,
    ) -> StatusResult<LossReport> {
        let object = view.object(&Key::new(NODES, "", node)).ok_or_else(|| self.missing_node(view, node, may_read))?;
        if object.node_facts().health != NodeReadiness::Ready {
            let why =
                format!("node {node} is not Ready, so there is no failure to rehearse; run `copepod why node/{node}`");
            return Err(Status::bad_request(why));
        }

        let losses = self.lose(view, &[node], PLAN_TIMEOUT);
        if losses.is_empty() {
            let why = format!("the rehearsal of node {node} did not finish; try again when the cluster is less busy");
            return Err(Status::new(504, "Timeout", why));
        }

        let nodes = self.for_reader(view, losses, may_read);
        Ok(LossReport { rehearsed_at: Some(Timestamp::now()), is_current: true, nodes })
    }

    pub(super) fn symptoms(&self, view: &View) -> Vec<Symptom> {
        let at_risk = lock(&self.latest).nodes.iter().filter(|loss| loss.is_at_risk()).cloned().collect();
        let mut symptoms: Vec<Symptom> =
            self.for_reader(view, at_risk, &|_| true).iter().flat_map(risks::symptoms).collect();

        let separating = lock(&self.separating);
        symptoms.retain(|symptom| !separating.contains(&symptom.source));
        symptoms
    }

    /// The risks of a node or a workload, for `why`. Without a current result, this rehearses their nodes and blocks.
    pub(super) fn findings(&self, view: &View, key: &Key, may_read: &dyn Fn(&Key) -> bool) -> Vec<Finding> {
        let Some(object) = view.object(key) else { return Vec::new() };
        let nodes: Vec<&str> = if key.resource == NODES {
            vec![key.name()]
        } else {
            nodes_of_workload(view, object).into_iter().collect()
        };
        if nodes.is_empty() || view.count(&NODES) < 2 {
            return Vec::new();
        }

        let losses = self.current(&nodes).unwrap_or_else(|| self.lose(view, &nodes, WHY_TIMEOUT));
        risks::findings(object, &self.for_reader(view, losses, may_read))
    }

    /// Describes the risks that these requests add. This blocks until the deadline at most.
    pub(super) fn warnings(
        &self,
        view: &View,
        requests: &[Request],
        may_read: &dyn Fn(&Key) -> bool,
        deadline: Instant,
    ) -> Result<Vec<String>, &'static str> {
        let measured = (self.measured_memory)();
        let losses = worsened_losses(view, requests, &measured, Timestamp::now(), &|| Instant::now() < deadline)?;
        Ok(risks::warnings(&self.for_reader(view, losses, may_read)))
    }

    /// Replaces the report, and returns the measurements that it depends on. After a panic the previous report stays.
    async fn rehearse_all(&self, view: View) -> RehearsedMemory {
        let measured = (self.measured_memory)();
        let rebalances = (self.rebalances)(&view);
        let work = task::blocking("node loss rehearsal", move || {
            let began = Instant::now();
            let goes_on = || began.elapsed() < REHEARSAL_TIMEOUT;
            let nodes = LossRehearsal::new(&view, &measured, Timestamp::now()).lose_each(&goes_on);

            let rebalancer =
                Rebalancer { view: &view, measured_memory: &measured, delay: Duration::ZERO, now: Timestamp::now() };
            let concentrated = nodes.iter().flat_map(|loss| &loss.workloads).filter(|entry| entry.is_concentrated);
            let mut separating: BTreeSet<Key> = concentrated.map(|entry| entry.workload.key()).collect();
            separating.retain(|key| rebalances && goes_on() && rebalancer.will_separate(key, &goes_on));

            tracing::debug!(n_nodes = nodes.len(), took = ?began.elapsed(), "rehearsed the failure of each node");
            (nodes, separating, RehearsedMemory::of(&view, &measured))
        });

        let Ok((nodes, separating, memory)) = work.await else { return RehearsedMemory::default() };
        *lock(&self.separating) = separating;
        *lock(&self.latest) = LossReport { rehearsed_at: Some(Timestamp::now()), is_current: true, nodes };
        memory
    }

    /// The error for a name that no node has. It may be that of a server.
    fn missing_node(&self, view: &View, name: &str, may_read: &dyn Fn(&Key) -> bool) -> Status {
        if !may_read(&Key::new(NODES, "", "")) {
            return Status::not_found(&NODES, name);
        }

        let Some(server) = servers::known(&self.replica).into_iter().find(|server| server.name == name) else {
            return Status::not_found(&NODES, name);
        };

        let node = view.objects(&NODES, None).find(|node| server.runs_on(node)).map(|node| node.key.name());
        Status::bad_request(match node {
            Some(node) => {
                format!("{name} is the server on the machine of node {node}; run `copepod plan --lose {node}`")
            }
            None => format!(
                "{name} is a server without a node, so no pod stops with it; `copepod status` shows whether a server may fail"
            ),
        })
    }

    fn current(&self, nodes: &[&str]) -> Option<Vec<NodeLoss>> {
        let latest = lock(&self.latest);
        latest.is_current.then(|| latest.nodes.iter().filter(|it| nodes.contains(&it.node.as_str())).cloned().collect())
    }

    fn lose(&self, view: &View, nodes: &[&str], timeout: Duration) -> Vec<NodeLoss> {
        let began = Instant::now();
        let goes_on = || began.elapsed() < timeout;

        let rehearsal = LossRehearsal::new(view, &(self.measured_memory)(), Timestamp::now());
        nodes.iter().take_while(|_| goes_on()).filter_map(|node| rehearsal.lose(node, &goes_on)).collect()
    }

    /// Adds the checks, and removes what the user may not read and the nodes that are no longer Ready.
    fn for_reader(&self, view: &View, losses: Vec<NodeLoss>, may_read: &dyn Fn(&Key) -> bool) -> Vec<NodeLoss> {
        if losses.is_empty() {
            return losses;
        }

        let servers = servers::known(&self.replica);
        let checker = OutageChecker::new(view, &servers);

        let mut shown = Vec::new();
        for mut loss in losses {
            let node = view.object(&Key::new(NODES, "", loss.node.as_str()));
            if node.is_some_and(|node| node.node_facts().health == NodeReadiness::Ready) {
                checker.check_loss(&mut loss);
                shown.extend(loss.for_reader(may_read));
            }
        }
        shown
    }
}

impl Drop for ReportGuard<'_> {
    fn drop(&mut self) {
        *lock(self.0) = LossReport::default();
    }
}
