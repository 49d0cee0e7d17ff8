//! What `copepod volume promote` and the leader say to each other.

use serde::{Deserialize, Serialize};

use crate::{
    Timestamp,
    hazards::{Hazard, HazardKind},
    time::rfc3339,
};

/// Names either claims or a node.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PromotionRequest {
    pub namespace: String,
    pub claims: Vec<String>,
    pub node: Option<String>,
    /// The client has a backup of its own to compare them with.
    pub standbys_only: bool,
}

/// Volumes that change nodes together. The client sends it back once its user has agreed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PlannedPromotion {
    pub namespace: String,
    pub claims: Vec<String>,
    /// The PV of each claim.
    pub volumes: Vec<String>,
    pub from: String,
    /// `None` if there is a problem.
    pub source: Option<PromotionSource>,
    pub warnings: Vec<String>,
    /// It is empty without a source, and from a leader of the previous release.
    pub hazards: Vec<Hazard>,
    pub problem: Option<String>,
}

/// The data that volumes go on with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PromotionSource {
    /// The node on which the pods start.
    pub node: String,
    /// Writes from this time on are lost.
    pub taken: Timestamp,
    /// The schedule and the id of a backup; `None` for the standby.
    pub backup: Option<(String, String)>,
}

impl PlannedPromotion {
    /// `PVC shop/data, shop/wal`
    pub fn label(&self) -> String {
        let claims: Vec<String> = self.claims.iter().map(|claim| format!("{}/{claim}", self.namespace)).collect();
        format!("PVC {}", claims.join(", "))
    }

    /// Returns the hazard that every promotion has, for each claim. Its fix includes the warnings, which point to newer data.
    pub fn lost_writes(&self) -> Vec<Hazard> {
        let Some(source) = &self.source else { return Vec::new() };
        let advice = self.warnings.iter().cloned().chain([advise_switching_off(&self.from)]);
        let fix = Vec::from_iter(advice).join("\n  ");

        let effect = format!("lose the writes to {} since {}", self.label(), rfc3339(source.taken));
        let subjects = self.claims.iter().map(|claim| format!("{}/{claim}", self.namespace));
        subjects.map(|subject| Hazard::new(HazardKind::LosesWrites, subject, &effect).with_fix(&fix)).collect()
    }
}

/// Returns how to avoid losing even more writes when the volumes of a node are given up.
pub fn advise_switching_off(node: &str) -> String {
    format!("if {node} is only cut off, switch it off first, or its pods accept writes until it reaches a server again")
}
