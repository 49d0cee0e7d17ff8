//! Turns requests into a transaction. All kinds share this path; `Strategy` has the steps that a kind defines itself.
//!
//! The order of the steps is part of the API's semantics, and mostly Kubernetes' own. `create.rs` and `update.rs`
//! follow it line by line:
//!
//! ```text
//! create                                              update, patch, apply
//! ──────────────────────────────────────────────────  ─────────────────────────────────────────────────────────
//! decode: target, schema, unknown fields              patch the stored object; decode as for create
//! check: no revision; kind and namespace accept it    check the preconditions: uid, resourceVersion
//! apply defaults                                      apply defaults
//! track managed fields
//! admission plugins mutate; apply defaults            admission plugins mutate (not for subresources)
//! policies, then webhooks mutate                      policies, then webhooks mutate
//! plugins mutate again if policies or webhooks did
//! set uid, creation time, generated name, status      revert what the subresource may not change
//! Strategy::prepare                                   Strategy::prepare (for the status only)
//! apply defaults                                      apply defaults; drop those newer than the stored object
//! Strategy::authorize, node restriction               Strategy::authorize, node restriction
//! Strategy::admit: allocate addresses and ports       Strategy::admit_update (not for the status)
//!                                                     increment the generation
//! validate the object; collect warnings               validate the object and the change; collect warnings
//! admission plugins validate                          admission plugins validate
//! policies, then webhooks validate                    policies, then webhooks validate
//! charge quotas                                       charge quotas
//!                                                     track managed fields (apply has done so while merging)
//! store; Strategy::after_create                       store, or remove a terminating object that nothing holds
//! ```
//!
//! Two rules explain the order. Whatever may change the object runs before anything that validates it, so nothing is
//! stored that was not checked. Quotas come last, so that a rejected write is never charged.
//!
//! A webhook cannot be called from here. The transaction then ends with pending calls, and the whole path runs again
//! with the answers (`dynamic_admission.rs`). Steps that are too expensive for the line of writes take the same way
//! (`deferred_work.rs`).

mod autoscaled;
mod create;
mod delete;
mod exact_rollback;
mod exclusive_fields;
mod former_node_keys;
mod grants;
pub(crate) mod in_line;
mod last_applied;
mod level_changes;
mod managed_fields;
mod new_defaults;
mod new_namespaces;
mod node_restriction;
mod origin;
mod overridden_variables;
pub(crate) mod own_managers;
mod patch;
mod scale;
mod status_writes;
mod stopped_workloads;
mod update;

use std::{borrow::Cow, sync::Arc};

use copepod_api::{
    NamespacedName, Request, RequestAction, RequestTarget, Status, StatusResult, WriteResponse,
    request::refusals::{self, REQUEST_REFUSED},
};
use copepod_store::View;
use serde_json::{Value, json};

pub(crate) use create::create_object;
pub(crate) use delete::delete_object;
pub(crate) use update::store_update;

use crate::{
    Catalog, KindEntry, PreparedTxn, TxnEnv,
    dynamic_admission::{self, AdmissionAttributes},
    json::{list_at, text_at},
    webhook_calls::{TransactError, WebhookAnswers},
    write_txn::WriteTxn,
};

/// The number of requests in one transaction. A transaction is one Raft entry and delays all writes behind it. A
/// directory of manifests has hundreds of objects, and a large bundle or a controller's plan a few thousand.
pub const REQUESTS_MAX: usize = 10_000;

/// The size of the objects in a client's transaction as they are stored. Defaults and patches of large objects make
/// that much more than was sent, and a message between servers has to hold it.
const CLIENT_TXN_BYTES_MAX: usize = 24 << 20;

/// Every object stores the names of the managers that wrote to it.
const FIELD_MANAGER_BYTES_MAX: usize = 128;

/// Carries out requests on a fork of `view`: all of them or none. Each request sees the changes of those before it.
///
/// A dry run changes nothing: the transaction is empty, and the returned view is `view`. The requests of one
/// transaction are all dry runs, or none is.
///
/// When one of several requests is rejected, `failed_request` reads its index from the Status. Webhooks count as
/// unreachable here; callers that can reach them use `transact_with_answers`.
pub fn transact(view: &View, requests: &[Request], env: &mut TxnEnv<'_>) -> Result<PreparedTxn, Status> {
    let mut requests = requests.to_vec();
    let mut known = WebhookAnswers::default();
    loop {
        match transact_with_answers(view, &mut requests, env, known) {
            Ok(transaction) => return Ok(transaction),
            Err(TransactError::Refused(status)) => return Err(status),
            Err(TransactError::PendingCalls { answers, pending }) => {
                known = answers;
                let nobody = "webhooks cannot be called in this context";
                pending.questions.into_iter().for_each(|question| known.answer(question, Err(nobody.to_owned())));
                pending.conversions.iter().for_each(|conversion| known.convert(conversion, Err(nobody.to_owned())));
            }
        }
    }
}

