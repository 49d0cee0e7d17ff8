//! SelfSubjectAccessReview, SubjectAccessReview, LocalSubjectAccessReview and SelfSubjectRulesReview.

use copepod_access::{AccessRequest, Decision, PolicyRule, RequestAttributes};
use copepod_api::{CollectMap, Status, StatusResult, User, validation::field::FieldErrors};
use k8s_openapi::api::authorization::v1::{
    NonResourceAttributes, ResourceAttributes, SelfSubjectAccessReviewSpec, SelfSubjectRulesReviewSpec,
    SubjectAccessReviewSpec,
};
use serde_json::{Value, json};

use super::{ReviewContext, read};
use crate::{audit, auth::revocations};

pub fn self_subject_access_review(context: &ReviewContext<'_>, sent: &Value) -> StatusResult<Value> {
    let kind = "SelfSubjectAccessReview";
    let spec: SelfSubjectAccessReviewSpec = read(sent, kind)?;
    let access = exactly_one(kind, &spec.resource_attributes, &spec.non_resource_attributes, FieldErrors::default())?;
    Ok(access_decision(context, context.user, &access))
}

pub fn subject_access_review(context: &ReviewContext<'_>, sent: &Value) -> StatusResult<Value> {
    review_named_user(context, sent, "SubjectAccessReview")
}

/// A SubjectAccessReview for one namespace, so that a role can grant posting it for that namespace alone.
pub fn local_subject_access_review(context: &ReviewContext<'_>, sent: &Value) -> StatusResult<Value> {
    let kind = "LocalSubjectAccessReview";
    let of = |pointer: &str| sent.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
    let mut errors = FieldErrors::default();
    if sent.pointer("/spec/nonResourceAttributes").is_some_and(|value| !value.is_null()) {
        errors.invalid("spec.nonResourceAttributes", "", "disallowed on this kind of request");
    }
    let namespace = of("/spec/resourceAttributes/namespace");
    if namespace != context.namespace {
        let why = "must match metadata.namespace";
        errors.invalid("spec.resourceAttributes.namespace", namespace, why);
    }
    match errors.is_empty() {
        true => review_named_user(context, sent, kind),
        false => Err(invalid(kind, errors)),
    }
}

fn review_named_user(context: &ReviewContext<'_>, sent: &Value, kind: &str) -> StatusResult<Value> {
    let spec: SubjectAccessReviewSpec = read(sent, kind)?;
    let mut errors = FieldErrors::default();
    let groups: Vec<_> = spec.groups.iter().flatten().map(|group| group.as_str().into()).collect();
    if spec.user.as_deref().is_none_or(str::is_empty) && groups.is_empty() {
        errors.invalid("spec.user", "", "at least one of user or group must be specified");
    }
    let access = exactly_one(kind, &spec.resource_attributes, &spec.non_resource_attributes, errors)?;
    let extra = spec.extra.iter().flatten();
    let user = User {
        name: spec.user.as_deref().unwrap_or_default().into(),
        uid: spec.uid.as_deref().map(Into::into),
        groups: groups.into(),
        extra: std::sync::Arc::new(
            extra.map(|(k, v)| (k.as_str().into(), v.iter().map(|v| v.as_str().into()).collect())).collect_map(),
        ),
    };
    let status = access_decision(context, &user, &access);
    let reason = status["reason"].as_str().unwrap_or_default().to_owned();
    let decision = Decision { is_allowed: status["allowed"] == true, reason };
    audit::record_reported_request(context.user, sent, &user, &decision);
    Ok(status)
}

/// The access that a review asks about: either a resource or a path.
fn exactly_one<'a>(
    kind: &str,
    resource: &'a Option<ResourceAttributes>,
    path: &'a Option<NonResourceAttributes>,
    mut errors: FieldErrors,
) -> StatusResult<AccessRequest<'a>> {
    let access = match (resource, path) {
        (Some(access), None) => Some(AccessRequest::Object(request_attributes(access))),
        (None, Some(access)) => Some(AccessRequest::Path { verb: text(&access.verb), path: text(&access.path) }),
        (Some(_), Some(_)) => {
            let why = "cannot be specified in combination with resourceAttributes";
            errors.invalid("spec.nonResourceAttributes", path, why);
            None
        }
        (None, None) => {
            let why = "exactly one of nonResourceAttributes or resourceAttributes must be specified";
            errors.invalid("spec.resourceAttributes", resource, why);
            None
        }
    };
    match access.filter(|_| errors.is_empty()) {
        Some(access) => Ok(access),
        None => Err(invalid(kind, errors)),
    }
}

/// Kubernetes compares rules with `resource/subresource` as one text, so clients may also send both in `resource`.
fn request_attributes(access: &ResourceAttributes) -> RequestAttributes<'_> {
    let (resource, subresource) = match (text(&access.resource), text(&access.subresource)) {
        (both, "") => both.split_once('/').filter(|(_, subresource)| !subresource.is_empty()).unwrap_or((both, "")),
        apart => apart,
    };
    RequestAttributes {
        verb: text(&access.verb),
        group: text(&access.group),
        resource,
        subresource,
        namespace: text(&access.namespace),
        name: text(&access.name),
        ..RequestAttributes::default()
    }
}

fn text(text: &Option<String>) -> &str {
    text.as_deref().unwrap_or_default()
}

fn access_decision(context: &ReviewContext<'_>, user: &User, access: &AccessRequest<'_>) -> Value {
    // Nodes and extension servers verify client certificates themselves, and learn of revocations only here.
    if let Err(revoked) = revocations::check(context.view, user) {
        return json!({"allowed": false, "denied": true, "reason": revoked.message()});
    }
    let decision = context.authorizer.decide(user, access);
    let mut status = json!({"allowed": decision.is_allowed});
    if !decision.reason.is_empty() {
        status["reason"] = json!(decision.reason);
    }
    status
}

pub fn self_subject_rules_review(context: &ReviewContext<'_>, sent: &Value) -> StatusResult<Value> {
    let spec: SelfSubjectRulesReviewSpec = read(sent, "SelfSubjectRulesReview")?;
    let namespace = spec.namespace.unwrap_or_default();
    if namespace.is_empty() {
        return Err(Status::bad_request("no namespace on request"));
    }
    let (paths, resources): (Vec<PolicyRule>, Vec<PolicyRule>) = context
        .authorizer
        .rules(context.user, &namespace)
        .into_iter()
        .partition(|rule| !rule.non_resource_urls.is_empty());
    Ok(json!({"resourceRules": resources, "nonResourceRules": paths, "incomplete": false}))
}

fn invalid(kind: &str, errors: FieldErrors) -> Status {
    Status::invalid_as("authorization.k8s.io", kind, "", errors)
}
