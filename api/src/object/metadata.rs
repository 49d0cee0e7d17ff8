//! The part of an object that every component reads: its metadata, without the managed fields.
//!
//! It stays in memory with each object, so it is small: fields that most objects lack take one word together, and the
//! name is only in the key.

use serde::{Deserialize, Deserializer};

use crate::{Timestamp, object::string_map::StringMap};

/// With the value `true`, this annotation says that the pod is being moved by a drain or by rebalancing.
pub const REPLACE_ANNOTATION: &str = "copepod.io/replace";

/// The value of that annotation while the pod's node has failed.
pub const REPLACE_FOR_FAILED_NODE: &str = "node-failed";

/// The annotation in which kubectl keeps a copy of the object. Only clients read it, and they read the full object.
const LAST_APPLIED_ANNOTATION: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// Decoded once, when an object enters the store. The rest of the object is decoded on first use.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Meta {
    pub uid: String,
    pub generation: i64,
    pub creation_timestamp: Option<Timestamp>,
    pub labels: StringMap,
    /// Without `LAST_APPLIED_ANNOTATION`.
    pub annotations: StringMap,
    rare: Option<Box<RareFields>>,
}

/// Fields that most objects lack.
#[derive(Clone, Debug, Default, PartialEq)]
struct RareFields {
    deletion_timestamp: Option<Timestamp>,
    deletion_grace_period_seconds: Option<i64>,
    finalizers: Box<[String]>,
    owner_references: Box<[OwnerReference]>,
}

#[derive(Clone, Debug, Default, Deserialize, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub struct OwnerReference {
    pub api_version: String,
    pub kind: String,
    pub name: String,
    pub uid: String,
    pub controller: Option<bool>,
    pub block_owner_deletion: Option<bool>,
}

impl Meta {
    pub fn deletion_timestamp(&self) -> Option<Timestamp> {
        self.rare.as_ref().and_then(|rare| rare.deletion_timestamp)
    }

    pub fn deletion_grace_period_seconds(&self) -> Option<i64> {
        self.rare.as_ref().and_then(|rare| rare.deletion_grace_period_seconds)
    }

    pub fn finalizers(&self) -> &[String] {
        self.rare.as_ref().map_or(&[], |rare| &rare.finalizers)
    }

    pub fn owner_references(&self) -> &[OwnerReference] {
        self.rare.as_ref().map_or(&[], |rare| &rare.owner_references)
    }

    /// The owner that manages this object, of which there is at most one.
    pub fn controller(&self) -> Option<&OwnerReference> {
        self.owner_references().iter().find(|owner| owner.controller == Some(true))
    }

    pub fn is_terminating(&self) -> bool {
        self.deletion_timestamp().is_some()
    }

    /// The time of creation, to tell which of two objects is newer. One that a wrong clock has dated after `now` counts
    /// as the oldest: otherwise it would be newer than all that follow it.
    pub fn created_before(&self, now: Timestamp) -> Option<Timestamp> {
        self.creation_timestamp.filter(|at| !crate::time::is_future(*at, now))
    }

    /// Whether a replacement has to be running before this object is deleted.
    pub fn is_to_be_replaced(&self) -> bool {
        self.annotations.get(REPLACE_ANNOTATION).is_some_and(|value| ["true", REPLACE_FOR_FAILED_NODE].contains(&value))
    }

    /// Whether the failure of its node is the reason for that.
    pub fn is_replaced_for_failed_node(&self) -> bool {
        self.annotations.get(REPLACE_ANNOTATION) == Some(REPLACE_FOR_FAILED_NODE)
    }
}

/// Metadata as JSON has it.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct JsonMetadata {
    uid: String,
    generation: i64,
    creation_timestamp: Option<Timestamp>,
    #[serde(deserialize_with = "nullable")]
    labels: StringMap,
    #[serde(deserialize_with = "annotations")]
    annotations: StringMap,
    deletion_timestamp: Option<Timestamp>,
    deletion_grace_period_seconds: Option<i64>,
    #[serde(deserialize_with = "nullable")]
    finalizers: Box<[String]>,
    #[serde(deserialize_with = "nullable")]
    owner_references: Box<[OwnerReference]>,
}

impl<'de> Deserialize<'de> for Meta {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let written = JsonMetadata::deserialize(deserializer)?;
        let rare = RareFields {
            deletion_timestamp: written.deletion_timestamp,
            deletion_grace_period_seconds: written.deletion_grace_period_seconds,
            finalizers: written.finalizers,
            owner_references: written.owner_references,
        };
        Ok(Meta {
            uid: written.uid,
            generation: written.generation,
            creation_timestamp: written.creation_timestamp,
            labels: written.labels,
            annotations: written.annotations,
            rare: (rare != RareFields::default()).then(|| Box::new(rare)),
        })
    }
}

fn nullable<'de, D: Deserializer<'de>, T: Default + Deserialize<'de>>(d: D) -> Result<T, D::Error> {
    Ok(Option::deserialize(d)?.unwrap_or_default())
}

fn annotations<'de, D: Deserializer<'de>>(d: D) -> Result<StringMap, D::Error> {
    StringMap::deserialize_some(d, |name| name != LAST_APPLIED_ANNOTATION)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(json: &str) -> Meta {
        serde_json::from_str(json).unwrap()
    }

    #[test]
    fn what_is_null_is_missing() {
        let nulls = read(r#"{"labels":null,"annotations":null,"finalizers":null,"ownerReferences":null,"uid":"u"}"#);
        assert_eq!(nulls, read(r#"{"uid":"u"}"#));
        assert!(nulls.finalizers().is_empty() && nulls.controller().is_none() && !nulls.is_terminating());
    }

    #[test]
    fn what_is_rare_is_there_when_it_is_there() {
        let meta = read(
            r#"{"deletionTimestamp":"2026-11-23T10:00:00Z","deletionGracePeriodSeconds":0,"finalizers":["f"],
                "ownerReferences":[{"uid":"a"},{"uid":"b","controller":true}]}"#,
        );
        assert!(meta.is_terminating());
        assert_eq!((meta.deletion_grace_period_seconds(), meta.finalizers()), (Some(0), &["f".to_owned()][..]));
        assert_eq!(meta.controller().map(|owner| owner.uid.as_str()), Some("b"));
    }

    #[test]
    fn kubectls_copy_of_the_object_is_not_kept_twice() {
        let meta = read(r#"{"annotations":{"a":"1","kubectl.kubernetes.io/last-applied-configuration":"{\"x\":1}"}}"#);
        assert_eq!(meta.annotations.iter().collect::<Vec<_>>(), [("a", "1")]);
    }
}
