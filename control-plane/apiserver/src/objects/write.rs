//! Creates, updates, patches and deletes: from an HTTP request to a `Request`, and from a `WriteResponse` to an HTTP
//! response.

use std::{collections::BTreeSet, time::Duration};

use axum::{extract::Request as HttpRequest, response::Response};
use copepod_access::{AccessRequest, permissions::ExtraPermission};
use copepod_api::{
    DeleteOptions, Key, Patch, Request, RequestAction, Revision, Status, StatusResult, Timestamp, User, WriteOptions,
    WriteResponse,
    hazards::Acceptance,
    k8s_openapi::apimachinery::pkg::apis::meta::v1 as meta,
    request::{DeletionPropagation, FieldValidation},
    schema::Schema,
    validation::field::FieldErrors,
};
use copepod_store::ClusterStore;
use http::{HeaderMap, header::USER_AGENT};
use serde::Deserialize;

use crate::{
    audit,
    auth::authorization,
    frontend::ApiFrontend,
    objects::{list, list_options, read, review, selection::Selection, shape},
    requests::{
        body::{self, DecodedBody},
        leader_forwarding::{self, LeaderRequest},
        negotiation::ResponseFormat,
        query::Query,
        request_info::RequestInfo,
        response, users,
    },
};

/// The number of objects of a collection that are deleted in one transaction.
const DELETE_BATCH: usize = 500;

/// How long a write may take to be decided and replicated: longer than an election, the slowest disk and a webhook that
/// uses all its time. Waiting longer would not tell the client more.
const SUBMIT_MAX: Duration = Duration::from_secs(60);

/// The length of a field manager's name.
const MANAGER_BYTES_MAX: usize = 128;

const APPLY: &str = "application/apply-patch+yaml";

const DELETE_OPTIONS: &str = "DeleteOptions";

pub async fn answer(
    front: &ApiFrontend,
    request: HttpRequest,
    user: User,
    info: &RequestInfo,
    verb: &str,
    query: &Query,
    wanted: &ResponseFormat,
) -> StatusResult<Response> {
    let is_forwarded = users::is_forwarded(&request);
    let (parts, body) = request.into_parts();
    let body = front.bodies.read(&user, &parts.headers, body).await?;
    let for_leader = LeaderRequest::new(&user, &parts, &body.bytes, is_forwarded);
    let forwarder = front.config.forwarder.as_ref();
    if let leader_forwarding::ForwardOutcome::Done(response) =
        leader_forwarding::forward_buffered(&*front.store, forwarder, &for_leader).await?
    {
        return Ok(response);
    }

    let acceptance = Acceptance::of_query(parts.uri.query());
    let mut options = options(verb, &parts.headers, query)?;
    let mut warnings = Vec::new();
    let mut judged = |decoded: DecodedBody, schema: Option<&Schema>| {
        warnings = body::check_duplicate_fields(&decoded, schema, options.field_validation)?;
        StatusResult::Ok(decoded.value)
    };
    let whole = Some(&**info.entry.schema());
    let action = match verb {
        "create" => RequestAction::Create { object: judged(body::object(&parts.headers, &body.bytes)?, whole)? },
        "update" => RequestAction::Update { object: judged(body::object(&parts.headers, &body.bytes)?, whole)? },
        "patch" => {
            let patch = patch(&parts.headers, &body.bytes, &mut |decoded| judged(decoded, None))?;
            RequestAction::Patch { patch }
        }
        _ => {
            let (delete, dry_run) = delete_options(&parts.headers, &body.bytes, query)?;
            options.dry_run |= dry_run;
            if verb == "deletecollection" {
                let action = RequestAction::Delete { options: delete };
                let request = Request { user, target: info.target(), action, options };
                return Box::pin(delete_collection(front, info, query, wanted, request, acceptance)).await;
            }
            RequestAction::Delete { options: delete }
        }
    };
    drop(body);
    let if_absent = match &action {
        RequestAction::Patch { patch: Patch::Apply(_) } => Some(ExtraPermission::CreateByApply),
        RequestAction::Update { .. } => Some(ExtraPermission::CreateByUpdate),
        _ => None,
    };
    if let Some(permission) = if_absent.filter(|_| info.subresource.is_empty()) {
        let creation = permission.needs(authorization::attributes(info, verb, query));
        options.creation_refused =
            front.access.at(&front.store.view()).refusal(&user, &AccessRequest::Object(creation));
    }

    let mut requests = vec![Request { user, target: info.target(), action, options }];
    if let Some(acceptance) = &acceptance {
        Box::pin(review::before_submit(front, acceptance, &mut requests, BTreeSet::new())).await?;
    }
    let replies = match submit(&*front.store, requests).await {
        Ok(replies) => replies,
        Err(refusal) => return Err(refusal.with_warnings(warnings)),
    };
    let reply =
        replies.into_iter().next().ok_or_else(|| Status::internal("the store returned no reply to the request"))?;
    if let Some(object) = reply.object.as_ref().filter(|_| info.name.is_empty()) {
        audit::note_created(object.key.name());
    }
    let mut response = respond(info, &reply, wanted);
    response::warn(&mut response, warnings.iter().chain(&reply.warnings).map(String::as_str));
    Ok(response)
}

