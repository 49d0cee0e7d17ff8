//! How far the workloads of a release are, by their status and that of their pods.

use std::sync::Arc;

use copepod_api::{
    Key, NodeReadiness, Object, Timestamp,
    compose::{PROJECT_LABEL, tasks},
    k8s_openapi::api::{
        apps::v1::{DaemonSet, Deployment},
        core::v1::Pod,
    },
    pod::status,
    releases::{Release, ReleaseCause, ReleaseFailure, ReleasePhase, ReleasedObject},
    resource::{DAEMON_SETS, DEPLOYMENTS, JOBS, NODES, PODS, REPLICA_SETS, STATEFUL_SETS},
    rollouts::{
        AUTO_ROLLBACK, FAILED_CONTAINER, FAILURE,
        verdict::{PodDelay, RolloutFailure, RolloutOutlook, WorkloadDelay, crashing_container},
    },
};
use copepod_releases::{judged, present_replica_set};
use copepod_store::View;

use crate::{
    planned_outages::PlannedOutage,
    pods, time,
    workloads::{
        compose, configuration,
        deployment::crashes::{CRASHES, CrashRecord},
    },
};

/// How long a pod may lack an image, a Secret or a key. Its node may learn of those a moment after the pod.
const MISSING_SECONDS: i64 = 10;

/// How many pods of a workload are looked at. The others usually have the same problems.
const EXAMINED_MAX: usize = 20;

pub enum Progress {
    Done,
    /// `suspect` is a container that has failed and is tried again.
    Waits {
        message: String,
        suspect: Option<ReleaseFailure>,
    },
    Fails {
        message: String,
        failure: ReleaseFailure,
        asks_for_rollback: bool,
    },
}

/// Whether the steps that were applied allow the next one: migrations are complete, and no service has old pods left.
/// How far a service's new pods have to be is for the pod of the migration to await, by its `depends_on`.
pub fn of_steps(view: &View, release: &Release, now: Timestamp) -> Progress {
    let applied = release.spec.objects.iter().filter(|object| object.step.is_some() && !release.holds_back(object));
    let awaited = applied.filter(|object| object.migration || !object.service.is_empty() && is_lasting(object));

    // A first release also starts services that no migration needs. They may crash until the migration is complete.
    let needed = copepod_releases::needed_by_first_migrations(view, release);
    let awaited = awaited.filter(|object| needed.as_ref().is_none_or(|needed| needed.contains(&object.service)));

    worst(awaited.map(|member| match Workload::find(view, release, member, now) {
        Err(deleted) => deleted,
        Ok(job) if member.migration => job.migration(),
        Ok(service) if service.object.value()["spec"]["replicas"] == 0 => {
            let start = format!("copepod scale {} --replicas 1 -n {}", service.label, release.metadata.namespace);
            service.waits(&format!("a migration needs it, and it is scaled to 0; `{start}` starts it"), None)
        }
        Ok(service) => match service.rollout() {
            Progress::Waits { .. } if service.has_only_new_pods() => Progress::Done,
            progress => progress,
        },
    }))
}

/// Whether all workloads run their new pods. A rollback is done only when no pod of the other version is left.
pub fn of_rollout(view: &View, release: &Release, now: Timestamp) -> Progress {
    let namespace = &release.metadata.namespace;
    let watched = judged::objects(view, namespace, &release.spec);
    let progress = worst(watched.iter().filter(|it| is_lasting(it.member)).map(|it| {
        let mut progress =
            Workload::find(view, release, it.member, now).map_or_else(|deleted| deleted, |it| it.rollout());
        if let Progress::Fails { asks_for_rollback, .. } = &mut progress {
            *asks_for_rollback &= it.is_revertible;
        }
        progress
    }));

    if !matches!(progress, Progress::Done) || release.spec.restores.is_none() {
        return progress;
    }
    let is_of_project = |pod: &&Arc<Object>| pod.meta.labels.get(PROJECT_LABEL) == Some(&release.spec.project);
    let is_reachable = |node: &Arc<str>| {
        view.object(&Key::new(NODES, "", node.clone())).is_some_and(|it| it.node_facts().health == NodeReadiness::Ready)
    };
    let mut pods = view.objects(&PODS, Some(namespace)).filter(is_of_project).chain(pods_of_release(view, release));
    match pods.find(|pod| pod.meta.is_terminating() && pod.node.as_ref().is_some_and(is_reachable)) {
        Some(pod) => Progress::Waits { message: format!("pod {} is terminating", pod.key.name()), suspect: None },
        None => Progress::Done,
    }
}

