//! Groups alerts by their cause.
//!
//! A crashing container also fails its rollout and its release, and takes its site down. These are four alerts, but one
//! thing to fix. Alerts are visited from causes to effects. Each joins the problem of its own object, or of an object
//! that it depends on, and otherwise starts a new problem.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{
    Key, NodeReadiness,
    compose::{DEPENDS_ON, PROJECT_LABEL, SERVICE_LABEL},
    releases::{RELEASES, Release},
    resource::{DAEMON_SETS, NODES, PERSISTENT_VOLUME_CLAIMS, PODS},
};
use copepod_controllers::storage::claim_users;
use copepod_problems::{Alert, AlertRule, AlertSeverity, AlertSilence, RelatedSymptom, StatusProblem};
use copepod_store::View;

use super::{
    StatusQuestion,
    entrances::Entrance,
    grants::UNCONFINED_ROLE,
    open_ports::PORT_STILL_PUBLIC,
    planned,
    workloads::{self, Workload},
};
use crate::{
    open_alerts::{DIAGNOSES_MAX, OpenAlert},
    rules::{REPLICAS_NOT_READY, Symptom, top_owner},
    settings::silences,
};

/// The alerts that can explain each other, from causes to effects.
const CHAIN: [AlertRule; 21] = [
    AlertRule::NODE_NOT_READY,
    AlertRule::SERVER_DISK_FULL,
    AlertRule::SERVER_STALLED,
    AlertRule::SERVER_DOWN,
    AlertRule::VOLUME_HELD,
    AlertRule::CRASH_LOOP,
    AlertRule::PODS_NOT_CREATED,
    AlertRule::POD_PENDING,
    AlertRule::POD_NOT_READY,
    AlertRule::OOM_KILLED,
    AlertRule::JOB_FAILED,
    AlertRule::ROLLOUT_STUCK,
    AlertRule::ROLLED_BACK,
    REPLICAS_NOT_READY,
    AlertRule::RELEASE_FAILED,
    AlertRule::RELEASE_STUCK,
    AlertRule::SITE_DOWN,
    AlertRule::SITE_FAILING,
    AlertRule::GATEWAY_ERRORS,
    AlertRule::BACKUP_FAILED,
    AlertRule::BACKUP_TOO_OLD,
];

/// The alerts that have one cause for all objects with the same message.
const SHARED: [AlertRule; 2] = [AlertRule::VOLUME_NOT_BACKED_UP, AlertRule::QUORUM_LOST];

/// The problems that let strangers in. They send no alert, so they are listed before the warnings that are no failure.
const EXPOSURES: [AlertRule; 2] = [UNCONFINED_ROLE, PORT_STILL_PUBLIC];

/// The alerts about pods that do not serve. They are an outage if their workload has no other pod that does.
const NOT_SERVING: [AlertRule; 4] =
    [AlertRule::CRASH_LOOP, AlertRule::PODS_NOT_CREATED, AlertRule::POD_PENDING, AlertRule::POD_NOT_READY];

/// How long an outage is only a warning, because the workload may still be starting.
const OUTAGE_GRACE_SECONDS: i64 = 300;

