//! Times in which no server had a quorum, as the leader records them afterwards.

use std::collections::BTreeMap;

use copepod_api::{
    Key, Object, Timestamp, k8s_openapi::api::core::v1::ConfigMap, resource::CONFIG_MAPS, time::rfc3339,
};
use serde::{Deserialize, Serialize};

use crate::ALERTS_NAMESPACE;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ControlPlaneOutage {
    pub since: Timestamp,
    pub until: Timestamp,
    /// The server that led afterwards.
    pub server: String,
    /// Whether a drain or reboot had announced it.
    #[serde(default)]
    pub planned: bool,
}

impl ControlPlaneOutage {
    /// The key of their list in its ConfigMap. Another format gets another key.
    const DATA_KEY: &str = "v1.json";
    const KEPT_MAX: usize = 100;

    /// That of the ConfigMap.
    pub fn key() -> Key {
        Key::new(CONFIG_MAPS, ALERTS_NAMESPACE, "copepod-outages")
    }

    pub fn is_key(key: &Key) -> bool {
        key.name() == "copepod-outages" && *key == ControlPlaneOutage::key()
    }

    /// The oldest first. `None` if the ConfigMap has no valid list.
    pub fn all_in(map: &Object) -> Option<Vec<ControlPlaneOutage>> {
        serde_json::from_str(map.decoded::<ConfigMap>().ok()?.data?.get(Self::DATA_KEY)?).ok()
    }

    /// The data of the ConfigMap with this outage after the `earlier` ones.
    pub fn appended_to(&self, earlier: &[ControlPlaneOutage]) -> BTreeMap<&'static str, String> {
        let earlier = earlier.iter().filter(|outage| *outage != self);
        let all: Vec<&ControlPlaneOutage> = earlier.chain([self]).collect();
        let kept = &all[all.len().saturating_sub(Self::KEPT_MAX)..];
        BTreeMap::from([(Self::DATA_KEY, serde_json::json!(kept).to_string())])
    }

    pub fn describe(&self) -> String {
        let length = match self.until.duration_since(self.since).as_secs() {
            seconds @ ..180 => format!("{seconds} s"),
            seconds @ ..10_800 => format!("{} minutes", seconds / 60),
            seconds => format!("{} hours", seconds / 3600),
        };

        let [since, until] = [self.since, self.until].map(rfc3339);
        let reason = if self.planned { ", during planned maintenance" } else { "" };
        format!("the control plane was down for {length}, from {since} to {until}{reason}")
    }
}
