//! The registry, the controllers and the scheduler in memory, a round at a time. Nodes run what is bound to them.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    DeleteOptions, Key, Patch, Request, RequestAction, RequestTarget, Status, Timestamp, User, WriteOptions,
    resource::PODS,
    time::{self, SignedDuration},
};
use copepod_controllers::ALL;
use copepod_registry::{PreparedTxn, TxnEnv, transact};
use copepod_scheduler::Scheduler;
use copepod_store::{View, WatchEvent};
use serde_json::json;

use crate::input::next_random;

/// A workload may ask for billions of pods. Larger plans are cut, so that no input takes long.
const REQUESTS_PER_PLAN_MAX: usize = 12;

/// The position of a controller in `ALL`, and a key.
type Work = (usize, Key);

#[derive(Clone)]
pub struct FuzzCluster {
    pub view: View,
    pub now: Timestamp,
    pub random_state: u64,
    /// The events that the scheduler and the nodes have not seen.
    pub events: Vec<WatchEvent>,
    woken: BTreeSet<Work>,
    timers: BTreeMap<Work, Timestamp>,
}

/// A request of an administrator.
pub fn request(key: &Key, version: &str, subresource: &str, action: RequestAction) -> Request {
    let target = RequestTarget {
        resource: key.resource.clone(),
        version: version.into(),
        namespace: key.namespace().into(),
        name: key.name().into(),
        subresource: subresource.into(),
    };
    let options = WriteOptions { field_manager: "fuzz".to_owned(), ..WriteOptions::default() };
    Request { user: User::system("admin"), target, action, options }
}

impl FuzzCluster {
    pub fn empty() -> FuzzCluster {
        FuzzCluster {
            view: View::default(),
            now: Timestamp::constant(1_800_000_000, 0),
            random_state: 0,
            events: Vec::new(),
            woken: BTreeSet::new(),
            timers: BTreeMap::new(),
        }
    }

    pub fn commit(&mut self, requests: &[Request]) -> Result<(), Status> {
        let dice = &mut || next_random(&mut self.random_state);
        let PreparedTxn { view, events, .. } = transact(&self.view, requests, &mut TxnEnv { now: self.now, dice })?;
        self.adopt(view, events);
        Ok(())
    }

    /// Goes on with the view after a transaction, whose events wake controllers.
    pub fn adopt(&mut self, view: View, events: Vec<WatchEvent>) {
        self.view = view;
        for event in &events {
            for (place, controller) in ALL.iter().enumerate() {
                self.woken.extend((controller.wakes)(&self.view, event).into_iter().map(|key| (place, key)));
            }
        }
        self.events.extend(events);
    }

    /// Wakes every key, as a new leader does.
    pub fn wake_all(&mut self) {
        for (place, controller) in ALL.iter().enumerate() {
            self.woken.extend((controller.all)(&self.view).into_iter().map(|key| (place, key)));
        }
    }

    pub fn forget_work(&mut self) {
        self.woken.clear();
        self.events.clear();
    }

    pub fn wait(&mut self, seconds: i64) {
        self.now += SignedDuration::from_secs(seconds);
        self.woken.extend(self.timers.extract_if(.., |_, at| *at <= self.now).map(|(work, _)| work));
    }

    pub fn is_idle(&self) -> bool {
        self.woken.is_empty() && self.events.is_empty()
    }

    /// Lets everybody react once to what has happened.
    pub fn round(&mut self, scheduler: &mut Scheduler) {
        let events = std::mem::take(&mut self.events);
        for plan in scheduler.schedule(&self.view, &events, self.now) {
            // The scheduler tries again by itself.
            let _ = self.commit(&plan.requests);
        }
        for work in std::mem::take(&mut self.woken) {
            self.reconcile(work);
        }
        let pods = events.iter().map(|event| &event.object.key).filter(|key| key.resource == PODS);
        pods.collect::<BTreeSet<_>>().into_iter().for_each(|pod| self.play_node(pod));
    }

    fn reconcile(&mut self, (place, key): Work) {
        let mut plan = (ALL[place].reconcile)(&self.view, &key, self.now);
        plan.requests.truncate(REQUESTS_PER_PLAN_MAX);
        if !plan.requests.is_empty()
            && let Err(refusal) = self.commit(&plan.requests)
        {
            let report = (ALL[place].refused)(&self.view, &key, &refusal, self.now);
            // A report that is refused is dropped.
            let _ = self.commit(&report.requests);
        }
        self.timers.extend(plan.requeue_at.map(|at| ((place, key), at)));
    }

    /// Moves a pod one step on. Pods that are not restarted end: those with the image `failing` fail.
    fn play_node(&mut self, key: &Key) {
        let Some(pod) = self.view.object(key).filter(|pod| pod.node.is_some()) else { return };
        let spec = &pod.value()["spec"];
        let container = &spec["containers"][0];
        let at = time::rfc3339(self.now);
        let status = |phase: &str, is_ready: bool, state| {
            let conditions = ["Ready", "ContainersReady"].map(|type_| {
                json!({"type": type_, "status": if is_ready { "True" } else { "False" }, "lastTransitionTime": at})
            });
            let address = format!("10.244.0.{}", pod.revision.0 % 250 + 1);
            let container = json!({
                "name": container["name"], "image": container["image"], "imageID": "", "ready": is_ready,
                "restartCount": 0, "state": state,
            });
            let status = json!({
                "phase": phase, "startTime": at, "conditions": conditions, "podIP": address, "podIPs": [{"ip": address}],
                "containerStatuses": [container],
            });
            request(key, "v1", "status", RequestAction::Patch { patch: Patch::Merge(json!({"status": status})) })
        };
        let ended = |code: i32| json!({"terminated": {"exitCode": code, "startedAt": at, "finishedAt": at}});
        let next = match pod.value()["status"]["phase"].as_str() {
            _ if pod.meta.is_terminating() => {
                let options = DeleteOptions { grace_period_seconds: Some(0), ..DeleteOptions::default() };
                request(key, "v1", "", RequestAction::Delete { options })
            }
            Some("Pending") => status("Running", true, json!({"running": {"startedAt": at}})),
            Some("Running") if spec["restartPolicy"] == "Always" => return,
            Some("Running") if container["image"] == "failing" => status("Failed", false, ended(1)),
            Some("Running") => status("Succeeded", false, ended(0)),
            _ => return,
        };
        // A pod that was stored without validation may take no status.
        let _ = self.commit(&[next]);
    }
}
