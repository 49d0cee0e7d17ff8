//! Alerts as `/copepod/v1/alerts` serves them, and receivers and silences as they are stored.

use std::collections::BTreeSet;

use copepod_api::{Timestamp, time::SignedDuration};
use serde::{Deserialize, Serialize};

use crate::{alert_rules::AlertSeverity, finding::FindingSubject};

pub const ALERTS_NAMESPACE: &str = "kube-system";

/// The ConfigMap in which the leader keeps the ledger of alerts.
pub const LEDGER_CONFIG_MAP: &str = "copepod-alerts";

/// The key of the ledger in its ConfigMap. Another format gets another key.
pub const LEDGER_KEY: &str = "v1.json";

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Alert {
    pub name: String,
    pub severity: AlertSeverity,
    pub object: FindingSubject,
    pub message: String,
    pub cure: String,
    pub since: Timestamp,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended: Option<Timestamp>,
    /// The receivers that were told that it fires, and not yet that it has ended.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub told: BTreeSet<String>,
}

impl Alert {
    pub fn is_silenced_by(&self, silence: &AlertSilence) -> bool {
        let pairs = [
            (&silence.alert, &self.name),
            (&silence.namespace, &self.object.namespace),
            (&silence.object, &self.object.to_string()),
        ];
        pairs.iter().all(|(wanted, actual)| wanted.is_empty() || wanted == actual)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ReceiverFormat {
    /// The payload of Alertmanager's webhooks.
    #[default]
    Webhook,
    /// The API of a real Alertmanager.
    Alertmanager,
    Ntfy,
    Slack,
    Mail,
    /// No alerts, but a request each minute while the cluster has a quorum and its alerts reach somebody.
    Heartbeat,
}

impl ReceiverFormat {
    /// How often a receiver hears again of what still fires. Alertmanager expects that of its clients.
    pub fn repeat_interval(self) -> SignedDuration {
        match self {
            ReceiverFormat::Alertmanager | ReceiverFormat::Heartbeat => SignedDuration::from_mins(1),
            _ => SignedDuration::from_hours(4),
        }
    }
}

/// The fields are the keys of a Secret. It has no `Debug`, because the URL is often a credential.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AlertReceiver {
    pub format: ReceiverFormat,
    pub url: String,
    /// A bearer token.
    pub token: String,
    /// The CAs to trust instead of the system's, in PEM.
    pub ca: String,
    /// The name of the cluster in messages.
    pub cluster: String,
    pub from: String,
    /// Mail addresses, separated by commas.
    pub to: String,
    /// Whether it also gets a message for each finished release.
    #[serde(with = "flag", skip_serializing_if = "std::ops::Not::not")]
    pub releases: bool,
}

impl AlertReceiver {
    /// Followed by the name of the receiver, it is the name of its Secret.
    pub const SECRET_PREFIX: &str = "copepod-alert-receiver-";

    /// The receivers of a namespace other than `kube-system`. The ledger of alerts names each of them with every alert.
    pub const OF_NAMESPACE_MAX: usize = 5;

    /// A ConfigMap in `kube-system` with the CIDRs, separated by white space, that the receivers of a namespace may reach
    /// although they are not public. Its keys are the names of namespaces, and `ALL_NAMESPACES`.
    pub const NETWORKS_CONFIG_MAP: &str = "copepod-alert-networks";
    pub const ALL_NAMESPACES: &str = "_all";

    /// Fails if it asks for messages about releases, and its format cannot carry them.
    pub fn check_releases(&self) -> Result<(), String> {
        match self.format {
            ReceiverFormat::Alertmanager | ReceiverFormat::Heartbeat if self.releases => {
                Err("messages about releases need the format slack, ntfy, mail or webhook".to_owned())
            }
            _ => Ok(()),
        }
    }
}

/// An empty field matches everything.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AlertSilence {
    #[serde(default)]
    pub alert: String,
    #[serde(default)]
    pub namespace: String,
    /// `deployment/web`.
    #[serde(default)]
    pub object: String,
    pub until: Timestamp,
    #[serde(default)]
    pub comment: String,
}

impl AlertSilence {
    /// Each key is the id of a silence, and its value is the silence in JSON. Outside `kube-system`, a silence holds only
    /// for the namespace of its ConfigMap.
    pub const CONFIG_MAP: &str = "copepod-alert-silences";

    /// The silences of a namespace other than `kube-system`. Each is compared with each alert.
    pub const OF_NAMESPACE_MAX: usize = 100;
}

/// A boolean as `true` or `false` in a string, because the values of a Secret are strings.
mod flag {
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub fn serialize<S: Serializer>(value: &bool, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(value)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<bool, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
    }
}
