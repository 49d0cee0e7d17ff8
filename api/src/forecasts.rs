//! The response of `/copepod/v1/plan`, which forecasts what a transaction would lead to.

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{drain::DrainStatus, hazards::Hazard, transactions::ObjectPlace};

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ForecastReply {
    /// This is false if the simulation reached its limit.
    pub settled: bool,
    /// The number of changes to objects that the user may not read.
    pub hidden: usize,
    pub changes: Vec<ForecastEntry>,
    /// The workloads that would have no ready pod while their pods are replaced.
    pub downtime: Vec<ObjectPlace>,
    /// How the transaction leaves the cluster less able to lose a node.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub loss_warnings: Vec<String>,
    /// The final status of each drain, by its node. The following fields are set only if there is a drain.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub drains: BTreeMap<String, DrainStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub preempted: Option<Vec<String>>,
    /// The hazards of the drains. A server that does not look for them leaves the field out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hazards: Option<Vec<Hazard>>,
    /// The `OutageChecks` of the drained machines.
    #[serde(skip_serializing_if = "Value::is_null")]
    pub checks: Value,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ForecastEntry {
    #[serde(flatten)]
    pub place: ObjectPlace,
    pub change: ForecastChangeKind,
    /// The node of a pod.
    pub node: Option<String>,
    /// Why a pod is not scheduled.
    pub waits: Option<String>,
    /// A word that describes the change better than its kind, such as "bound".
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outcome: Option<String>,
    /// A client adds this field and the next from its dry run.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub pruned: bool,
    #[serde(skip_serializing_if = "Value::is_null")]
    pub fields: Value,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ForecastChangeKind {
    Created,
    #[default]
    Changed,
    Deleted,
}

impl fmt::Display for ForecastChangeKind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(formatter)
    }
}
