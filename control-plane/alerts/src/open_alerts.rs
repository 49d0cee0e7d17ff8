//! The one list of what is wrong now: the alerts that fire, and the symptoms whose alerts are still waiting.
//!
//! The stored ledger keeps the text from the start of an alert, because each change of it is a write. Readers get the
//! current text, which is made on request from the latest symptom and the diagnosis.

use std::collections::{BTreeMap, BTreeSet};

use copepod_api::{CollectMap, Key, NodeReadiness, Timestamp};
use copepod_problems::{Alert, AlertRule, AlertSeverity, FindingSubject};
use copepod_store::View;
use serde::{Deserialize, Serialize};

use crate::{
    ledger::{self, AlertLedger},
    planned_work::PlannedWork,
    rules::{REPLICAS_NOT_READY, Symptom, TAKES_NO_PODS},
    successors,
};

/// For how many seconds a symptom may be part of normal work, such as a rollout, before it is listed.
pub(crate) const PATIENCE_SECONDS: i64 = 20;

/// These symptoms are never part of normal work, so they are listed immediately.
const NEVER_NORMAL: [AlertRule; 7] = [
    AlertRule::NODE_NOT_READY,
    TAKES_NO_PODS,
    AlertRule::SERVER_DOWN,
    AlertRule::QUORUM_LOST,
    AlertRule::CRASH_LOOP,
    AlertRule::BACKUP_FAILED,
    AlertRule::VOLUME_NOT_BACKED_UP,
];

/// Replaces the fix of an alert that outlasts its symptom. The stored fix may fail by now, or give up a healthy node.
const ENDING_HINT: &str = "wait: the latest check did not find this problem, and the alert ends unless it returns";

/// How many texts of one response get a new diagnosis.
pub const DIAGNOSES_MAX: usize = 20;

/// An alert that fires, or that will fire if its symptom lasts. Servers send these to each other.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct OpenAlert {
    pub alert: Alert,
    pub is_firing: bool,
    /// Whether a drain or reboot explains the symptom. Its alert does not even begin to wait.
    #[serde(default)]
    pub is_planned: bool,
    /// The object whose diagnosis has the cause. `None` if the symptom is gone or not known.
    pub source: Option<Key>,
    /// The symptom's own message and fix.
    pub text: Option<(String, String)>,
}

impl OpenAlert {
    /// Wraps a firing alert whose text is final.
    pub fn stored(alert: Alert) -> OpenAlert {
        OpenAlert { alert, is_firing: true, is_planned: false, source: None, text: None }
    }

    /// Lets the ledger observe the symptoms that are faults, and lists all open alerts. An alert that already fires is
    /// not ended by planned work. The symptoms of previews are listed for their own status, and never fire.
    pub fn evaluate(
        ledger: &mut AlertLedger,
        view: &View,
        symptoms: Vec<Symptom>,
        planned: &PlannedWork<'_>,
        now: Timestamp,
    ) -> Vec<OpenAlert> {
        let (expected, faults): (Vec<Symptom>, Vec<Symptom>) =
            symptoms.into_iter().partition(|it| planned.explains(it.rule, &it.object) && !ledger.is_firing(it));
        let (of_previews, others): (Vec<Symptom>, Vec<Symptom>) =
            faults.into_iter().partition(|it| view.preview(&it.object.namespace).is_some());
        ledger.observe(view, &others, now);
        ledger.observe_previews(&of_previews, now);

        let mut open = OpenAlert::all(ledger, &[others, of_previews].concat(), now);
        open.extend(expected.iter().map(|symptom| OpenAlert { is_planned: true, ..OpenAlert::waiting(symptom, now) }));
        open
    }

