//! Turns the risks that a rehearsal has found into alerts, findings and warnings.

use copepod_alerts::{AlertRule, Symptom};
use copepod_api::{Key, Object, resource::NODES};
use copepod_problems::{Cause, Finding, FindingSubject, LossOutcome, NodeLoss, WorkloadLoss};

/// How many risks `why` and the warnings of a change list.
const RISKS_SHOWN_MAX: usize = 3;

/// Replicas on one node are an alert about their workload. Missing room usually affects many workloads, so it is one alert
/// about the node. That alert lists no workload, because its readers may not be allowed to read them.
pub fn symptoms(loss: &NodeLoss) -> Vec<Symptom> {
    let rule = AlertRule::CANNOT_LOSE_NODE;
    let node = loss.node.as_str();

    let mut symptoms = Vec::new();
    for entry in loss.workloads.iter().filter(|entry| entry.is_concentrated) {
        let message = format!("all {} replicas are on node {node}, and stop together if it fails", entry.lost);
        symptoms.push(Symptom::new(rule, entry.workload.clone(), message, &loss.advice_for(entry)));
    }

    if let Some(entry) = loss.workloads.iter().find(|entry| entry.has_no_room()) {
        let message = match entry.outcome {
            LossOutcome::NoRoom => "if it fails, the other nodes have no room for some of its pods",
            _ => "if it fails, the other nodes have no room for the memory that its pods use",
        };
        let advice = format!("{}; `copepod plan --lose {node}` shows the details", loss.advice_for(entry));
        let subject = FindingSubject::new(&Key::new(NODES, "", node), "Node");
        symptoms.push(Symptom::new(rule, subject, message.to_owned(), &advice));
    }
    symptoms
}

/// The risks that concern a node or a workload. They are remarks, because nothing has failed yet.
pub fn findings(object: &Object, losses: &[NodeLoss]) -> Vec<Finding> {
    let own = risks(losses).filter(|(_, entry)| object.key.resource == NODES || entry.workload.key() == object.key);

    own.take(RISKS_SHOWN_MAX)
        .map(|(loss, entry)| Finding::new(Cause::Remark, object, describe(loss, entry)).cure(loss.advice_for(entry)))
        .collect()
}

/// One warning for each workload, however many nodes put it at risk.
pub fn warnings(losses: &[NodeLoss]) -> Vec<String> {
    let mut risks: Vec<_> = risks(losses).collect();
    risks.sort_by(|(_, one), (_, other)| one.workload.cmp(&other.workload));
    risks.dedup_by(|(_, one), (_, other)| one.workload == other.workload);

    let mut warnings = Vec::new();
    for (loss, entry) in risks.iter().take(RISKS_SHOWN_MAX) {
        warnings.push(format!("after this change, {}. To fix this, {}", describe(loss, entry), loss.advice_for(entry)));
    }
    if let Some((loss, _)) = risks.get(RISKS_SHOWN_MAX) {
        warnings.push(format!("more workloads are affected; run `copepod plan --lose {}`", loss.node));
    }
    warnings
}

fn risks(losses: &[NodeLoss]) -> impl Iterator<Item = (&NodeLoss, &WorkloadLoss)> {
    losses.iter().flat_map(|loss| loss.workloads.iter().filter(|it| it.is_at_risk()).map(move |entry| (loss, entry)))
}

fn describe(loss: &NodeLoss, entry: &WorkloadLoss) -> String {
    format!("if {} fails, {}", loss.node, entry.describe())
}

#[cfg(test)]
mod tests {
    use copepod_api::resource::DEPLOYMENTS;

    use super::*;

    fn entry(name: &str, outcome: LossOutcome, is_concentrated: bool) -> WorkloadLoss {
        let workload = FindingSubject::new(&Key::new(DEPLOYMENTS, "shop", name), "Deployment");
        WorkloadLoss { workload, lost: 2, outcome, is_concentrated, ..WorkloadLoss::default() }
    }

    #[test]
    fn missing_room_is_one_alert_that_reveals_no_workload() {
        let workloads = vec![
            entry("api", LossOutcome::NoRoom, false),
            entry("search", LossOutcome::ShortOfMemory, false),
            entry("web", LossOutcome::Restarts, true),
            entry("db", LossOutcome::Tied, false),
        ];
        let loss = NodeLoss { node: "n1".to_owned(), workloads, ..NodeLoss::default() };

        let symptoms = symptoms(&loss);
        let subjects: Vec<String> = symptoms.iter().map(|it| it.object.to_string()).collect();
        assert_eq!(subjects, ["deployment/web", "node/n1"]);
        assert!(!format!("{:?}", symptoms[1].text).contains("deployment/"));

        assert_eq!(warnings(&[loss.clone(), NodeLoss { node: "n2".to_owned(), ..loss }]).len(), 3);
    }
}
