//! The deleted PVCs whose files a node may still have, as annotations of that node.
//!
//! The review of a write sees only the view, and cannot ask a node. So the controller that releases a PVC records it in
//! the same transaction, which leaves no moment in which a new PVC could take its name unnoticed. The leader's survey
//! removes the record when the node no longer has the files.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::{Key, Object, Timestamp, resource::PERSISTENT_VOLUME_CLAIMS, validation::names::qualified_name};

/// On a PVC or a namespace that is being deleted: the deletion was reviewed, so its user has accepted any loss of files.
pub const REVIEWED_DELETION_ANNOTATION: &str = "local.copepod.io/reviewed-deletion";

/// The name of a record is this, followed by the handle of the volume.
const RECORD_PREFIX: &str = "deleted.local.copepod.io/";

/// How many records a node has at most. They make every write of the node larger.
const RECORDS_MAX: usize = 100;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DeletedClaim {
    /// The `volumeHandle` of its PV, which is also the PV's name.
    #[serde(skip)]
    pub handle: String,
    pub namespace: String,
    pub name: String,
    pub deleted_at: Timestamp,
    /// Whether the user has given up the files.
    pub is_accepted: bool,
}

impl DeletedClaim {
    /// Lists the records of a node. An annotation that somebody has damaged is not one.
    pub fn all_on(node: &Object) -> impl Iterator<Item = DeletedClaim> {
        node.meta.annotations.iter().filter_map(|(name, text)| {
            let handle = name.strip_prefix(RECORD_PREFIX)?.to_owned();
            Some(DeletedClaim { handle, ..serde_json::from_str(text).ok()? })
        })
    }

    pub fn key(&self) -> Key {
        Key::new(PERSISTENT_VOLUME_CLAIMS, self.namespace.as_str(), self.name.as_str())
    }

    pub fn annotation_name(&self) -> String {
        format!("{RECORD_PREFIX}{}", self.handle)
    }

    /// Returns the merge patch that adds this record to a node. If the node has too many, the oldest accepted deletions
    /// make way first. Returns `None` for a handwritten PV whose handle cannot be part of an annotation's name.
    pub fn addition_to(&self, node: &Object) -> Option<Value> {
        let name = self.annotation_name();
        qualified_name(&name).ok()?;

        let mut others = Vec::from_iter(DeletedClaim::all_on(node));
        others.sort_by_key(|other| (!other.is_accepted, other.deleted_at));
        others.truncate((others.len() + 1).saturating_sub(RECORDS_MAX));

        let mut annotations = Map::from_iter(others.iter().map(|other| (other.annotation_name(), Value::Null)));
        annotations.insert(name, json!(self).to_string().into());
        Some(json!({"metadata": {"annotations": annotations}}))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{EncodedObject, Revision, patch, resource::NODES};

    #[test]
    fn accepted_deletions_do_not_displace_the_record_of_an_accident() {
        let stored = |node: &Value| Object::store(Key::new(NODES, "", "n1"), &EncodedObject::encode(node), Revision(1));
        let mut node = json!({"metadata": {"name": "n1"}});
        for second in 0..110 {
            let record = DeletedClaim {
                handle: format!("pvc-{second}"),
                namespace: "shop".to_owned(),
                name: "data".to_owned(),
                deleted_at: Timestamp::from_second(second).unwrap(),
                is_accepted: second > 0,
            };
            let addition = record.addition_to(&stored(&node).unwrap()).unwrap();
            node = patch::merge(node, &addition);
        }

        let mut seconds =
            Vec::from_iter(DeletedClaim::all_on(&stored(&node).unwrap()).map(|it| it.deleted_at.as_second()));
        seconds.sort_unstable();
        assert_eq!(seconds, Vec::from_iter([0].into_iter().chain(11..110)));
    }
}
