//! The alerts that there are, and how to recognize their symptoms in a view.
//!
//! This runs every few seconds over the whole cluster, so it reads little of each object and decodes no healthy pod.
//! Names are those of kube-prometheus where the meaning is the same.

use std::collections::BTreeMap;

use copepod_api::{
    Key, NodeReadiness, Object, Resource, Timestamp,
    certificates::ServerCertificate,
    k8s_openapi::api::core::v1::ConfigMap,
    resource::{DEPLOYMENTS, NODES, PODS, REPLICA_SETS},
    rollouts::ROLLED_BACK,
    time::{self, SignedDuration, cron::Schedule},
};
use copepod_controllers::services::certificates;
use copepod_diagnosis::{
    FindingSubject, INTERNAL_ERROR, REPORT_BUG, condition, is_unhealthy, items, json_of, text, time_of,
};
use copepod_store::View;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

const STATEFUL_SETS: Resource = Resource::known("apps", "statefulsets");
const DAEMON_SETS: Resource = Resource::known("apps", "daemonsets");
const JOBS: Resource = Resource::known("batch", "jobs");
const CRON_JOBS: Resource = Resource::known("batch", "cronjobs");
const BACKUP_SCHEDULES: Resource = Resource::known("copepod.io", "backupschedules");

/// For how long an OOM kill is an alert; how long a run may be that counts towards a crash loop; and for how long after
/// the loss of a node new pods count as replacements of its pods.
const RECENT: SignedDuration = SignedDuration::from_mins(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AlertSeverity {
    Warning,
    Critical,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AlertRule {
    pub name: &'static str,
    pub severity: AlertSeverity,
    /// For how many seconds a symptom must last.
    pub wait: i64,
}

macro_rules! rules {
    ($($constant:ident: $name:literal $severity:ident $wait:literal,)*) => {
        impl AlertRule {
            $(pub const $constant: AlertRule = AlertRule { name: $name, severity: AlertSeverity::$severity, wait: $wait };)*
            pub const ALL: &[AlertRule] = &[$(AlertRule::$constant),*];
        }
    };
}

rules! {
    NODE_NOT_READY: "KubeNodeNotReady" Critical 60,
    NODE_PRESSURE: "KubeNodePressure" Warning 60,
    NODE_DEGRADED: "NodeDegraded" Warning 120,
    NODE_DISK_FILLING: "NodeFilesystemAlmostOutOfSpace" Warning 60,
    CRASH_LOOP: "KubePodCrashLooping" Warning 60,
    OOM_KILLED: "ContainerOOMKilled" Warning 0,
    POD_PENDING: "PodPending" Warning 120,
    POD_NOT_READY: "KubePodNotReady" Warning 600,
    PODS_NOT_CREATED: "PodsNotCreated" Warning 120,
    ROLLOUT_STUCK: "KubeDeploymentRolloutStuck" Warning 0,
    ROLLED_BACK: "DeploymentRolledBack" Warning 0,
    JOB_FAILED: "KubeJobFailed" Warning 0,
    VOLUME_FILLING: "KubePersistentVolumeFillingUp" Warning 60,
    GATEWAY_ERRORS: "GatewayErrors" Warning 0,
    CERTIFICATE: "CertificateProblem" Warning 60,
    CA_EXPIRING: "ClusterCAExpiring" Critical 0,
    BACKUP_FAILED: "BackupFailed" Warning 60,
    BACKUP_TOO_OLD: "BackupTooOld" Critical 60,
    CLOCK_SKEW: "ClockSkew" Warning 30,
    SERVER_DOWN: "ServerDown" Critical 60,
    QUORUM_LOST: "QuorumLost" Critical 60,
    SERVER_DISK_FULL: "ServerDiskFull" Critical 0,
    SERVER_DISK_SLOW: "ServerDiskSlow" Warning 10,
    SERVER_STALLED: "ServerStalled" Critical 10,
    SERVER_STATE_DIFFERS: "ServerStateDiffers" Critical 0,
    AUDIT_FAILING: "AuditLogFailing" Warning 0,
    INTERNAL_ERROR: "InternalError" Warning 0,
}

/// Something that is wrong at this moment.
#[derive(Clone, Debug, PartialEq)]
pub struct Symptom {
    pub rule: AlertRule,
    pub object: FindingSubject,
    /// The message and the cure. Without them, they are those of the diagnosis of `source`, which also adds its cause to
    /// the errors of a route.
    pub text: Option<(String, String)>,
    pub source: Key,
}

impl Symptom {
    pub fn new(rule: AlertRule, object: FindingSubject, message: String, cure: &str) -> Symptom {
        Symptom { rule, source: object.key(), object, text: Some((message, cure.to_owned())) }
    }

    fn of(rule: AlertRule, object: &Object) -> Symptom {
        Symptom { rule, object: FindingSubject::of(object), text: None, source: object.key.clone() }
    }
}

/// The status of an object, and the few fields of its spec that rules read.
fn head(object: &Object) -> Value {
    #[derive(Default, Deserialize, Serialize)]
    #[serde(default)]
    struct Spec {
        replicas: i64,
        suspend: bool,
        unschedulable: bool,
    }
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct Head {
        spec: Spec,
        status: Value,
    }
    let Head { spec, status } = serde_json::from_slice(&object.bytes()).unwrap_or_default();
    let mut head = json!({ "spec": spec });
    head["status"] = status;
    head
}

pub fn symptoms(view: &View, now: Timestamp) -> Vec<Symptom> {
    let living = |resource: &Resource| view.objects(resource, None).filter(|it| !it.meta.is_terminating());
    let (mut found, mut losses) = (Vec::new(), Vec::new());
    for node in living(&NODES) {
        let value = head(node);
        if node.node_facts().health == NodeReadiness::Ready {
            for unhealthy in items(&value["status"]["conditions"]).iter().filter(|it| is_unhealthy("Node", it)) {
                if unhealthy["type"] == INTERNAL_ERROR {
                    let message = text(&unhealthy["message"]).to_owned();
                    found.push(Symptom::new(AlertRule::INTERNAL_ERROR, FindingSubject::of(node), message, REPORT_BUG));
                    continue;
                }
                let is_pressure = text(&unhealthy["type"]).ends_with("Pressure");
                found.push(Symptom::of(
                    if is_pressure { AlertRule::NODE_PRESSURE } else { AlertRule::NODE_DEGRADED },
                    node,
                ));
            }
        } else if value["spec"]["unschedulable"] != true || has_workloads(view, node) {
            // A drained node may be switched off.
            found.push(Symptom::of(AlertRule::NODE_NOT_READY, node));
            losses.extend(time_of(&condition(&value, "Ready")["lastTransitionTime"]));
        }
    }
    let mut of_pods = BTreeMap::new();
    for pod in living(&PODS) {
        for rule in pod_rules(view, pod, &losses, now).into_iter().flatten() {
            let owner = top_owner(view, pod);
            let symptom = || Symptom { source: pod.key.clone(), ..Symptom::of(rule, owner) };
            of_pods.entry((rule.name, &owner.key)).or_insert_with(symptom);
        }
    }
    found.extend(of_pods.into_values());
    for workload in [DEPLOYMENTS, STATEFUL_SETS, DAEMON_SETS, JOBS].iter().flat_map(living) {
        let rules = workload_rules(view, workload, now).into_iter().flatten();
        found.extend(
            rules.map(|rule| Symptom { source: workload.key.clone(), ..Symptom::of(rule, top_owner(view, workload)) }),
        );
    }
    found.extend(living(&BACKUP_SCHEDULES).flat_map(|schedule| backup_symptoms(schedule, now)).flatten());
    found
}

fn has_workloads(view: &View, node: &Object) -> bool {
    let stays = |pod: &Object| pod.meta.controller().is_some_and(|owner| ["DaemonSet", "Node"].contains(&&*owner.kind));
    view.pods_on(node.key.name()).any(|pod| !stays(pod) && !pod.facts().has_ended())
}

/// The workload that people know an object by: the Deployment of a pod, or the CronJob of a Job.
fn top_owner<'a>(view: &'a View, mut object: &'a Object) -> &'a Object {
    // Owners may form a cycle.
    for _ in 0..2 {
        let owner = object.meta.controller().and_then(|owner| {
            let all = [REPLICA_SETS, DEPLOYMENTS, STATEFUL_SETS, DAEMON_SETS, JOBS, CRON_JOBS];
            let resource =
                all.into_iter().find(|it| it.plural.strip_suffix('s') == Some(owner.kind.to_lowercase().as_str()))?;
            view.object(&Key::new(resource, object.key.namespace(), owner.name.as_str()))
        });
        object = owner.map_or(object, |owner| &**owner);
    }
    object
}

/// `losses` has the times at which the nodes that are down now were lost. Their alerts stand for those of their pods,
/// and of the replacements that found no other node.
fn pod_rules(view: &View, object: &Object, losses: &[Timestamp], now: Timestamp) -> [Option<AlertRule>; 2] {
    let facts = object.facts();
    let is_recent = |at: Option<Timestamp>| at.is_some_and(|at| now.duration_since(at).abs() < RECENT);
    if facts.has_ended() || facts.is_ready && (facts.restarts == 0 || !is_recent(facts.running_since)) {
        return [None, None];
    }
    let Some(node) = &object.node else {
        let created = object.meta.creation_timestamp.unwrap_or(now);
        let is_replacement =
            losses.iter().any(|lost| (SignedDuration::ZERO..RECENT).contains(&created.duration_since(*lost)));
        return [(!is_replacement).then_some(AlertRule::POD_PENDING), None];
    };
    if view.object(&Key::new(NODES, "", node.clone())).is_none_or(|it| it.node_facts().health != NodeReadiness::Ready) {
        return [None, None];
    }
    let pod = head(object);
    let all = || ["initContainerStatuses", "containerStatuses"].into_iter().flat_map(|it| items(&pod["status"][it]));
    let mut ends = all().flat_map(|status| [&status["state"]["terminated"], &status["lastState"]["terminated"]]);
    let is_killed = ends.any(|end| end["reason"] == "OOMKilled" && is_recent(time_of(&end["finishedAt"])));
    // A container that is only being created, or whose image is being pulled, waits without a message.
    let is_blocked = all().any(|status| !text(&status["state"]["waiting"]["message"]).is_empty());
    let rule = match () {
        () if all().any(|status| is_crash_looping(status, now)) => Some(AlertRule::CRASH_LOOP),
        () if is_blocked => Some(AlertRule::POD_PENDING),
        () => (!facts.is_ready).then_some(AlertRule::POD_NOT_READY),
    };
    [rule, is_killed.then_some(AlertRule::OOM_KILLED)]
}

/// A container has left its crash loop when it has run twice as long as the last time, and ten seconds more.
fn is_crash_looping(status: &Value, now: Timestamp) -> bool {
    let (state, last) = (&status["state"], &status["lastState"]["terminated"]);
    let last_run =
        time_of(&last["finishedAt"]).zip(time_of(&last["startedAt"])).map(|(end, start)| end.duration_since(start));
    let is_early = |last_run: SignedDuration| match time_of(&state["running"]["startedAt"]) {
        Some(start) => now.duration_since(start).as_secs().abs() < 2 * last_run.as_secs() + 10,
        // An init container that has succeeded at last stays terminated.
        None => !(state["terminated"]["exitCode"] == 0 && status["ready"] == true),
    };
    state["waiting"]["reason"] == "CrashLoopBackOff"
        || status["restartCount"].as_i64() >= Some(2) && last_run.is_some_and(|run| run < RECENT && is_early(run))
}

fn workload_rules(view: &View, object: &Object, now: Timestamp) -> [Option<AlertRule>; 2] {
    let value = head(object);
    let count = |field: &str| value["status"][field].as_i64().unwrap_or(0);
    let holds = |type_: &str| condition(&value, type_)["status"] == "True";
    let progress = condition(&value, "Progressing");
    let (lacks_pods, outcome) = match &*object.key.resource.plural {
        "deployments" if text(&progress["message"]).contains(ROLLED_BACK) => {
            (holds("ReplicaFailure"), Some(AlertRule::ROLLED_BACK))
        }
        "deployments" => (
            holds("ReplicaFailure"),
            (progress["reason"] == "ProgressDeadlineExceeded").then_some(AlertRule::ROLLOUT_STUCK),
        ),
        // A StatefulSet creates its next pod only when the others are ready.
        "statefulsets" => (
            Some(count("replicas")) < value["spec"]["replicas"].as_i64() && count("readyReplicas") == count("replicas"),
            None,
        ),
        "daemonsets" => (
            view.dependents(&object.meta.uid).filter(|it| it.key.resource == PODS).count()
                < count("desiredNumberScheduled") as usize,
            None,
        ),
        _ if holds("Failed") => (false, (!is_superseded(view, object, now)).then_some(AlertRule::JOB_FAILED)),
        _ => (
            !holds("Complete")
                && value["spec"]["suspend"] != true
                && view.dependents(&object.meta.uid).next().is_none(),
            None,
        ),
    };
    [lacks_pods.then_some(AlertRule::PODS_NOT_CREATED), outcome]
}

/// Whether a later Job of the same CronJob has finished.
fn is_superseded(view: &View, job: &Object, now: Timestamp) -> bool {
    let siblings =
        job.meta.controller().filter(|it| it.kind == "CronJob").into_iter().flat_map(|it| view.dependents(&it.uid));
    let mut later = siblings.filter(|other| other.meta.created_before(now) > job.meta.created_before(now));
    later.any(|other| {
        let other = head(other);
        ["Complete", "Failed"].iter().any(|type_| condition(&other, type_)["status"] == "True")
    })
}

fn backup_symptoms(object: &Object, now: Timestamp) -> [Option<Symptom>; 2] {
    let value = json_of(object);
    let spec = &value["spec"];
    if spec["suspend"] == true {
        return [None, None];
    }
    let last = time_of(&value["status"]["lastSuccessfulTime"]);
    // A backup has until the one after it is due, but no more than six hours.
    let deadline = || {
        let (schedule, zone) =
            (Schedule::parse_stored(text(&spec["schedule"])).ok()?, time::zone(text(&spec["timeZone"])).ok()?);
        let due = schedule.next(last.or(object.meta.creation_timestamp)?, &zone)?;
        let grace = schedule.next(due, &zone)?.duration_since(due).clamp(RECENT, SignedDuration::from_hours(6));
        due.checked_add(grace).ok()
    };
    // A schedule that finds a time in the future takes a backup at once, which replaces that time if it succeeds.
    let is_undated = last.or(object.meta.creation_timestamp).is_some_and(|at| time::is_future(at, now))
        && value["status"]["active"] != true;
    let too_old = (is_undated || deadline().is_some_and(|deadline| now > deadline)).then(|| {
        let message = last.map_or("it has never completed a backup".to_owned(), |last| {
            format!("its last complete backup started at {}", time::rfc3339(last))
        });
        let cure = "take a backup with `copepod backup`, and look for the cause in the status of the BackupSchedule";
        Symptom::new(AlertRule::BACKUP_TOO_OLD, FindingSubject::of(object), message, cure)
    });
    [
        (condition(&value, "BackedUp")["status"] == "False").then(|| Symptom::of(AlertRule::BACKUP_FAILED, object)),
        too_old,
    ]
}

/// Apart from `symptoms`, because checking keys is too costly to repeat as often.
pub fn certificate_symptoms(view: &View, now: Timestamp) -> Vec<Symptom> {
    let watch = certificates::watch::CONTROLLER;
    let of_route = |key: Key| {
        let reasons = Some((watch.reconcile)(view, &key, now).reasons).filter(|reasons| !reasons.is_empty())?;
        let object = FindingSubject::of(view.object(&key)?);
        let cure = format!(
            "replace the certificate, or run `copepod why {object} -n {}` to see why it is not renewed",
            key.namespace()
        );
        Some(Symptom::new(AlertRule::CERTIFICATE, object, reasons.join("; "), &cure))
    };
    let of_ca = || {
        let map = view.get::<ConfigMap>("kube-system", "kube-root-ca.crt")?;
        let end = ServerCertificate::read(map.data.as_ref()?.get("ca.crt")?).ok()?.not_after;
        let message = format!("the cluster's CA expires at {}", time::rfc3339(end));
        let cure = "run `copepod ca rotate` before then; afterwards no node or client can connect";
        let is_near = end.duration_since(now) < SignedDuration::from_hours(90 * 24);
        is_near.then(|| Symptom::new(AlertRule::CA_EXPIRING, FindingSubject::of(map.object()), message, cure))
    };
    (watch.all)(view).into_iter().filter_map(of_route).chain(of_ca()).collect()
}
