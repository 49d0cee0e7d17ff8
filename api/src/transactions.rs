//! The request and the response of `/copepod/v1/apply`, which writes several objects in one transaction.

use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    ClusterLevel, Key, Kind, Resource,
    releases::ReleaseOrder,
    request::{TxnPurpose, managers::CLI_MANAGER},
};

pub const APPLY_PATH: &str = "/copepod/v1/apply";

/// Begins the source of a transaction that only changes the variables of a project.
pub const VARIABLES_SOURCE_PREFIX: &str = "(env ";

/// The response to a GET.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ServerLimits {
    pub bytes_max: usize,
    /// The size of a transaction that is a release, if the server has a separate limit for that.
    pub release_bytes_max: Option<usize>,
    pub objects_max: usize,
    /// This flag and the next two are sent only for `Gate::ImpliedCapabilities`.
    pub guards_releases: bool,
    pub keeps_releases: bool,
    pub drains_nodes: bool,
    pub level: ClusterLevel,
}

/// `M` is the type of a manifest, so that a client can send manifests that it keeps as text.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ApplyRequest<M = Value> {
    /// The writes, which are made in this order.
    pub objects: Vec<TxnObject<M>>,
    pub manager: String,
    #[serde(default)]
    pub force: bool,
    #[serde(default)]
    pub dry_run: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub purpose: Option<TxnPurpose>,
    /// The default is `Files`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<ApplyCause>,
    /// The apply set that the applied objects become members of.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub set: Option<String>,
    /// The paths of the files, if the name of the set does not show them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub set_source: Option<String>,
    /// Deletes the other members of the set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prune: Option<PruneRequest>,
    /// Makes the transaction a release.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub release: Option<ReleaseOrder>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ApplyCause {
    Files,
    /// The files of the live release are applied again with other variables.
    Variables,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PruneRequest {
    /// Members that other transactions apply.
    pub keep: Vec<ObjectPlace>,
    /// Prunes even if no member would be left.
    pub all: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ObjectPlace {
    #[serde(default)]
    pub group: String,
    pub plural: String,
    #[serde(default)]
    pub namespace: String,
    #[serde(default)]
    pub name: String,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TxnObject<M = Value> {
    #[serde(flatten)]
    pub place: ObjectPlace,
    pub version: String,
    #[serde(flatten)]
    pub action: TxnAction<M>,
}

/// The field that an object has besides its place.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum TxnAction<M = Value> {
    /// A manifest that is applied.
    Object(M),
    Create(Value),
    MergePatch(Value),
    JsonPatch(Value),
    Delete {
        uid: Option<String>,
        #[serde(rename = "gracePeriodSeconds", skip_serializing_if = "Option::is_none")]
        grace_period: Option<u32>,
    },
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ApplyResponse {
    /// One for each object of the request, followed by those for pruned and restarted objects.
    pub results: Vec<ApplyResult>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub release: Option<StartedRelease>,
    /// How the transaction leaves the cluster less able to lose a node.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub loss_warnings: Vec<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ApplyResult {
    #[serde(flatten)]
    pub place: ObjectPlace,
    pub change: AppliedChange,
    pub warnings: Vec<String>,
    /// For a dry run, the changed fields in the form that the history uses.
    #[serde(skip_serializing_if = "Value::is_null")]
    pub fields: Value,
    /// These are read only for `Gate::ReviewedMounts`.
    #[serde(rename = "remounts", skip_serializing)]
    pub mount_warnings: Vec<String>,
    /// The change is made after a migration.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub deferred: bool,
    /// The configuration whose change restarts this workload.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub restarts_for: Vec<String>,
    /// It is a workload that `copepod stop` has stopped, and the apply does not start it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stays_stopped: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum AppliedChange {
    Created,
    Configured,
    #[default]
    Unchanged,
    Deleted,
    /// The object is not pruned, because its data would be deleted with it.
    Kept,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct StartedRelease {
    pub name: String,
    pub number: u64,
    /// As `ReleaseSpec::title`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub title: String,
    /// This is false if an existing release already has these manifests.
    pub is_new: bool,
    pub warnings: Vec<String>,
}

impl<M> Default for ApplyRequest<M> {
    fn default() -> Self {
        ApplyRequest {
            objects: Vec::new(),
            manager: CLI_MANAGER.to_owned(),
            force: false,
            dry_run: false,
            purpose: None,
            cause: None,
            set: None,
            set_source: None,
            prune: None,
            release: None,
        }
    }
}

impl<M> ApplyRequest<M> {
    /// Returns the paths of the files, separated by commas, or another description of what is applied.
    pub fn source(&self) -> Option<&str> {
        if let Some(TxnPurpose::Apply(source)) = &self.purpose { Some(source) } else { None }
    }
}

impl ObjectPlace {
    pub fn new(kind: &Kind, namespace: &str, name: &str) -> ObjectPlace {
        ObjectPlace::of(&Key::new(kind.resource(), namespace, name))
    }

    pub fn of(key: &Key) -> ObjectPlace {
        ObjectPlace {
            group: key.resource.group.to_string(),
            plural: key.resource.plural.to_string(),
            namespace: key.namespace().to_owned(),
            name: key.name().to_owned(),
        }
    }

    pub fn key(self) -> Key {
        Key::new(Resource::new(self.group, self.plural), self.namespace, self.name)
    }
}

impl ApplyResult {
    pub fn new(key: &Key, change: AppliedChange) -> ApplyResult {
        ApplyResult { place: ObjectPlace::of(key), change, ..ApplyResult::default() }
    }

    pub fn is_change(&self) -> bool {
        !matches!(self.change, AppliedChange::Unchanged | AppliedChange::Kept)
    }
}

impl fmt::Display for AppliedChange {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(formatter)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{json, value::RawValue};

    use super::*;

    #[test]
    fn a_manifest_that_is_kept_as_text_is_sent_as_json() {
        let manifest = RawValue::from_string(r#"{"kind":"Pod"}"#.to_owned()).unwrap();
        let place = ObjectPlace { plural: "pods".into(), name: "web".into(), ..ObjectPlace::default() };
        let object = TxnObject { place, version: "v1".into(), action: TxnAction::Object(&*manifest) };

        let sent = serde_json::to_string(&ApplyRequest { objects: vec![object], ..ApplyRequest::default() }).unwrap();

        let object = json!({
            "group": "", "plural": "pods", "namespace": "", "name": "web", "version": "v1", "object": {"kind": "Pod"},
        });
        let expected = json!({"objects": [object], "manager": "copepod", "force": false, "dryRun": false});
        assert_eq!(serde_json::from_str::<Value>(&sent).unwrap(), expected);
    }
}
