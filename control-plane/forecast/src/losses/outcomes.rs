//! Reads from a fork what has become of the workloads of a lost node.

use std::collections::BTreeMap;

use copepod_api::{
    Object, Timestamp,
    csi::VOLUME_ATTACHMENTS,
    json::{self, list_at, text_at},
    persistent_volumes,
};
use copepod_controllers::{nodes::node_lifecycle, storage::claim_users, workloads::compose::host_paths};
use copepod_problems::{FindingSubject, LossOutcome, WorkloadLoss};
use copepod_store::View;

use crate::{fork::Fork, owners};

/// The cluster before and after the loss of a node.
struct Comparison<'a> {
    before: &'a View,
    after: &'a View,
    node: &'a str,
    lost_at: Timestamp,
}

pub fn of_only_node(view: &View, node: &str) -> Vec<WorkloadLoss> {
    let workloads = by_workload(view, view.pods_on(node).map(|pod| &**pod));
    let entries = workloads.into_iter().map(|(workload, pods)| WorkloadLoss {
        workload,
        lost: pods.len(),
        outcome: LossOutcome::Tied,
        reason: "no other node is Ready".to_owned(),
        ..WorkloadLoss::default()
    });
    entries.collect()
}

pub fn on_fork(before: &View, fork: &Fork<'_>, node: &str, lost_at: Timestamp) -> Vec<WorkloadLoss> {
    let preempted = fork.preempted.iter().filter_map(|key| before.object(key));
    let lost = before.pods_on(node).chain(preempted.filter(|pod| pod.node.as_deref() != Some(node)));

    let comparison = Comparison { before, after: &fork.view, node, lost_at };
    let workloads = by_workload(before, lost.map(|pod| &**pod));
    workloads.into_iter().map(|(workload, pods)| comparison.assess(workload, &pods)).collect()
}

fn by_workload<'v>(view: &View, pods: impl Iterator<Item = &'v Object>) -> BTreeMap<FindingSubject, Vec<&'v Object>> {
    let mut workloads: BTreeMap<FindingSubject, Vec<&Object>> = BTreeMap::new();
    for pod in pods.filter(|pod| owners::is_replica(pod)) {
        workloads.entry(owners::workload_of(view, pod)).or_default().push(pod);
    }
    workloads
}