/// Returns the failure of a Job that this apply has created, other than a migration or a Compose task.
///
/// Such a Job must not affect the release's phase. Rollbacks return only to a release that has succeeded, so a slow or
/// failed batch Job would take the way back from the next release.
pub fn failed_job(view: &View, release: &Release, now: Timestamp) -> Option<(String, ReleaseFailure)> {
    if release.spec.cause != ReleaseCause::Apply {
        return None;
    }

    let mut jobs =
        release.spec.objects.iter().filter(|it| it.resource() == JOBS && !it.migration && it.service.is_empty());
    jobs.find_map(|member| {
        let job = Workload::find(view, release, member, now).ok()?;
        let delay = WorkloadDelay::of_job(job.object.typed().ok()?)?;
        let is_new = job.object.meta.creation_timestamp >= job.applied_at;
        (is_new && delay.outlook == RolloutOutlook::Hopeless)
            .then(|| (format!("{}: {}", job.label, delay.why), job.place("", "")))
    })
}

fn is_lasting(member: &ReleasedObject) -> bool {
    [DEPLOYMENTS, STATEFUL_SETS, DAEMON_SETS].contains(&member.resource())
}

fn pods_of_release<'a>(view: &'a View, release: &'a Release) -> impl Iterator<Item = &'a Arc<Object>> {
    let keys = release.spec.objects.iter().filter(|it| is_lasting(it)).map(|it| it.key(&release.metadata.namespace));
    let owned = keys.filter_map(|key| view.object(&key)).flat_map(|workload| view.dependents(&workload.meta.uid));
    let below = owned.flat_map(|object| view.dependents(&object.meta.uid).chain([object]));
    below.filter(|it| it.key.resource == PODS && it.key.namespace() == release.metadata.namespace)
}

fn worst(all: impl Iterator<Item = Progress>) -> Progress {
    let rank = |progress: &Progress| match progress {
        Progress::Fails { asks_for_rollback: true, .. } => 0,
        Progress::Fails { .. } => 1,
        Progress::Waits { .. } => 2,
        Progress::Done => 3,
    };
    all.min_by_key(rank).unwrap_or(Progress::Done)
}

struct Workload<'a> {
    view: &'a View,
    object: &'a Object,
    label: String,
    /// When it got its template at the latest.
    applied_at: Option<Timestamp>,
    /// Whether its release has succeeded. From then on, only repeated crashes are a failure.
    is_live: bool,
    now: Timestamp,
}

impl<'a> Workload<'a> {
    fn find(view: &'a View, release: &Release, member: &ReleasedObject, now: Timestamp) -> Result<Self, Progress> {
        let label = member.label();
        match view.object(&member.key(&release.metadata.namespace)).filter(|it| !it.meta.is_terminating()) {
            Some(object) => Ok(Workload {
                view,
                object,
                label,
                applied_at: release.metadata.creation_timestamp,
                is_live: release.status.phase == ReleasePhase::Succeeded,
                now,
            }),
            None => Err(Progress::Fails {
                message: format!("{label} was deleted"),
                failure: ReleaseFailure { object: label, ..ReleaseFailure::default() },
                asks_for_rollback: false,
            }),
        }
    }

    fn place(&self, pod: &str, container: &str) -> ReleaseFailure {
        ReleaseFailure { object: self.label.clone(), pod: pod.to_owned(), container: container.to_owned() }
    }

    fn fails(&self, why: &str, failure: ReleaseFailure, asks_for_rollback: bool) -> Progress {
        Progress::Fails { message: format!("{}: {why}", self.label), failure, asks_for_rollback }
    }

    fn waits(&self, why: &str, suspect: Option<ReleaseFailure>) -> Progress {
        Progress::Waits { message: format!("{}: {why}", self.label), suspect }
    }