/// Carries out requests with the answers that webhooks gave to earlier attempts at the same requests.
///
/// When webhook calls are pending, `requests` is unchanged. Otherwise the objects in it may have been taken.
pub fn transact_with_answers(
    view: &View,
    requests: &mut [Request],
    env: &mut TxnEnv<'_>,
    answers: WebhookAnswers,
) -> Result<PreparedTxn, TransactError> {
    let mut txn = WriteTxn::fork(view, env, answers);
    txn.is_final = !dynamic_admission::may_run_again(view, requests);
    txn.deleted_autoscalers = autoscaled::deleted_by(requests);
    let decided = execute_all(&mut txn, view, requests);
    let mut txn = txn.without_pending_calls()?;
    let (is_dry, replies) = match decided {
        Ok(decided) => decided,
        Err(refusal) => return Err(TransactError::Refused(refusal.with_warnings(std::mem::take(&mut txn.warnings)))),
    };
    let (mut txn, after, events) = txn.into_parts();
    if !is_dry
        && !txn.ops.is_empty()
        && let Some(origin) = origin::origin(requests)
    {
        txn.add_origin(origin);
    }
    Ok(if is_dry {
        let replies = replies.into_iter().map(|reply| dry_run_reply(view, reply)).collect();
        PreparedTxn { txn: Default::default(), view: view.clone(), events: Vec::new(), replies }
    } else {
        PreparedTxn { txn, view: after, events, replies }
    })
}

/// The reply to a dry run. It carries the stored revision, because the dry run made none.
fn dry_run_reply(view: &View, reply: WriteResponse) -> WriteResponse {
    let Some(object) = &reply.object else { return reply };
    let object = match view.object(&object.key) {
        Some(stored) if stored.revision == object.revision => return reply,
        Some(stored) => object.at(stored.revision),
        None => object.without_revision(),
    };
    WriteResponse { body: object.bytes(), revision: object.revision, object: Some(Arc::new(object)), ..reply }
}

/// Returns the replies, and whether the requests are dry runs.
fn execute_all(
    txn: &mut WriteTxn<'_>,
    stored: &View,
    requests: &mut [Request],
) -> StatusResult<(bool, Vec<WriteResponse>)> {
    if requests.len() > REQUESTS_MAX {
        let count = requests.len();
        let why = format!("the transaction has {count} requests, which exceeds the limit of {REQUESTS_MAX}");
        return Err(Status::new(413, refusals::TXN_TOO_LARGE, why));
    }
    let dry_runs = requests.iter().filter(|request| is_dry_run(request)).count();
    if dry_runs != 0 && dry_runs != requests.len() {
        return Err(Status::bad_request("either all or none of the requests in a transaction must be dry runs"));
    }

    let n_requests = requests.len();
    let mut replies = Vec::with_capacity(n_requests);
    let (mut refused, mut n_bytes) = (Vec::new(), 0);
    for (index, request) in requests.iter_mut().enumerate() {
        let is_of_client = request.options.purpose.is_some();
        let name = (n_requests > 1).then(|| request_name(request));
        match execute(txn, request) {
            Ok(reply) => {
                n_bytes += reply.body.len();
                replies.push(reply);
            }
            // Later requests may depend on the one that waits, but their webhook calls can be collected in the same
            // round.
            Err(_) if !txn.pending.borrow().is_empty() => {}
            // People want to know of all their mistakes at once.
            Err(refusal) if is_of_client => {
                refused.push((index, new_namespaces::with_cure(refusal, &request.target.namespace, stored, txn)));
            }
            Err(refusal) => {
                return Err(match name {
                    Some(name) => name_failed_request(refusal, &request.target, &name, (index, n_requests)),
                    None => refusal,
                });
            }
        }
        if is_of_client && n_bytes > CLIENT_TXN_BYTES_MAX {
            let why = format!(
                "the objects of a transaction may total at most {} MiB; send fewer",
                CLIENT_TXN_BYTES_MAX >> 20
            );
            return Err(Status::new(413, refusals::TXN_TOO_LARGE, why));
        }
        if refused.len() == refusals::REFUSALS_MAX {
            break;
        }
    }
    refusals::combine_refusals(refused)?;
    if txn.pending.borrow().is_empty() {
        grants::confine(txn, stored, requests, &mut replies)?;
    }
    Ok((dry_runs != 0, replies))
}

/// An eviction may ask for a dry run in its body as well.
fn is_dry_run(request: &Request) -> bool {
    let in_body = match &request.action {
        RequestAction::Create { object } if &*request.target.subresource == "eviction" => {
            !list_at(object, "deleteOptions.dryRun").is_empty()
        }
        _ => false,
    };
    in_body || request.options.dry_run
}

fn name_failed_request(
    refusal: Status,
    target: &RequestTarget,
    name: &NamespacedName,
    (index, count): (usize, usize),
) -> Status {
    let message = format!("request {} of {count}: {} {name}", index + 1, target.resource);
    refusal.with_cause(REQUEST_REFUSED, &format!("requests[{index}]"), message)
}

