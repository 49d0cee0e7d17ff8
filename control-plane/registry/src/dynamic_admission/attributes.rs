//! The attributes of a write that policies and webhooks see: `AdmissionRequest` of `admission.k8s.io`.

use copepod_api::{
    DeleteOptions, Patch, Request, RequestAction, RequestTarget, StatusResult, User, WriteOptions,
    request::DeletionPropagation,
};
use serde_json::{Value, json};

use crate::{
    KindEntry,
    deferred_work::CostlyStep,
    json::{self, text_at},
    write_txn::WriteTxn,
};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AdmissionOperation {
    Create,
    Update,
    Delete,
    Connect,
}

impl AdmissionOperation {
    pub fn name(self) -> &'static str {
        match self {
            AdmissionOperation::Create => "CREATE",
            AdmissionOperation::Update => "UPDATE",
            AdmissionOperation::Delete => "DELETE",
            AdmissionOperation::Connect => "CONNECT",
        }
    }
}

/// A write during admission. The new object is passed beside it, because it changes on the way.
pub struct AdmissionAttributes<'a> {
    pub entry: &'a KindEntry,
    pub user: &'a User,
    pub target: &'a RequestTarget,
    pub operation: AdmissionOperation,
    pub old: Option<&'a Value>,
    /// The action and its options; `None` for connections.
    pub asked: Option<(&'a RequestAction, &'a WriteOptions)>,
}

/// Group, version, and the name of a kind or resource.
pub type GroupVersionName<'a> = (&'a str, &'a str, &'a str);

impl<'a> AdmissionAttributes<'a> {
    pub fn of(entry: &'a KindEntry, request: &'a Request, old: Option<&'a Value>) -> AdmissionAttributes<'a> {
        let operation = match (&request.action, old) {
            (RequestAction::Delete { .. }, _) => AdmissionOperation::Delete,
            (_, None) => AdmissionOperation::Create,
            _ => AdmissionOperation::Update,
        };
        AdmissionAttributes {
            entry,
            user: &request.user,
            target: &request.target,
            operation,
            old,
            asked: Some((&request.action, &request.options)),
        }
    }

    /// A step of admission that looks at `object` and the old one.
    pub(crate) fn costly_step<'s>(&'s self, name: &'s str, object: &'s Value) -> CostlyStep<'s> {
        CostlyStep { name, target: self.target, inputs: [object, self.old.unwrap_or(&Value::Null)] }
    }

    /// The kind of the object in the request. A subresource may have a kind of its own.
    pub fn kind(&self, entry: &'a KindEntry) -> GroupVersionName<'a> {
        let subresource = entry.kind.subresource(&self.target.subresource);
        let own = (&*entry.kind.group, &*entry.kind.version, &*entry.kind.name);
        subresource.and_then(|subresource| subresource.kind).unwrap_or(own)
    }

    /// Whether the object in the request is of this kind, and not that of a subresource.
    pub fn is_of_kind(&self) -> bool {
        self.kind(self.entry) == (&*self.entry.kind.group, &*self.entry.kind.version, &*self.entry.kind.name)
    }

    /// The name of the object; empty for a new object whose name will be generated.
    pub fn name<'o>(&self, object: &'o Value) -> &'o str
    where
        'a: 'o,
    {
        match &*self.target.name {
            "" => text_at(object, "metadata.name"),
            name => name,
        }
    }

    /// The namespace of the object. A Namespace is in itself.
    pub fn namespace<'o>(&self, object: &'o Value) -> &'o str
    where
        'a: 'o,
    {
        if self.is_about_namespace() { self.name(object) } else { &self.target.namespace }
    }

    pub fn is_about_namespace(&self) -> bool {
        self.entry.kind.group.is_empty() && &*self.entry.kind.plural == "namespaces"
    }

    /// The `AdmissionRequest`, with objects in the version of `entry`. It lacks the `uid`, which is new for each call.
    pub fn review(&self, txn: &WriteTxn<'_>, entry: &'a KindEntry, object: &Value) -> StatusResult<Value> {
        let mut review = self.head(entry, object);
        json::set(&mut review, "object", self.seen_by(txn, entry, object)?);
        json::set(&mut review, "oldObject", self.old_seen_by(txn, entry)?);
        Ok(review)
    }

    /// The `AdmissionRequest` without its objects.
    pub fn head(&self, entry: &'a KindEntry, object: &Value) -> Value {
        let named = |(group, version, name): GroupVersionName<'_>, field: &str| json!({"group": group, "version": version, field: name});
        let resource = |entry: &'a KindEntry| (&*entry.kind.group, &*entry.kind.version, &*entry.kind.plural);
        let mut review = json!({
            "kind": named(self.kind(entry), "kind"),
            "resource": named(resource(entry), "resource"),
            "requestKind": named(self.kind(self.entry), "kind"),
            "requestResource": named(resource(self.entry), "resource"),
            "operation": self.operation.name(),
            "userInfo": self.user.info(),
            "dryRun": self.asked.is_some_and(|(_, options)| options.dry_run),
            "options": self.asked.map_or(Value::Null, |(action, own)| options(action, own)),
        });
        for (field, value) in [("name", self.name(object)), ("namespace", self.namespace(object))] {
            if !value.is_empty() {
                json::set(&mut review, field, value);
            }
        }
        if !self.target.subresource.is_empty() {
            json::set(&mut review, "subResource", &*self.target.subresource);
            json::set(&mut review, "requestSubResource", &*self.target.subresource);
        }
        review
    }

    /// The object in a version of its kind, and in its Go form.
    pub fn seen_by(&self, txn: &WriteTxn<'_>, entry: &KindEntry, object: &Value) -> StatusResult<Value> {
        if !self.is_of_kind() || object.is_null() {
            return Ok(object.clone());
        }
        if std::ptr::eq(entry, self.entry) {
            return Ok(entry.schema().go_form(object));
        }
        Ok(entry.schema().go_form(&txn.converted(self.entry, object, entry)?))
    }

    pub fn old_seen_by(&self, txn: &WriteTxn<'_>, entry: &KindEntry) -> StatusResult<Value> {
        self.old.map_or(Ok(Value::Null), |old| self.seen_by(txn, entry, old))
    }
}

