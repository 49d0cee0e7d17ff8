//! Turns a diagnosis into the message and the hint of an alert.
//!
//! The deepest cause supplies the hint. A problem that only might be the cause gets conditional advice. The text is sent
//! to receivers, so it has no logs, and nothing else that a container has said.

use copepod_api::{Key, Timestamp, k8s_openapi::api::core::v1::Pod, pod};
use copepod_diagnosis::{FindingRole, MeasuredFacts, TracedFinding, trace};
use copepod_problems::{AlertRule, Cause, Finding};
use copepod_store::View;

use crate::{
    coincidences,
    rules::{REPLICAS_NOT_READY, Symptom},
    sites::is_site_alert,
};

/// The alerts of workloads that a problem of another part can explain.
const OF_FAILING_PODS: [AlertRule; 5] = [
    AlertRule::CRASH_LOOP,
    AlertRule::POD_PENDING,
    AlertRule::POD_NOT_READY,
    AlertRule::ROLLOUT_STUCK,
    REPLICAS_NOT_READY,
];

/// These causes are outside the application, or have advice about its rollout.
const SUFFICIENT_CAUSES: [Cause; 8] = [
    Cause::NodeNotReady,
    Cause::NodeUnhealthy,
    Cause::PortConflict,
    Cause::NotServed,
    Cause::Refused,
    Cause::Suspended,
    Cause::RolledBack,
    Cause::RolloutStuck,
];

/// How many findings, and how many suspects, a text mentions.
const MENTIONED_MAX: usize = 2;

/// Returns whether an alert can be the effect of a problem of another part.
pub(crate) fn can_be_effect(name: &str) -> bool {
    is_site_alert(name) || OF_FAILING_PODS.iter().any(|rule| rule.name == name)
}

/// Returns whether a finding makes it needless to mention suspects and coincidences.
pub(crate) fn is_sufficient(TracedFinding { finding, role }: &TracedFinding) -> bool {
    *role != FindingRole::Suspect && finding.past.is_none() && SUFFICIENT_CAUSES.contains(&finding.cause)
}

/// What the diagnosis of a symptom is based on.
pub(crate) struct Explainer<'a> {
    pub view: &'a View,
    pub symptom: &'a Symptom,
    pub measured: &'a MeasuredFacts,
    /// When the symptom was detected.
    pub since: Timestamp,
    pub now: Timestamp,
}

impl Explainer<'_> {
    /// Returns the message and the hint, or `None` if nothing is found. `fallback` is the hint without a cause.
    pub fn text(&self, may_read: &dyn Fn(&Key) -> bool, fallback: String) -> Option<(String, String)> {
        let (suspects, found): (Vec<TracedFinding>, Vec<TracedFinding>) =
            self.findings(may_read).into_iter().partition(|it| it.role == FindingRole::Suspect);
        let shown = &found[..found.len().min(MENTIONED_MAX)];
        let mut messages: Vec<String> = shown.iter().map(|it| self.sentence(&it.finding)).collect();

        // The findings after a cause are its effects.
        let cause = shown.iter().position(|it| it.role == FindingRole::Cause && !it.finding.cures.is_empty());
        let advising = cause.map_or(shown, |index| &shown[..=index]);
        let mut hints: Vec<String> = advising.iter().flat_map(|it| it.finding.cures.clone()).collect();
        let needs_guesses = !advising.iter().any(is_sufficient);

        let has_fix = !hints.is_empty();
        for TracedFinding { finding, .. } in suspects.iter().filter(|_| needs_guesses).take(MENTIONED_MAX) {
            messages.push(self.sentence(finding));
            hints.extend(finding.cures.first().map(|cure| format!("if {} is the cause, {cure}", finding.object)));
        }
        if !has_fix {
            hints.push(if hints.is_empty() { fallback } else { format!("otherwise, {fallback}") });
        }

        if needs_guesses {
            let Symptom { rule, object, .. } = self.symptom;
            for (fact, advice) in coincidences::all(self.view, rule.name, &object.key(), self.since, self.now) {
                messages.push(fact);
                hints.push(advice);
            }
        }
        (!messages.is_empty()).then(|| (messages.join("; "), hints.join("; ")))
    }

    /// Returns the findings that bear on the symptom, the most useful first.
    fn findings(&self, may_read: &dyn Fn(&Key) -> bool) -> Vec<TracedFinding> {
        let rule = self.symptom.rule;
        let mut findings = trace(self.view, &self.symptom.source, may_read, self.measured, self.now);
        let is_note = |it: &Finding| it.cause == Cause::Waiting && it.cures.is_empty();

        // What the controller of a route waits for, such as a certificate, is rarely why its site fails.
        let is_of_site = is_site_alert(rule.name);
        for traced in findings.iter_mut().filter(|it| is_of_site && it.finding.cause == Cause::Waiting) {
            traced.role = FindingRole::Suspect;
        }

        findings.retain(|TracedFinding { finding, role }| match role {
            _ if [Cause::Hidden, Cause::Remark].contains(&finding.cause) => false,
            FindingRole::Own => rule != AlertRule::OOM_KILLED || finding.cause == Cause::OutOfMemory,
            _ if !can_be_effect(rule.name) || is_note(finding) => false,
            _ => finding.past.is_none_or(|at| coincidences::is_near(at, self.since) || at > self.since),
        });
        findings.sort_by_key(|traced| {
            // Requests that a route does not pass on never reach a deeper part.
            let blocks_route = is_of_site && traced.role == FindingRole::Own && is_sufficient(traced);

            let TracedFinding { finding, role } = traced;
            let is_waiting = *role == FindingRole::Suspect && finding.cause == Cause::Waiting;
            let is_minor = is_note(finding) || is_waiting;
            (!blocks_route, *role, finding.past.is_some(), is_minor, finding.cause == Cause::RolloutStuck)
        });
        findings
    }

    fn sentence(&self, finding: &Finding) -> String {
        // Probes and the runtime may quote Secrets.
        let message = match finding.cause {
            Cause::ReadinessProbeFailed => "running but not ready".to_owned(),
            Cause::LivenessProbeFailed => "killed after a failed probe".to_owned(),
            Cause::StartFailed => "failed to start".to_owned(),
            // The scheduler's summary has the causes.
            Cause::Unschedulable => match scheduler_summary(self.view, finding) {
                Some(summary) => format!("not scheduled: {summary}"),
                None => finding.message.clone(),
            },
            _ => finding.message.clone(),
        };

        let message = message.trim_end_matches('.').to_owned();
        let object = Some(&finding.object).filter(|it| **it != self.symptom.object).map(|it| format!("{it}: "));
        let container = finding.container.as_ref().map(|name| format!("container {name}: "));
        [object, container, Some(message)].into_iter().flatten().collect()
    }
}

/// The message of the pod's condition, if the finding quotes it.
fn scheduler_summary(view: &View, finding: &Finding) -> Option<String> {
    let pod = view.object(&finding.object.key())?.decoded::<Pod>().ok()?;
    let condition =
        pod::status::condition(&pod, "PodScheduled").filter(|it| it.reason.as_deref() == Some("Unschedulable"))?;
    condition.message.clone().filter(|summary| finding.details.contains(summary))
}
