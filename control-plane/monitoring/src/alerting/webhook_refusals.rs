//! The alert about an admission webhook that keeps refusing the cluster's own writes.
//!
//! Controllers, the scheduler and agents retry a refused write for ever, and only log it. The leader therefore follows
//! each refusal until the webhook allows that write, its configuration changes, or the retries stop. There is one alert
//! for each webhook configuration, however many writes it refuses.

use std::collections::BTreeMap;

use copepod_alerts::{AlertRule, AlertSeverity, Symptom};
use copepod_api::{CollectMap, Key, Revision, Timestamp};
use copepod_apiserver::{OwnWrite, OwnWriteReview, WebhookVerdict};
use copepod_diagnosis::FindingSubject;
use copepod_store::View;

/// For how many seconds refusals must continue. A webhook's pod restarts in less.
const LASTING: i64 = 60;

/// A write that is refused less often than this has not been retried.
const REFUSALS_MIN: u32 = 3;

/// After how many seconds without a refusal the retries have stopped. A controller waits up to five minutes.
const RETRY_MAX: i64 = 330;

/// The same for an agent, which retries within seconds unless the webhook hangs.
const NODE_RETRY_MAX: i64 = 90;

/// How many writes are followed for one configuration, and how many nodes in all.
const WRITES_MAX: usize = 100;
const NODES_MAX: usize = 1000;

const REASON_BYTES_MAX: usize = 300;

#[derive(Default)]
pub struct WebhookRefusals {
    configurations: BTreeMap<Key, ConfigurationRefusals>,
    /// The last refusal of each node's writes to its own Node.
    nodes: BTreeMap<String, NodeRefusal>,
}

#[derive(Default)]
struct ConfigurationRefusals {
    /// The revision of the configuration when its refusals were first evaluated.
    revision: Option<Revision>,
    /// By the webhook and the write that it denies. A webhook that fails does so for all writes, and has `None`.
    streaks: BTreeMap<(String, Option<OwnWrite>), RefusalStreak>,
}

struct RefusalStreak {
    first: i64,
    last: i64,
    count: u32,
    example: OwnWrite,
    reason: String,
}

struct NodeRefusal {
    configuration: Key,
    webhook: String,
    at: i64,
}

impl WebhookRefusals {
    pub fn record(&mut self, review: OwnWriteReview, now: Timestamp) {
        let now = now.as_second();
        self.record_node(&review, now);

        let OwnWriteReview { configuration, webhook, write, verdict } = review;
        let streaks = &mut self.configurations.entry(configuration).or_default().streaks;
        if !matches!(verdict, WebhookVerdict::Failed(_)) {
            streaks.remove(&(webhook.clone(), None));
        }

        let (denied_write, mut reason) = match verdict {
            WebhookVerdict::Failed(reason) => (None, reason),
            WebhookVerdict::Denied(reason) if !is_reported_elsewhere(&write) => (Some(retried_as(&write)), reason),
            WebhookVerdict::Denied(_) | WebhookVerdict::Allowed => {
                streaks.remove(&(webhook, Some(retried_as(&write))));
                return;
            }
        };
        reason.truncate(reason.floor_char_boundary(REASON_BYTES_MAX));

        let is_failure = denied_write.is_none();
        let key = (webhook, denied_write);
        if let Some(streak) = streaks.get_mut(&key) {
            streak.last = now;
            streak.count = streak.count.saturating_add(1);
            streak.reason = reason;
        } else if is_failure || streaks.len() < WRITES_MAX {
            streaks.insert(key, RefusalStreak { first: now, last: now, count: 1, example: write, reason });
        }
    }

    /// Forgets the refusals that are over.
    pub(super) fn expire(&mut self, view: &View, now: Timestamp) {
        let now = now.as_second();

        self.configurations.retain(|key, refusals| {
            refusals.streaks.retain(|_, streak| (now - streak.last).abs() <= RETRY_MAX);
            view.object(key).is_some_and(|stored| *refusals.revision.get_or_insert(stored.revision) == stored.revision)
        });
        self.nodes.retain(|_, refusal| {
            (now - refusal.at).abs() <= NODE_RETRY_MAX && view.object(&refusal.configuration).is_some()
        });
    }

    pub(super) fn symptoms(&self, view: &View) -> Vec<Symptom> {
        let symptoms = self
            .configurations
            .iter()
            .filter_map(|(key, refusals)| refusals.symptom(FindingSubject::of(view.object(key)?)));
        symptoms.collect()
    }

    /// Returns the data of the ConfigMap of refused nodes.
    pub(super) fn refused_nodes(&self, view: &View) -> BTreeMap<String, String> {
        let nodes = self.nodes.iter().filter_map(|(node, refusal)| {
            Some((node.clone(), FindingSubject::of(view.object(&refusal.configuration)?).to_string()))
        });
        nodes.collect_map()
    }

