//! Explains the parts on a walk, and decides which of their problems are causes and which only might be.

use copepod_api::{
    Object,
    resource::{NODES, PERSISTENT_VOLUME_CLAIMS, PODS, SERVICES},
};
use copepod_problems::{Alert, AlertRule, Cause, Finding};

use crate::{
    endpoints::{self, PortChecks},
    inquiry::Inquiry,
    isolation,
    node_troubles::{self, NodeTrouble},
    pods,
    scalable_workloads::ScalableWorkload,
    services,
    walk::{DependencyWalker, PartState, WalkPart},
    workloads,
};

/// What a broken node does to containers. The usual advice for these is wrong on such a node.
const CONTAINER_SYMPTOMS: [Cause; 6] = [
    Cause::ImagePulling,
    Cause::ImagePullFailed,
    Cause::StartFailed,
    Cause::Exited,
    Cause::LivenessProbeFailed,
    Cause::ReadinessProbeFailed,
];

/// What is known beside the view.
#[derive(Default)]
pub struct MeasuredFacts {
    /// The open alerts of the cluster. A diagnosis quotes them only for readers of their objects.
    pub alerts: Vec<Alert>,
    pub ports: PortChecks,
}

#[derive(Clone, Debug, PartialEq)]
pub struct TracedFinding {
    pub finding: Finding,
    pub role: FindingRole,
}

/// What a finding means for the object that was asked about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FindingRole {
    /// It is about a part without which the object cannot work.
    Cause,
    /// It is about the object, or the pods of a workload.
    Own,
    /// It is about a part that may still work.
    Suspect,
}

/// Adds the findings of the parts that an object needs, and returns the role of each finding of the inquiry so far.
pub fn explain<'a>(inquiry: &mut Inquiry<'a>, start: &'a Object, measured: &MeasuredFacts) -> Vec<FindingRole> {
    let mut roles = vec![FindingRole::Own; inquiry.findings.len()];
    let parts = DependencyWalker::new(inquiry.view, inquiry.now).walk(start);

    let mut broken_nodes = Vec::new();
    for part in parts.iter().filter(|part| part.object.key != start.key) {
        let can_be_cause = if part.object.key.resource == NODES {
            let is_broken = explain_node(inquiry, start, part, &measured.alerts);
            broken_nodes.extend(is_broken.then(|| part.object.key.name()));
            is_broken
        } else if part.object.key.resource == PERSISTENT_VOLUME_CLAIMS {
            explain_space(inquiry, part.object, &measured.alerts);
            false
        } else {
            explain_part(inquiry, part);
            part.state == PartState::Down
        };

        for finding in &inquiry.findings[roles.len()..] {
            let is_note = [Cause::Remark, Cause::Hidden, Cause::Waiting].contains(&finding.cause);
            roles.push(if can_be_cause && !is_note { FindingRole::Cause } else { FindingRole::Suspect });
        }
    }

    endpoints::explain(inquiry, start, &parts, &measured.ports);
    roles.resize(inquiry.findings.len(), FindingRole::Suspect);

    defer_to_nodes(inquiry, &broken_nodes);
    roles
}

/// Orders findings by their roles, and drops repetitions. `roles` may be missing for the last ones, which are `Own`.
pub fn ranked(start: &Object, findings: Vec<Finding>, roles: Vec<FindingRole>) -> Vec<TracedFinding> {
    let roles = roles.into_iter().chain(std::iter::repeat(FindingRole::Own));
    let mut traced: Vec<TracedFinding> = Vec::new();
    for (finding, role) in findings.into_iter().zip(roles) {
        if traced.iter().all(|known| known.finding != finding) {
            traced.push(TracedFinding { finding, role });
        }
    }

    // The pod of a silent node reports that, with advice that its reader can follow.
    let is_lost = |it: &TracedFinding, kind: &str| {
        it.finding.cause == Cause::NodeNotReady && it.finding.object.kind == kind && it.role != FindingRole::Suspect
    };
    if traced.iter().any(|it| is_lost(it, "Pod")) {
        traced.retain(|it| !is_lost(it, "Node"));
    }

    // Requests that a route or a Service does not pass on never reach a deeper part.
    let passes_requests = ["ingresses", "httproutes", "grpcroutes", "services"].contains(&&*start.key.resource.plural);
    traced.sort_by_key(|it| (!(passes_requests && it.role == FindingRole::Own), it.role));
    traced
}

/// Explains a Service, a workload or a group of pods.
fn explain_part<'a>(inquiry: &mut Inquiry<'a>, part: &WalkPart<'a>) {
    let object = part.object;
    let is_readable = (inquiry.may_read)(&object.key);
    if object.key.resource == SERVICES {
        if is_readable {
            services::explain(inquiry, object);
        }
        return;
    }

    // The Service of a stopped workload reports that.
    let is_stopped = ScalableWorkload::of(object).is_some_and(|workload| workload.is_stopped);
    if is_stopped || !inquiry.may_list(&PODS, object.key.namespace()) {
        return;
    }

    if is_readable && part.state != PartState::Up && object.key.resource != PODS {
        workloads::explain(inquiry, object);
    } else {
        pods::explain_all(inquiry, part.pods.clone());
    }
    if is_readable {
        isolation::explain_client(inquiry, object);
    }
}

/// Reports the troubles of a node, and returns whether they explain the failure of the start.
fn explain_node(inquiry: &mut Inquiry<'_>, start: &Object, part: &WalkPart<'_>, alerts: &[Alert]) -> bool {
    if !inquiry.may_list(&PODS, start.key.namespace()) {
        return false;
    }

    let mut troubles = NodeTrouble::all(part.object, alerts);
    troubles.retain(|trouble| *trouble != NodeTrouble::TakesNoPods || part.state != PartState::Up);
    node_troubles::explain(inquiry, part.object, &troubles);

    part.state == PartState::Down && troubles.iter().any(|trouble| trouble.fatal_alert().is_some())
}

/// Reports that a volume with a size of its own is running out of space.
fn explain_space(inquiry: &mut Inquiry<'_>, claim: &Object, alerts: &[Alert]) {
    let is_meant = |alert: &&Alert| {
        alert.name == AlertRule::VOLUME_FILLING.name && alert.ended.is_none() && alert.object.key() == claim.key
    };
    if let Some(alert) = alerts.iter().find(is_meant).filter(|_| (inquiry.may_read)(&claim.key)) {
        inquiry.findings.push(Finding::new(Cause::Alert, claim, alert.message.as_str()).cure(alert.cure.as_str()));
    }
}

/// Replaces the advice for the containers on these nodes.
fn defer_to_nodes(inquiry: &mut Inquiry<'_>, broken_nodes: &[&str]) {
    let view = inquiry.view;
    for finding in inquiry.findings.iter_mut().filter(|finding| CONTAINER_SYMPTOMS.contains(&finding.cause)) {
        let node = view.object(&finding.object.key()).and_then(|pod| pod.node.as_deref());
        if let Some(node) = node.filter(|node| broken_nodes.contains(node)) {
            finding.cures = vec![format!("fix the problem of node {node} first")];
        }
    }
}
