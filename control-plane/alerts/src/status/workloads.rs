//! Reads the few fields of workloads that an overview needs. It reads no pods, which keeps it fast.

use std::collections::BTreeMap;

use copepod_api::{
    Object,
    compose::{ONE_OFF_LABEL, tasks::FINISHED_PODS_ANNOTATION},
    resource::{CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, JOBS, STATEFUL_SETS},
    stops::STOPPED,
};
use copepod_problems::{FindingSubject, ReadyCount};
use copepod_store::View;
use serde::Deserialize;

use super::StatusQuestion;

pub(super) struct Workload<'a> {
    pub object: &'a Object,
    pub subject: FindingSubject,
    pub pod_labels: BTreeMap<String, String>,
    /// The pods that should run permanently.
    pub pods: ReadyCount,
    pub is_stopped: bool,
    /// The replicas that it had before `copepod stop`, if that has stopped it. They are 0 for kinds without replicas.
    pub stopped_replicas: Option<usize>,
}

/// Returns the workloads, ordered by namespace.
pub(super) fn all<'a>(question: &StatusQuestion<'a>) -> Vec<Workload<'a>> {
    let mut workloads = Vec::new();
    for resource in [DEPLOYMENTS, STATEFUL_SETS, DAEMON_SETS, CRON_JOBS, JOBS] {
        let objects = question.objects(&resource).into_iter().filter(|object| !is_single_run(object));
        workloads.extend(objects.filter_map(|object| read(question.view, object)));
    }

    workloads.sort_by(|a, b| a.subject.namespace.cmp(&b.subject.namespace));
    workloads
}

/// Returns one namespace's part of the result of `all`.
pub(super) fn in_namespace<'w, 'a>(workloads: &'w [Workload<'a>], namespace: &str) -> &'w [Workload<'a>] {
    let start = workloads.partition_point(|workload| workload.subject.namespace.as_str() < namespace);
    let end = workloads.partition_point(|workload| workload.subject.namespace.as_str() <= namespace);
    &workloads[start..end]
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Head {
    kind: String,
    spec: Spec,
    status: Status,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Spec {
    replicas: Option<usize>,
    suspend: bool,
    template: Template,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Template {
    metadata: Metadata,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Metadata {
    labels: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Status {
    ready_replicas: usize,
    number_ready: usize,
    desired_number_scheduled: usize,
}

/// Returns whether an object is a run of a CronJob, or of `copepod run`.
fn is_single_run(object: &Object) -> bool {
    object.key.resource == JOBS
        && (object.meta.controller().is_some() || object.meta.labels.contains_key(ONE_OFF_LABEL))
}

fn read<'a>(view: &View, object: &'a Object) -> Option<Workload<'a>> {
    let Head { kind, spec, status } = object.part().ok()?;
    let wanted = spec.replicas.unwrap_or(status.desired_number_scheduled);
    let total = wanted.saturating_sub(finished_pods(view, object));
    let ready = status.ready_replicas.max(status.number_ready).min(total);
    let stop_mark = object.meta.annotations.get(STOPPED).filter(|_| wanted == 0);

    Some(Workload {
        object,
        subject: FindingSubject::new(&object.key, &kind),
        pod_labels: spec.template.metadata.labels,
        pods: ReadyCount { ready, total },
        is_stopped: spec.replicas == Some(0) || spec.suspend || stop_mark.is_some(),
        stopped_replicas: stop_mark.map(|record| usize::from(record.parse::<u16>().unwrap_or(0))),
    })
}

/// Counts the replicas of a Compose service that have finished their work, and are not expected to be ready.
fn finished_pods(view: &View, workload: &Object) -> usize {
    let sets = view.dependents(&workload.meta.uid);
    let records = sets.filter_map(|set| set.meta.annotations.get(FINISHED_PODS_ANNOTATION));
    records.map(|names| names.split_terminator(',').count()).sum()
}