impl Comparison<'_> {
    /// `lost` has at least one pod.
    fn assess(&self, workload: FindingSubject, lost: &[&Object]) -> WorkloadLoss {
        let mut entry = WorkloadLoss { workload, lost: lost.len(), ..WorkloadLoss::default() };
        entry.claims = lost.iter().flat_map(|pod| claim_users::claims_if_named(pod, "\"claimName\"")).collect();

        let mut pending = Vec::new();
        let mut n_elsewhere = 0;

        for pod in owners::pods_of(self.after, owners::workload_uid(self.before, lost[0])) {
            let is_new = self.before.object(&pod.key).is_none_or(|old| old.meta.uid != pod.meta.uid);
            match destination(pod) {
                Some(node) if node == self.node => {}
                Some(node) if is_new => {
                    let created = pod.meta.creation_timestamp.unwrap_or(self.lost_at);
                    entry.delay_seconds = entry.delay_seconds.max(created.as_second() - self.lost_at.as_second());
                    entry.replacements.push(node.to_owned());
                }
                Some(_) => {
                    n_elsewhere += 1;
                    entry.surviving += usize::from(pod.facts().is_ready);
                }
                None if is_new => pending.push(pod),
                None => {}
            }
        }
        entry.replacements.sort_unstable();

        // The fork has no CSI driver, which would refuse to attach the volume a second time.
        if lost.iter().any(|pod| self.has_attached_volume(pod)) {
            let reason = format!("its volume stays attached {}", self.until_confirmed());
            return WorkloadLoss { outcome: LossOutcome::Waits, reason, replacements: Vec::new(), ..entry };
        }

        (entry.outcome, entry.reason) = self.classify(&entry, lost, &pending);
        entry.is_concentrated = n_elsewhere == 0
            && entry.outcome != LossOutcome::Tied
            && lost.len() > 1
            && lost.iter().all(|pod| pod.node.as_deref() == Some(self.node))
            && self.wants_several(&entry.workload);
        entry
    }

    /// The first rule that applies decides.
    fn classify(&self, entry: &WorkloadLoss, lost: &[&Object], pending: &[&Object]) -> (LossOutcome, String) {
        let kind = entry.workload.kind.as_str();
        if entry.n_unreplaced() == 0 {
            return (LossOutcome::Restarts, String::new());
        }
        if kind == "Pod" {
            return match lost[0].meta.controller() {
                Some(owner) => (LossOutcome::Unknown, format!("its owner, pod {}, decides what follows", owner.name)),
                None => (LossOutcome::Tied, "it has no controller".to_owned()),
            };
        }
        if let Some(reason) = lost.iter().find_map(|pod| self.tie(pod)) {
            return (LossOutcome::Tied, reason);
        }
        if !matches!(kind, "Deployment" | "ReplicaSet" | "ReplicationController" | "StatefulSet") {
            return (LossOutcome::Unknown, "its operator replaces its pods".to_owned());
        }

        if let Some((pod, why)) = pending.iter().find_map(|pod| Some((*pod, unschedulable(pod)?))) {
            if entry.surviving > 0 && keeps_replicas_apart(pod) {
                return (LossOutcome::Reduced, "its placement rules or host ports leave no other node".to_owned());
            }
            return (LossOutcome::NoRoom, why.trim_end_matches('.').to_owned());
        }

        let is_kept = lost.iter().filter_map(|pod| self.after.object(&pod.key)).any(|pod| !pod.meta.is_terminating());
        let reason = if is_kept {
            "its tolerations, or the node's offline grace, keep it on the node".to_owned()
        } else if kind == "StatefulSet" || !pending.is_empty() {
            format!("the old pod may still be running, so the new one waits {}", self.until_confirmed())
        } else {
            "no replacement starts on another node; check its quota, admission policies and tolerations".to_owned()
        };
        (LossOutcome::Waits, reason)
    }

    /// Why a pod of the lost node can run nowhere else.
    fn tie(&self, pod: &Object) -> Option<String> {
        if pod.node.as_deref() != Some(self.node) {
            return None;
        }
        if let Some(reason) = host_paths::reason_to_stay(self.before, pod) {
            return Some(reason);
        }
        if !node_lifecycle::is_tied_to_node(self.before, pod) {
            return None;
        }

        let volumes = claim_users::volumes_of(self.before, pod);
        if volumes.iter().any(|volume| volume.spec.as_ref().and_then(persistent_volumes::local).is_some()) {
            return Some(format!("its local volume is on {}", self.node));
        }
        Some(format!("its placement rules or volumes allow only {}", self.node))
    }

    /// Whether the pod has a volume that is attached to the lost node, and cannot be attached to a second one.
    fn has_attached_volume(&self, pod: &Object) -> bool {
        if self.before.count(&VOLUME_ATTACHMENTS) == 0 {
            return false;
        }

        claim_users::volumes_of(self.before, pod).iter().any(|volume| {
            let mut modes = volume.spec.iter().flat_map(|spec| spec.access_modes.iter().flatten());
            let mut attachments = self.before.objects(&VOLUME_ATTACHMENTS, None).map(|it| it.value());
            !modes.any(|mode| mode.ends_with("Many"))
                && attachments.any(|it| {
                    text_at(it, "spec.nodeName") == self.node
                        && text_at(it, "spec.source.persistentVolumeName") == volume.key().name()
                })
        })
    }

    /// A single replica has two pods during a rollout, so the pods are not counted.
    fn wants_several(&self, workload: &FindingSubject) -> bool {
        self.before.object(&workload.key()).is_some_and(|it| json::find_number(it.value(), "spec.replicas") > Some(1))
    }

    fn until_confirmed(&self) -> String {
        format!("until {} returns or is deleted", self.node)
    }
}

/// The pod's node, or the one on which the scheduler waits for the pod's new volumes.
fn destination(pod: &Object) -> Option<&str> {
    pod.node.as_deref().or_else(|| json::find_text(pod.value(), "status.nominatedNodeName")).filter(|it| !it.is_empty())
}

/// The scheduler's message about a pod that fits on no node.
fn unschedulable(pod: &Object) -> Option<&str> {
    let mut conditions = list_at(pod.value(), "status.conditions").iter();
    conditions.find(|it| text_at(it, "reason") == "Unschedulable").map(|it| text_at(it, "message"))
}

/// Whether the pod has a rule that limits how many replicas share a node or a zone.
fn keeps_replicas_apart(pod: &Object) -> bool {
    let spec = json::at(pod.value(), "spec");
    let mut ports = list_at(spec, "containers").iter().flat_map(|container| list_at(container, "ports"));
    let mut spreads = list_at(spec, "topologySpreadConstraints").iter();

    json::has(spec, "affinity.podAntiAffinity.requiredDuringSchedulingIgnoredDuringExecution")
        || spreads.any(|spread| text_at(spread, "whenUnsatisfiable") == "DoNotSchedule")
        || ports.any(|port| json::find_number(port, "hostPort") > Some(0))
}
