//! Forecasts what requests would lead to. The registry, the controllers and the scheduler work on a fork of a view, and
//! nothing of it is stored.
//!
//! Simulated nodes do everything at once: a bound pod is ready, and a terminating pod is gone. So the result is the
//! final state if nothing fails.

mod moves;
mod standbys;
mod volumes;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use copepod_api::{
    DeleteOptions, Key, Object, Patch, Request, RequestAction, Status, StatusResult, Timestamp, User,
    k8s_openapi::api::core::v1::Pod,
    releases,
    resource::{CRON_JOBS, PODS},
    time::{self, SignedDuration},
};
use copepod_controllers::ALL;
use copepod_registry::{TxnEnv, transact};
use copepod_scheduler::Scheduler;
use copepod_store::{View, WatchEvent, WatchEventKind};
use serde_json::json;

pub use moves::{VolumeGroup, fits_but_for_cordon, local_place};
pub use standbys::{StandbyDuty, StandbyNodeState, StandbyTask, StandbyWork, standby_node};
pub use volumes::{DeletedVolume, VolumeFate, VolumeForecast, deleted_volumes};

/// The number of rounds. What is not stable by then never will be, or is too large to be simulated.
const ROUNDS_MAX: usize = 2_000;

/// How far ahead timers are followed. A controller that waits for longer does not act because of this change.
const HORIZON: SignedDuration = SignedDuration::from_mins(10);

/// An object before and after; `None` if it is not there.
pub type ForecastChange = (Option<Arc<Object>>, Option<Arc<Object>>);

/// The result of a forecast.
pub struct Forecast {
    /// All objects that would be touched.
    pub changes: BTreeMap<Key, ForecastChange>,
    /// Whether nothing is left to do.
    pub is_settled: bool,
}

/// Carries out requests on a fork of `view`, and simulates what follows from them for as long as `goes_on` says so.
pub fn forecast(
    view: &View,
    requests: &[Request],
    now: Timestamp,
    dice: &mut dyn FnMut() -> u64,
    goes_on: &dyn Fn() -> bool,
) -> StatusResult<Forecast> {
    let mut fork = Fork::of(view, now, dice);
    fork.commit(requests)?;
    let is_settled = fork.run_until_stable(goes_on);
    let after = |key: &Key| fork.view.object(key).cloned();
    let touched = fork.before.iter().filter(|(key, _)| !releases::is_record(key));
    let changes = touched.map(|(key, before)| (key.clone(), (before.clone(), after(key)))).collect();
    Ok(Forecast { changes, is_settled })
}

/// The position of a controller in `ALL`, and a key.
type Work = (usize, Key);

struct Fork<'a> {
    view: View,
    now: Timestamp,
    dice: &'a mut dyn FnMut() -> u64,
    /// Events that no controller has seen yet.
    events: Vec<WatchEvent>,
    /// All objects that were touched, as they were at first.
    before: BTreeMap<Key, Option<Arc<Object>>>,
}

