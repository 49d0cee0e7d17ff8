//! The steps of one move, on a thread that may block.

mod to_standby;

use std::{
    cell::Cell,
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use copepod_api::{
    Key, Object, Plan, Request, RequestAction, Status, Timestamp,
    json::set_field,
    k8s_openapi::api::core::v1::Pod,
    persistent_volumes::{
        self, CREATED_ANNOTATION, LEFTOVERS_ANNOTATION, MOVE_ANNOTATION, MOVED_ANNOTATION, MOVING_TO_ANNOTATION,
        RETURNS_TO_ANNOTATION,
    },
    resource::PERSISTENT_VOLUME_CLAIMS,
    time::rfc3339,
    volume_copies::{CopyOrder, GENERATION_ANNOTATION, VolumeRecord, next_generation},
};
use copepod_archive::{
    ArchiveRecord, MirrorProgress, MoveReport, MoveRequest, PlannedMove, VolumeLink, VolumeOperation, size_for_people,
};
use copepod_base::task;
use copepod_controllers::{ControllerEvent, record_repeated_event};
use copepod_forecast::VolumeGroup;
use copepod_store::View;
use serde_json::{Value, json};
use tokio::{runtime::Handle, sync::mpsc};

use super::{
    OrderError, VolumeMoves,
    arrival::{ArrivalFailure, ArrivalWatch},
    clean_up::retire,
    delete_pod, hold_for_promotion, images, leftovers_with, mover, patch_volume,
    relay::{VolumeRelay, first_words},
};

/// After a pass this short, another one would not shorten the pods' absence by much.
const QUICK_PASS: Duration = Duration::from_millis(500);
const PASSES_MAX: usize = 5;

/// While a move waits for a budget or for pods, a pass this often keeps the copy close and the tunnels open.
const WAITING_PASS_INTERVAL: Duration = Duration::from_secs(30);
const EVICTION_INTERVAL: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// For two nodes to write a marker each.
const RETIRE_MAX: Duration = Duration::from_secs(10);

/// How often a transaction is computed again because its objects have changed.
const CONFLICTS_MAX: usize = 20;

type GroupRequests<'a> = &'a dyn Fn(&View, &VolumeGroup) -> io::Result<Vec<Request>>;

/// What a move does if a disruption budget refuses the eviction of its pods.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum OnBudgetRefusal {
    Wait,
    FailAfter(Duration),
    DeletePods,
}

struct RunningMove<'a> {
    moves: &'a VolumeMoves,
    planned: &'a PlannedMove,
    reports: &'a mpsc::Sender<MoveReport>,
    id: String,
    n_passes: Cell<u32>,
    /// It takes the volumes back from a node on which their pods do not work. No client, budget or cordon stops that.
    is_return: bool,
    on_refusal: OnBudgetRefusal,
}

/// How the files of a move have fared.
enum SwitchOutcome {
    /// With the group as it was when its pods were evicted.
    Switched(VolumeGroup),
    /// The store has not said whether it has committed the switch.
    Unknown(Status),
}

impl VolumeMoves {
    /// Moves the claims of the request, and gives up when nobody reads `reports` before the switch. Returns the last
    /// report.
    pub fn run(
        &self,
        request: &MoveRequest,
        on_refusal: OnBudgetRefusal,
        reports: &mpsc::Sender<MoveReport>,
    ) -> MoveReport {
        let planned = match self.plan(&MoveRequest { nodes: Vec::new(), lost: None, ..request.clone() }) {
            Ok(mut planned) => planned.remove(0),
            Err(why) => return MoveReport::Failed(why),
        };
        let PlannedMove { namespace, claims, from, to, .. } = &planned;
        if from == to {
            return MoveReport::Done(format!("already on {to}"));
        }
        let running = RunningMove { on_refusal, ..RunningMove::new(self, &planned, reports, false) };
        let outcome = planned.problem.clone().map_or_else(|| running.run(), |why| Err(io::Error::other(why)));
        let report = match outcome {
            Ok(SwitchOutcome::Switched(before)) => running.answer_for_pods(&before),
            Ok(SwitchOutcome::Unknown(status)) => MoveReport::Failed(running.uncertainty(&status)),
            Err(error) => MoveReport::Failed(format!("{error}; {}", running.fate_of_data())),
        };
        tracing::info!(namespace, ?claims, from, to, ?report, "a move of volumes has ended");
        self.record_events(&planned, &report);
        report
    }