    fn record_node(&mut self, review: &OwnWriteReview, now: i64) {
        let OwnWriteReview { configuration, webhook, write, verdict } = review;
        let Some(node) = write.user.strip_prefix("system:node:").filter(|_| write.resource == "nodes") else { return };

        let has_room = self.nodes.len() < NODES_MAX;
        match (self.nodes.get_mut(node), verdict) {
            // With several webhooks, the node keeps the first, so that the stored list does not change all the time.
            (Some(known), _) if known.configuration != *configuration || known.webhook != *webhook => (),
            (Some(_), WebhookVerdict::Allowed) => drop(self.nodes.remove(node)),
            (Some(known), _) => known.at = now,
            (None, WebhookVerdict::Denied(_) | WebhookVerdict::Failed(_)) if has_room => {
                let refusal = NodeRefusal { configuration: configuration.clone(), webhook: webhook.clone(), at: now };
                self.nodes.insert(node.to_owned(), refusal);
            }
            (None, _) => (),
        }
    }
}

impl ConfigurationRefusals {
    /// Describes the most serious of the refusals that have lasted, and among those the oldest.
    fn symptom(&self, configuration: FindingSubject) -> Option<Symptom> {
        let lasting = self.streaks.iter().filter(|(_, it)| it.count >= REFUSALS_MIN && it.last - it.first >= LASTING);
        let rated = lasting.map(|((webhook, denied), streak)| {
            let is_critical = denied.as_ref().is_none_or(keeps_pods_from_running);
            (is_critical, webhook, denied.is_none(), streak)
        });
        let (is_critical, webhook, has_failed, streak) =
            rated.min_by_key(|(is_critical, .., it)| (!is_critical, it.first))?;

        let write = describe(&streak.example);
        let delete = format!("`copepod delete {configuration}`");
        let (mut message, cure) = if has_failed {
            (
                format!("its webhook {webhook} fails, which blocks the cluster's own writes, such as {write}"),
                format!("bring the webhook's pods back; if it was uninstalled, run {delete}"),
            )
        } else {
            (
                format!("its webhook {webhook} keeps denying the cluster's own writes, such as {write}"),
                format!(
                    "change the object, the policy or the webhook's rules so that this is allowed, or run {delete}"
                ),
            )
        };
        // A webhook may quote the object that it was shown.
        if !streak.reason.is_empty() && streak.example.resource != "secrets" {
            message += &format!(": {}", streak.reason);
        }

        let severity = if is_critical { AlertSeverity::Critical } else { AlertSeverity::Warning };
        Some(Symptom::new(AlertRule { severity, ..AlertRule::WEBHOOK_REFUSING }, configuration, message, &cure))
    }
}

/// Returns whether a denial is the ordinary work of a policy. A workload without pods has the alert `PodsNotCreated`,
/// which its own team gets, and a drain reports an eviction that is denied.
fn is_reported_elsewhere(write: &OwnWrite) -> bool {
    write.resource == "pods" && write.operation == "CREATE" && ["", "eviction"].contains(&write.subresource.as_str())
}

fn keeps_pods_from_running(write: &OwnWrite) -> bool {
    write.resource == "nodes" || write.resource == "pods" && ["binding", "status"].contains(&write.subresource.as_str())
}

/// Returns what all attempts at a write have in common. A new object may get another name each time.
fn retried_as(write: &OwnWrite) -> OwnWrite {
    let is_new_object = write.operation == "CREATE" && write.subresource.is_empty();
    OwnWrite { name: if is_new_object { String::new() } else { write.name.clone() }, ..write.clone() }
}

/// Returns a text like `UPDATE of pods/status web-1 in shop by system:node:n1`.
fn describe(write: &OwnWrite) -> String {
    let mut text = format!("{} of {}", write.operation, write.resource);
    for (separator, part) in [("/", &write.subresource), (" ", &write.name), (" in ", &write.namespace)] {
        if !part.is_empty() {
            text.extend([separator, part]);
        }
    }
    format!("{text} by {}", write.user)
}

#[cfg(test)]
mod tests {
    use copepod_api::{EncodedObject, Object, Resource};
    use serde_json::json;

    use super::*;

    const NODE: &str = "system:node:n1 UPDATE nodes - n1";
    const ENDPOINTS: &str = "system:controller:endpoints UPDATE endpoints - web";

    fn configuration() -> Key {
        Key::new(Resource::known("admissionregistration.k8s.io", "validatingwebhookconfigurations"), "", "policy")
    }