impl<'a> Fork<'a> {
    fn of(view: &View, now: Timestamp, dice: &'a mut dyn FnMut() -> u64) -> Fork<'a> {
        Fork { view: view.clone(), now, dice, events: Vec::new(), before: BTreeMap::new() }
    }

    fn commit(&mut self, requests: &[Request]) -> Result<(), Status> {
        let done = transact(&self.view, requests, &mut TxnEnv { now: self.now, dice: self.dice })?;
        for event in &done.events {
            let before = match event.kind {
                WatchEventKind::Deleted => Some(event.object.clone()),
                _ => event.previous.clone(),
            };
            self.before.entry(event.object.key.clone()).or_insert(before);
        }
        self.view = done.view;
        self.events.extend(done.events);
        Ok(())
    }

    /// Runs controllers, scheduler and nodes until nothing is left to do. Returns whether that was reached.
    fn run_until_stable(&mut self, goes_on: &dyn Fn() -> bool) -> bool {
        let mut scheduler = Scheduler::new();
        let mut dirty: BTreeSet<Work> = BTreeSet::new();
        let mut timers: BTreeSet<(Timestamp, Work)> = BTreeSet::new();
        let end = self.now.checked_add(HORIZON).unwrap_or(Timestamp::MAX);
        for _ in 0..ROUNDS_MAX {
            let events = std::mem::take(&mut self.events);
            for event in &events {
                let woken = ALL.iter().enumerate().flat_map(|(place, controller)| {
                    (controller.wakes)(&self.view, event).into_iter().map(move |key| (place, key))
                });
                dirty.extend(woken);
            }
            for plan in scheduler.schedule(&self.view, &events, self.now).into_iter().take_while(|_| goes_on()) {
                // A refused plan is made again, on another view.
                let _ = self.commit(&plan.requests);
            }
            for (place, key) in std::mem::take(&mut dirty).into_iter().take_while(|_| goes_on()) {
                let plan = (ALL[place].reconcile)(&self.view, &key, self.now);
                // The next runs of a CronJob are due to its schedule, not to the change.
                let requeue_at = plan.requeue_at.filter(|_| key.resource != CRON_JOBS);
                timers.extend(requeue_at.map(|at| (at, (place, key))));
                if !plan.requests.is_empty() {
                    let _ = self.commit(&plan.requests);
                }
            }
            let touched = events.iter().map(|event| &event.object.key).filter(|key| key.resource == PODS);
            self.play_nodes(touched.collect(), goes_on);
            if !goes_on() {
                return false;
            }
            if !self.events.is_empty() {
                continue;
            }
            let Some((at, work)) = timers.pop_first() else { return true };
            if at > end {
                return true;
            }
            self.now = self.now.max(at);
            dirty.insert(work);
        }
        false
    }

    fn play_nodes(&mut self, pods: BTreeSet<&Key>, goes_on: &dyn Fn() -> bool) {
        let user = User::system("system:forecast");
        for key in pods.into_iter().take_while(|_| goes_on()) {
            let Some(pod) = self.view.object(key).filter(|pod| pod.node.is_some()) else { continue };
            let (namespace, name) = (key.namespace(), key.name());
            let request = if pod.meta.is_terminating() {
                let options = DeleteOptions { grace_period_seconds: Some(0), ..DeleteOptions::default() };
                Request::delete::<Pod>(&user, namespace, name, options)
            } else if !pod.facts().is_ready && !pod.facts().has_ended() {
                let at = time::rfc3339(self.now);
                let is_so = |kind: &str| json!({"type": kind, "status": "True", "lastTransitionTime": at});
                let conditions: Vec<_> = ["Initialized", "ContainersReady", "Ready", "PodScheduled"].map(is_so).into();
                let status = json!({"status": {"phase": "Running", "startTime": at, "conditions": conditions}});
                Request::of::<Pod>(
                    &user,
                    namespace,
                    name,
                    "status",
                    RequestAction::Patch { patch: Patch::Merge(status) },
                )
            } else {
                continue;
            };
            let _ = self.commit(&[request]);
        }
    }
}

#[cfg(test)]
mod tests {
    use copepod_api::{
        k8s_openapi::api::{apps::v1::Deployment, batch::v1::CronJob, core::v1::Namespace},
        resource::{NODES, REPLICA_SETS},
    };
    use serde_json::Value;

    use super::*;

    pub fn roll(seed: &mut u64) -> u64 {
        *seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        *seed >> 7
    }

