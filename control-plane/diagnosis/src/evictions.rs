//! The pods that nodes have evicted recently, for `why` and for alerts.
//!
//! An eviction leaves two records, and either may be missing. The pod's status is deleted with the pod, which a
//! StatefulSet does at once. The event outlasts the pod, but is dropped if the cluster cannot store it at that moment.

use std::collections::BTreeMap;

use copepod_api::{
    CollectMap, Key, Object, PodPhase, Resource, Timestamp, events,
    k8s_openapi::api::core::v1::{Event, Pod},
    resource::{CRON_JOBS, DAEMON_SETS, DEPLOYMENTS, EVENTS, JOBS, NODES, PODS, REPLICA_SETS, STATEFUL_SETS},
    time::SignedDuration,
};
use copepod_problems::{Cause, Finding, FindingSubject};
use copepod_store::View;
use serde::Deserialize;

use crate::{inquiry::Inquiry, terms::is_of_compose};

/// The reason of an evicted pod, and of the event about it.
pub const EVICTED: &str = "Evicted";

/// For how long `why` mentions an eviction.
const EXPLAINED_FOR: SignedDuration = SignedDuration::from_hours(1);

/// How many evictions `why` lists for one object.
const EXPLAINED_MAX: usize = 3;

const WORKLOAD_KINDS: [(&str, Resource); 6] = [
    ("ReplicaSet", REPLICA_SETS),
    ("Deployment", DEPLOYMENTS),
    ("StatefulSet", STATEFUL_SETS),
    ("DaemonSet", DAEMON_SETS),
    ("Job", JOBS),
    ("CronJob", CRON_JOBS),
];

/// A pod that its node has evicted. The pod and its workload may have been deleted since.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecentEviction {
    pub pod: FindingSubject,
    /// The workload that people know the pod by, or the pod itself if it has none.
    pub workload: FindingSubject,
    pub node: String,
    /// The cause, as the node has worded it.
    pub message: String,
    pub at: Timestamp,
    /// The status of the pod reports the eviction. An event alone may be forged by anyone who can create events.
    pub is_confirmed: bool,
}

/// Returns the evictions within `period` before `now`, the latest first.
pub fn recent_evictions(
    view: &View,
    namespace: Option<&str>,
    period: SignedDuration,
    now: Timestamp,
) -> Vec<RecentEviction> {
    let is_recent = |at: Timestamp| now.duration_since(at).abs() < period;

    let new_events = view.objects(&EVENTS, namespace).filter(|it| it.meta.creation_timestamp.is_some_and(is_recent));
    let of_events = new_events.filter_map(|event| from_event(view, event));
    let of_pods = view.objects(&PODS, namespace).filter_map(|pod| from_pod(view, pod));

    // The pod's own record comes last and wins, because it identifies the workload with agents of any version.
    let by_uid: BTreeMap<String, RecentEviction> = of_events.chain(of_pods).collect_map();

    let mut evictions: Vec<RecentEviction> = by_uid.into_values().filter(|eviction| is_recent(eviction.at)).collect();
    evictions.sort_by_key(|eviction| std::cmp::Reverse(eviction.at));
    evictions
}

/// Returns what to do about an eviction. The message has the kubelet's wording, and is all that a pod's status keeps.
pub fn eviction_fix(view: &View, pod_or_workload: &Key, message: &str) -> &'static str {
    let is_of_compose = view.object(pod_or_workload).is_some_and(|object| is_of_compose(object));
    if message.contains("resource: memory") && is_of_compose {
        "if it leaks, set `mem_limit`, so that it restarts before the node runs short; if it needs that much, set \
         `mem_reservation` and add memory or a node"
    } else if message.contains("resource: memory") {
        "if it leaks, set resources.limits.memory, so that it restarts before the node runs short; if it needs that \
         much, request it and add memory or a node"
    } else if message.contains("resource: pids") {
        "find out why it starts so many processes or threads, or lower the agent's podPidsLimit"
    } else if message.contains("resource: ") {
        "make it delete its temporary files, or keep them in a volume on a disk with enough space"
    } else if message.contains("limit") {
        "make it write less, or raise that limit"
    } else {
        "run `copepod why` on the node to see what it is short of"
    }
}