    fn view(revision: u64) -> View {
        let value = json!({
            "apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration",
            "metadata": {"name": "policy"},
        });
        let object = Object::store(configuration(), &EncodedObject::encode(&value), Revision(revision)).unwrap();
        View::restore(Revision(revision), Timestamp::UNIX_EPOCH, [object])
    }

    fn failed() -> WebhookVerdict {
        WebhookVerdict::Failed("no such Service".to_owned())
    }

    fn denied() -> WebhookVerdict {
        WebhookVerdict::Denied("it needs a label".to_owned())
    }

    #[derive(Default)]
    struct Leader {
        refusals: WebhookRefusals,
        now: i64,
    }

    impl Leader {
        /// Retries each write every ten seconds. A write is its user, operation, resource, subresource and name.
        fn retry(&mut self, seconds: i64, writes: &[(&str, WebhookVerdict)]) -> Vec<Symptom> {
            for _ in 0..seconds / 10 {
                self.now += 10;
                for (write, verdict) in writes {
                    let mut words = write.split(' ').map(|word| word.trim_start_matches('-').to_owned());
                    let [user, operation, resource, subresource, name] = [(); 5].map(|()| words.next().unwrap());
                    let review = OwnWriteReview {
                        configuration: configuration(),
                        webhook: "all.policy.test".to_owned(),
                        write: OwnWrite { user, operation, resource, subresource, name, ..OwnWrite::default() },
                        verdict: verdict.clone(),
                    };
                    self.refusals.record(review, Timestamp::from_second(self.now).unwrap());
                }
            }
            self.evaluate(&view(1))
        }

        fn evaluate(&mut self, view: &View) -> Vec<Symptom> {
            self.refusals.expire(view, Timestamp::from_second(self.now).unwrap());
            self.refusals.symptoms(view)
        }
    }

    #[test]
    fn a_dead_webhook_is_one_critical_alert_with_the_command_that_removes_it() {
        let mut leader = Leader::default();
        let writes = [(NODE, failed()), (ENDPOINTS, failed())];
        assert_eq!(leader.retry(60, &writes), []);
        assert_eq!(leader.refusals.refused_nodes(&view(1))["n1"], "validatingwebhookconfiguration/policy");

        let [symptom] = leader.retry(10, &writes).try_into().unwrap();
        let (message, cure) = symptom.text.unwrap();
        assert_eq!(symptom.rule.severity, AlertSeverity::Critical);
        assert!(message.ends_with("such as UPDATE of nodes n1 by system:node:n1: no such Service"), "{message}");
        assert!(cure.ends_with("`copepod delete validatingwebhookconfiguration/policy`"), "{cure}");

        assert_eq!(leader.retry(10, &[(NODE, WebhookVerdict::Allowed)]), []);
        assert!(leader.refusals.refused_nodes(&view(1)).is_empty());
    }

    #[test]
    fn a_denial_is_critical_only_if_it_keeps_pods_from_running() {
        let cases = [
            (NODE, Some(AlertSeverity::Critical)),
            ("system:kube-scheduler CREATE pods binding web-1", Some(AlertSeverity::Critical)),
            (ENDPOINTS, Some(AlertSeverity::Warning)),
            ("system:controller:replicaset CREATE pods - web-1", None),
            ("system:controller:drain CREATE pods eviction web-1", None),
        ];

        for (write, severity) in cases {
            let other = ("system:controller:endpoints UPDATE endpoints - other", WebhookVerdict::Allowed);
            let symptoms = Leader::default().retry(70, &[(write, denied()), other]);
            assert_eq!(symptoms.first().map(|it| it.rule.severity), severity, "{write}");
        }
    }

    #[test]
    fn the_alert_ends_when_the_configuration_changes_or_the_retries_stop() {
        let firing = || {
            let mut leader = Leader::default();
            assert_eq!(leader.retry(70, &[(NODE, denied())]).len(), 1);
            leader
        };

        assert_eq!(firing().evaluate(&view(2)), []);
        assert_eq!(firing().evaluate(&View::restore(Revision(2), Timestamp::UNIX_EPOCH, [])), []);

        let mut leader = firing();
        assert_eq!(leader.retry(300, &[]).len(), 1, "a controller may still retry");
        assert!(leader.refusals.refused_nodes(&view(1)).is_empty(), "the machine is silent after all");
        assert_eq!(leader.retry(40, &[]), []);
    }

    #[test]
    fn what_a_webhook_says_about_a_secret_stays_out() {
        let symptoms = Leader::default().retry(70, &[("system:controller:certificate UPDATE secrets - tls", denied())]);
        assert!(symptoms[0].text.as_ref().unwrap().0.ends_with("by system:controller:certificate"));
    }
}
