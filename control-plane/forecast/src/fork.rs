//! A copy of the cluster on which the registry, the controllers and the scheduler run without I/O.
//!
//! Its nodes do everything at once: a bound pod is ready, a terminating pod is gone, and a requested image is there. A
//! node that is unreachable does nothing.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use copepod_api::{
    DeleteOptions, Key, NodeReadiness, Object, Patch, Plan, Request, RequestAction, Status, Timestamp, User,
    k8s_openapi::api::core::v1::Pod,
    resource::{CRON_JOBS, EVENTS, NODES, PODS},
    rollouts::next_images::{NextImages, PrefetchState},
    time::{self, SignedDuration},
};
use copepod_controllers::{
    ALL, Controller,
    nodes::{drain::DrainingNodes, pulled_images},
    work_queue::is_lasting,
    workloads::{releases, rollout_hold},
};
use copepod_registry::{TxnEnv, transact};
use copepod_scheduler::Scheduler;
use copepod_store::{View, WatchEvent, WatchEventKind};
use serde_json::json;

use crate::downtime::DowntimeObserver;

/// The number of rounds. What is not stable by then never will be, or is too large to be simulated.
const ROUNDS_MAX: usize = 2_000;

/// The same for a drain, which moves one pod at a time and needs several rounds for each.
const DRAIN_ROUNDS_MAX: usize = 100_000;

/// How far ahead timers are followed. A controller that waits for longer does not act because of this change.
const HORIZON: SignedDuration = SignedDuration::from_mins(10);

/// The controllers that read all workloads of a project whenever one of its pods changes.
const RELEASE_CONTROLLERS: [&str; 2] = [releases::CONTROLLER.name, pulled_images::CONTROLLER.name];

/// How long a fork follows the timers of controllers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum PlayLimit {
    Horizon,
    /// Until no drain is in progress. A drain that stalls fails, so this ends too.
    EndOfDrains,
    /// Until this time. A later call can continue from there.
    Until(Timestamp),
}

/// The position of a controller among those of the fork, and a key.
type Work = (usize, Key);

pub struct Fork<'a> {
    pub view: View,
    pub now: Timestamp,
    /// All objects that were touched, as they were at first.
    pub before: BTreeMap<Key, Option<Arc<Object>>>,
    /// The pods that the scheduler has deleted to make room for others.
    pub preempted: BTreeSet<Key>,
    /// Sees every transaction, if it is set.
    pub downtime: Option<DowntimeObserver>,
    pub scheduler: Scheduler,
    /// The time at which the fork was made.
    began: Timestamp,
    dice: &'a mut dyn FnMut() -> u64,
    controllers: &'static [Controller],
    /// The names of those that are not woken.
    ignored: &'static [&'static str],
    is_lean: bool,
    /// Events that no controller has seen yet.
    events: Vec<WatchEvent>,
    timers: BTreeSet<(Timestamp, Work)>,
    /// Work whose plan was refused. It is tried again after any other change.
    refused: BTreeSet<Work>,
}

