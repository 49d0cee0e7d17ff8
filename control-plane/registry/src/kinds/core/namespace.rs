//! Namespaces. A namespace is deleted in two steps: first it accepts no new objects; then the namespace controller
//! deletes its objects and removes its finalizer through `/finalize`, and it is gone.

use copepod_api::{
    Request, RequestAction, Status, StatusResult, Subresource, User, WriteResponse, from_value_strictly,
    validation::{field::FieldPath, names},
};
use k8s_openapi::api::core::v1::{Namespace, ServiceAccount};
use serde_json::{Value, json};

use crate::{
    KindEntry,
    entry::{self, AGE, NAME, STATUS, Strategy, TableColumn, column, field_text, kind},
    json::{self, at, find_text, has, list_at, text_at},
    pipeline::{create_object, store_update},
    stored_objects::LiveObject,
    validation::object_meta,
    write_txn::WriteTxn,
};

/// Namespaces that controllers need and that cannot be deleted.
const PERMANENT: &[&str] = &["default", "kube-system", "kube-public"];

/// The finalizer of the namespace controller.
const FINALIZER: &str = "kubernetes";

const FINALIZE: Subresource = Subresource::fields("finalize", &["update"]);

const VERBS: &[&str] = &["create", "delete", "get", "list", "patch", "update", "watch"];

const COLUMNS: &[TableColumn] = &[NAME, column("Status", "string", "Active or Terminating."), AGE];

pub fn entry() -> KindEntry {
    let kind = kind::<Namespace>(&[FINALIZE, STATUS]);
    let strategy = Strategy {
        default,
        admit: |_, object| {
            if let Some(spec) = json::object(object, "spec") {
                let mut finalizers = list_at(spec, "finalizers").to_vec();
                if !finalizers.iter().any(|name| name == FINALIZER) {
                    finalizers.push(json!(FINALIZER));
                }
                json::set(spec, "finalizers", finalizers);
            }
            json::set(object, "status", json!({"phase": "Active"}));
            Ok(())
        },
        // Only `/finalize` can change the finalizers in the spec.
        admit_update: |_, object, old| {
            if let Some(spec) = json::object(object, "spec") {
                json::copy_field(spec, "finalizers", old.value().get("spec").unwrap_or(&Value::Null));
            }
            Ok(())
        },
        validate_typed: |object, _| from_value_strictly::<Namespace>(object).map(|_| ()),
        validate_new: |object, errors| {
            let path = FieldPath::root("spec");
            let path = path.at("finalizers");
            for name in list_at(object, "spec.finalizers") {
                object_meta::standard_finalizer(name.as_str().unwrap_or_default(), path, path, errors);
            }
        },
        complete_status: |new, _, _| {
            if let Some(status) = json::object(new, "status") {
                json::default(status, "phase", "Active");
            }
        },
        validate_foreign_status: |new, _, errors| {
            let wanted = if has(new, "metadata.deletionTimestamp") { "Terminating" } else { "Active" };
            if text_at(new, "status.phase") != wanted {
                errors.invalid(
                    "status.phase",
                    at(new, "status.phase"),
                    &format!("must be {wanted} to be consistent with `deletionTimestamp`"),
                );
            }
        },
        after_create,
        admit_delete: |_, live| match PERMANENT.contains(&live.key.name()) {
            true => Err(Status::forbidden(&live.key.resource, live.key.name(), "this namespace may not be deleted")),
            false => Ok(()),
        },
        terminating: |object, _, _| {
            if let Some(status) = json::object(object, "status") {
                json::set(status, "phase", "Terminating");
            }
        },
        is_held: |object| !list_at(object, "spec.finalizers").is_empty(),
        subresource_handlers: &[("finalize", finalize)],
        fields: &[("status.phase", |object| field_text(object, "status.phase"))],
        columns: COLUMNS,
        cells: |object, now| {
            let phase = text_at(object.value(), "status.phase");
            vec![entry::name(object), json!(phase), entry::age(object, now)]
        },
        name_rule: names::dns_label,
        ..Strategy::DEFAULT
    };
    KindEntry::new(kind, strategy).with_verbs(VERBS)
}

/// Sets the label with the name, by which selectors can match namespaces.
fn default(object: &mut Value) {
    let name = text_at(object, "metadata.name").to_owned();
    if let Some(labels) = json::object(object, "metadata").and_then(|metadata| json::object(metadata, "labels")) {
        json::set(labels, "kubernetes.io/metadata.name", name);
    }
}

/// Creates the service account `default`, for pods that name none. If admission refuses it, its controller tries again
/// later: a webhook may need to read the namespace, which is not stored yet.
fn after_create(txn: &mut WriteTxn<'_>, namespace: &Value) -> StatusResult<()> {
    // Under envtest pods need none, and suites create their own.
    if !crate::admission::is_enabled("service_account") {
        return Ok(());
    }
    let name = text_at(namespace, "metadata.name");
    let Some(entry) = crate::entry(&copepod_api::resource::SERVICE_ACCOUNTS, "v1") else { return Ok(()) };
    let account = json!({
        "apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default", "namespace": name},
    });
    let user = User::system("system:serviceaccount-controller");
    let request =
        Request::of::<ServiceAccount>(&user, name, "default", "", RequestAction::Create { object: account.clone() });
    match create_object(txn, entry, &request, account) {
        Err(waiting) if !txn.pending.borrow().is_empty() => Err(waiting),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Replaces `spec.finalizers` and nothing else.
fn finalize(txn: &mut WriteTxn<'_>, entry: &KindEntry, request: &Request) -> StatusResult<WriteResponse> {
    let RequestAction::Update { object } = &request.action else {
        return Err(Status::method_not_allowed("namespaces/finalize supports only update"));
    };
    let live = LiveObject::whole(txn.find(entry, &request.target)?);
    if let Some(uid) = find_text(object, "metadata.uid").filter(|uid| *uid != live.meta.uid) {
        let why = format!("Precondition failed: UID in precondition: {uid}, UID in object meta: {}", live.meta.uid);
        return Err(Status::conflict(&live.key.resource, live.key.name(), why));
    }
    if find_text(object, "metadata.resourceVersion").is_some_and(|revision| revision != live.revision.to_string()) {
        return Err(Status::changed_meanwhile(&live.key.resource, live.key.name()));
    }
    let mut new = live.value().clone();
    if let Some(spec) = json::object(&mut new, "spec") {
        json::copy_field(spec, "finalizers", object.get("spec").unwrap_or(&Value::Null));
    }
    let stored = store_update(txn, entry, &live, &new)?;
    Ok(txn.reply(stored, false))
}
