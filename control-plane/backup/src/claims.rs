//! Which claims a backup is about, and what it says of each.

use std::collections::BTreeMap;

use copepod_api::selector::LabelSelector;
use copepod_archive::TreeTotals;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::size_for_people;

/// `all`, or a label selector in which `metadata.name` and `metadata.namespace` count as labels.
#[derive(Clone, Debug)]
pub struct ClaimSelector {
    text: String,
    labels: LabelSelector,
}

impl ClaimSelector {
    pub fn parse(text: &str, namespace: Option<&str>) -> Result<ClaimSelector, String> {
        if text.trim().is_empty() {
            return Err("it is empty: write all, or a selector of claims such as app=db".to_owned());
        }
        let text = match namespace {
            Some(namespace) if text == "all" => format!("metadata.namespace={namespace}"),
            Some(namespace) => format!("metadata.namespace={namespace},{text}"),
            None => text.to_owned(),
        };
        let labels = if text == "all" { LabelSelector::everything() } else { LabelSelector::parse(&text)? };
        Ok(ClaimSelector { text, labels })
    }

    pub fn as_str(&self) -> &str {
        &self.text
    }

    pub fn is_everything(&self) -> bool {
        self.labels.is_everything()
    }

    pub fn matches(&self, volume: &SavedVolume) -> bool {
        let mut labels = volume.labels.clone();
        labels.insert("metadata.name".to_owned(), volume.name.clone());
        labels.insert("metadata.namespace".to_owned(), volume.namespace.clone());
        self.labels.matches(&labels)
    }
}

/// A claim in a backup.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SavedVolume {
    pub namespace: String,
    pub name: String,
    pub uid: String,
    pub labels: BTreeMap<String, String>,
    /// What a new claim needs to get a volume like this one.
    pub spec: Value,
    /// Where it was read.
    pub node: String,
    /// Why the backup does not have its data.
    pub failure: Option<String>,
    pub totals: TreeTotals,
    /// The compressed chunks that came from the node.
    pub n_new_bytes: u64,
}

impl SavedVolume {
    pub(crate) fn of(claim: &Value) -> SavedVolume {
        let (metadata, spec) = (&claim["metadata"], &claim["spec"]);
        let text = |field: &str| metadata[field].as_str().unwrap_or_default().to_owned();
        SavedVolume {
            namespace: text("namespace"),
            name: text("name"),
            uid: text("uid"),
            labels: serde_json::from_value(metadata["labels"].clone()).unwrap_or_default(),
            spec: json!({
                "accessModes": spec["accessModes"], "resources": spec["resources"], "selector": spec["selector"],
                "storageClassName": spec["storageClassName"], "volumeMode": spec["volumeMode"],
            }),
            ..SavedVolume::default()
        }
    }

    pub fn label(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }

    /// Why this is no good copy of the claim: it was not saved, lacks files, or is not consistent.
    pub fn problem(&self) -> Option<String> {
        let failure = self.failure.as_ref().map(|why| format!("{} was not saved: {why}", self.label()));
        failure.or_else(|| self.totals.problem(&self.label()))
    }

    /// How much is in a tree.
    pub fn amount(totals: &TreeTotals) -> String {
        format!("{} files, {}", totals.n_entries, size_for_people(totals.n_bytes))
    }
}