/// Returns the problems, worst first.
pub(super) fn problems(
    question: &StatusQuestion<'_>,
    mut alerts: Vec<OpenAlert>,
    workloads: &[Workload<'_>],
    entrances: &[Entrance<'_>],
) -> Vec<StatusProblem> {
    let view = question.view;
    let dependencies = Dependencies { view, workloads, entrances, lost_nodes: lost_nodes(view) };
    let silences: Vec<AlertSilence> = silences(view, question.now).into_values().collect();

    let unreported = unreported_workloads(question, &dependencies, &alerts);
    alerts.extend(unreported);
    let planned = planned::take_problems(question, &mut alerts);
    escalate_outages(question, workloads, &mut alerts);

    let mut groups = group(alerts, &dependencies);
    groups.sort_by_cached_key(|group| {
        let is_urgent = rank(&group.cause).is_some() || EXPOSURES.into_iter().any(|rule| group.cause.is(rule));
        (group.is_silenced(&silences), !group.is_critical(&silences), !is_urgent)
    });
    for group in groups.iter_mut().take(DIAGNOSES_MAX) {
        group.cause.diagnose(view, question.may_read, question.now);
    }

    groups.into_iter().map(|group| group.into_problem(&silences)).chain(planned).collect()
}

/// Lists the workloads that are down, or have lost replicas with a node, but have no alert. Their symptoms may be too
/// new, or be hidden behind the alert of their node.
fn unreported_workloads(
    question: &StatusQuestion<'_>,
    dependencies: &Dependencies<'_>,
    alerts: &[OpenAlert],
) -> Vec<OpenAlert> {
    let reported: BTreeSet<Key> =
        alerts.iter().filter(|open| rank(open).is_some()).map(|open| open.alert.object.key()).collect();

    let mut found = Vec::new();
    for Workload { object, subject, pods, .. } in dependencies.workloads {
        // A DaemonSet keeps its pod on a node that was drained and switched off.
        let has_lost_node = object.key.resource != DAEMON_SETS && dependencies.lost_nodes.contains_key(&object.key);
        let is_affected = pods.ready < pods.total && (pods.ready == 0 || has_lost_node);
        if !is_affected || reported.contains(&object.key) {
            continue;
        }

        let message = format!("{} of {} pods are ready", pods.ready, pods.total);
        let hint = format!("run `copepod why {subject} -n {}`", subject.namespace);
        let symptom = Symptom::new(REPLICAS_NOT_READY, subject.clone(), message, &hint);
        // A diagnosis quotes pods.
        let source = question.may_list(PODS, &subject.namespace).then(|| object.key.clone());
        found.push(OpenAlert { source, ..OpenAlert::waiting(&symptom, question.now) });
    }
    found
}

/// Makes the lasting alerts of workloads without a ready pod critical. The duration is that of the symptom, because a
/// crashing pod may be ready for a moment after each start.
fn escalate_outages(question: &StatusQuestion<'_>, workloads: &[Workload<'_>], alerts: &mut [OpenAlert]) {
    let down: BTreeSet<&Key> =
        workloads.iter().filter(|it| it.pods.ready == 0 && it.pods.total > 0).map(|it| &it.object.key).collect();

    for open in alerts {
        let has_lasted = question.now.duration_since(open.alert.since).as_secs() >= OUTAGE_GRACE_SECONDS;
        if has_lasted && NOT_SERVING.into_iter().any(|rule| open.is(rule)) && down.contains(&open.alert.object.key()) {
            open.alert.severity = AlertSeverity::Critical;
        }
    }
}

struct Group {
    cause: OpenAlert,
    effects: Vec<OpenAlert>,
}

impl Group {
    fn members(&self) -> impl Iterator<Item = &OpenAlert> {
        self.effects.iter().chain([&self.cause])
    }

    /// Returns whether the problem is critical. A silenced alert counts only if all are silenced.
    fn is_critical(&self, silences: &[AlertSilence]) -> bool {
        let are_all_silenced = self.is_silenced(silences);
        self.members().any(|open| open.is_critical() && (are_all_silenced || !has_silence(open, silences)))
    }

    fn is_silenced(&self, silences: &[AlertSilence]) -> bool {
        self.members().all(|open| has_silence(open, silences))
    }

    fn into_problem(mut self, silences: &[AlertSilence]) -> StatusProblem {
        let severity = if self.is_critical(silences) { AlertSeverity::Critical } else { AlertSeverity::Warning };
        let firing = self.members().any(|open| open.is_firing);
        let silenced = self.is_silenced(silences);

        // An effect has only its own text, because its diagnosis would repeat the cause.
        self.effects.sort_by_key(|effect| !effect.is_critical());
        let related = self.effects.into_iter().map(|effect| RelatedSymptom {
            name: effect.alert.name,
            object: effect.alert.object,
            message: effect.text.map(|(message, _)| message).unwrap_or_default(),
        });

        let Alert { name, object, message, cure, since, .. } = self.cause.alert;
        StatusProblem { name, severity, object, message, cure, since, firing, silenced, related: related.collect() }
    }
}

fn group(mut alerts: Vec<OpenAlert>, dependencies: &Dependencies<'_>) -> Vec<Group> {
    alerts.sort_by_cached_key(|open| (rank(open).unwrap_or(CHAIN.len()), !dependencies.of(open).is_empty()));

    let mut groups: Vec<Group> = Vec::new();
    let mut by_object = BTreeMap::<Key, usize>::new();
    let mut by_message = BTreeMap::<String, usize>::new();
    for open in alerts {
        let mut index = groups.len();
        if rank(&open).is_some() {
            let cause = dependencies.of(&open).iter().find_map(|key| by_object.get(key).copied());
            index = *by_object.entry(open.alert.object.key()).or_insert(cause.unwrap_or(index));
        } else if SHARED.into_iter().any(|rule| open.is(rule)) {
            index = *by_message.entry(open.alert.message.clone()).or_insert(index);
        }

        match groups.get_mut(index) {
            Some(group) => group.effects.push(open),
            None => groups.push(Group { cause: open, effects: Vec::new() }),
        }
    }
    groups
}

fn has_silence(open: &OpenAlert, silences: &[AlertSilence]) -> bool {
    silences.iter().any(|silence| open.alert.is_silenced_by(silence))
}

fn rank(open: &OpenAlert) -> Option<usize> {
    CHAIN.into_iter().position(|rule| open.is(rule))
}

struct Dependencies<'a> {
    view: &'a View,
    workloads: &'a [Workload<'a>],
    entrances: &'a [Entrance<'a>],
    lost_nodes: BTreeMap<Key, Key>,
}

