//! Requests: every change to the cluster is one, whichever client or component makes it.

pub mod managers;
pub mod plan;
pub mod refusal_cause;
pub mod refusals;
pub mod status;
pub mod txn;

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{Key, Object, Resource, Revision, object::typed::resource_of};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Request {
    pub user: User,
    pub target: RequestTarget,
    pub action: RequestAction,
    pub options: WriteOptions,
}

/// Each request clones its user several times, so the clones share all parts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    pub name: Arc<str>,
    pub uid: Option<Arc<str>>,
    pub groups: Arc<[Arc<str>]>,
    /// Further attributes of the user, such as the pod that a token is bound to.
    #[serde(default)]
    pub extra: Arc<UserExtra>,
}

pub type UserExtra = BTreeMap<Arc<str>, Vec<Arc<str>>>;

impl User {
    /// A component of the control plane: `system:controller:replicaset-controller`, `system:kube-scheduler`.
    pub fn system(name: &str) -> User {
        let groups = ["system:masters".into(), "system:authenticated".into()].into();
        User { name: name.into(), groups, ..User::default() }
    }

    /// The user as a `UserInfo`.
    pub fn info(&self) -> Value {
        let mut info = json!({"username": self.name, "groups": self.groups});
        if let Some(uid) = &self.uid {
            info["uid"] = json!(uid);
        }
        if !self.extra.is_empty() {
            info["extra"] = json!(self.extra);
        }
        info
    }

    /// Whether this is a controller, the scheduler or a node, and not one of the cluster's clients.
    pub fn is_part_of_cluster(&self) -> bool {
        self.name.strip_prefix("system:").is_some_and(|part| {
            ["controller:", "node:", "node-front", "kube-scheduler"].iter().any(|own| part.starts_with(own))
        })
    }

    pub fn add_group(&mut self, group: &str) {
        self.groups = self.groups.iter().cloned().chain([group.into()]).collect();
    }

    pub fn set_extra(&mut self, key: &str, values: Vec<Arc<str>>) {
        Arc::make_mut(&mut self.extra).insert(key.into(), values);
    }

    pub fn is_in(&self, group: &str) -> bool {
        self.groups.iter().any(|own| &**own == group)
    }
}

/// The object that a request is for. A create may leave the name empty: it is in the object, or generated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestTarget {
    pub resource: Resource,
    /// The API version that the client uses: `v1`.
    pub version: Arc<str>,
    pub namespace: Arc<str>,
    pub name: Arc<str>,
    /// `status`, `scale`, `binding`, `eviction`; empty for the object itself.
    pub subresource: Arc<str>,
}

impl RequestTarget {
    /// The object itself, not a subresource.
    pub fn of(key: Key, version: &str) -> RequestTarget {
        RequestTarget {
            resource: key.resource,
            version: version.into(),
            namespace: key.name.namespace,
            name: key.name.name,
            subresource: "".into(),
        }
    }

    pub fn key(&self) -> Key {
        Key::new(self.resource.clone(), self.namespace.clone(), self.name.clone())
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum RequestAction {
    Create {
        object: Value,
    },
    /// Replaces the object. If `metadata.resourceVersion` is set, it must match.
    Update {
        object: Value,
    },
    Patch {
        patch: Patch,
    },
    Delete {
        options: DeleteOptions,
    },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Patch {
    /// RFC 6902.
    Json(Value),
    /// RFC 7386.
    Merge(Value),
    /// Kubernetes' strategic merge patch.
    Strategic(Value),
    /// Server-side apply (KEP-555).
    Apply(Value),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeleteOptions {
    pub grace_period_seconds: Option<i64>,
    pub propagation: Option<DeletionPropagation>,
    pub uid: Option<String>,
    pub revision: Option<Revision>,
    /// Why the pod is disrupted; written as its `DisruptionTarget` condition.
    pub disruption: Option<Disruption>,
    /// The server has reviewed the deletion, and the user has accepted its hazards.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_reviewed: bool,
}

/// The `DisruptionTarget` condition of a pod (KEP-3329), written in the same transaction as the deletion.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Disruption {
    pub reason: String,
    pub message: String,
    /// Further conditions to set on the pod, without their timestamps.
    #[serde(default)]
    pub also: Vec<Value>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeletionPropagation {
    Orphan,
    Background,
    Foreground,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteOptions {
    pub dry_run: bool,
    pub field_manager: String,
    pub field_validation: FieldValidation,
    /// Server-side apply: take over fields from other managers.
    pub force: bool,
    /// Server-side apply and update: why the user may not create the object if it does not exist.
    #[serde(default)]
    pub creation_refused: Option<String>,
    /// Set on each request of a transaction that a client has put together.
    #[serde(default)]
    pub purpose: Option<TxnPurpose>,
    /// The apply only changes the variables of a project, so a stopped workload stays stopped.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub changes_variables: bool,
    /// The IDs of the hazards that the write has, and that the user has accepted. The history lists them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub accepted: Vec<String>,
}

/// Why a client sends several requests as one transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum TxnPurpose {
    /// To apply the manifests of this source.
    Apply(Arc<str>),
    /// To undo the transaction of this revision. The requests bring the managed fields that the objects had before it.
    Undo(Revision),
    /// To return to an earlier release: `shop to release 6`.
    Rollback(Arc<str>),
    /// To delete the objects of one command.
    Delete,
    /// To delete objects, and to stop each Compose service among them before those that it depends on.
    DeleteInOrder,
}

/// How to treat unknown and duplicate fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum FieldValidation {
    Ignore,
    #[default]
    Warn,
    Strict,
}

/// The response to a successful request.
#[derive(Clone, Debug)]
pub struct WriteResponse {
    /// Canonical JSON: the current object, the object as it was when it was deleted, or a `Status`.
    pub body: Bytes,
    pub created: bool,
    pub revision: Revision,
    pub warnings: Vec<String>,
    /// The stored object, if the response is one.
    pub object: Option<Arc<Object>>,
}

impl Request {
    /// A request for a `T`, made by a component of the system.
    pub fn of<T: k8s_openapi::Resource>(
        user: &User,
        namespace: &str,
        name: &str,
        subresource: &str,
        action: RequestAction,
    ) -> Request {
        let target = RequestTarget {
            resource: resource_of::<T>(),
            version: T::VERSION.into(),
            namespace: namespace.into(),
            name: name.into(),
            subresource: subresource.into(),
        };
        Request::to(user, target, action)
    }

    /// A request for any target, made by a component of the system.
    pub fn to(user: &User, target: RequestTarget, action: RequestAction) -> Request {
        let options = WriteOptions {
            field_manager: user.name.to_string(),
            field_validation: FieldValidation::Ignore,
            ..WriteOptions::default()
        };
        Request { user: user.clone(), target, action, options }
    }

    /// A JSON merge patch. With `metadata.resourceVersion` in the patch, it is refused if the object has changed.
    pub fn merge<T: k8s_openapi::Resource>(user: &User, namespace: &str, name: &str, patch: Value) -> Request {
        Request::of::<T>(user, namespace, name, "", RequestAction::Patch { patch: Patch::Merge(patch) })
    }

    pub fn delete<T: k8s_openapi::Resource>(
        user: &User,
        namespace: &str,
        name: &str,
        options: DeleteOptions,
    ) -> Request {
        Request::of::<T>(user, namespace, name, "", RequestAction::Delete { options })
    }
}