/// The name of the object that a request is about. A new object may have its name only in its metadata.
fn request_name(request: &Request) -> NamespacedName {
    let mut name = request.target.key().name;
    if let (true, RequestAction::Create { object }) = (name.name.is_empty(), &request.action) {
        name.name = text_at(object, "metadata.name").into();
    }
    name
}

fn execute(txn: &mut WriteTxn<'_>, request: &mut Request) -> StatusResult<WriteResponse> {
    let target = &request.target;
    let catalog = Catalog::of(&txn.view);
    let entry = catalog.entry(&target.resource, &target.version).ok_or_else(Status::no_such_path)?;
    crate::request_object::complete_subresource_type(entry, request);
    let target = &request.target;
    if let Some(why) = entry.deprecation() {
        txn.warn(why);
    }
    if entry.kind.is_namespaced() == target.namespace.is_empty() {
        return Err(Status::bad_request(match entry.kind.is_namespaced() {
            true => format!("{} are namespaced, but the request has no namespace", target.resource),
            false => format!("{} are cluster-scoped, but the request has a namespace", target.resource),
        }));
    }
    if !matches!(request.action, RequestAction::Create { .. }) && target.name.is_empty() {
        return Err(Status::bad_request(format!("the request must name one of the {}", target.resource)));
    }
    if request.options.field_manager.len() > FIELD_MANAGER_BYTES_MAX {
        return Err(Status::bad_request(format!("fieldManager: may not be more than {FIELD_MANAGER_BYTES_MAX} bytes")));
    }
    if target.subresource.is_empty() || is_field_subresource(entry, &target.subresource) {
        let sent = match &mut request.action {
            RequestAction::Create { object } | RequestAction::Update { object } if txn.is_final => {
                std::mem::take(object)
            }
            RequestAction::Create { object } | RequestAction::Update { object } => object.clone(),
            _ => Value::Null,
        };
        return match &request.action {
            RequestAction::Create { .. } if request.target.subresource.is_empty() => {
                create::create(txn, entry, request, sent)
            }
            RequestAction::Update { .. } => update::update(txn, entry, request, sent),
            RequestAction::Patch { patch } => patch::patch(txn, entry, request, patch),
            RequestAction::Delete { options } if request.target.subresource.is_empty() => {
                delete::delete(txn, entry, request, options)
            }
            _ => Err(not_allowed(entry, request)),
        };
    }
    if let Some((_, handler)) =
        entry.strategy.subresource_handlers.iter().find(|(name, _)| *name == &*target.subresource)
    {
        node_restriction::check_subresource(txn, entry, request)?;
        let request = admit_subresource(txn, entry, request)?;
        return handler(txn, entry, &request);
    }
    match (&*target.subresource, &request.action) {
        ("scale", RequestAction::Update { .. } | RequestAction::Patch { .. }) if entry.scale_paths().is_some() => {
            scale::scale(txn, entry, request)
        }
        _ if entry.kind.subresource(&target.subresource).is_some() => Err(not_allowed(entry, request)),
        _ => Err(Status::no_such_path()),
    }
}

/// Runs policies and webhooks on a subresource that has a handler of its own; returns the request as they changed it.
fn admit_subresource<'r>(
    txn: &mut WriteTxn<'_>,
    entry: &KindEntry,
    request: &'r Request,
) -> StatusResult<Cow<'r, Request>> {
    let (object, live) = match &request.action {
        RequestAction::Create { object } => (object, None),
        RequestAction::Update { object } => (object, Some(txn.find(entry, &request.target)?)),
        _ => return Ok(Cow::Borrowed(request)),
    };
    let attributes = AdmissionAttributes::of(entry, request, live.as_ref().map(|live| live.value()));
    let mut changed = object.clone();
    dynamic_admission::mutate(txn, &attributes, &mut changed)?;
    dynamic_admission::validate(txn, &attributes, &changed)?;
    if changed == *object {
        return Ok(Cow::Borrowed(request));
    }
    let action = match request.action {
        RequestAction::Create { .. } => RequestAction::Create { object: changed },
        _ => RequestAction::Update { object: changed },
    };
    Ok(Cow::Owned(Request { action, ..request.clone() }))
}

/// Whether the subresource is a set of fields of the object itself.
fn is_field_subresource(entry: &KindEntry, subresource: &str) -> bool {
    (subresource == "status" && entry.has_status())
        || entry.status_field(subresource).is_some()
        || entry.field_subresource(subresource).is_some()
}

fn not_allowed(entry: &KindEntry, request: &Request) -> Status {
    Status::method_not_allowed(format!(
        "{}/{} does not support this verb; it supports {}",
        entry.kind.plural,
        request.target.subresource,
        entry.subresource_verbs(&request.target.subresource).join(", ")
    ))
}

/// The Status that reports success.
pub(crate) fn success_status(code: Option<u16>) -> serde_json::Value {
    let mut status = json!({"apiVersion": "v1", "kind": "Status", "metadata": {}, "status": "Success"});
    if let Some(code) = code {
        status["code"] = code.into();
    }
    status
}