    /// Lists the open alerts of a ledger that has just observed `symptoms`.
    pub(crate) fn all(ledger: &AlertLedger, symptoms: &[Symptom], now: Timestamp) -> Vec<OpenAlert> {
        let firing = ledger.alerts.iter().filter(|alert| alert.ended.is_none() && !ledger.is_replaced(alert));
        let mut open: BTreeMap<(&str, &FindingSubject), OpenAlert> =
            firing.map(|alert| ((alert.name.as_str(), &alert.object), OpenAlert::stored(alert.clone()))).collect_map();

        for OpenAlert { alert, .. } in open.values_mut() {
            if let Some(hint) = ledger.successor_hint(alert) {
                alert.cure = hint;
            } else if ledger.is_ending(alert) {
                ENDING_HINT.clone_into(&mut alert.cure);
            }
        }

        for symptom in symptoms {
            let id = (symptom.rule.name, &symptom.object);
            let since = ledger.pending_since(symptom).unwrap_or(now);
            let has_lasted = now.duration_since(since).as_secs() >= symptom.rule.wait.min(PATIENCE_SECONDS);
            if !has_lasted && !NEVER_NORMAL.contains(&symptom.rule) && !open.contains_key(&id) {
                continue;
            }

            let entry = open.entry(id).or_insert_with(|| OpenAlert::waiting(symptom, since));
            entry.source = Some(symptom.source.clone());
            entry.text.clone_from(&symptom.text);
            if let Some((message, cure)) = &symptom.text
                && !ledger::needs_diagnosis(symptom)
            {
                entry.alert.message = ledger::short_line(message);
                entry.alert.cure = ledger::one_line(cure);
            }
        }
        open.into_values().collect()
    }

    /// Replaces the text with that of a new diagnosis, if the alert needs one and it finds a cause.
    pub fn diagnose(&mut self, view: &View, may_read: &dyn Fn(&Key) -> bool, now: Timestamp) {
        let Some(source) = self.source.clone() else { return };
        let Some(rule) = self.rule() else { return };
        let symptom = Symptom { rule, object: self.alert.object.clone(), text: self.text.clone(), source };

        if ledger::needs_diagnosis(&symptom)
            && let Some((message, cure)) = ledger::current_text(view, &symptom, may_read, self.alert.since, now)
        {
            self.alert.message = message;
            self.alert.cure = cure;
        }
    }

    /// Returns whether the alert still fires although the latest evaluation did not find its symptom.
    pub(crate) fn is_ending(&self) -> bool {
        self.alert.cure == ENDING_HINT
    }

    /// Returns whether it is about a preview. It then never fires, and only that preview's status lists it.
    pub fn is_of_preview(&self, view: &View) -> bool {
        view.preview(&self.alert.object.namespace).is_some()
    }

    pub fn is_critical(&self) -> bool {
        self.alert.severity == AlertSeverity::Critical
    }

    /// Returns whether the pod, node or rollout of the symptom has gone or become ready since the rules were evaluated.
    pub(crate) fn is_outdated(&self, view: &View) -> bool {
        let source = self.source.as_ref().and_then(|key| view.object(key));
        if self.is(AlertRule::NODE_NOT_READY) {
            let node = view.object(&self.alert.object.key());
            node.is_none_or(|node| node.node_facts().health == NodeReadiness::Ready)
        } else if self.is(AlertRule::POD_PENDING) || self.is(AlertRule::POD_NOT_READY) {
            source.is_none_or(|pod| pod.facts().is_ready)
        } else {
            self.is(AlertRule::CRASH_LOOP) && source.is_none() || successors::is_overcome(view, &self.alert)
        }
    }

    /// Returns `None` for an alert of a later version.
    pub(crate) fn rule(&self) -> Option<AlertRule> {
        AlertRule::ALL.iter().copied().chain([REPLICAS_NOT_READY]).find(|rule| self.is(*rule))
    }

    pub(crate) fn is(&self, rule: AlertRule) -> bool {
        self.alert.name == rule.name
    }

    pub(crate) fn waiting(symptom: &Symptom, since: Timestamp) -> OpenAlert {
        let (message, cure) = symptom.text.clone().unwrap_or_else(|| ledger::unknown_cause(symptom));
        let alert = Alert {
            name: symptom.rule.name.to_owned(),
            severity: symptom.rule.severity,
            object: symptom.object.clone(),
            message: ledger::short_line(&message),
            cure: ledger::one_line(&cure),
            since,
            ended: None,
            told: BTreeSet::new(),
        };

        OpenAlert { is_firing: false, ..OpenAlert::stored(alert) }
    }
}
