//! Authorization.
//!
//! Administrators and servers may do everything. For everybody else RBAC decides, and nodes may also do what the node
//! authorizer allows. The index of roles is kept between requests and rebuilt when a role or binding changes.

use std::sync::{Arc, Mutex};

use copepod_access::{AccessRequest, Decision, PolicyRule, RbacIndex, RequestAttributes, node_authorizer};
use copepod_api::{RefusalCause, Resource, Status, StatusResult, User, resource};
use copepod_base::lock;
use copepod_identity::SERVERS_GROUP;
use copepod_store::{View, ViewIdentity};

use crate::requests::{query::Query, request_info::RequestInfo};

/// The RBAC index, as of the last request.
#[derive(Default)]
pub struct RbacCache {
    /// With the last view that it was found to be right for. Most requests have the view of the one before.
    index: Mutex<(ViewIdentity, Arc<RbacIndex>)>,
}

impl RbacCache {
    /// The authorizer for this view.
    pub fn at(&self, view: &View) -> Authorizer {
        let known = lock(&self.index);
        let is_known = known.0.is_of(view);
        let mut index = known.1.clone();
        drop(known);
        if !is_known {
            if !index.is_of(view) {
                index = Arc::new(index.updated(view));
            }
            // The former index is dropped after the lock is released.
            let _former = std::mem::replace(&mut *lock(&self.index), (view.identity(), index.clone()));
        }
        Authorizer { index, view: view.clone() }
    }
}

/// Decides requests by the roles and objects of one view.
#[derive(Clone)]
pub struct Authorizer {
    index: Arc<RbacIndex>,
    view: View,
}

impl Authorizer {
    pub fn view(&self) -> &View {
        &self.view
    }

    pub fn decide(&self, user: &User, access: &AccessRequest<'_>) -> Decision {
        let as_node =
            || node_authorizer::name(user).is_some_and(|name| node_authorizer::allows(&self.view, name, access));
        if user.is_in(SERVERS_GROUP) || as_node() {
            return Decision { is_allowed: true, reason: String::new() };
        }

        let mut decision = self.index.decide(user, access);
        if !decision.is_allowed && ["get", "list", "watch"].contains(&access.verb()) {
            decision.is_allowed = self.is_for_missing_preview(user, access);
        }
        decision
    }

    /// Whether a request is for the Namespace of one of the user's previews that does not exist. The user may learn
    /// that, or a CI job could neither wait for a deletion nor repeat it.
    fn is_for_missing_preview(&self, user: &User, access: &AccessRequest<'_>) -> bool {
        let AccessRequest::Object(object) = access else { return false };
        (object.group, object.resource, object.subresource) == ("", "namespaces", "")
            && self.index.is_missing_preview(user, object.name)
    }

    /// All rules that roles grant a user in a namespace.
    pub fn rules(&self, user: &User, namespace: &str) -> Vec<PolicyRule> {
        self.index.rules(user, namespace)
    }

    /// Why a user may not do this; `None` if they may.
    pub fn refusal(&self, user: &User, access: &AccessRequest<'_>) -> Option<String> {
        (!self.decide(user, access).is_allowed).then(|| access.refusal(&user.name))
    }

    pub fn check(&self, user: &User, access: &AccessRequest<'_>) -> StatusResult<()> {
        let decision = self.decide(user, access);
        crate::audit::note_decision(&decision);
        if decision.is_allowed {
            return Ok(());
        }
        let why = access.refusal(&user.name);
        let refusal = match access {
            // It is not allowed, because an ordinary namespace could get this name before the deletion is committed.
            AccessRequest::Object(object) if object.verb == "delete" && self.is_for_missing_preview(user, access) => {
                return Err(Status::not_found(&resource::NAMESPACES, object.name));
            }
            AccessRequest::Path { .. } => Status::new(403, "Forbidden", format!("forbidden: {why}")),
            AccessRequest::Object(access) => {
                Status::forbidden(&Resource::new(access.group, access.resource), access.name, why)
            }
        };
        Err(refusal.caused_by(RefusalCause::NotPermitted))
    }
}

/// The access that a request for a resource needs.
pub fn access_request<'a>(info: &'a RequestInfo, verb: &'a str, query: &'a Query) -> AccessRequest<'a> {
    AccessRequest::Object(attributes(info, verb, query))
}

/// The same as plain attributes, for requests that need more than one permission.
pub fn attributes<'a>(info: &'a RequestInfo, verb: &'a str, query: &'a Query) -> RequestAttributes<'a> {
    let is_collection = info.name.is_empty();
    let selected = |field: &str| {
        let selector = query.text("fieldSelector").filter(|_| is_collection && verb != "create");
        selector.and_then(|selector| required_value(selector, field)).unwrap_or_default()
    };
    RequestAttributes {
        verb,
        group: &info.entry.kind.group,
        resource: &info.entry.kind.plural,
        subresource: &info.subresource,
        // A namespace counts as inside itself, so a role within it can grant reading it.
        namespace: match info.entry.kind.resource() == resource::NAMESPACES {
            true if is_collection => selected("metadata.name"),
            true => &info.name,
            false => &info.namespace,
        },
        // A field selector for one name counts as a request for that object, so the right to that object suffices.
        name: if is_collection { selected("metadata.name") } else { &info.name },
        selected_node: selected("spec.nodeName"),
    }
}

/// The value that the selector requires of a field.
fn required_value<'a>(selector: &'a str, field: &str) -> Option<&'a str> {
    selector.split(',').find_map(|part| {
        let value = part.trim().strip_prefix(field)?.strip_prefix('=')?;
        Some(value.strip_prefix('=').unwrap_or(value))
    })
}