pub async fn submit(store: &dyn ClusterStore, requests: Vec<Request>) -> StatusResult<Vec<WriteResponse>> {
    tokio::time::timeout(SUBMIT_MAX, store.submit(requests)).await.unwrap_or_else(|_| {
        Err(Status::timeout(format!(
            "a quorum of servers did not confirm the write within {} s; it may or may not have been applied",
            SUBMIT_MAX.as_secs()
        )))
    })
}

fn respond(info: &RequestInfo, reply: &WriteResponse, wanted: &ResponseFormat) -> Response {
    let code = if reply.created { 201 } else { 200 };
    match &reply.object {
        Some(object) => {
            let bytes = shape::render(&info.entry, object, wanted, Timestamp::now());
            response::json(code, bytes, wanted.encoding)
        }
        None => response::json(code, reply.body.clone(), wanted.encoding),
    }
}

fn options(verb: &str, headers: &HeaderMap, query: &Query) -> StatusResult<WriteOptions> {
    let mut errors = FieldErrors::default();
    let dry_run = dry_run(query.all("dryRun"), &mut errors);
    let manager = query.text("fieldManager");
    if verb == "patch" {
        let is_apply = body::media_type(headers) == APPLY;
        if is_apply && manager.is_none() {
            errors.required("fieldManager", "is required for apply patch");
        }
        if !is_apply && query.optional_flag("force").is_some() {
            errors.forbidden("force", "may not be specified for non-apply patch");
        }
    }
    if manager.is_some_and(|manager| manager.len() > MANAGER_BYTES_MAX) {
        errors.too_long("fieldManager", MANAGER_BYTES_MAX);
    }
    if let Some(manager) = manager.filter(|manager| manager.contains(char::is_control)) {
        errors.invalid("fieldManager", manager, "must contain only printable characters");
    }
    let field_validation = match query.text("fieldValidation") {
        None | Some("Warn") => FieldValidation::Warn,
        Some("Ignore") => FieldValidation::Ignore,
        Some("Strict") => FieldValidation::Strict,
        Some(other) => {
            errors.not_supported("fieldValidation", other, &["", "Ignore", "Strict", "Warn"]);
            FieldValidation::Strict
        }
    };
    let kind = match verb {
        "create" => "CreateOptions",
        "update" => "UpdateOptions",
        "patch" => "PatchOptions",
        _ => DELETE_OPTIONS,
    };
    check_options(kind, errors)?;
    Ok(WriteOptions {
        dry_run,
        field_manager: manager.map_or_else(|| agent(headers), str::to_owned),
        field_validation,
        force: query.flag("force"),
        ..WriteOptions::default()
    })
}

/// Refuses options with all errors that were found in them.
fn check_options(kind: &str, errors: FieldErrors) -> StatusResult<()> {
    match errors.is_empty() {
        true => Ok(()),
        false => Err(Status::invalid_as("meta.k8s.io", kind, "", errors)),
    }
}

/// A client that sends `dryRun` does not want to change anything, so an unknown value is refused.
fn dry_run<'a>(values: impl Iterator<Item = &'a str>, errors: &mut FieldErrors) -> bool {
    let mut is_dry = false;
    for value in values {
        is_dry = true;
        if value != "All" {
            errors.not_supported("dryRun", value, &["All"]);
        }
    }
    is_dry
}

/// The default field manager, from the user agent: `kubectl/v1.32 (linux)` is `kubectl`.
fn agent(headers: &HeaderMap) -> String {
    let agent = headers.get(USER_AGENT).and_then(|agent| agent.to_str().ok()).unwrap_or_default();
    let name = agent.split('/').next().unwrap_or_default();
    let name: String = name.chars().filter(|letter| letter.is_ascii_graphic()).take(MANAGER_BYTES_MAX).collect();
    if name.is_empty() { "unknown".to_owned() } else { name }
}

fn patch(
    headers: &HeaderMap,
    bytes: &[u8],
    decoded: &mut impl FnMut(DecodedBody) -> StatusResult<serde_json::Value>,
) -> StatusResult<Patch> {
    Ok(match &*body::media_type(headers) {
        "application/json-patch+json" => Patch::Json(decoded(body::json(bytes)?)?),
        "application/merge-patch+json" => Patch::Merge(decoded(body::json(bytes)?)?),
        "application/strategic-merge-patch+json" => Patch::Strategic(decoded(body::json(bytes)?)?),
        APPLY => Patch::Apply(decoded(body::yaml(bytes)?)?),
        other => {
            return Err(Status::unsupported_media_type(format!(
                "the body of the request was in an unknown format - accepted media types include: \
                 application/json-patch+json, application/merge-patch+json, application/apply-patch+yaml, \
                 application/strategic-merge-patch+json (not {other})"
            )));
        }
    })
}