impl<'a> Fork<'a> {
    pub fn of(view: &View, now: Timestamp, dice: &'a mut dyn FnMut() -> u64) -> Fork<'a> {
        Fork {
            view: view.clone(),
            now,
            before: BTreeMap::new(),
            preempted: BTreeSet::new(),
            downtime: None,
            began: now,
            dice,
            controllers: ALL,
            ignored: &[],
            is_lean: false,
            scheduler: Scheduler::new(),
            events: Vec::new(),
            timers: BTreeSet::new(),
            refused: BTreeSet::new(),
        }
    }

    /// Makes this a fork that only finds out where pods go. It runs only these controllers, records no Events, starts no
    /// pods, and does not follow the timers with which gated pods poll.
    pub fn lean(self, controllers: &'static [Controller]) -> Fork<'a> {
        Fork { controllers, is_lean: true, ..self }
    }

    /// Leaves releases and the records of their images as they are, for a simulation that only moves pods.
    pub fn ignore_releases(&mut self) {
        self.ignored = &RELEASE_CONTROLLERS;
    }

    /// Lets the scheduler decide on the pods that are already waiting, without recording that or waking a controller.
    ///
    /// A new scheduler reads the whole view, so it would otherwise place these pods along with those of a change, and
    /// everything that follows from their start would seem to be an effect of that change.
    pub fn place_waiting_pods(&mut self, goes_on: &dyn Fn() -> bool) {
        for _ in 0..ROUNDS_MAX {
            let events = std::mem::take(&mut self.events);
            for plan in self.scheduler.schedule(&self.view, &events, self.now).into_iter().take_while(|_| goes_on()) {
                self.commit_decision(&plan);
            }
            if self.events.is_empty() {
                break;
            }
        }

        self.before.clear();
        self.preempted.clear();
    }

    pub fn touched(&self) -> impl Iterator<Item = &Key> {
        self.before.keys()
    }

    pub fn commit(&mut self, requests: &[Request]) -> Result<(), Status> {
        let done = transact(&self.view, requests, &mut TxnEnv { now: self.now, dice: self.dice })?;
        for event in &done.events {
            let before = match event.kind {
                WatchEventKind::Deleted => Some(event.object.clone()),
                _ => event.previous.clone(),
            };
            self.before.entry(event.object.key.clone()).or_insert(before);
        }
        if let Some(downtime) = &mut self.downtime {
            downtime.observe(&self.view, &done.view, &done.events);
        }
        self.view = done.view;
        self.events.extend(done.events);
        Ok(())
    }

    /// Runs controllers, scheduler and nodes until nothing is left to do. Returns whether that was reached.
    pub fn run_until_stable(&mut self, limit: PlayLimit, goes_on: &dyn Fn() -> bool) -> bool {
        let horizon = self.now.checked_add(HORIZON).unwrap_or(Timestamp::MAX);
        let n_rounds = if limit == PlayLimit::Horizon { ROUNDS_MAX } else { DRAIN_ROUNDS_MAX };

        let mut due = BTreeSet::new();
        for _ in 0..n_rounds {
            self.run_round(std::mem::take(&mut due), goes_on);
            if !goes_on() {
                return false;
            }
            if !self.events.is_empty() {
                continue;
            }

            let Some((at, work)) = self.timers.pop_first() else { return true };
            let is_over = match limit {
                PlayLimit::Horizon => at > horizon,
                PlayLimit::Until(end) => at > end,
                PlayLimit::EndOfDrains => DrainingNodes::of(&self.view).is_empty(),
            };
            if is_over {
                self.timers.insert((at, work));
                return true;
            }
            self.now = self.now.max(at);
            due.insert(work);
        }
        false
    }

    /// Lets the nodes of these pods start them or finish their termination.
    pub fn play_nodes(&mut self, pods: BTreeSet<&Key>, goes_on: &dyn Fn() -> bool) {
        for key in pods.into_iter().take_while(|_| goes_on()) {
            if let Some(request) = self.view.object(key).and_then(|pod| self.report_of_node(pod)) {
                let _ = self.commit(&[request]);
            }
        }
    }

    /// Gives the scheduler, the controllers and the nodes one turn each.
    fn run_round(&mut self, mut due: BTreeSet<Work>, goes_on: &dyn Fn() -> bool) {
        let events = std::mem::take(&mut self.events);
        for (place, controller) in
            self.controllers.iter().enumerate().filter(|(_, it)| !self.ignored.contains(&it.name))
        {
            for event in &events {
                due.extend((controller.wakes)(&self.view, event).into_iter().map(|key| (place, key)));
            }
        }
        if !events.is_empty() {
            due.append(&mut self.refused);
        }

        for plan in self.scheduler.schedule(&self.view, &events, self.now).into_iter().take_while(|_| goes_on()) {
            self.commit_decision(&plan);
        }
        for work in due.into_iter().take_while(|_| goes_on()) {
            self.reconcile(work);
        }

        let touched = events.iter().map(|event| &event.object.key).filter(|key| key.resource == PODS);
        self.play_nodes(touched.collect(), goes_on);
    }

    /// Commits a plan of the scheduler. A refused one is made again, on another view.
    fn commit_decision(&mut self, plan: &Plan) {
        if self.commit(&plan.requests).is_ok() {
            let deletions = plan.requests.iter().filter(|it| matches!(it.action, RequestAction::Delete { .. }));
            self.preempted.extend(deletions.map(|request| request.target.key()));
        }
    }

    fn reconcile(&mut self, work: Work) {
        let (place, key) = &work;
        let controller: &'static Controller = &self.controllers[*place];

        // The next runs of a CronJob are due to its schedule, not to the change, so no time passes for it.
        let is_cron_job = key.resource == CRON_JOBS;
        let mut plan = (controller.reconcile)(&self.view, key, if is_cron_job { self.began } else { self.now });
        if self.is_lean {
            plan.requests.retain(|request| request.target.resource != EVENTS);
            plan.requeue_at = plan.requeue_at.filter(|_| key.resource != PODS);
        }

        if let Some(at) = plan.requeue_at.filter(|_| !is_cron_job) {
            self.timers.insert((at, work.clone()));
        }
        if plan.requests.is_empty() {
            return;
        }

        if let Err(why) = self.commit(&plan.requests) {
            // Nothing fails by chance on a fork, so the refusal would repeat.
            if is_lasting(&why, u32::MAX) {
                let report = (controller.refused)(&self.view, key, &why, self.now);
                let _ = self.commit(&report.requests);
            }
            self.refused.insert(work);
        }
    }

    /// What the node of a pod would report next.
    fn report_of_node(&self, pod: &Object) -> Option<Request> {
        let node = self.view.object(&Key::new(NODES, "", pod.node.clone()?));
        if node.is_some_and(|node| node.node_facts().health == NodeReadiness::Unknown) {
            return None;
        }

        let user = User::system("system:forecast");
        let namespace = pod.key.namespace();
        let name = pod.key.name();
        let report = |status| {
            let patch = Patch::Merge(json!({"status": status}));
            Some(Request::of::<Pod>(&user, namespace, name, "status", RequestAction::Patch { patch }))
        };

        if pod.meta.is_terminating() {
            // A Job keeps its finalizer on a pod until the pod has ended.
            if !pod.meta.finalizers().is_empty() && !pod.facts().has_ended() {
                return report(json!({"phase": "Failed"}));
            }
            let options = DeleteOptions { grace_period_seconds: Some(0), ..DeleteOptions::default() };
            return Some(Request::delete::<Pod>(&user, namespace, name, options));
        }
        if let Some(next) = NextImages::of(pod).filter(|next| next.state != PrefetchState::Pulled) {
            return Some(rollout_hold::record(pod, Some(&NextImages { state: PrefetchState::Pulled, ..next })));
        }
        if self.is_lean || pod.facts().is_ready || pod.facts().has_ended() {
            return None;
        }

        let at = time::rfc3339(self.now);
        let conditions = ["Initialized", "ContainersReady", "Ready", "PodScheduled"]
            .map(|kind| json!({"type": kind, "status": "True", "lastTransitionTime": at}));
        report(json!({"phase": "Running", "startTime": at, "conditions": conditions}))
    }
}
