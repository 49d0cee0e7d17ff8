//! Finds the alerts that a change of the leader's ledger resolves, so that they leave a trace in the history.

use copepod_api::{
    Key, Object, Timestamp, k8s_openapi::api::core::v1::ConfigMap, resource::CONFIG_MAPS, time::rfc3339,
};
use copepod_problems::{ALERTS_NAMESPACE, Alert, AlertRule, LEDGER_CONFIG_MAP, LEDGER_KEY};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResolvedAlert {
    pub object: Key,
    pub since: Timestamp,
    pub message: String,
}

pub fn is_alert_ledger(key: &Key) -> bool {
    key.resource == CONFIG_MAPS && key.namespace() == ALERTS_NAMESPACE && key.name() == LEDGER_CONFIG_MAP
}

pub(crate) fn between(before: &Object, after: &Object) -> Vec<ResolvedAlert> {
    let Some((before, after)) = alerts_in(before).zip(alerts_in(after)) else { return Vec::new() };
    resolved(&before, &after)
}

fn alerts_in(ledger: &Object) -> Option<Vec<Alert>> {
    #[derive(Deserialize)]
    struct Ledger {
        alerts: Vec<Alert>,
    }

    let data = ledger.decoded::<ConfigMap>().ok()?.data?;
    Some(serde_json::from_str::<Ledger>(data.get(LEDGER_KEY)?).ok()?.alerts)
}

fn resolved(before: &[Alert], after: &[Alert]) -> Vec<ResolvedAlert> {
    before
        .iter()
        // An outage of the control plane is already in the history.
        .filter(|old| old.ended.is_none() && old.name != AlertRule::CONTROL_PLANE_WAS_DOWN.name)
        .filter(|old| !after.iter().any(|new| new.ended.is_none() && new.name == old.name && new.object == old.object))
        .map(describe)
        .collect()
}

fn describe(alert: &Alert) -> ResolvedAlert {
    let mut message = format!("resolved alert {}, which began at {}", alert.name, rfc3339(alert.since));

    // The text of an alert about a machine can list the volumes and workloads of all namespaces.
    if !alert.object.namespace.is_empty() {
        message += &format!(": {}", alert.message);
    }
    ResolvedAlert { object: alert.object.key(), since: alert.since, message }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn ledger(ended: Option<&str>) -> Vec<Alert> {
        let alert = json!({
            "name": "KubeJobFailed", "severity": "warning", "message": "exited with code 3", "cure": "",
            "object": {"group": "batch", "plural": "jobs", "namespace": "shop", "name": "report"},
            "since": "2030-01-01T03:00:00Z", "ended": ended,
        });
        vec![serde_json::from_value(alert).unwrap()]
    }

    #[test]
    fn an_alert_is_resolved_once_whether_it_is_removed_or_kept_for_a_receiver() {
        let firing = ledger(None);
        let ended = ledger(Some("2030-01-01T03:10:00Z"));

        let expected = "resolved alert KubeJobFailed, which began at 2030-01-01T03:00:00Z: exited with code 3";
        assert_eq!(resolved(&firing, &[])[0].message, expected);
        assert_eq!(resolved(&firing, &ended).len(), 1);
        assert!(resolved(&ended, &[]).is_empty());
        assert!(resolved(&firing, &firing).is_empty());
    }
}