/// The options from the body, or from the query if there is no body; and whether it is a dry run.
fn delete_options(headers: &HeaderMap, bytes: &[u8], query: &Query) -> StatusResult<(DeleteOptions, bool)> {
    let sent = if matches!(bytes.trim_ascii(), b"" | b"null") {
        meta::DeleteOptions {
            grace_period_seconds: query.number("gracePeriodSeconds")?,
            propagation_policy: query.text("propagationPolicy").map(str::to_owned),
            orphan_dependents: query.optional_flag("orphanDependents"),
            ..meta::DeleteOptions::default()
        }
    } else {
        let value = body::object(headers, bytes)?.value;
        if let Some(other) = value["kind"].as_str().filter(|kind| !["", DELETE_OPTIONS].contains(kind)) {
            return Err(Status::bad_request(format!(
                "the body of a DELETE request must be {DELETE_OPTIONS}, not {other}"
            )));
        }
        meta::DeleteOptions::deserialize(value)
            .map_err(|error| Status::bad_request(format!("the body cannot be read as DeleteOptions: {error}")))?
    };
    let mut errors = FieldErrors::default();
    let policy = sent.propagation_policy.as_deref();
    if policy.is_some() && sent.orphan_dependents.is_some() {
        errors.invalid("propagationPolicy", policy, "orphanDependents and deletionPropagation cannot be both set");
    }
    let propagation = match (policy, sent.orphan_dependents) {
        (None, None) => None,
        (None, Some(true)) | (Some("Orphan"), _) => Some(DeletionPropagation::Orphan),
        (None, Some(false)) | (Some("Background"), _) => Some(DeletionPropagation::Background),
        (Some("Foreground"), _) => Some(DeletionPropagation::Foreground),
        (Some(other), _) => {
            errors.not_supported("propagationPolicy", other, &["Foreground", "Background", "Orphan", "nil"]);
            None
        }
    };
    let is_dry = dry_run(sent.dry_run.iter().flatten().map(String::as_str), &mut errors);
    check_options(DELETE_OPTIONS, errors)?;
    let preconditions = sent.preconditions.unwrap_or_default();
    let revision = preconditions
        .resource_version
        .map(|text| {
            text.parse()
                .map(Revision)
                .map_err(|_| Status::bad_request("preconditions.resourceVersion: must be a number"))
        })
        .transpose()?;
    let options = DeleteOptions {
        // As in Kubernetes, a negative period counts as one second, and not as zero, which would kill at once.
        grace_period_seconds: sent.grace_period_seconds.map(|seconds| if seconds < 0 { 1 } else { seconds }),
        propagation,
        uid: preconditions.uid,
        revision,
        ..DeleteOptions::default()
    };
    Ok((options, is_dry))
}

/// Deletes the selected objects, some hundred in each transaction. An object that somebody else deletes meanwhile
/// counts as deleted.
async fn delete_collection(
    front: &ApiFrontend,
    info: &RequestInfo,
    query: &Query,
    wanted: &ResponseFormat,
    deletion: Request,
    acceptance: Option<Acceptance>,
) -> StatusResult<Response> {
    list_options::check(query, false)?;
    let selection = Selection::of(info, query)?;
    let view = read::view(&*front.store, None).await?;
    let objects = selection.all(front, &view).await?;
    let deletion_of = |key: &Key| {
        let mut request = deletion.clone();
        request.target.namespace = key.name.namespace.clone();
        request.target.name = key.name.name.clone();
        request
    };

    let mut accepted = Vec::new();
    if let Some(acceptance) = acceptance.filter(|_| !objects.is_empty()) {
        let mut all: Vec<Request> = objects.iter().map(|object| deletion_of(&object.key)).collect();
        review::before_submit(front, &acceptance, &mut all, BTreeSet::new()).await?;
        accepted = all.swap_remove(0).options.accepted;
    }

    for batch in objects.chunks(DELETE_BATCH) {
        let mut requests: Vec<Request> = batch.iter().map(|object| deletion_of(&object.key)).collect();
        requests[0].options.accepted.clone_from(&accepted);
        while !requests.is_empty() {
            let refusal = match submit(&*front.store, requests.clone()).await {
                Ok(_) => break,
                Err(refusal) if refusal.code() == 404 => refusal,
                Err(refusal) => return Err(refusal),
            };
            let gone = copepod_api::request::refusals::failed_request(&refusal).unwrap_or(0);
            requests.remove(gone.min(requests.len() - 1));
        }
    }
    list::from_objects(&info.entry, objects, view.revision(), wanted).await
}
