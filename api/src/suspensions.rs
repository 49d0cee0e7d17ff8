//! The users whom a restore of the state has suspended, because it cannot know who was removed after the backup.
//!
//! A suspension is a Revocation with a label. It therefore also covers users who have no User object, such as those of
//! OIDC, and servers of the previous release enforce it.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::Resource;

pub const REVOCATIONS: Resource = Resource::known("copepod.io", "revocations");

/// Marks the Revocations that a restore has created.
pub const RESTORE_LABEL: &str = "copepod.io/restore";

/// Precedes the name of a group in `spec.user` of a suspension.
pub const SUSPENDED_GROUP_PREFIX: &str = "group:";

/// Returns whether a restore has created this Revocation.
pub fn is_from_restore(revocation: &Value) -> bool {
    revocation["metadata"]["labels"][RESTORE_LABEL].is_string()
}

/// Returns the suspensions that can be resumed, by user name. A user who is also revoked has none.
pub fn suspensions<'a>(revocations: impl IntoIterator<Item = &'a Value>) -> BTreeMap<&'a str, &'a Value> {
    let of_users = revocations.into_iter().filter_map(|it| Some((it["spec"]["user"].as_str()?, it)));
    let (mut suspended, revoked): (BTreeMap<_, _>, BTreeMap<_, _>) = of_users.partition(|(_, it)| is_from_restore(it));

    suspended.retain(|user, _| !revoked.contains_key(user));
    suspended
}
