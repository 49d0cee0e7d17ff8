//! Receivers and silences, as they are stored in `kube-system`.

use std::collections::BTreeMap;

use copepod_api::{
    Timestamp,
    k8s_openapi::api::core::v1::{ConfigMap, Secret},
    resource::SECRETS,
    time::SignedDuration,
};
use copepod_store::View;
use serde::{Deserialize, Serialize};
use serde_json::json;

pub const ALERTS_NAMESPACE: &str = "kube-system";

/// Where the leader keeps the `AlertLedger`.
pub const LEDGER_CONFIG_MAP: &str = "copepod-alerts";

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
    /// No alerts, but a request each minute while the cluster has a quorum.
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
}

impl AlertReceiver {
    /// Followed by the name of the receiver, it is the name of its Secret.
    pub const SECRET_PREFIX: &str = "copepod-alert-receiver-";

    /// By name. A Secret that is no valid receiver is an error.
    pub fn all(view: &View) -> BTreeMap<String, Result<AlertReceiver, String>> {
        let receivers = view.objects(&SECRETS, Some(ALERTS_NAMESPACE)).filter_map(|secret| {
            let name = secret.key.name().strip_prefix(Self::SECRET_PREFIX)?;
            let data = secret.decoded::<Secret>().ok()?.data.unwrap_or_default();
            let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_start_matches('\u{feff}').trim().to_owned();
            let fields: BTreeMap<&String, String> = data.iter().map(|(key, value)| (key, text(&value.0))).collect();
            let receiver = serde_json::from_value(json!(fields)).map_err(|error| format!("invalid Secret: {error}"));
            Some((name.to_owned(), receiver))
        });
        receivers.collect()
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
    /// Each key is the id of a silence, and its value is the silence in JSON.
    pub const CONFIG_MAP: &str = "copepod-alert-silences";

    /// Those in force, by id.
    pub fn all(view: &View, now: Timestamp) -> BTreeMap<String, AlertSilence> {
        let data = view.get::<ConfigMap>(ALERTS_NAMESPACE, Self::CONFIG_MAP).and_then(|map| map.data.clone());
        let all = data
            .into_iter()
            .flatten()
            .filter_map(|(id, json)| Some((id, serde_json::from_str::<AlertSilence>(&json).ok()?)));
        all.filter(|(_, silence)| silence.until > now).collect()
    }
}
