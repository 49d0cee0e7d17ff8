//! Policies read their parameters with the permissions of the cluster, and may show them in messages. So whoever writes
//! a policy or a binding must be allowed to read the parameters.

use copepod_access::{AccessRequest, RbacIndex, RequestAttributes, permissions::ExtraPermission};
use copepod_api::{Key, Request, Resource, Status, StatusResult};
use serde_json::Value;

use crate::{
    Catalog,
    json::{at, text_at},
    write_txn::WriteTxn,
};

/// The group that may do everything, as in Kubernetes.
const MASTERS: &str = "system:masters";

/// Every object in every namespace: a policy names only the kind of its parameters.
const ALL: &str = "*";

/// A policy names the kind of its parameters, so its writer must be allowed to read all objects of that kind.
pub fn authorize_policy(txn: &WriteTxn<'_>, request: &Request, new: &Value, old: Option<&Value>) -> StatusResult<()> {
    let kind = at(new, "spec.paramKind");
    if kind.is_null() || old.is_some_and(|old| at(old, "spec.paramKind") == kind) {
        return Ok(());
    }
    let (group, resource) = resource(txn, kind);
    let read = RequestAttributes {
        group: &group,
        resource: &resource,
        namespace: ALL,
        name: ALL,
        ..RequestAttributes::default()
    };
    check(txn, request, read)
}

/// A binding names the parameter objects, so its writer must be allowed to read these.
pub fn authorize_binding(
    txn: &WriteTxn<'_>,
    request: &Request,
    new: &Value,
    old: Option<&Value>,
    policies: &Resource,
) -> StatusResult<()> {
    let is_same = |old: &Value| ["spec.paramRef", "spec.policyName"].iter().all(|path| at(old, path) == at(new, path));
    if at(new, "spec.paramRef").is_null() || old.is_some_and(is_same) {
        return Ok(());
    }
    let policy = txn.view.object(&Key::new(policies.clone(), "", text_at(new, "spec.policyName")));
    let policy = policy.map(|policy| policy.uncached().value().clone()).unwrap_or_default();
    let (group, resource) = resource(txn, at(&policy, "spec.paramKind"));
    let read = RequestAttributes {
        group: &group,
        resource: &resource,
        namespace: text_at(new, "spec.paramRef.namespace"),
        name: text_at(new, "spec.paramRef.name"),
        ..RequestAttributes::default()
    };
    check(txn, request, read)
}

fn check(txn: &WriteTxn<'_>, request: &Request, read: RequestAttributes<'_>) -> StatusResult<()> {
    let read = AccessRequest::Object(ExtraPermission::ReadParameters.needs(read));
    if request.user.is_in(MASTERS) || RbacIndex::of(&txn.view).allows(&request.user, &read) {
        return Ok(());
    }
    let why = format!("writing it requires permission to read its parameters: {}", read.refusal(&request.user.name));
    Err(Status::forbidden(&request.target.resource, &request.target.name, why))
}

/// Group and plural of a kind. If the kind does not exist yet, the writer needs permission for all resources.
fn resource(txn: &WriteTxn<'_>, kind: &Value) -> (String, String) {
    let (version, name) = (text_at(kind, "apiVersion"), text_at(kind, "kind"));
    if version.is_empty() {
        return (ALL.to_owned(), ALL.to_owned());
    }
    let group = version.split_once('/').map_or("", |(group, _)| group);
    let catalog = Catalog::of(&txn.view);
    let entry = catalog.entries().iter().find(|entry| entry.kind.api_version() == version && entry.kind.name == name);
    (group.to_owned(), entry.map_or(ALL.to_owned(), |entry| entry.kind.plural.to_string()))
}