    fn deployment(n_replicas: i32, image: &str, cpu: &str) -> Request {
        let container = json!({"name": "c", "image": image, "resources": {"requests": {"cpu": cpu}}});
        let object = json!({
            "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web", "namespace": "default"},
            "spec": {"replicas": n_replicas, "selector": {"matchLabels": {"app": "web"}},
                     "template": {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [container]}}},
        });
        let mut request = Request::of::<Deployment>(
            &User::system("admin"),
            "default",
            "web",
            "",
            RequestAction::Patch { patch: Patch::Apply(object) },
        );
        request.options.field_manager = "test".to_owned();
        request
    }

    /// A cluster with two nodes of two CPUs.
    pub fn cluster() -> View {
        let user = User::system("admin");
        let create = |object| RequestAction::Create { object };
        let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "default"}});
        let mut requests = vec![Request::of::<Namespace>(&user, "", "default", "", create(namespace))];
        for name in ["n1", "n2"] {
            let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}});
            requests.push(Request::of::<copepod_api::k8s_openapi::api::core::v1::Node>(
                &user,
                "",
                name,
                "",
                create(node),
            ));
            let status = json!({"status": {
                "allocatable": {"cpu": "2", "memory": "4Gi", "pods": "110"},
                "conditions": [{"type": "Ready", "status": "True"}],
            }});
            let patch = RequestAction::Patch { patch: Patch::Merge(status) };
            requests
                .push(Request::of::<copepod_api::k8s_openapi::api::core::v1::Node>(&user, "", name, "status", patch));
        }
        let mut seed = 1;
        let mut env = TxnEnv { now: Timestamp::UNIX_EPOCH, dice: &mut || roll(&mut seed) };
        transact(&View::default(), &requests, &mut env).unwrap().view
    }

    fn play(view: &View, request: Request) -> Forecast {
        let mut seed = 2;
        forecast(view, &[request], Timestamp::UNIX_EPOCH, &mut || roll(&mut seed), &|| true).unwrap()
    }

    /// Where the pods would be that are there in the end; nowhere is empty.
    fn places(forecast: &Forecast) -> BTreeMap<String, usize> {
        let after = forecast
            .changes
            .iter()
            .filter(|(key, _)| key.resource == PODS)
            .filter_map(|(_, (_, after))| after.as_ref());
        after.fold(BTreeMap::new(), |mut places, pod| {
            *places.entry(pod.node.as_deref().unwrap_or_default().to_owned()).or_default() += 1;
            places
        })
    }

    #[test]
    fn a_deployment_is_played_to_its_end_and_leaves_no_trace() {
        let view = cluster();
        let revision = view.revision();
        let forecast = play(&view, deployment(4, "web:1", "500m"));
        assert!(forecast.is_settled);
        assert_eq!(places(&forecast), BTreeMap::from([("n1".to_owned(), 2), ("n2".to_owned(), 2)]));
        let web = forecast.changes.values().filter_map(|(_, after)| after.as_ref());
        let mut web = web.filter(|object| object.key.name() == "web" && object.key.resource.plural == "deployments");
        assert_eq!(web.next().unwrap().value()["status"]["availableReplicas"], 4);
        assert!(view.revision() == revision && view.count(&PODS) == 0 && view.count(&NODES) == 2);
    }

    #[test]
    fn a_new_image_replaces_all_and_what_has_no_room_is_told() {
        let mut view = cluster();
        let first = play(&view, deployment(2, "web:1", "500m"));
        let mut seed = 3;
        let mut fork = Fork {
            view: view.clone(),
            now: Timestamp::UNIX_EPOCH,
            dice: &mut || roll(&mut seed),
            events: Vec::new(),
            before: BTreeMap::new(),
        };
        fork.commit(&[deployment(2, "web:1", "500m")]).unwrap();
        assert!(fork.run_until_stable(&|| true) && first.is_settled);
        view = fork.view;
        let second = play(&view, deployment(2, "web:2", "500m"));
        let gone = |forecast: &Forecast| {
            let pods = forecast.changes.iter().filter(|(key, _)| key.resource == PODS);
            pods.filter(|(_, (before, after))| before.is_some() && after.is_none()).count()
        };
        assert!(second.is_settled && gone(&second) == 2 && places(&second).values().sum::<usize>() == 2);
        assert_eq!(second.changes.keys().filter(|key| key.resource == REPLICA_SETS).count(), 2);

        let too_large = play(&view, deployment(2, "web:2", "3"));
        let waits = too_large.changes.values().filter_map(|(_, after)| after.as_ref()).find_map(|object| {
            let condition = &object.value()["status"]["conditions"][0];
            (condition["reason"] == "Unschedulable").then(|| condition["message"].clone())
        });
        let Some(Value::String(why)) = waits else { panic!("nobody waits") };
        assert!(why.starts_with("0/2 nodes are available: 2 Insufficient cpu."), "{why}");
        assert_eq!(gone(&too_large), 0, "what runs goes on");
    }

    #[test]
    fn the_next_runs_of_a_cron_job_are_no_effect_of_a_change() {
        let pod = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "tick:1"}]});
        let object = json!({
            "apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": "tick", "namespace": "default"},
            "spec": {"schedule": "* * * * *", "jobTemplate": {"spec": {"template": {"spec": pod}}}},
        });
        let create = RequestAction::Create { object };
        let forecast = play(&cluster(), Request::of::<CronJob>(&User::system("admin"), "default", "tick", "", create));
        assert!(forecast.is_settled);
        assert_eq!(places(&forecast), BTreeMap::new());
    }

    #[test]
    fn a_forecast_ends_when_it_is_told_to() {
        let (mut seed, n_steps) = (2, std::cell::Cell::new(0));
        let goes_on = || n_steps.replace(n_steps.get() + 1) < 100;
        let requests = [deployment(1_000_000, "web:1", "1m")];
        let cut = forecast(&cluster(), &requests, Timestamp::UNIX_EPOCH, &mut || roll(&mut seed), &goes_on).unwrap();
        assert!(!cut.is_settled && (1..5_000).contains(&places(&cut).values().sum::<usize>()));
    }

    #[test]
    fn what_is_refused_is_refused_here_too() {
        let refused =
            forecast(&View::default(), &[deployment(1, "web:1", "1")], Timestamp::UNIX_EPOCH, &mut || 1, &|| true);
        assert_eq!(refused.err().unwrap().code(), 404);
    }
}