fn options(action: &RequestAction, options: &WriteOptions) -> Value {
    let kind = match action {
        RequestAction::Create { .. } => "CreateOptions",
        RequestAction::Update { .. } => "UpdateOptions",
        RequestAction::Patch { .. } => "PatchOptions",
        RequestAction::Delete { .. } => "DeleteOptions",
    };
    let mut value = json!({"apiVersion": "meta.k8s.io/v1", "kind": kind});
    if options.dry_run {
        json::set(&mut value, "dryRun", json!(["All"]));
    }
    match action {
        RequestAction::Delete { options } => delete_options(&mut value, options),
        _ => json::set(&mut value, "fieldManager", options.field_manager.as_str()),
    }
    if let (RequestAction::Patch { patch: Patch::Apply(_) }, true) = (action, options.force) {
        json::set(&mut value, "force", true);
    }
    value
}

fn delete_options(value: &mut Value, options: &DeleteOptions) {
    if let Some(seconds) = options.grace_period_seconds {
        json::set(value, "gracePeriodSeconds", seconds);
    }
    if let Some(propagation) = options.propagation {
        let name = match propagation {
            DeletionPropagation::Orphan => "Orphan",
            DeletionPropagation::Background => "Background",
            DeletionPropagation::Foreground => "Foreground",
        };
        json::set(value, "propagationPolicy", name);
    }
    let mut preconditions = json!({});
    if let Some(uid) = &options.uid {
        json::set(&mut preconditions, "uid", uid.as_str());
    }
    if let Some(revision) = options.revision {
        json::set(&mut preconditions, "resourceVersion", revision.to_string());
    }
    if preconditions != json!({}) {
        json::set(value, "preconditions", preconditions);
    }
}
