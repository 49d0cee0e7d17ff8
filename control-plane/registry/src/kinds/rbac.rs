//! Roles and their bindings: `rbac.authorization.k8s.io/v1`.
//!
//! `copepod_access` evaluates them. This module validates them and prevents escalation: nobody can grant permissions
//! that they do not have.

mod role;
mod rolebinding;

use copepod_access::{RbacIndex, escalation::EscalationError};
use copepod_api::{Request, Resource, Status, StatusResult, User};
use serde_json::Value;

use crate::{KindEntry, json::at, write_txn::WriteTxn};

const GROUP: &str = "rbac.authorization.k8s.io";

/// The group that may do everything, as in Kubernetes.
const MASTERS: &str = "system:masters";

pub(crate) fn entries() -> Vec<KindEntry> {
    vec![rolebinding::cluster_entry(), role::cluster_entry(), rolebinding::entry(), role::entry()]
}

/// Allows the write if the user has all permissions that it would grant.
fn authorize(
    txn: &WriteTxn<'_>,
    request: &Request,
    new: &Value,
    old: Option<&Value>,
    check: impl Fn(&RbacIndex, &User, &Value) -> Result<(), EscalationError>,
) -> StatusResult<()> {
    if request.user.is_in(MASTERS) || old.is_some_and(|old| substance(old) == substance(new)) {
        return Ok(());
    }
    check(&RbacIndex::of(&txn.view), &request.user, new).map_err(|refusal| match refusal {
        EscalationError::Exceeds(why) => {
            let name = at(new, "metadata.name").as_str().unwrap_or_default();
            Status::forbidden(&request.target.resource, name, why)
        }
        EscalationError::NoRole(plural, name) => Status::not_found(&Resource::known(GROUP, plural), &name),
    })
}

/// The object without the fields that the garbage collector and managed fields change. So an object can still be
/// deleted when its writer has lost the permissions that it grants.
fn substance(object: &Value) -> Value {
    let mut object = object.clone();
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.retain(|field, _| {
            !["ownerReferences", "finalizers", "managedFields", "resourceVersion"].contains(&field.as_str())
        });
    }
    object
}
