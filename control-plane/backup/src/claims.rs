//! What a backup says of each claim.

use std::collections::BTreeMap;

use copepod_api::{
    CollectMap, Timestamp,
    backups::{ClaimSelector, host_data::HostData},
    json,
    persistent_volumes::LOCAL_PROVISIONER,
    volume_state::VolumeMarks,
};
use copepod_archive::TreeTotals;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::size_for_people;

/// The field of `SavedVolume::spec` that marks a host path. Version 0.5.0 keeps the spec intact when it trims a backup,
/// but would drop another field.
const HOST_DATA: &str = "hostData";

/// A claim in a backup, or a host path of Compose services.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SavedVolume {
    pub namespace: String,
    pub name: String,
    pub uid: String,
    /// The name of its PV. Empty in backups of version 0.2.0 and before.
    #[serde(default)]
    pub volume_name: String,
    pub labels: BTreeMap<String, String>,
    /// What a new claim needs to get a volume like this one.
    pub spec: Value,
    /// Where it was read.
    pub node: String,
    /// When its files were captured. Version 0.3.0 and before recorded only the start of the backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub taken: Option<Timestamp>,
    /// How long its pods were paused for the capture, if they were.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pause_millis: Option<u64>,
    /// Why the backup does not have its data.
    pub failure: Option<String>,
    pub totals: TreeTotals,
    /// The compressed chunks that came from the node.
    pub n_new_bytes: u64,
}

impl SavedVolume {
    pub fn of(claim: &Value) -> SavedVolume {
        let (metadata, spec) = (&claim["metadata"], &claim["spec"]);
        let text = |field: &str| metadata[field].as_str().unwrap_or_default().to_owned();
        SavedVolume {
            namespace: text("namespace"),
            name: text("name"),
            uid: text("uid"),
            volume_name: json::text(&spec["volumeName"]).to_owned(),
            labels: json::map_at(metadata, "labels")
                .map(|(key, value)| (key.to_owned(), json::text(value).to_owned()))
                .collect_map(),
            spec: json!({
                "accessModes": spec["accessModes"], "resources": spec["resources"], "selector": spec["selector"],
                "storageClassName": spec["storageClassName"], "volumeMode": spec["volumeMode"],
            }),
            ..SavedVolume::default()
        }
    }

    pub fn of_host_data(data: &HostData) -> SavedVolume {
        SavedVolume {
            namespace: data.namespace.clone(),
            name: data.name(),
            uid: data.uid(),
            labels: data.labels(),
            spec: json!({HOST_DATA: data}),
            node: data.node.clone(),
            ..SavedVolume::default()
        }
    }

    pub fn is_host_path(&self) -> bool {
        self.spec.get(HOST_DATA).is_some()
    }

    pub fn host_data(&self) -> Option<HostData> {
        HostData::deserialize(self.spec.get(HOST_DATA)?).ok()
    }

    /// Returns `PVC shop/data`, or `the host path /srv/media on node n1`.
    pub fn title(&self) -> String {
        self.host_data().map_or_else(|| format!("PVC {}", self.label()), |data| data.to_string())
    }

    pub fn label(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }

    /// Whether this is a backup of the files that a bound PV has. A PVC that was deleted and brought back with its files
    /// has another uid, and either its former PV or one that has adopted them.
    pub fn is_backup_of(&self, volume: &Value) -> bool {
        let (metadata, claim) = (&volume["metadata"], &volume["spec"]["claimRef"]);
        let saved_from = match self.volume_name.as_str() {
            "" => format!("pvc-{}", self.uid),
            name => name.to_owned(),
        };
        let has_files =
            metadata["name"] == saved_from || VolumeMarks::of(volume).adopted_from == Some(saved_from.as_str());
        let is_namesake = claim["namespace"] == self.namespace && claim["name"] == self.name;
        claim["uid"] == self.uid || is_namesake && has_files && volume["spec"]["csi"]["driver"] == LOCAL_PROVISIONER
    }

    pub fn is_selected_by(&self, selector: &ClaimSelector) -> bool {
        selector.matches(&self.namespace, &self.name, self.labels.iter().map(|(key, value)| (&**key, &**value)))
    }

    /// Why this is no good copy of the claim: it was not saved, lacks files, or is not consistent.
    pub fn problem(&self) -> Option<String> {
        let name = self.host_data().map_or_else(|| self.label(), |data| format!("{} ({})", self.label(), data.path));
        let failure = self.failure.as_ref().map(|why| format!("{name} was not saved: {why}"));
        failure.or_else(|| self.totals.problem(&name))
    }

    /// How much is in a tree.
    pub fn amount(totals: &TreeTotals) -> String {
        let files = if totals.n_entries == 1 { "file" } else { "files" };
        format!("{} {files}, {}", totals.n_entries, size_for_people(totals.n_bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volume(name: &str, claim: &str, adopted_from: Option<&str>) -> Value {
        json!({
            "metadata": {"name": name, "annotations": {"local.copepod.io/adopted-from": adopted_from}},
            "spec": {"csi": {"driver": LOCAL_PROVISIONER}, "claimRef": {"namespace": "n", "name": claim, "uid": "new"}},
        })
    }

    fn saved(uid: &str, volume: Option<&str>) -> SavedVolume {
        let metadata = json!({"namespace": "n", "name": "data", "uid": uid});
        SavedVolume::of(&json!({"metadata": metadata, "spec": {"volumeName": volume}}))
    }

    #[test]
    fn a_claim_that_came_back_with_its_files_keeps_its_backups() {
        let retained = volume("pvc-old", "data", None);
        let adopting = volume("pvc-new", "data", Some("pvc-old"));
        let begun_anew = volume("pvc-new", "data", None);
        let given_away = volume("pvc-old", "other", None);
        for backup in [saved("old", None), saved("old", Some("pvc-old")), saved("between", Some("pvc-old"))] {
            assert!(backup.is_backup_of(&retained) && backup.is_backup_of(&adopting));
            assert!(!backup.is_backup_of(&begun_anew) && !backup.is_backup_of(&given_away));
        }
        assert!(saved("new", None).is_backup_of(&begun_anew));
    }
}