    fn dependents(&self, owner: &Object) -> impl Iterator<Item = &'a Arc<Object>> + use<'a> {
        let namespace = self.object.key.namespace();
        self.view.dependents(&owner.meta.uid).filter(move |it| it.key.namespace() == namespace)
    }

    fn replica_set(&self) -> Option<&'a Arc<Object>> {
        present_replica_set(self.view, self.object)
    }

    /// The pods of its present template that are not ready. Those of before may be broken: that is often why it came.
    fn unready_pods(&self) -> Vec<(&'a Object, Pod)> {
        let resource = &self.object.key.resource;
        let is_seen = self.object.value()["status"]["observedGeneration"].as_i64() >= Some(self.object.meta.generation);
        let owner = if *resource == DEPLOYMENTS {
            self.replica_set().filter(|_| is_seen).map(|it| &**it)
        } else {
            Some(self.object)
        };
        let is_new =
            |pod: &Object| [DEPLOYMENTS, JOBS].contains(resource) || pod.meta.creation_timestamp >= self.applied_at;
        let pods = owner.into_iter().flat_map(|owner| self.dependents(owner)).filter(|it| it.key.resource == PODS);
        let unready = pods.filter(|pod| !pod.meta.is_terminating() && !pods::is_ready(pod) && is_new(pod));
        unready.take(EXAMINED_MAX).filter_map(|pod| Some((&**pod, pod.decoded().ok()?))).collect()
    }

    /// What a pod waits for, and whether that is of no use.
    fn obstacle(&self, object: &Object, pod: &Pod) -> Option<(String, bool)> {
        let delay = PodDelay::of(pod).filter(|_| !pods::has_ended(object))?;
        let name = object.key.name();
        if let PodDelay::Gated { .. } = delay {
            let reasons = (compose::CONTROLLER.reconcile)(self.view, &object.key, self.now).reasons;
            return reasons.first().map(|reason| (format!("pod {name} is {reason}"), false));
        }
        let created = object.meta.creation_timestamp.unwrap_or(self.now);
        let is_old = time::end_of_wait(created, MISSING_SECONDS, self.now) <= self.now;

        // A worker may exit with 0 regularly, in order to be restarted.
        let is_failure = if self.is_live {
            let crashes = CrashRecord::parse(self.replica_set().and_then(|set| set.meta.annotations.get(CRASHES)));
            status::all_containers(pod).any(|container| {
                crashes.keeps_crashing(name, &container.name) || tasks::has_reached_restart_limit(container)
            })
        } else {
            crashing_container(pod).is_none() || failed_container(pod).is_some() || Some(created) >= self.applied_at
        };
        let is_planned = || {
            let is_guarded = self.object.meta.annotations.get(AUTO_ROLLBACK) == Some("true");
            is_guarded && PlannedOutage::latest(self.view).explains_crashes(pod, self.now)
        };
        Some((format!("pod {name} {delay}"), is_old && is_failure && delay.needs_a_change() && !is_planned()))
    }

    fn migration(&self) -> Progress {
        let Ok(job) = self.object.typed() else { return self.waits("it cannot be read", None) };
        let Some(delay) = WorkloadDelay::of_job(job) else { return Progress::Done };
        let pods = self.unready_pods();
        let last = pods.iter().filter_map(|(object, pod)| Some((object, failed_container(pod)?)));
        let last = last.max_by_key(|(object, _)| object.meta.creation_timestamp);
        let suspect = last.as_ref().map(|(pod, (container, _))| self.place(pod.key.name(), container));
        if delay.outlook == RolloutOutlook::Hopeless {
            let why = last.map_or(delay.why, |(_, (_, how))| format!("the migration {how}"));
            return self.fails(&why, suspect.unwrap_or_else(|| self.place("", "")), false);
        }
        match pods.iter().find_map(|(object, pod)| Some((self.obstacle(object, pod)?, pod))) {
            // A Job decides by itself how often its pods may fail.
            Some(((why, true), pod)) if crashing_container(pod).is_none() => {
                self.fails(&why, self.place("", ""), false)
            }
            Some(((why, _), _)) => self.waits(&why, suspect),
            None => self.waits("the migration is not complete yet", suspect),
        }
    }

    fn delay(&self) -> Option<WorkloadDelay> {
        match &self.object.key.resource {
            own if *own == DEPLOYMENTS => WorkloadDelay::of_deployment(self.object.typed().ok()?),
            own if *own == STATEFUL_SETS => WorkloadDelay::of_stateful_set(self.object.typed().ok()?),
            _ => WorkloadDelay::of_daemon_set(self.object.typed().ok()?),
        }
    }

    fn rollout(&self) -> Progress {
        if configuration::has_pending_change(self.view, self.object) {
            return self.waits("its new configuration is not rolled out yet", None);
        }

        let Some(delay) = self.delay() else { return Progress::Done };
        let deployment =
            (self.object.key.resource == DEPLOYMENTS).then(|| self.object.typed::<Deployment>().ok()).flatten();
        let is_guarded = self.object.meta.annotations.get(AUTO_ROLLBACK) == Some("true");
        let n_sets = self.dependents(self.object).filter(|it| it.key.resource == REPLICA_SETS).count();
        // With an earlier revision, the Deployment's controller judges: it also knows whether that one works.
        let asks_for_rollback = is_guarded && n_sets <= 1;
        let is_paused = deployment.and_then(|it| it.spec.as_ref()?.paused) == Some(true);
        if delay.outlook == RolloutOutlook::Hopeless && !is_paused {
            let failure = deployment.and_then(|it| RolloutFailure::of(it.status.as_ref()?));
            let marks = self.replica_set().map(|set| &set.meta.annotations);
            let failed = marks.and_then(|marks| marks.get(FAILED_CONTAINER)?.split_once('/'));
            let (pod, container) = failed.unwrap_or_default();
            let why = marks.and_then(|marks| marks.get(FAILURE)).unwrap_or(&delay.why);
            let has_gone_back = failure.is_some_and(RolloutFailure::is_rollback);
            let deadline = deployment.and_then(|it| it.spec.as_ref()?.progress_deadline_seconds);
            if is_guarded
                && matches!(failure, Some(RolloutFailure::TimedOut(_)))
                && PlannedOutage::latest(self.view).explains_missed_deadline(deadline, self.now)
            {
                return self.waits(why, None);
            }
            return self.fails(why, self.place(pod, container), has_gone_back || asks_for_rollback && !self.is_live);
        }
        let pods = self.unready_pods();
        let obstacles = pods.iter().filter_map(|(object, pod)| Some((self.obstacle(object, pod)?, object, pod)));
        match obstacles.min_by_key(|((_, is_lasting), ..)| !is_lasting) {
            Some(((why, true), object, pod)) => {
                let failure = crashing_container(pod).map(|container| self.place(object.key.name(), container));
                self.fails(&why, failure.unwrap_or_else(|| self.place("", "")), asks_for_rollback)
            }
            Some(((why, false), ..)) => self.waits(&why, None),
            None => self.waits(&delay.why, None),
        }
    }

    fn has_only_new_pods(&self) -> bool {
        let generation = Some(self.object.meta.generation);
        if self.object.key.resource == DAEMON_SETS {
            let status = self.object.typed::<DaemonSet>().ok().and_then(|set| set.status.as_ref());
            return status.is_some_and(|it| {
                it.observed_generation >= generation
                    && it.updated_number_scheduled.unwrap_or(0) >= it.desired_number_scheduled
            });
        }
        let status = &self.object.value()["status"];
        let count = |field: &str| status[field].as_i64().unwrap_or(0);
        status["observedGeneration"].as_i64() >= generation && count("updatedReplicas") >= count("replicas").max(1)
    }
}

/// The name of a container that has ended badly, and how.
fn failed_container(pod: &Pod) -> Option<(&str, String)> {
    status::all_containers(pod).find_map(|container| {
        let end =
            status::terminated(container).or(status::last_terminated(container)).filter(|it| it.exit_code != 0)?;
        let how = match end.reason.as_deref() {
            Some("OOMKilled") => "ran out of memory".to_owned(),
            Some("StartError") => format!("failed to start: {}", end.message.as_deref().unwrap_or_default()),
            _ => format!("exited with code {}", end.exit_code),
        };
        Some((container.name.as_str(), how))
    })
}