/// Adds the recent evictions of a workload's pods, or those on a node.
pub(crate) fn explain(inquiry: &mut Inquiry<'_>, object: &Object) {
    let subject = FindingSubject::of(object);
    let namespace = Some(object.key.namespace()).filter(|namespace| !namespace.is_empty());

    let mut evictions = recent_evictions(inquiry.view, namespace, EXPLAINED_FOR, inquiry.now);
    evictions.retain(|eviction| {
        let is_related = match namespace {
            Some(_) => eviction.workload == subject,
            None => eviction.node == subject.name,
        };
        let is_reported =
            inquiry.findings.iter().any(|it| it.object == eviction.pod && it.cause == Cause::RejectedByNode);
        let may_read = [PODS, EVENTS].iter().all(|resource| inquiry.may_list(resource, &eviction.pod.namespace));
        is_related && !is_reported && may_read
    });

    // Forged events must not displace a node's real evictions. The newest stays, because a StatefulSet's has only an event.
    if namespace.is_none()
        && let Some(older) = evictions.get_mut(1..)
    {
        older.sort_by_key(|eviction| !eviction.is_confirmed);
    }

    for eviction in evictions.into_iter().take(EXPLAINED_MAX) {
        let message = format!("evicted from node {}: {}", eviction.node, eviction.message);
        let fix = eviction_fix(inquiry.view, &eviction.workload.key(), &eviction.message);
        let finding = Finding::new(Cause::RejectedByNode, object, message).cure(fix);
        inquiry.findings.push(Finding { object: eviction.pod, past: Some(eviction.at), ..finding });
    }
}

/// Reads the eviction that an event reports, with the uid of the pod.
fn from_event(view: &View, object: &Object) -> Option<(String, RecentEviction)> {
    #[derive(Deserialize)]
    struct Head {
        reason: Option<String>,
    }
    if object.part::<Head>().ok()?.reason? != EVICTED {
        return None;
    }

    let event: Event = object.decoded().ok()?;
    if event.involved_object.kind.as_deref() != Some("Pod") {
        return None;
    }

    let node = event.source.as_ref()?.host.clone()?;
    view.object(&Key::new(NODES, "", node.as_str()))?;

    let key = Key::new(PODS, object.key.namespace(), event.involved_object.name.as_deref()?);
    let pod = FindingSubject::new(&key, "Pod");
    let related = event.related.as_ref();
    let workload = related.and_then(|it| workload(view, &pod.namespace, it.kind.as_deref()?, it.name.as_deref()?));

    let eviction = RecentEviction {
        workload: workload.or_else(|| workload_of(view, view.object(&key)?)).unwrap_or_else(|| pod.clone()),
        node,
        message: events::message(&event).to_owned(),
        at: events::last_time(&event)?,
        pod,
        is_confirmed: false,
    };
    Some((event.involved_object.uid?, eviction))
}

/// Reads the eviction that a pod's status reports, with the uid of the pod.
fn from_pod(view: &View, object: &Object) -> Option<(String, RecentEviction)> {
    if object.facts().phase != PodPhase::Failed {
        return None;
    }

    let status = object.decoded::<Pod>().ok()?.status.filter(|status| status.reason.as_deref() == Some(EVICTED))?;
    let changes = status.conditions.iter().flatten().filter_map(|it| Some(it.last_transition_time.as_ref()?.0));

    let eviction = RecentEviction {
        pod: FindingSubject::of(object),
        workload: workload_of(view, object).unwrap_or_else(|| FindingSubject::of(object)),
        node: object.node.as_deref()?.to_owned(),
        at: changes.max().or(object.meta.creation_timestamp)?,
        message: status.message.unwrap_or_default(),
        is_confirmed: true,
    };
    Some((object.meta.uid.to_string(), eviction))
}

fn workload_of(view: &View, pod: &Object) -> Option<FindingSubject> {
    let owner = pod.meta.controller()?;
    workload(view, pod.key.namespace(), &owner.kind, &owner.name)
}

/// Returns the workload with this name, or its controller if it has one: the Deployment of a ReplicaSet, or the CronJob
/// of a Job.
fn workload(view: &View, namespace: &str, kind: &str, name: &str) -> Option<FindingSubject> {
    let named = subject(namespace, kind, name)?;
    let owner = view.object(&named.key()).and_then(|object| object.meta.controller());

    owner.and_then(|owner| subject(namespace, &owner.kind, &owner.name)).or(Some(named))
}

fn subject(namespace: &str, kind: &str, name: &str) -> Option<FindingSubject> {
    let (_, resource) = WORKLOAD_KINDS.into_iter().find(|(known, _)| *known == kind)?;
    Some(FindingSubject::new(&Key::new(resource, namespace, name), kind))
}
