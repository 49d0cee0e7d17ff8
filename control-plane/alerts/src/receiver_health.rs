//! Monitors the delivery of alerts.
//!
//! A failing receiver is an alert about its Secret, so only the readers of that Secret can list it, and no other
//! namespace is notified. The failing receiver is owed that alert too, which tests it until it works again.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{Key, Timestamp, resource::SECRETS};
use copepod_problems::{
    ALERTS_NAMESPACE, Alert, AlertReceiver, AlertRule, AlertSeverity, FindingSubject, ReceiverFormat,
};

use crate::{ledger::AlertLedger, rules::Symptom, settings::namespace_of};

/// The rule for the receivers of a namespace, whose alerts still reach the receivers of the cluster.
const OF_NAMESPACE: AlertRule = AlertRule { severity: AlertSeverity::Warning, ..AlertRule::RECEIVER_FAILING };

/// Returns a symptom for each receiver that is invalid or whose last delivery failed.
pub fn receiver_symptoms(
    receivers: &BTreeMap<String, Result<AlertReceiver, String>>,
    errors: &BTreeMap<String, String>,
) -> Vec<Symptom> {
    let mut symptoms = Vec::new();
    for (id, receiver) in receivers {
        let message = match (receiver, errors.get(id)) {
            // The reason may quote the Secret.
            (Err(_), _) => format!("the receiver {id} is invalid and is not used; `copepod alerts` shows why"),
            (Ok(_), Some(error)) => format!("delivery to the receiver {id} is failing: {error}"),
            (Ok(_), None) => continue,
        };

        let fix = "fix the destination, or replace the receiver with `copepod alerts add-receiver`";
        symptoms.push(Symptom::new(rule_for(id), receiver_subject(id), message, fix));
    }
    symptoms
}

/// Returns whether a namespace, or else the cluster, has receivers of its own for alerts, and none of them works.
pub fn alerts_reach_nobody(
    receivers: &BTreeMap<String, Result<AlertReceiver, String>>,
    namespace: Option<&str>,
    is_unreachable: &dyn Fn(&str) -> bool,
) -> bool {
    let mut has_failure = false;
    for (id, receiver) in receivers.iter().filter(|(id, _)| namespace_of(id) == namespace) {
        match receiver {
            Ok(receiver) if receiver.format == ReceiverFormat::Heartbeat => (),
            Ok(_) if !is_unreachable(id) => return false,
            _ => has_failure = true,
        }
    }
    has_failure
}

/// Returns the message that tests a failing receiver which is owed nothing, for example because of a silence. The
/// message reports the end of the failure, which is true if it arrives.
///
/// Returns `None` if the receiver has accepted the alert about its own failure, which already proves that it works.
pub fn recovery_probe(ledger: &AlertLedger, id: &str, now: Timestamp) -> Option<Alert> {
    let object = receiver_subject(id);
    let rule = rule_for(id);
    let failure = ledger.alerts.iter().find(|alert| alert.name == rule.name && alert.object == object);
    if failure.is_some_and(|alert| alert.told.contains(id)) {
        return None;
    }

    Some(Alert {
        name: rule.name.to_owned(),
        severity: rule.severity,
        object,
        message: format!("delivery to the receiver {id} was failing, so it may have missed alerts"),
        cure: "nothing".to_owned(),
        since: failure.map_or(now, |alert| alert.since),
        ended: Some(now),
        told: BTreeSet::new(),
    })
}

/// Returns the Secret of a receiver.
pub(crate) fn receiver_subject(id: &str) -> FindingSubject {
    let (namespace, name) = id.split_once('/').unwrap_or((ALERTS_NAMESPACE, id));
    let secret = format!("{}{name}", AlertReceiver::SECRET_PREFIX);
    FindingSubject::new(&Key::new(SECRETS, namespace, secret.as_str()), "Secret")
}

fn rule_for(id: &str) -> AlertRule {
    if namespace_of(id).is_some() { OF_NAMESPACE } else { AlertRule::RECEIVER_FAILING }
}

#[cfg(test)]
mod tests {
    use copepod_store::View;

    use super::*;
    use crate::tests::at;

    fn receivers(ids: &str) -> BTreeMap<String, Result<AlertReceiver, String>> {
        let settings = |id: &str| match id {
            "beat" => Ok(AlertReceiver { format: ReceiverFormat::Heartbeat, ..AlertReceiver::default() }),
            "invalid" => Err("unknown variant hunter2".to_owned()),
            _ => Ok(AlertReceiver::default()),
        };
        ids.split(' ').map(|id| (id.to_owned(), settings(id))).collect()
    }

    #[test]
    fn a_failing_receiver_is_reported_after_a_minute_but_not_to_other_namespaces() {
        let errors = BTreeMap::from(["down", "shop/down"].map(|id| (id.to_owned(), "410 Gone".to_owned())));
        let symptoms = receiver_symptoms(&receivers("up down invalid shop/up shop/down bank/up"), &errors);
        let mut ledger = AlertLedger::default();
        for (second, expected) in [(0, [0, 0, 0]), (55, [0, 0, 0]), (60, [3, 1, 0])] {
            ledger.observe(&View::default(), &symptoms, at(second));
            assert_eq!(["up", "shop/up", "bank/up"].map(|id| ledger.due(id, &[], false).concat().len()), expected);
        }

        assert!(ledger.due("shop/up", &[], false)[0][0].message.ends_with("shop/down is failing: 410 Gone"));
        assert!(ledger.alerts.iter().all(|alert| !alert.message.contains("hunter2")));
    }

    #[test]
    fn a_failing_receiver_is_probed_until_it_has_accepted_its_own_alert() {
        let mut ledger = AlertLedger::default();
        let probe = recovery_probe(&ledger, "down", at(0)).unwrap();
        ledger.delivered("down", &[probe], at(0));
        assert!(ledger.alerts.is_empty(), "an accepted probe must not cause another message");

        let errors = BTreeMap::from([("down".to_owned(), "410 Gone".to_owned())]);
        for second in [0, 60] {
            ledger.observe(&View::default(), &receiver_symptoms(&receivers("down"), &errors), at(second));
        }
        let probe = recovery_probe(&ledger, "down", at(70)).unwrap();
        assert_eq!((probe.since, probe.ended), (at(0), Some(at(70))));

        let due = ledger.due("down", &[], false).concat();
        ledger.delivered("down", &due, at(80));
        assert!(recovery_probe(&ledger, "down", at(80)).is_none());
    }

    #[test]
    fn a_heartbeat_depends_only_on_the_receivers_of_its_own_scope() {
        for (ids, expected) in [
            ("beat", false),
            ("beat down up", false),
            ("beat shop/down", false),
            ("beat down", true),
            ("beat invalid", true),
            ("beat down shop/up", true),
        ] {
            assert_eq!(alerts_reach_nobody(&receivers(ids), None, &|id| id.ends_with("down")), expected, "{ids}");
        }
        assert!(alerts_reach_nobody(&receivers("up shop/down"), Some("shop"), &|id| id.ends_with("down")));
    }
}