impl Dependencies<'_> {
    /// Returns the objects whose problems would explain an alert.
    fn of(&self, open: &OpenAlert) -> Vec<Key> {
        let key = open.alert.object.key();
        if open.is(AlertRule::SERVER_DOWN) {
            return vec![Key::new(NODES, "", key.name())];
        }
        if open.is(AlertRule::POD_PENDING) {
            return open.source.as_ref().map(|pod| self.of_pod(pod)).unwrap_or_default();
        }
        if open.is(REPLICAS_NOT_READY) {
            return self.lost_nodes.get(&key).cloned().into_iter().collect();
        }
        if key.resource == RELEASES {
            return self.of_release(&key);
        }

        let entrances = self.entrances.iter().filter(|entrance| entrance.object.key == key);
        let backends = entrances.flat_map(|entrance| &entrance.workloads);
        backends.flat_map(|workload| [Some(workload), self.lost_nodes.get(workload)]).flatten().cloned().collect()
    }

    /// Returns the PVCs of a pod, and the Compose services that it may still be waiting for.
    fn of_pod(&self, key: &Key) -> Vec<Key> {
        let Some(pod) = self.view.object(key).filter(|_| key.resource == PODS) else { return Vec::new() };
        let claims = claim_users::claims_if_named(pod, "claimName").into_iter();
        let mut needed: Vec<Key> =
            claims.map(|claim| Key::new(PERSISTENT_VOLUME_CLAIMS, key.namespace(), claim)).collect();

        let awaited = pod.meta.annotations.get(DEPENDS_ON).filter(|_| pod.node.is_none());
        for dependency in awaited.unwrap_or_default().split_terminator(',') {
            let service = dependency.split_once('=').map_or(dependency, |(service, _)| service);
            let providers = workloads::in_namespace(self.workloads, key.namespace()).iter().filter(|workload| {
                workload.pod_labels.get(SERVICE_LABEL).map(String::as_str) == Some(service)
                    && workload.pod_labels.get(PROJECT_LABEL).map(String::as_str) == pod.meta.labels.get(PROJECT_LABEL)
            });
            needed.extend(providers.map(|workload| workload.object.key.clone()));
        }
        needed
    }

    /// Returns the workload that made a release fail, or else its migrations.
    fn of_release(&self, key: &Key) -> Vec<Key> {
        let Some(release) = self.view.object(key).and_then(|object| Release::of(object)) else { return Vec::new() };
        let failure = release.status.failure.as_ref();
        let suspects = release.spec.objects.iter();

        suspects
            .filter(|object| failure.map_or(object.migration, |failure| failure.object == object.label()))
            .map(|object| object.key(key.namespace()))
            .collect()
    }
}

/// Maps each workload that has a pod on a node that is not Ready to that node.
fn lost_nodes(view: &View) -> BTreeMap<Key, Key> {
    let mut lost = BTreeMap::new();
    for node in view.objects(&NODES, None).filter(|node| node.node_facts().health != NodeReadiness::Ready) {
        let pods = view.pods_on(node.key.name()).filter(|pod| !pod.facts().has_ended());
        lost.extend(pods.map(|pod| (top_owner(view, pod).key.clone(), node.key.clone())));
    }
    lost
}
