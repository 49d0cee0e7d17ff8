//! Which namespace a copy belongs to. Copies outlive their namespace, whose name may then go to another tenant.

use super::{CopyClaim, StoredCopy};
use crate::Object;

/// On a namespace whose deletion was undone: the handles of the volumes that it had before, separated by commas.
///
/// Whoever may write a namespace can lift its Pod Security level and mount a node's disk, so this grants nothing more.
pub const INHERITED_VOLUMES_ANNOTATION: &str = "local.copepod.io/inherited-volumes";

impl CopyClaim {
    /// Records the UID of the claim's Namespace. The claim must still exist: the namespace that a released PV names
    /// may be a later one.
    pub fn in_namespace(self, namespace: Option<&Object>) -> CopyClaim {
        CopyClaim { namespace_uid: namespace.map(|namespace| namespace.meta.uid.clone()), ..self }
    }

    /// Keeps the namespace's UID from an earlier record of the same claim, because a node cannot look it up.
    pub fn replacing(mut self, earlier: Option<&CopyClaim>) -> CopyClaim {
        if let Some(earlier) = earlier
            && self.namespace_uid.is_none()
            && (&self.namespace, &self.name, self.created) == (&earlier.namespace, &earlier.name, earlier.created)
        {
            self.namespace_uid.clone_from(&earlier.namespace_uid);
        }
        self
    }
}

impl StoredCopy {
    /// Whether the copy has the data of a claim of this Namespace, and not of a deleted one of the same name.
    ///
    /// Until the leader has recorded the UID, the claim must not be older than the namespace. A marker of version 0.3.0
    /// has neither fact, so the time of the copy stands in for that of the claim.
    pub fn belongs_to(&self, namespace: &Object) -> bool {
        let Some(claim) = &self.marker.claim else { return false };
        if claim.namespace != namespace.key.name() {
            return false;
        }

        let inherited = namespace.meta.annotations.get(INHERITED_VOLUMES_ANNOTATION);
        if inherited.is_some_and(|handles| handles.split(',').any(|handle| handle == self.handle)) {
            return true;
        }

        match &claim.namespace_uid {
            Some(uid) => *uid == namespace.meta.uid,
            None => claim.created.or(self.since) >= namespace.meta.creation_timestamp,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{EncodedObject, Key, Revision, resource::NAMESPACES};

    const EARLIER: &str = "2027-01-01T10:00:00Z";
    const LATER: &str = "2027-01-01T12:00:00Z";

    fn namespace() -> Object {
        let value = json!({"metadata": {
            "name": "shop", "uid": "new", "creationTimestamp": "2027-01-01T11:00:00Z",
            "annotations": {INHERITED_VOLUMES_ANNOTATION: "pvc-1,pvc-2"},
        }});
        Object::store(Key::new(NAMESPACES, "", "shop"), &EncodedObject::encode(&value), Revision(1)).unwrap()
    }

    #[test]
    fn a_namespace_does_not_own_the_copies_of_a_deleted_namesake() {
        for (claim, since, expected) in [
            (json!({"namespace": "shop", "namespaceUid": "new"}), EARLIER, true),
            (json!({"namespace": "shop", "namespaceUid": "old", "created": LATER}), LATER, false),
            (json!({"namespace": "shop", "created": LATER}), LATER, true),
            (json!({"namespace": "shop", "created": EARLIER}), LATER, false),
            (json!({"namespace": "shop"}), LATER, true),
            (json!({"namespace": "shop"}), EARLIER, false),
            (json!({"namespace": "bank"}), LATER, false),
            (json!(null), LATER, false),
        ] {
            let copy: StoredCopy = serde_json::from_value(json!({"marker": {"claim": claim}, "since": since})).unwrap();
            assert_eq!(copy.belongs_to(&namespace()), expected, "{claim} {since}");
        }
    }

    #[test]
    fn a_namespace_inherits_only_the_listed_volumes_of_its_namesake() {
        for (handle, owner, expected) in [("pvc-2", "shop", true), ("pvc-3", "shop", false), ("pvc-2", "bank", false)] {
            let marker = json!({"claim": {"namespace": owner, "namespaceUid": "old"}});
            let copy: StoredCopy = serde_json::from_value(json!({"handle": handle, "marker": marker})).unwrap();
            assert_eq!(copy.belongs_to(&namespace()), expected, "{handle} of {owner}");
        }
    }

    #[test]
    fn a_node_keeps_the_uid_only_for_the_same_claim() {
        let claim = CopyClaim { created: EARLIER.parse().ok(), ..CopyClaim::default() };
        let recreated = CopyClaim { created: LATER.parse().ok(), ..CopyClaim::default() };
        let recorded = claim.clone().in_namespace(Some(&namespace()));

        assert_eq!(claim.replacing(Some(&recorded)).namespace_uid.as_deref(), Some("new"));
        assert_eq!(recreated.replacing(Some(&recorded)).namespace_uid, None);
    }
}