    /// Tells the owners of the claims, who see only their namespace, why their pods were evicted.
    fn record_events(&self, planned: &PlannedMove, report: &MoveReport) {
        let (kind, reason, message) = match report {
            MoveReport::Done(text) => ("Normal", "Moved", format!("the volume was {text}")),
            MoveReport::Failed(why) => ("Warning", "FailedMove", format!("failed to move the volume: {why}")),
            _ => return,
        };
        let (store, mut plan) = (self.backups.store.clone(), Plan::nothing());
        let view = store.view();
        let key = |claim: &String| Key::new(PERSISTENT_VOLUME_CLAIMS, planned.namespace.as_str(), claim.as_str());
        for claim in planned.claims.iter().filter_map(|claim| view.object(&key(claim))) {
            let event = ControllerEvent { kind, reason, message: message.clone() };
            record_repeated_event(&mut plan, &view, &mover(), claim, event, Timestamp::now());
        }
        // The client's report does not wait for a store that may have lost its quorum.
        if !plan.requests.is_empty() {
            task::isolated("volume move report", async move { drop(store.submit(plan.requests).await) });
        }
    }
}

impl<'a> RunningMove<'a> {
    fn new(
        moves: &'a VolumeMoves,
        planned: &'a PlannedMove,
        reports: &'a mpsc::Sender<MoveReport>,
        is_return: bool,
    ) -> RunningMove<'a> {
        let id = format!("{:016x}", rand::random::<u64>());
        RunningMove {
            moves,
            planned,
            reports,
            id,
            n_passes: Cell::new(0),
            is_return,
            on_refusal: OnBudgetRefusal::Wait,
        }
    }

    fn run(&self) -> io::Result<SwitchOutcome> {
        let PlannedMove { volumes, from, to, size, .. } = self.planned;
        let _reserved = loop {
            match self.moves.reserve(volumes) {
                Some(reserved) => break reserved,
                None => self.report(MoveReport::Progress("waiting for an earlier move to end".to_owned()))?,
            }
            std::thread::sleep(EVICTION_INTERVAL);
        };
        let group = self.commit(false, &|_, group| {
            let begin = |volume: &Object| {
                let leftovers = leftovers_with(volume, from, Some(to.as_str()));
                annotations(
                    json!({MOVE_ANNOTATION: self.id, MOVING_TO_ANNOTATION: null, LEFTOVERS_ANNOTATION: leftovers}),
                )
            };
            Ok(patches(group, begin))
        })?;
        let group = group.map_err(refused)?;
        let generation = self.source_generation(&group)?;
        if !self.is_return {
            self.pull_images(&group)?;
        }
        if group.standby_node() == Some(to)
            && let Some(outcome) = self.run_to_standby(&group, generation)?
        {
            return Ok(outcome);
        }
        let mut link = self.connect(&group)?;
        let files = if size.n_files == 1 { "file" } else { "files" };
        let amount = format!("{} in {} {files}", size_for_people(size.n_bytes), size.n_files);
        self.report(MoveReport::Step(format!("copying {amount} from {from} to {to}")))?;
        let mut before = Duration::MAX;
        for _ in 0..PASSES_MAX {
            let took = self.pass(&mut link, false)?;
            if bound_pods(&group).next().is_none() || took < QUICK_PASS || took > before / 2 {
                break;
            }
            before = took;
        }
        let evicted = self.stop_pods(&mut || self.pass(&mut link, false).map(drop), &group)?;
        self.report(MoveReport::Step("sending the rest, and verifying it".to_owned()))?;
        self.pass(&mut link, true)?;
        let generation = next_generation(generation, Timestamp::now());
        match self.commit(true, &|_, group| Ok(self.switch(group, generation, false)))? {
            Ok(group) => {
                self.retire_source(&group, generation);
                Ok(SwitchOutcome::Switched(evicted))
            }
            Err(status) if status.code() < 500 => Err(refused(status)),
            Err(status) => Ok(SwitchOutcome::Unknown(status)),
        }
    }

    /// Until this is done, the source's copy passes for one that may be the newest. `clean_up` makes up for a failure.
    fn retire_source(&self, group: &VolumeGroup, generation: u64) {
        let PlannedMove { from, to, .. } = self.planned;
        for before in group.volumes.values().filter_map(|volume| VolumeRecord::of(volume)) {
            let record = VolumeRecord { node: to, generation, ..before };
            let retired = async { tokio::time::timeout(RETIRE_MAX, retire(self.moves, &record, from)).await };
            if !matches!(Handle::current().block_on(retired), Ok(Ok(()))) {
                return;
            }
        }
    }

    /// The highest among the volumes. The source refuses a copy that is not the newest.
    fn source_generation(&self, group: &VolumeGroup) -> io::Result<u64> {
        let mut highest = 0;
        for record in group.volumes.values().filter_map(|volume| VolumeRecord::of(volume)) {
            let stamp =
                CopyOrder::Stamp { handle: record.handle.to_owned(), generation: record.generation, claim: None };
            highest = highest.max(match Handle::current().block_on(self.moves.order::<u64>(record.node, stamp)) {
                Err(OrderError::Unsupported(_)) => record.generation,
                stamped => stamped.map_err(io::Error::other)?,
            });
        }
        Ok(highest)
    }

    fn pull_images(&self, group: &VolumeGroup) -> io::Result<()> {
        let (wanted, to) = (images::of(&self.moves.store().view(), group), &self.planned.to);
        if wanted.images.is_empty() {
            return Ok(());
        }
        self.report(MoveReport::Step(format!("getting the images of its pods on {to}")))?;
        let pulled = Handle::current().block_on(async {
            tokio::select! {
                pulled = self.moves.exchange(to, VolumeOperation::PullImages, json!(wanted)) => Some(pulled),
                () = self.reports.closed() => None,
            }
        });
        match pulled.ok_or_else(cancelled)? {
            Ok(_) => Ok(()),
            Err(OrderError::Unsupported(_)) => {
                self.report(MoveReport::Step(format!("the agent on {to} is too old to get images in advance")))
            }
            Err(error) => Err(io::Error::other(error)),
        }
    }

    /// Waits for the pods on the target, and takes the volumes back if they do not work there.
    fn answer_for_pods(&self, before: &VolumeGroup) -> MoveReport {
        let PlannedMove { namespace, claims, from, to, .. } = self.planned;
        let on_target = |why: &str| {
            let claim = claims.first().map_or("", String::as_str);
            MoveReport::Failed(format!("{why}; the data is on {to}. Run `copepod why pvc/{claim} -n {namespace}`"))
        };
        let why = match self.await_pods(before) {
            Ok(()) => return MoveReport::Done(format!("moved from {from} to {to}")),
            Err(ArrivalFailure::Unknown(why)) => return on_target(&why),
            Err(ArrivalFailure::OnNode(why)) => format!("on {to}, {why}"),
        };
        let back = PlannedMove { from: to.clone(), to: from.clone(), ..self.planned.clone() };
        let back = RunningMove::new(self.moves, &back, self.reports, true);
        let _ = back.report(MoveReport::Step(format!("{why}; moving back to {from}")));
        match back.run() {
            Ok(SwitchOutcome::Switched(_)) => MoveReport::Failed(match back.await_pods(before) {
                Ok(()) => format!("{why}; the data is back on {from}, and its pods are ready there"),
                Err(still) => format!("{why}; the data is back on {from}, where {still}"),
            }),
            Ok(SwitchOutcome::Unknown(status)) => MoveReport::Failed(format!("{why}; {}", back.uncertainty(&status))),
            Err(error) => on_target(&format!("{why}, and moving back has failed: {error}")),
        }
    }

    fn await_pods(&self, before: &VolumeGroup) -> Result<(), ArrivalFailure> {
        let (began, mut watch, mut told) = (Instant::now(), ArrivalWatch::of(before), String::new());
        loop {
            let view = self.moves.store().view();
            let group = VolumeGroup::of(&view, &self.planned.namespace, &self.planned.claims);
            let group = group.map_err(ArrivalFailure::Unknown)?;
            let Some(step) = watch.look(&view, &group, began.elapsed())? else { return Ok(()) };
            if step != told {
                let _ = self.report(MoveReport::Step(step.clone()));
                told = step;
            }
            std::thread::sleep(POLL_INTERVAL.max(began.elapsed() / 20).min(EVICTION_INTERVAL));
        }
    }

    fn uncertainty(&self, status: &Status) -> String {
        let (why, PlannedMove { from, to, .. }) = (status.message(), self.planned);
        format!("{why}; the data is whole on {from} or on {to}, and `copepod volume list` tells which")
    }

    /// After a failure before the switch.
    fn fate_of_data(&self) -> String {
        let (view, PlannedMove { namespace, claims, volumes, from, .. }) = (self.moves.store().view(), self.planned);
        let is_deleted = |(claim, volume): &(&String, &String)| {
            let found = view.object(&Key::new(PERSISTENT_VOLUME_CLAIMS, namespace.as_str(), claim.as_str()));
            found.is_none_or(|claim| claim.meta.is_terminating())
                || view.bound_volume(namespace, claim).is_none_or(|now| now.key().name() != *volume)
        };
        match claims.iter().zip(volumes).find(is_deleted) {
            Some((claim, volume)) => format!(
                "PVC {claim} was deleted: {from} keeps its files for a day, and `copepod volume adopt {volume}` brings it back"
            ),
            None => format!("the data stays on {from}"),
        }
    }

    fn is_cancelled(&self) -> bool {
        self.reports.is_closed() && !self.is_return
    }

    fn report(&self, report: MoveReport) -> io::Result<()> {
        // A client that does not read must not keep pods from starting again.
        let _ = self.reports.try_send(report);
        if self.is_cancelled() { Err(cancelled()) } else { Ok(()) }
    }

    /// Submits what `requests` makes of the group as it is now, which it returns. The inner error is the store's.
    fn commit(&self, has_begun: bool, requests: GroupRequests<'_>) -> io::Result<Result<VolumeGroup, Status>> {
        let (store, planned) = (&self.moves.backups.store, self.planned);
        for _ in 0..CONFLICTS_MAX {
            let view = store.view();
            let group = VolumeGroup::of(&view, &planned.namespace, &planned.claims).map_err(io::Error::other)?;
            if group.node != planned.from || !group.volumes.values().map(|it| it.key().name()).eq(&planned.volumes) {
                return Err(io::Error::other("the volumes of the pods have changed meanwhile"));
            }
            let mut ids = group.volumes.values().map(|volume| volume.meta().annotations.get(MOVE_ANNOTATION));
            if has_begun && ids.any(|id| id != Some(self.id.as_str())) {
                return Err(io::Error::other("the move was ended by a change of leader or of the PV"));
            }
            match Handle::current().block_on(store.submit(requests(&view, &group)?)) {
                Ok(_) => return Ok(Ok(group)),
                Err(status) if [404, 409].contains(&status.code()) => std::thread::sleep(POLL_INTERVAL),
                Err(status) => return Ok(Err(status)),
            }
        }
        Err(io::Error::other("the volumes or their pods keep changing"))
    }

    fn connect(&self, group: &VolumeGroup) -> io::Result<VolumeLink> {
        let reports = (!self.is_return).then(|| self.reports.clone());
        let client_left = async move {
            match reports {
                Some(reports) => reports.closed().await,
                None => std::future::pending().await,
            }
            cancelled()
        };
        let operations = [VolumeOperation::MoveOut, VolumeOperation::MoveIn];
        let size = Some(self.planned.size);
        let relay = VolumeRelay { group, to: &self.planned.to, operations, size, n_bytes: Arc::default() };
        Handle::current().block_on(relay.connect(self.moves, client_left))
    }

    /// Returns how long it took until the target had the pass on its disk.
    fn pass(&self, link: &mut VolumeLink, is_last: bool) -> io::Result<Duration> {
        let (began, total) = (Instant::now(), size_for_people(self.planned.size.n_bytes));
        self.n_passes.set(self.n_passes.get() + 1);
        let name = if is_last { "last pass".to_owned() } else { format!("pass {}", self.n_passes.get()) };
        // If the source is gone, the reads below say why.
        let _ = link.send_document(&is_last);
        loop {
            match link.reader.read()? {
                ArchiveRecord::Document(json) => {
                    let MirrorProgress { n_seen, n_sent } = serde_json::from_slice(&json)?;
                    let [seen, sent] = [n_seen, n_sent].map(size_for_people);
                    self.report(MoveReport::Progress(format!("{name}: {seen} of {total} compared, {sent} sent")))?;
                }
                ArchiveRecord::Checkpoint if !is_last => return Ok(began.elapsed()),
                ArchiveRecord::End if is_last => return Ok(began.elapsed()),
                ArchiveRecord::Failed(why) => return Err(first_words(&why, &self.planned.from)),
                _ => return Err(copepod_archive::malformed("a record is out of place")),
            }
        }
    }

    /// Holds the volumes and evicts their pods as soon as the budgets allow that, and waits until the pods have ended.
    /// Returns the group as it was then. `keep_up` is called now and then meanwhile.
    fn stop_pods(
        &self,
        keep_up: &mut dyn FnMut() -> io::Result<()>,
        at_start: &VolumeGroup,
    ) -> io::Result<VolumeGroup> {
        let (mut passed, mut told) = (Instant::now(), String::new());
        let mut wait = |pause: Duration| {
            std::thread::sleep(pause);
            if passed.elapsed() > WAITING_PASS_INTERVAL {
                keep_up()?;
                passed = Instant::now();
            }
            if self.is_cancelled() { Err(cancelled()) } else { Ok(()) }
        };
        let began = Instant::now();
        let group = loop {
            let status = match self.commit(true, &|view, group| self.hold_and_evict(view, group, at_start))? {
                Ok(group) => break group,
                Err(status) if status.code() == 429 => status,
                Err(status) => return Err(refused(status)),
            };
            let causes = status.details().and_then(|details| details.causes.clone()).unwrap_or_default();
            let why = causes.into_iter().find_map(|it| it.message).unwrap_or_else(|| status.message().to_owned());
            if matches!(self.on_refusal, OnBudgetRefusal::FailAfter(limit) if began.elapsed() > limit) {
                return Err(io::Error::other(format!("its pods cannot be evicted: {why}")));
            }
            if why != told {
                self.report(MoveReport::Step(format!("its pods cannot be evicted yet: {why}")))?;
                told = why;
            }
            wait(EVICTION_INTERVAL)?;
        };
        for pod in bound_pods(&group) {
            self.report(MoveReport::Step(format!("waiting for pod {} to stop", pod.key.name())))?;
        }
        let remains = |pod: &Arc<Object>| {
            let view = self.moves.backups.store.view();
            view.object(&pod.key).is_some_and(|now| now.meta.uid == pod.meta.uid && !now.facts().has_ended())
        };
        while bound_pods(&group).any(remains) {
            wait(POLL_INTERVAL)?;
        }
        Ok(group)
    }

    fn hold_and_evict(&self, view: &View, group: &VolumeGroup, at_start: &VolumeGroup) -> io::Result<Vec<Request>> {
        let PlannedMove { from, to, .. } = self.planned;
        let hold = json!({MOVING_TO_ANNOTATION: to, RETURNS_TO_ANNOTATION: bound_pods(group).next().map(|_| from)});
        let mut requests = patches(group, |_| annotations(hold.clone()));
        if self.is_return {
            requests.extend(bound_pods(group).map(|pod| delete_pod(pod)));
            return Ok(requests);
        }
        // During the copy, the target may have been filled or cordoned.
        group.place(view, Some(to.as_str()), &[]).map_err(io::Error::other)?;
        for pod in bound_pods(group) {
            let (namespace, name) = (pod.key.namespace(), pod.key.name());
            if pod.meta.controller().is_none() && !at_start.pods.contains_key(&pod.key) {
                return Err(io::Error::other(format!("pod {name} is new, and has no controller to recreate it")));
            }
            if self.on_refusal == OnBudgetRefusal::DeletePods {
                requests.push(delete_pod(pod));
                continue;
            }
            let object = json!({
                "apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"namespace": namespace, "name": name},
                "deleteOptions": {"preconditions": {"uid": pod.meta.uid}},
            });
            requests.push(Request::of::<Pod>(&mover(), namespace, name, "eviction", RequestAction::Create { object }));
        }
        Ok(requests)
    }

    fn switch(&self, group: &VolumeGroup, generation: u64, is_to_standby: bool) -> Vec<Request> {
        let PlannedMove { from, to, .. } = self.planned;
        let mut requests = patches(group, |volume| {
            let leftovers = leftovers_with(volume, to, Some(from.as_str()));
            let mut patch = annotations(json!({
                MOVE_ANNOTATION: null, MOVING_TO_ANNOTATION: null, CREATED_ANNOTATION: "true",
                LEFTOVERS_ANNOTATION: leftovers, MOVED_ANNOTATION: format!("{from} {}", rfc3339(Timestamp::now())),
                GENERATION_ANNOTATION: generation.to_string(), RETURNS_TO_ANNOTATION: self.is_return.then_some(to),
            }));
            set_field(&mut patch, ["spec", "nodeAffinity"], persistent_volumes::affinity_to(to));
            if is_to_standby {
                hold_for_promotion(&mut patch, to);
            }
            patch
        });
        // The scheduler may have bound a pod just as the hold began. It has not started, and never could.
        let misplaced = bound_pods(group).filter(|pod| pod.node.as_deref() == Some(from.as_str()));
        requests.extend(misplaced.map(|pod| delete_pod(pod)));
        requests
    }
}

fn bound_pods(group: &VolumeGroup) -> impl Iterator<Item = &Arc<Object>> {
    group.pods.values().filter(|pod| pod.node.is_some())
}

fn patches(group: &VolumeGroup, patch: impl Fn(&Object) -> Value) -> Vec<Request> {
    group.volumes.values().map(|volume| patch_volume(volume.object(), patch(volume.object()))).collect()
}

fn annotations(annotations: Value) -> Value {
    json!({"metadata": {"annotations": annotations}})
}

fn refused(status: Status) -> io::Error {
    io::Error::other(status.message().to_owned())
}

fn cancelled() -> io::Error {
    io::Error::other("the client has cancelled the move")
}
